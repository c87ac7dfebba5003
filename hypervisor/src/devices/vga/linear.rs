//! Renders the modes of the Bochs display interface.

use super::memory::VideoRam;
use super::palette::{Palette, Pixel, widen};
use super::saved::DispiV1;

/// Fills `screen`, which has the mode's size.
pub fn render(dispi: &DispiV1, palette: &Palette, ram: &VideoRam, screen: &mut [Pixel]) {
    let mut bytes = vec![0; dispi.bytes_of(dispi.width) as usize];
    for (y, row) in (0..).zip(screen.chunks_exact_mut(dispi.width.into())) {
        ram.read(dispi.start() + y * u64::from(dispi.pitch()), &mut bytes);
        let swap = dispi.is_big_endian;
        match dispi.depth {
            4 => convert(&bytes, row.as_chunks_mut().0, false, |cell| palette.planar(cell)),
            8 => convert(&bytes, row, false, |[color]| palette.of_256[usize::from(color)]),
            15 => convert(&bytes, row, swap, |it| high_color(u16::from_le_bytes(it), 5)),
            16 => convert(&bytes, row, swap, |it| high_color(u16::from_le_bytes(it), 6)),
            24 => convert(&bytes, row, swap, |[blue, green, red]| [blue, green, red, 0]),
            _ => convert(&bytes, row, swap, |[blue, green, red, _]| [blue, green, red, 0]),
        }
    }
}

/// Fills `row` by converting each group of `N` bytes with the function `to`. If `swap` is set, the bytes of each group
/// are reversed first.
fn convert<const N: usize, T>(bytes: &[u8], row: &mut [T], swap: bool, to: impl Fn([u8; N]) -> T) {
    for (group, pixel) in bytes.as_chunks::<N>().0.iter().zip(row) {
        let mut group = *group;
        if swap {
            group.reverse();
        }
        *pixel = to(group);
    }
}

fn high_color(value: u16, green_bits: u32) -> Pixel {
    let component = |shift: u32, bits| widen((value >> shift) as u8, bits);
    [component(0, 5), component(5, green_bits), component(5 + green_bits, 5), 0]
}
