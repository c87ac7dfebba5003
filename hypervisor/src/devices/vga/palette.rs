//! Turns the colour numbers in video RAM into pixels.

use std::array::from_fn;

use super::memory::Cell;
use super::saved::{DispiV1, RegistersV1};

/// A pixel's bytes: blue, green, red and zero.
pub type Pixel = [u8; 4];

pub struct Palette {
    /// The colours of modes with 8 bits for a pixel.
    pub of_256: [Pixel; 256],
    /// The colours of text and of planar modes.
    pub of_16: [Pixel; 16],
}

impl Palette {
    pub fn new(registers: &RegistersV1, dispi: &DispiV1) -> Self {
        let dac = &registers.dac;
        let bits = if dispi.has_wide_dac() { 8 } else { 6 };
        let of_256: [Pixel; 256] = from_fn(|index| {
            let [red, green, blue] = dac.colors[index & usize::from(dac.mask)];
            [widen(blue, bits), widen(green, bits), widen(red, bits), 0]
        });
        let of_16 = from_fn(|color| of_256[usize::from(registers.palette_index(color as u8))]);
        Self { of_256, of_16 }
    }

    /// Decodes the eight pixels of a cell in a 16-colour mode. Each plane holds one bit of each pixel.
    pub fn planar(&self, cell: Cell) -> [Pixel; 8] {
        from_fn(|x| {
            let color = cell.iter().rev().fold(0, |color, plane| color << 1 | plane >> (7 - x) & 1);
            self.of_16[usize::from(color)]
        })
    }
}

/// Scales a colour component that has `bits` bits to 8 bits. `bits` must be at least 4.
pub fn widen(component: u8, bits: u32) -> u8 {
    let high = component << (8 - bits);
    high | high.checked_shr(bits).unwrap_or(0)
}
