//! The pixels of a screen. A VMM sends them as frames, each split into parts, and a viewer reassembles them.

use std::ops::Range;

use bellwether_proto::v1::{ScreenFrame, ScreenRect};

/// The bytes of one pixel: blue, green, red, unused.
pub const PIXEL_BYTES: usize = 4;
/// The largest width or height of a screen.
pub const SIDE_MAX: u32 = 4096;
/// The most pixels of a screen, which bounds the memory of a viewer.
pub const PIXELS_MAX: u32 = 4096 * 2304;
/// The most bytes of pixels in one part of a frame.
pub const PART_BYTES_MAX: usize = 1 << 20;

/// Changes to the screen are detected in tiles of this size, in pixels. One row of tiles fits into `PART_BYTES_MAX`.
const TILE_WIDTH: u32 = 64;
const TILE_HEIGHT: u32 = 16;

/// Why a frame is refused, or cannot be exported.
#[derive(Debug, thiserror::Error)]
pub enum FrameError {
    #[error("invalid screen size {width}x{height}")]
    Size { width: u32, height: u32 },
    #[error("an area of a frame is outside the screen, or has the wrong number of pixels")]
    Area,
    #[error("encode the screen as PNG: {0}")]
    Png(#[from] png::EncodingError),
}

/// The pixels of a screen. The default is empty, and takes its size from the first frame.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Framebuffer {
    width: u32,
    height: u32,
    pixels: Vec<u8>,
    /// Whether some parts of a frame have been applied, but not its last part.
    is_partial: bool,
}

impl std::fmt::Debug for Framebuffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Framebuffer({}x{})", self.width, self.height)
    }
}

impl Framebuffer {
    /// A black screen.
    pub fn new(width: u32, height: u32) -> Result<Self, FrameError> {
        let sides = 1..=SIDE_MAX;
        if !sides.contains(&width) || !sides.contains(&height) || width * height > PIXELS_MAX {
            return Err(FrameError::Size { width, height });
        }
        let pixels = vec![0; (width * height) as usize * PIXEL_BYTES];
        Ok(Self { width, height, pixels, is_partial: false })
    }

    pub fn width(&self) -> u32 {
        self.width
    }

    pub fn height(&self) -> u32 {
        self.height
    }

    /// The rows from the top, with [`PIXEL_BYTES`] for each pixel.
    pub fn pixels(&self) -> &[u8] {
        &self.pixels
    }

    pub fn pixels_mut(&mut self) -> &mut [u8] {
        &mut self.pixels
    }

    /// The colour at a position, as 0xRRGGBB.
    pub fn color(&self, x: u32, y: u32) -> Option<u32> {
        if x >= self.width || y >= self.height {
            return None;
        }
        let bytes = &self.pixels[self.span(x, y, 1)];
        Some(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]))
    }

    /// Whether the framebuffer has a picture, and no frame is half applied.
    pub fn is_whole(&self) -> bool {
        !self.pixels.is_empty() && !self.is_partial
    }

    /// Applies one part of a frame, and returns whether the frame is whole now. A new size clears the screen.
    /// A refused part changes nothing.
    pub fn apply(&mut self, part: &ScreenFrame) -> Result<bool, FrameError> {
        if !part.rects.iter().all(|rect| is_valid(rect, part)) {
            return Err(FrameError::Area);
        }
        if self.pixels.is_empty() || (part.width, part.height) != (self.width, self.height) {
            *self = Self::new(part.width, part.height)?;
        }
        for rect in part.rects.iter().filter(|rect| !rect.pixels.is_empty()) {
            let rows = rect.pixels.chunks_exact(rect.width as usize * PIXEL_BYTES);
            for (y, row) in (rect.y..).zip(rows) {
                let span = self.span(rect.x, y, rect.width);
                self.pixels[span].copy_from_slice(row);
            }
        }
        self.is_partial = !part.last;
        Ok(part.last)
    }

    /// The parts of a frame that turns `before` into this screen; empty if nothing has changed. The frame covers the
    /// whole screen if `before` is `None` or has another size.
    pub fn changes_since(&self, before: Option<&Self>) -> Vec<ScreenFrame> {
        let before = before.filter(|it| (it.width, it.height) == (self.width, self.height));
        let mut parts: Vec<ScreenFrame> = Vec::new();
        let mut room = 0;
        for top in (0..self.height).step_by(TILE_HEIGHT as usize) {
            let rows = top..self.height.min(top + TILE_HEIGHT);
            for columns in self.changed_columns(before, &rows) {
                let rect = self.copy(columns, rows.clone());
                if rect.pixels.len() > room {
                    let (width, height) = (self.width, self.height);
                    parts.push(ScreenFrame { width, height, ..Default::default() });
                    room = PART_BYTES_MAX;
                }
                room -= rect.pixels.len();
                if let Some(part) = parts.last_mut() {
                    part.rects.push(rect);
                }
            }
        }
        if let Some(part) = parts.last_mut() {
            part.last = true;
        }
        parts
    }

    /// The runs of changed tiles in one row of tiles.
    fn changed_columns(&self, before: Option<&Self>, rows: &Range<u32>) -> Vec<Range<u32>> {
        let differs = |x: u32, width: u32| {
            let mut spans = rows.clone().map(|y| self.span(x, y, width));
            before.is_none_or(|it| spans.any(|span| it.pixels[span.clone()] != self.pixels[span]))
        };
        let mut runs: Vec<Range<u32>> = Vec::new();
        if !differs(0, self.width) {
            return runs;
        }
        for left in (0..self.width).step_by(TILE_WIDTH as usize) {
            let right = self.width.min(left + TILE_WIDTH);
            if differs(left, right - left) {
                match runs.last_mut() {
                    Some(run) if run.end == left => run.end = right,
                    _ => runs.push(left..right),
                }
            }
        }
        runs
    }

    fn copy(&self, columns: Range<u32>, rows: Range<u32>) -> ScreenRect {
        let (x, y) = (columns.start, rows.start);
        let (width, height) = (columns.end - x, rows.end - y);
        let rows: Vec<&[u8]> = rows.map(|row| &self.pixels[self.span(x, row, width)]).collect();
        ScreenRect { x, y, width, height, pixels: rows.concat() }
    }

    /// The byte range in `pixels` of `width` pixels of one row.
    fn span(&self, x: u32, y: u32, width: u32) -> Range<usize> {
        let start = (y * self.width + x) as usize * PIXEL_BYTES;
        start..start + width as usize * PIXEL_BYTES
    }

    /// The screen as a PNG file with 8-bit RGB pixels.
    pub fn to_png(&self) -> Result<Vec<u8>, FrameError> {
        let (pixels, _) = self.pixels.as_chunks::<PIXEL_BYTES>();
        let rgb: Vec<[u8; 3]> = pixels.iter().map(|it| [it[2], it[1], it[0]]).collect();
        let mut file = Vec::new();
        let mut encoder = png::Encoder::new(&mut file, self.width, self.height);
        encoder.set_color(png::ColorType::Rgb);
        encoder.set_depth(png::BitDepth::Eight);
        let mut writer = encoder.write_header()?;
        writer.write_image_data(rgb.as_flattened())?;
        writer.finish()?;
        Ok(file)
    }
}

fn is_valid(rect: &ScreenRect, part: &ScreenFrame) -> bool {
    let fits = |start: u32, length, side| start.checked_add(length).is_some_and(|end| end <= side);
    let bytes = u128::from(rect.width) * u128::from(rect.height) * PIXEL_BYTES as u128;
    fits(rect.x, rect.width, part.width)
        && fits(rect.y, rect.height, part.height)
        && bytes == rect.pixels.len() as u128
}

#[cfg(test)]
mod tests {
    use super::*;

    fn patterned(width: u32, height: u32) -> Framebuffer {
        let mut screen = Framebuffer::new(width, height).unwrap();
        (0..251).cycle().zip(screen.pixels_mut()).for_each(|(value, byte)| *byte = value);
        screen
    }

    #[test]
    fn a_whole_frame_arrives_in_bounded_parts() {
        let screen = patterned(1000, 601);
        let parts = screen.changes_since(Some(&patterned(8, 8)));
        assert_eq!(parts.len(), 3);
        let mut viewer = Framebuffer::default();
        for (index, part) in parts.iter().enumerate() {
            assert!(!viewer.is_whole());
            assert!(part.rects.iter().map(|it| it.pixels.len()).sum::<usize>() <= PART_BYTES_MAX);
            assert_eq!(viewer.apply(part).unwrap(), index == 2);
        }
        assert!(viewer.is_whole());
        assert_eq!(viewer, screen);
    }

    #[test]
    fn only_changed_tiles_are_sent() {
        let mut viewer = patterned(200, 40);
        let mut screen = viewer.clone();
        assert!(screen.changes_since(Some(&viewer)).is_empty());
        for (x, y) in [(63, 0), (64, 15), (199, 39)] {
            screen.pixels_mut()[(y * 200 + x) * PIXEL_BYTES] ^= 1;
        }
        let parts = screen.changes_since(Some(&viewer));
        let areas = parts[0].rects.iter().map(|it| (it.x, it.y, it.width, it.height));
        assert_eq!(areas.collect::<Vec<_>>(), [(0, 0, 128, 16), (192, 32, 8, 8)]);
        assert!(viewer.apply(&parts[0]).unwrap());
        assert_eq!(viewer, screen);
    }

    #[test]
    fn malformed_parts_are_refused_and_change_nothing() {
        let rect = |x, y, width, height, bytes| {
            let rects = vec![ScreenRect { x, y, width, height, pixels: vec![1; bytes] }];
            ScreenFrame { width: 4, height: 4, rects, last: true }
        };
        let sized = |width, height| ScreenFrame { width, height, ..Default::default() };
        let mut viewer = patterned(4, 4);
        for part in [
            rect(3, 0, 2, 1, 8),
            rect(0, 4, 1, 1, 4),
            rect(u32::MAX, 0, 2, 1, 8),
            rect(0, 0, 2, 2, 15),
            sized(0, 0),
            sized(u32::MAX, 2),
            sized(SIDE_MAX, SIDE_MAX),
        ] {
            assert!(viewer.apply(&part).is_err(), "{part:?}");
            assert_eq!(viewer, patterned(4, 4));
        }
        assert!(viewer.apply(&rect(1, 1, 0, 3, 0)).unwrap());
    }

    #[test]
    fn the_png_is_in_rgb_order() {
        let mut screen = Framebuffer::new(2, 1).unwrap();
        screen.pixels_mut().copy_from_slice(&[1, 2, 3, 0, 4, 5, 6, 0]);
        assert_eq!((screen.color(1, 0), screen.color(2, 0)), (Some(0x06_0504), None));
        let file = std::io::Cursor::new(screen.to_png().unwrap());
        let mut rgb = [0; 6];
        let frame = png::Decoder::new(file).read_info().unwrap().next_frame(&mut rgb).unwrap();
        assert_eq!((frame.width, frame.height, rgb), (2, 1, [3, 2, 1, 6, 5, 4]));
    }
}
