//! Renders the modes of the original VGA, one scan line at a time, as its CRT controller does.
//!
//! The picture has the size of the signal, so a mode of 320x200 is rendered as 640x400. Nothing blinks: the cursor
//! and blinking text are always visible, and an idle screen does not change.

use std::array::from_fn;

use bellwether_screen::SIDE_MAX;

use super::memory::{Cell, LEGACY_CELLS, VideoRam};
use super::palette::{Palette, Pixel};
use super::registers::*;
use super::saved::RegistersV1;

/// The minimum size of a picture. If the registers give a smaller one, no mode is set or the guest is still setting
/// one.
const SIZE_MIN: (u32, u32) = (160, 100);
const GLYPH_CELLS: usize = 32;

/// The position in video RAM from which a scan line is rendered.
struct Line {
    first_cell: usize,
    /// The line's number within its row of characters.
    row_scan: usize,
    /// The number of dots that are cut off at the line's left end.
    panning: usize,
}

/// A view that interprets the VGA registers as a video mode.
pub struct Mode<'a>(pub &'a RegistersV1);

impl Mode<'_> {
    /// The width and height, if a mode is set.
    pub fn size(&self) -> Option<(u32, u32)> {
        let width = (self.columns() * self.cell_dots() * self.dot_pixels()) as u32;
        let overflow = self.0.crtc[CRTC_OVERFLOW];
        let height = self.ten_bits(CRTC_LAST_LINE, bit(overflow, 1), bit(overflow, 6)) as u32 + 1;
        (width >= SIZE_MIN.0 && height >= SIZE_MIN.1).then_some((width.min(SIDE_MAX), height))
    }

    /// Fills `screen`, which has the mode's size and `width` pixels per row.
    pub fn render(&self, palette: &Palette, ram: &VideoRam, screen: &mut [Pixel], width: usize) {
        if bit(self.0.sequencer[SEQUENCER_CLOCKING], 5) {
            return;
        }
        let mut cells = vec![Cell::default(); LEGACY_CELLS];
        ram.read(0, cells.as_flattened_mut());
        let mut dots = Vec::new();
        for (y, row) in screen.chunks_exact_mut(width).enumerate() {
            let line = self.line(y);
            dots.clear();
            // Render one extra cell, which panning can move into view.
            for address in line.first_cell..=line.first_cell + self.columns() {
                let index = self.cell_index(address, line.row_scan);
                if self.is_text() {
                    let glyph = self.text(palette, &cells, index, line.row_scan);
                    dots.extend_from_slice(&glyph[..self.cell_dots()]);
                } else {
                    dots.extend(self.graphics(palette, cells[index]));
                }
            }
            for (pixels, dot) in row.chunks_mut(self.dot_pixels()).zip(&dots[line.panning..]) {
                pixels.fill(*dot);
            }
        }
    }

    fn is_text(&self) -> bool {
        !bit(self.0.graphics[GRAPHICS_MISC], 0)
    }

    fn columns(&self) -> usize {
        usize::from(self.0.crtc[CRTC_LAST_COLUMN]) + 1
    }

    fn cell_dots(&self) -> usize {
        if self.is_text() && !bit(self.0.sequencer[SEQUENCER_CLOCKING], 0) { 9 } else { 8 }
    }

    /// The width of a dot in pixels. At half the dot clock, a dot is twice as wide.
    fn dot_pixels(&self) -> usize {
        1 + usize::from(bit(self.0.sequencer[SEQUENCER_CLOCKING], 3))
    }

    fn ten_bits(&self, low: usize, bit_8: bool, bit_9: bool) -> usize {
        usize::from(self.0.crtc[low]) | usize::from(bit_8) << 8 | usize::from(bit_9) << 9
    }

    fn address(&self, high: usize) -> usize {
        u16::from_be_bytes([self.0.crtc[high], self.0.crtc[high + 1]]).into()
    }

    fn line(&self, y: usize) -> Line {
        let RegistersV1 { crtc, attribute, .. } = self.0;
        let (max_scan, preset) = (crtc[CRTC_MAX_SCAN], usize::from(crtc[CRTC_PRESET_ROW]));
        let split = self.ten_bits(CRTC_LINE_COMPARE, bit(crtc[CRTC_OVERFLOW], 4), bit(max_scan, 6));
        let doubled = u32::from(bit(max_scan, 7));
        // Split screen: below the scan line in the line compare register, the picture starts again at the beginning of
        // video RAM.
        let (start, scan) = match y.checked_sub(split + 1) {
            None => (self.address(CRTC_START) + (preset >> 5 & 3), (y >> doubled) + preset % 32),
            Some(y) => (0, y >> doubled),
        };
        let row_lines = usize::from(max_scan & 0x1f) + 1;
        let panning = match usize::from(attribute[ATTRIBUTE_PANNING] & 0x0f) {
            _ if y > split && bit(attribute[ATTRIBUTE_MODE], 5) => 0,
            8.. => 0,
            dots => dots + self.cell_dots() - 8,
        };
        let first_cell = start + scan / row_lines * 2 * usize::from(crtc[CRTC_OFFSET]);
        Line { first_cell, row_scan: scan % row_lines, panning }
    }

    /// In CGA and Hercules modes, the low bits of the row scan replace two bits of the address.
    fn cell_index(&self, address: usize, row_scan: usize) -> usize {
        let mode = self.0.crtc[CRTC_MODE];
        let shift = if bit(mode, 6) { 13 } else { 12 };
        let replaced = usize::from(!mode & 3) << shift;
        (address & !replaced | row_scan << shift & replaced) % LEGACY_CELLS
    }

    /// One line of a character. Plane 0 has its code, plane 1 its attribute, and plane 2 the fonts.
    fn text(&self, palette: &Palette, cells: &[Cell], index: usize, row_scan: usize) -> [Pixel; 9] {
        let RegistersV1 { crtc, sequencer, attribute, .. } = self.0;
        let [code, style, ..] = cells[index];
        let fonts = usize::from(sequencer[SEQUENCER_FONTS]);
        let font = if bit(style, 3) {
            (fonts >> 2 & 3) << 14 | (fonts >> 5 & 1) << 13
        } else {
            (fonts & 3) << 14 | (fonts >> 4 & 1) << 13
        };
        let pattern = u16::from(cells[font + usize::from(code) * GLYPH_CELLS + row_scan][2]);
        // Box-drawing characters continue into the ninth dot.
        let continues = bit(attribute[ATTRIBUTE_MODE], 2) && matches!(code, 0xc0..=0xdf);
        let line_of = |register: usize| usize::from(crtc[register] & 0x1f);
        let is_cursor = index == self.address(CRTC_CURSOR)
            && !bit(crtc[CRTC_CURSOR_TOP], 5)
            && (line_of(CRTC_CURSOR_TOP)..=line_of(CRTC_CURSOR_BOTTOM)).contains(&row_scan);
        let is_underline = style & 0x77 == 1 && row_scan == line_of(CRTC_UNDERLINE);
        let pattern = if is_cursor || is_underline {
            0x1ff
        } else {
            pattern << 1 | pattern & u16::from(continues)
        };
        let backgrounds = if bit(attribute[ATTRIBUTE_MODE], 3) { 0x07 } else { 0x0f };
        let colors = [style >> 4 & backgrounds, style & 0x0f];
        let colors = colors.map(|color| palette.of_16[usize::from(color)]);
        from_fn(|x| colors[usize::from(pattern >> (8 - x) & 1)])
    }

    fn graphics(&self, palette: &Palette, cell: Cell) -> [Pixel; 8] {
        match self.0.graphics[GRAPHICS_MODE] >> 5 & 3 {
            0 => palette.planar(cell),
            // As on a CGA: four pixels of two bits in the even planes, then four in the odd ones.
            1 => from_fn(|x| {
                let bits = |plane: usize| cell[plane + x / 4] >> (6 - x % 4 * 2) & 3;
                palette.of_16[usize::from(bits(2) << 2 | bits(0))]
            }),
            _ => from_fn(|x| palette.of_256[usize::from(cell[x / 2])]),
        }
    }
}
