//! Decides what a viewer is sent of the screen, and writes the FramebufferUpdate messages (RFC 6143, section 7.6.1).

use std::collections::VecDeque;

use bellwether_proto::v1::ScreenFrame;

use super::format::{self, PixelFormat};
use super::handshake::write_text;
use super::message::{DESKTOP_SIZE, EXTENDED_KEYS, Encodings, RAW, ZRLE};
use super::region::{Rect, Region};
use super::zrle::{self, TILE_SIDE};
use crate::{FrameError, Framebuffer};

const FRAMEBUFFER_UPDATE: u8 = 0;
/// The maximum size of one rectangle in an update. Larger areas are split, so that no single call takes long.
const PIECE_WIDTH: u32 = 1024;
const PIECE_HEIGHT: u32 = TILE_SIDE;

#[derive(Default)]
pub struct Updates {
    screen: Framebuffer,
    /// The screen size that the viewer knows. If the screen is resized and the viewer does not support the DesktopSize
    /// pseudo-encoding, it sees the screen cropped or padded to this size.
    viewport: Rect,
    format: PixelFormat,
    encodings: Encodings,
    owes_color_map: bool,
    /// Whether the server still has to confirm extended key events. Viewers send them only after that.
    owes_extended_keys: bool,
    unseen: Region,
    /// The area for which the viewer waits.
    requested: Option<Rect>,
    /// The viewer wants the current picture whether or not it has changed.
    needs_fresh_frame: bool,
    /// Whether the outstanding frame request, if any, is for a full frame.
    asked: Option<bool>,
    sending: Sending,
    zlib: zrle::Stream,
}

/// The unsent rest of an update. It keeps the pixel format and the encoding with which it began.
#[derive(Default)]
struct Sending {
    pieces: VecDeque<Rect>,
    format: PixelFormat,
    is_zrle: bool,
}

impl Updates {
    pub fn new(screen: Framebuffer) -> Self {
        Self { screen, ..Self::default() }
    }

    pub fn screen(&self) -> &Framebuffer {
        &self.screen
    }

    fn bounds(&self) -> Rect {
        Rect::new(0, 0, self.screen.width(), self.screen.height())
    }

    fn adopt_size(&mut self) {
        self.viewport = self.bounds();
        self.unseen = Region::default();
        self.unseen.add(self.viewport);
    }

    pub fn write_server_init(&mut self, name: &str, output: &mut Vec<u8>) {
        self.adopt_size();
        write_shorts(&[self.viewport.width(), self.viewport.height()], output);
        output.extend(format::NATIVE);
        write_text(name, output);
    }

    pub fn set_format(&mut self, format: PixelFormat) {
        self.owes_color_map = format.has_color_map;
        self.format = format;
    }

    pub fn set_encodings(&mut self, encodings: Encodings) {
        self.owes_extended_keys = encodings.has_extended_keys;
        self.encodings = encodings;
    }

    pub fn request(&mut self, area: Rect, is_incremental: bool) {
        let Some(area) = area.intersection(self.viewport) else { return };
        self.requested = Some(self.requested.map_or(area, |earlier| earlier.around(area)));
        if !is_incremental {
            self.unseen.add(area);
            self.needs_fresh_frame = true;
        }
    }

    /// Whether to ask the VMM for a frame now, and if so, whether for a full one.
    pub fn ask(&mut self) -> Option<bool> {
        let wanted = Some(self.needs_fresh_frame);
        if self.requested.is_none() || self.is_ready() || self.asked >= wanted {
            return None;
        }
        self.asked = wanted;
        wanted
    }

    pub fn apply(&mut self, part: &ScreenFrame) -> Result<(), FrameError> {
        let before = self.bounds();
        if self.screen.apply(part)? {
            (self.asked, self.needs_fresh_frame) = (None, false);
        }
        if self.bounds() != before {
            self.unseen.add(self.viewport);
        }
        for rect in &part.rects {
            let changed = Rect::new(rect.x, rect.y, rect.width, rect.height);
            changed.intersection(self.viewport).into_iter().for_each(|it| self.unseen.add(it));
        }
        Ok(())
    }

    pub fn restart_frames(&mut self) {
        self.asked = None;
        if !self.screen.is_whole() {
            // End the interrupted frame by applying an empty last part, and request a full frame next.
            let (width, height) = (self.screen.width(), self.screen.height());
            let _has_a_size =
                self.screen.apply(&ScreenFrame { width, height, rects: Vec::new(), last: true });
            self.needs_fresh_frame = true;
        }
    }

    fn must_resize(&self) -> bool {
        self.encodings.has_desktop_size && self.viewport != self.bounds()
    }

    /// Whether an update can be sent now in answer to the viewer's request.
    fn is_ready(&self) -> bool {
        let has_update =
            |area| self.must_resize() || self.owes_extended_keys || self.unseen.touches(area);
        self.screen.is_whole() && !self.needs_fresh_frame && self.requested.is_some_and(has_update)
    }

    pub fn has_output(&self) -> bool {
        !self.sending.pieces.is_empty() || self.is_ready()
    }

    /// Writes the next part of an update, if there is one.
    pub fn write(&mut self, output: &mut Vec<u8>) {
        if self.sending.pieces.is_empty() && self.is_ready() {
            self.begin(output);
        }
        let mut pixels = 0;
        while pixels < PIECE_WIDTH * PIECE_HEIGHT
            && let Some(piece) = self.sending.pieces.pop_front()
        {
            self.write_piece(piece, output);
            pixels += piece.width() * piece.height();
        }
    }

    fn begin(&mut self, output: &mut Vec<u8>) {
        if std::mem::take(&mut self.owes_color_map) {
            format::write_color_map(output);
        }
        let mut pseudo_rects = Vec::new();
        if std::mem::take(&mut self.owes_extended_keys) {
            pseudo_rects.push((self.viewport, EXTENDED_KEYS));
        }
        let (requested, mut pieces) = (self.requested.take().unwrap_or_default(), VecDeque::new());
        if self.must_resize() {
            // DesktopSize must be the update's last rectangle, so the pixels are sent after the viewer's next request.
            self.adopt_size();
            pseudo_rects.push((self.viewport, DESKTOP_SIZE));
        } else {
            let areas = self.unseen.take(requested).into_iter();
            pieces.extend(areas.flat_map(|area| area.tiles(PIECE_WIDTH, PIECE_HEIGHT)));
        }
        output.extend([FRAMEBUFFER_UPDATE, 0]);
        write_shorts(&[(pseudo_rects.len() + pieces.len()) as u32], output);
        pseudo_rects.into_iter().for_each(|(rect, encoding)| write_header(rect, encoding, output));
        let (format, is_zrle) = (self.format.clone(), self.encodings.prefers_zrle);
        self.sending = Sending { pieces, format, is_zrle };
    }

    fn write_piece(&mut self, piece: Rect, output: &mut Vec<u8>) {
        let format = &self.sending.format;
        if !self.sending.is_zrle {
            write_header(piece, RAW, output);
            self.pixels(piece).into_iter().for_each(|pixel| format.write(pixel, output));
            return;
        }
        let mut tiles = Vec::new();
        for tile in piece.tiles(TILE_SIDE, TILE_SIDE) {
            zrle::write_tile(&self.pixels(tile), tile.width() as usize, format, &mut tiles);
        }
        write_header(piece, ZRLE, output);
        self.zlib.write(&tiles, output);
    }

    /// An area in the viewer's format, row by row. What is outside the screen is black.
    fn pixels(&self, area: Rect) -> Vec<u32> {
        let mut pixels = Vec::with_capacity((area.width() * area.height()) as usize);
        for y in area.top..area.bottom {
            pixels.extend((area.left..area.right).map(|x| {
                let [_, rgb @ ..] = self.screen.color(x, y).unwrap_or(0).to_be_bytes();
                self.sending.format.pixel(rgb)
            }));
        }
        pixels
    }
}

fn write_header(rect: Rect, encoding: i32, output: &mut Vec<u8>) {
    write_shorts(&[rect.left, rect.top, rect.width(), rect.height()], output);
    output.extend(encoding.to_be_bytes());
}

/// Writes 16-bit numbers. Screen sizes and counts of rectangles all fit into 16 bits.
fn write_shorts(numbers: &[u32], output: &mut Vec<u8>) {
    output.extend(numbers.iter().flat_map(|number| (*number as u16).to_be_bytes()));
}
