//! The encoding ZRLE (RFC 6143, section 7.7.6): tiles with palettes or runs, in one zlib stream for each session.

use miniz_oxide::DataFormat;
use miniz_oxide::deflate::core::{CompressorOxide, TDEFLFlush, compress_to_output};

use super::format::PixelFormat;

/// The width and height of a tile.
pub const TILE_SIDE: u32 = 64;

const RAW_TILE: u8 = 0;
const RUNS_TILE: u8 = 128;
const PALETTE_COLORS_MAX: usize = 16;
const ZLIB_LEVEL: u8 = 2;

/// The zlib stream of a session.
pub struct Stream(Box<CompressorOxide>);

impl Default for Stream {
    fn default() -> Self {
        let mut compressor = Box::<CompressorOxide>::default();
        compressor.set_format_and_level(DataFormat::Zlib, ZLIB_LEVEL);
        Self(compressor)
    }
}

impl Stream {
    /// Writes the tiles of one rectangle: the length of the compressed data, and then that data.
    pub fn write(&mut self, tiles: &[u8], output: &mut Vec<u8>) {
        let mut compressed = Vec::new();
        // This consumes all input, because the callback never refuses output.
        compress_to_output(&mut self.0, tiles, TDEFLFlush::Sync, |bytes| {
            compressed.extend_from_slice(bytes);
            true
        });
        output.extend((compressed.len() as u32).to_be_bytes());
        output.extend(compressed);
    }
}

/// Writes one tile in the shortest of four forms: a single colour, a palette, runs, or raw.
pub fn write_tile(pixels: &[u32], width: usize, format: &PixelFormat, output: &mut Vec<u8>) {
    let runs = || pixels.chunk_by(|left, right| left == right);
    let pixel_bytes = format.compact_bytes();
    let (raw_bytes, runs_bytes) = (pixels.len() * pixel_bytes, runs().count() * (pixel_bytes + 1));
    let palette = palette_of(runs().map(|run| run[0])).filter(|palette| {
        let index_bytes = (pixels.len() * index_bits(palette)).div_ceil(8);
        palette.len() * pixel_bytes + index_bytes <= raw_bytes.min(runs_bytes)
    });
    if let Some(palette) = palette {
        // A palette of one colour is the subencoding for a solid tile.
        output.push(palette.len() as u8);
        palette.iter().for_each(|color| format.write_compact(*color, output));
        pixels.chunks(width).for_each(|row| write_indexes(row, &palette, output));
    } else if runs_bytes < raw_bytes {
        output.push(RUNS_TILE);
        for run in runs() {
            format.write_compact(run[0], output);
            output.extend(std::iter::repeat_n(255, (run.len() - 1) / 255));
            output.push(((run.len() - 1) % 255) as u8);
        }
    } else {
        output.push(RAW_TILE);
        pixels.iter().for_each(|pixel| format.write_compact(*pixel, output));
    }
}

/// The distinct colours, unless there are too many.
fn palette_of(colors: impl Iterator<Item = u32>) -> Option<Vec<u32>> {
    let mut palette = Vec::new();
    for color in colors {
        if !palette.contains(&color) {
            if palette.len() == PALETTE_COLORS_MAX {
                return None;
            }
            palette.push(color);
        }
    }
    Some(palette)
}

fn index_bits(palette: &[u32]) -> usize {
    match palette.len() {
        1 => 0,
        2 => 1,
        3 | 4 => 2,
        _ => 4,
    }
}

/// Packs a row's indexes into whole bytes, the leftmost pixel in the highest bits.
fn write_indexes(row: &[u32], palette: &[u32], output: &mut Vec<u8>) {
    let bits = index_bits(palette);
    let Some(pixels_per_byte) = 8_usize.checked_div(bits) else { return };
    for group in row.chunks(pixels_per_byte) {
        let index = |pixel| palette.iter().position(|color| color == pixel).unwrap_or(0);
        let packed = group.iter().fold(0, |packed, pixel| (packed << bits) | index(pixel));
        output.push((packed << (8 - group.len() * bits)) as u8);
    }
}
