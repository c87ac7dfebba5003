//! A viewer's pixel format (RFC 6143, section 7.4).

use std::ops::Range;

use super::RfbError;

/// The pixel format that ServerInit announces: the layout of [`crate::Framebuffer`].
pub const NATIVE: [u8; 16] = [32, 24, 0, 1, 0, 255, 0, 255, 0, 255, 16, 8, 0, 0, 0, 0];

/// The fixed colour map for viewers that use one: the bits of a colour index that stand for red, green and blue.
const MAPPED: [Channel; 3] =
    [Channel { max: 7, shift: 0 }, Channel { max: 7, shift: 3 }, Channel { max: 3, shift: 6 }];
const SET_COLOR_MAP_ENTRIES: u8 = 1;

#[derive(Clone, Copy)]
struct Channel {
    max: u32,
    shift: u8,
}

#[derive(Clone)]
pub struct PixelFormat {
    bytes: usize,
    is_big_endian: bool,
    pub has_color_map: bool,
    /// Red, green and blue.
    channels: [Channel; 3],
    /// The bytes of a pixel that ZRLE sends.
    compact: Range<usize>,
}

impl Default for PixelFormat {
    fn default() -> Self {
        Self::parse(&NATIVE).expect("the native format is valid")
    }
}

impl PixelFormat {
    pub fn parse(wire: &[u8; 16]) -> Result<Self, RfbError> {
        let (bits, depth, is_big_endian, has_color_map) =
            (wire[0], wire[1], wire[2] != 0, wire[3] == 0);
        let given = |index: usize| Channel {
            max: u16::from_be_bytes([wire[4 + 2 * index], wire[5 + 2 * index]]).into(),
            shift: wire[10 + index],
        };
        let channels = if has_color_map { MAPPED } else { [0, 1, 2].map(given) };
        let fits = |it: &Channel| it.shift < bits && (u64::from(it.max) << it.shift) >> bits == 0;
        // The RFC requires a maximum of 2^N - 1. Only then does white set every bit that a pixel can use.
        let is_valid = |it: &Channel| fits(it) && (it.max + 1).is_power_of_two();
        if !matches!(bits, 8 | 16 | 32) || !channels.iter().all(is_valid) {
            return Err(RfbError::PixelFormat);
        }
        let bytes = usize::from(bits / 8);
        let mut format = Self { bytes, is_big_endian, has_color_map, channels, compact: 0..bytes };
        if bits == 32 && depth <= 24 && !has_color_map {
            // ZRLE omits an unused first or last byte. If both are unused, viewers expect the first three bytes.
            match format.wire_bytes(format.pixel([255; 3])) {
                [.., 0] => format.compact = 0..3,
                [0, ..] => format.compact = 1..4,
                _ => {}
            }
        }
        Ok(format)
    }

    /// The pixel value for red, green and blue.
    pub fn pixel(&self, rgb: [u8; 3]) -> u32 {
        let scaled =
            |(it, level): (&Channel, u8)| ((u32::from(level) * it.max + 127) / 255) << it.shift;
        self.channels.iter().zip(rgb).map(scaled).fold(0, |pixel, bits| pixel | bits)
    }

    /// A pixel in the viewer's byte order, in the first `self.bytes` bytes.
    fn wire_bytes(&self, pixel: u32) -> [u8; 4] {
        if self.is_big_endian {
            (pixel << (32 - 8 * self.bytes)).to_be_bytes()
        } else {
            pixel.to_le_bytes()
        }
    }

    pub fn write(&self, pixel: u32, output: &mut Vec<u8>) {
        output.extend_from_slice(&self.wire_bytes(pixel)[..self.bytes]);
    }

    /// Writes a pixel in ZRLE's compact form (CPIXEL).
    pub fn write_compact(&self, pixel: u32, output: &mut Vec<u8>) {
        output.extend_from_slice(&self.wire_bytes(pixel)[self.compact.clone()]);
    }

    pub fn compact_bytes(&self) -> usize {
        self.compact.len()
    }
}

/// Writes the message that sets the fixed colour map.
pub fn write_color_map(output: &mut Vec<u8>) {
    output.extend([SET_COLOR_MAP_ENTRIES, 0, 0, 0, 1, 0]);
    for index in 0..256_u32 {
        for Channel { max, shift } in MAPPED {
            output.extend(((((index >> shift) & max) * 0xffff / max) as u16).to_be_bytes());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes one fixed colour in the given pixel format, both as RFB's PIXEL and as ZRLE's compact CPIXEL.
    fn written(head: [u8; 3], max: [u8; 3], shifts: [u8; 3]) -> Result<[Vec<u8>; 2], RfbError> {
        let wire = [&head[..], &[1, 0, max[0], 0, max[1], 0, max[2]], &shifts, &[0; 3]].concat();
        let format = PixelFormat::parse(&wire.try_into().unwrap())?;
        let (pixel, mut whole, mut compact) = (format.pixel([255, 128, 8]), Vec::new(), Vec::new());
        format.write(pixel, &mut whole);
        format.write_compact(pixel, &mut compact);
        Ok([whole, compact])
    }

    #[test]
    fn a_compact_pixel_lacks_the_unused_byte() {
        let full = |head, shifts| written(head, [255; 3], shifts).unwrap();
        assert_eq!(full([32, 24, 0], [16, 8, 0]), [vec![8, 128, 255, 0], vec![8, 128, 255]]);
        assert_eq!(full([32, 24, 1], [16, 8, 0]), [vec![0, 255, 128, 8], vec![255, 128, 8]]);
        assert_eq!(full([32, 24, 0], [8, 16, 24]), [vec![0, 255, 128, 8], vec![255, 128, 8]]);
        assert_eq!(full([32, 32, 0], [16, 8, 0])[1], [8, 128, 255, 0]);
        assert_eq!(full([32, 24, 0], [24, 8, 0])[1], [8, 128, 0, 255]);
    }

    #[test]
    fn colors_are_scaled_to_fewer_bits() {
        assert_eq!(written([16, 16, 1], [31, 63, 31], [11, 5, 0]).unwrap()[0], [0xfc, 0x01]);
        assert_eq!(written([8, 6, 0], [3, 3, 3], [4, 2, 0]).unwrap()[0], [0b11_10_00]);
    }

    #[test]
    fn a_maximum_must_have_all_its_bits_set() {
        assert_eq!(written([32, 24, 0], [255, 255, 128], [16, 8, 1]), Err(RfbError::PixelFormat));
    }

    #[test]
    fn a_channel_must_fit_into_the_pixel() {
        for (bits, shift) in [(24, 16), (0, 0), (255, 200), (16, 9), (32, 25), (32, 255)] {
            assert_eq!(written([bits, 24, 0], [255; 3], [shift, 0, 0]), Err(RfbError::PixelFormat));
        }
    }
}
