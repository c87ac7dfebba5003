//! A VNC viewer without I/O, written from RFC 6143. It panics on anything that a server must not send. The fuzz
//! target and the cluster tests use it too.

use miniz_oxide::inflate::stream::{InflateState, inflate};
use miniz_oxide::{DataFormat, MZFlush};

pub const RAW: i32 = 0;
pub const ZRLE: i32 = 16;
pub const DESKTOP_SIZE: i32 = -223;
pub const EXTENDED_KEYS: i32 = -258;

/// Version 3.8, the security type None, and ClientInit.
pub const GREETING: &[u8] = b"RFB 003.008\n\x01\x01";
const GREETING_REPLY: &[u8] = b"RFB 003.008\n\x01\x01\0\0\0\0";

pub struct Viewer {
    pub name: String,
    pub width: usize,
    pub height: usize,
    /// Pixel values in the viewer's format.
    pub pixels: Vec<u32>,
    pub color_map: Vec<[u8; 3]>,
    pub has_extended_keys: bool,
    /// How many updates have been completed.
    pub updates: usize,
    format: Option<[u8; 16]>,
    unread: Vec<u8>,
    rects_left: usize,
    zlib: Box<InflateState>,
}

struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn bytes(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    fn number(&mut self, count: usize) -> Option<usize> {
        Some(self.bytes(count)?.iter().fold(0, |sum, byte| (sum << 8) | usize::from(*byte)))
    }
}

pub fn set_encodings(encodings: &[i32]) -> Vec<u8> {
    let list = encodings.iter().flat_map(|it| it.to_be_bytes());
    [2, 0, 0, encodings.len() as u8].into_iter().chain(list).collect()
}

pub fn request(is_incremental: bool, area: [usize; 4]) -> Vec<u8> {
    let area = area.into_iter().flat_map(|it| (it as u16).to_be_bytes());
    [3, is_incremental.into()].into_iter().chain(area).collect()
}

/// Presses and releases a key.
pub fn keystroke(keysym: u32) -> Vec<u8> {
    [[4, 1, 0, 0], keysym.to_be_bytes(), [4, 0, 0, 0], keysym.to_be_bytes()].concat()
}

impl Default for Viewer {
    fn default() -> Self {
        Self {
            name: String::new(),
            width: 0,
            height: 0,
            pixels: Vec::new(),
            color_map: Vec::new(),
            has_extended_keys: false,
            updates: 0,
            format: None,
            unread: Vec::new(),
            rects_left: 0,
            zlib: InflateState::new_boxed(DataFormat::Zlib),
        }
    }
}

impl Viewer {
    /// A request for the whole screen.
    pub fn request(&self, is_incremental: bool) -> Vec<u8> {
        request(is_incremental, [0, 0, self.width, self.height])
    }

    pub fn set_format(&mut self, format: [u8; 16]) -> Vec<u8> {
        self.format = Some(format);
        [&[0; 4][..], &format].concat()
    }

    /// The value that a pixel of the colour 0xRRGGBB must have.
    pub fn value_of(&self, color: u32) -> u32 {
        let format = self.format.unwrap();
        let layout = match format[3] {
            0 => &[0, 7, 0, 7, 0, 3, 0, 3, 6],
            _ => &format[4..13],
        };
        (0..3).fold(0, |value, index| {
            let max = f64::from(u16::from_be_bytes([layout[2 * index], layout[2 * index + 1]]));
            let level = f64::from(color.to_be_bytes()[1 + index]) / 255.0;
            value | (((level * max).round() as u32) << layout[6 + index])
        })
    }

    /// Takes the next bytes from the server.
    pub fn receive(&mut self, bytes: &[u8]) {
        let mut unread = std::mem::take(&mut self.unread);
        unread.extend_from_slice(bytes);
        let mut reader = Reader(&unread);
        let mut rest = reader.0;
        while self.step(&mut reader).is_some() {
            rest = reader.0;
        }
        self.unread = rest.to_vec();
    }

    /// Reads one message or rectangle, or changes nothing if it is incomplete.
    fn step(&mut self, reader: &mut Reader<'_>) -> Option<()> {
        if self.format.is_none() {
            assert_eq!(reader.bytes(GREETING_REPLY.len())?, GREETING_REPLY);
            let (width, height, format) = (reader.number(2)?, reader.number(2)?, reader.bytes(16)?);
            let length = reader.number(4)?;
            self.name = String::from_utf8(reader.bytes(length)?.to_vec()).unwrap();
            self.format = format.try_into().ok();
            self.resize(width, height);
        } else if self.rects_left > 0 {
            self.read_rect(reader)?;
            self.rects_left -= 1;
            self.updates += usize::from(self.rects_left == 0);
        } else {
            match reader.number(2)? {
                0 => self.rects_left = reader.number(2)?,
                0x100 => {
                    assert_eq!(reader.number(4)?, 256);
                    let entries = reader.bytes(256 * 6)?.chunks(6);
                    self.color_map = entries.map(|it| [it[0], it[2], it[4]]).collect();
                }
                other => panic!("unknown message {other:#x}"),
            }
        }
        Some(())
    }

    fn resize(&mut self, width: usize, height: usize) {
        (self.width, self.height, self.pixels) = (width, height, vec![0; width * height]);
    }

    fn read_rect(&mut self, reader: &mut Reader<'_>) -> Option<()> {
        let (x, y) = (reader.number(2)?, reader.number(2)?);
        let (width, height) = (reader.number(2)?, reader.number(2)?);
        match reader.number(4)? as i32 {
            RAW => {
                let size = usize::from(self.format?[0] / 8);
                let pixels = reader.bytes(width * height * size)?.chunks(size);
                let pixels = Vec::from_iter(pixels.map(|bytes| self.pixel(bytes)));
                self.draw(x, y, width, &pixels);
            }
            ZRLE => {
                let length = reader.number(4)?;
                let compressed = reader.bytes(length)?;
                let mut tiles = vec![0; width * height * 6 + 1024];
                let result = inflate(&mut self.zlib, compressed, &mut tiles, MZFlush::None);
                assert_eq!((result.bytes_consumed, result.status.is_ok()), (length, true));
                let mut tiles = Reader(&tiles[..result.bytes_written]);
                for top in (0..height).step_by(64) {
                    for left in (0..width).step_by(64) {
                        let tile_width = (width - left).min(64);
                        let tile_height = (height - top).min(64);
                        let pixels = self
                            .read_tile(&mut tiles, tile_width, tile_height)
                            .expect("a tile is cut off");
                        assert_eq!(pixels.len(), tile_width * tile_height);
                        self.draw(x + left, y + top, tile_width, &pixels);
                    }
                }
                assert!(tiles.0.is_empty());
            }
            DESKTOP_SIZE => {
                assert_eq!(self.rects_left, 1, "DesktopSize must come last");
                self.resize(width, height);
            }
            EXTENDED_KEYS => self.has_extended_keys = true,
            other => panic!("unknown encoding {other}"),
        }
        Some(())
    }

    fn read_tile(&self, tiles: &mut Reader<'_>, width: usize, height: usize) -> Option<Vec<u32>> {
        let mut pixels = Vec::new();
        match tiles.number(1)? {
            0 => return (0..width * height).map(|_| self.read_compact(tiles)).collect(),
            1 => pixels.resize(width * height, self.read_compact(tiles)?),
            colors @ 2..=16 => {
                let palette: Vec<_> = (0..colors).map(|_| self.read_compact(tiles)).collect();
                let bits = [1, 2, 4].into_iter().find(|bits| colors <= 1 << bits)?;
                for _ in 0..height {
                    let row = tiles.bytes((width * bits).div_ceil(8))?;
                    for bit in (0..width * bits).step_by(bits) {
                        pixels
                            .push(palette[usize::from((row[bit / 8] << (bit % 8)) >> (8 - bits))]?);
                    }
                }
            }
            128 => {
                while pixels.len() < width * height {
                    let pixel = self.read_compact(tiles)?;
                    let length = tiles.bytes(tiles.0.iter().position(|byte| *byte != 255)? + 1)?;
                    let length = 1 + length.iter().map(|byte| usize::from(*byte)).sum::<usize>();
                    pixels.resize(pixels.len() + length, pixel);
                }
            }
            other => panic!("unexpected subencoding {other}"),
        }
        Some(pixels)
    }

    fn read_compact(&self, tiles: &mut Reader<'_>) -> Option<u32> {
        let [bits, depth, big_endian, true_color, ..] = self.format?;
        let white = self.value_of(0xff_ffff);
        let white = if big_endian == 0 { white.to_le_bytes() } else { white.to_be_bytes() };
        let is_compact = bits == 32 && depth <= 24 && true_color != 0;
        Some(match white {
            [.., 0] if is_compact => self.pixel(&[tiles.bytes(3)?, &[0]].concat()),
            [0, ..] if is_compact => self.pixel(&[&[0], tiles.bytes(3)?].concat()),
            _ => self.pixel(tiles.bytes(usize::from(bits / 8))?),
        })
    }

    fn pixel(&self, bytes: &[u8]) -> u32 {
        let append = |value: u32, byte: &u8| (value << 8) | u32::from(*byte);
        match self.format.unwrap()[2] {
            0 => bytes.iter().rfold(0, append),
            _ => bytes.iter().fold(0, append),
        }
    }

    fn draw(&mut self, x: usize, y: usize, width: usize, pixels: &[u32]) {
        assert!(x + width <= self.width, "a rectangle is outside the screen");
        for (y, row) in (y..).zip(pixels.chunks(width)) {
            self.pixels[y * self.width + x..][..width].copy_from_slice(row);
        }
    }
}
