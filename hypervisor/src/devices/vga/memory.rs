//! Video RAM, and the window at 0xa0000 through which the guest reaches it without the linear framebuffer.
//!
//! The four planes are interleaved: a *cell* is four bytes, one of each plane. In odd/even and chain-4 mode,
//! consecutive addresses fill consecutive cells, so the CRTC always counts cells, whatever its addressing mode.

use std::array::from_fn;

use vm_memory::{Bytes, GuestAddress};

use super::dispi::BANK_BYTES;
use super::registers::*;
use super::saved::{DispiV1, RegistersV1};
use crate::GuestMemory;
use crate::base::layout::{VIDEO_RAM, VIDEO_RAM_BYTES};

pub type Cell = [u8; 4];

/// The number of cells in the 256 KiB of an original VGA. A cell is four bytes, one from each plane.
pub const LEGACY_CELLS: usize = 1 << 16;

/// Video RAM. It is part of guest memory, so writes appear in the dirty log. During a restore, an access may wait until
/// the page has been loaded.
pub struct VideoRam(pub GuestMemory);

impl VideoRam {
    fn address(offset: u64, length: usize) -> Option<GuestAddress> {
        if offset + length as u64 > VIDEO_RAM_BYTES {
            return None;
        }
        Some(GuestAddress(VIDEO_RAM + offset))
    }

    /// Reads video RAM. A read beyond its end returns zeros.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) {
        let address = Self::address(offset, bytes.len());
        if address.is_none_or(|address| self.0.read_slice(bytes, address).is_err()) {
            bytes.fill(0);
        }
    }

    /// A write beyond the end is ignored.
    fn write(&self, offset: u64, bytes: &[u8]) {
        let _outside = Self::address(offset, bytes.len()).map(|at| self.0.write_slice(bytes, at));
    }

    pub fn clear(&self, bytes: u32) {
        let zeros = [0; 4096];
        for offset in (0..bytes as usize).step_by(zeros.len()) {
            self.write(offset as u64, &zeros[..zeros.len().min(bytes as usize - offset)]);
        }
    }

    fn cell(&self, index: u64) -> Cell {
        let mut cell = Cell::default();
        self.read(index * 4, &mut cell);
        cell
    }
}

/// The part of video RAM that an address in the window selects.
enum Target {
    /// A byte of video RAM that is accessed directly, bypassing the graphics controller.
    Byte(u64),
    /// A cell, which is one byte of each of the four planes. `read` is the plane that a read returns, and `written` is
    /// a mask of the planes that a write can change.
    Cell { index: u64, read: usize, written: u8 },
}

/// The legacy VGA window, which decodes accesses according to the current mode.
pub struct Window<'a> {
    pub registers: &'a mut RegistersV1,
    pub dispi: &'a DispiV1,
    pub ram: &'a VideoRam,
}

impl Window<'_> {
    fn target(&self, offset: u64) -> Option<Target> {
        let RegistersV1 { sequencer, graphics, .. } = &*self.registers;
        let read = usize::from(graphics[GRAPHICS_READ_PLANE] & 3);
        if self.dispi.is_enabled() {
            let bank = u64::from(self.dispi.bank) * u64::from(BANK_BYTES);
            return (offset < BANK_BYTES.into()).then_some(match self.dispi.depth {
                4 => Target::Cell { index: bank + offset, read, written: 0x0f },
                _ => Target::Byte(bank + offset),
            });
        }
        let mapped = [0..0x2_0000, 0..0x1_0000, 0x1_0000..0x1_8000, 0x1_8000..0x2_0000];
        let mapped = &mapped[usize::from(graphics[GRAPHICS_MISC] >> 2 & 3)];
        if !mapped.contains(&offset) {
            return None;
        }
        let at = (offset - mapped.start) as usize;
        let (index, read, written) = if bit(sequencer[SEQUENCER_MEMORY], 3) {
            (at / 4, at % 4, 1 << (at % 4))
        } else if bit(graphics[GRAPHICS_MODE], 4) {
            (at / 2, read & 2 | (at % 2), 0b0101 << (at % 2))
        } else {
            (at, read, 0x0f)
        };
        Some(Target::Cell { index: (index % LEGACY_CELLS) as u64, read, written })
    }

    pub fn read(&mut self, offset: u64) -> u8 {
        match self.target(offset) {
            None => 0xff,
            Some(Target::Byte(offset)) => self.ram.cell(offset / 4)[offset as usize % 4],
            Some(Target::Cell { index, read, .. }) => {
                self.registers.latches = self.ram.cell(index);
                if bit(self.registers.graphics[GRAPHICS_MODE], 3) {
                    self.matching_pixels()
                } else {
                    self.registers.latches[read]
                }
            }
        }
    }

    /// Implements read mode 1. Returns one bit for each latched pixel, which is set if the pixel matches the compare
    /// colour.
    fn matching_pixels(&self) -> u8 {
        let RegistersV1 { graphics, latches, .. } = &*self.registers;
        let differences = (u32::from_le_bytes(*latches) ^ spread(graphics[GRAPHICS_COMPARE]))
            & spread(graphics[GRAPHICS_COMPARE_MASK]);
        !differences.to_le_bytes().into_iter().fold(0, |all, plane| all | plane)
    }

    pub fn write(&self, offset: u64, value: u8) {
        match self.target(offset) {
            None => {}
            Some(Target::Byte(offset)) => self.ram.write(offset, &[value]),
            Some(Target::Cell { index, written, .. }) => {
                let planes = spread(written & self.registers.sequencer[SEQUENCER_PLANE_MASK]);
                let before = u32::from_le_bytes(self.ram.cell(index));
                let cell = select(planes, self.combine(value), before);
                self.ram.write(index * 4, &cell.to_le_bytes());
            }
        }
    }

    /// Applies the graphics controller's write mode to a byte, for all four planes.
    fn combine(&self, value: u8) -> u32 {
        let graphics = &self.registers.graphics;
        let latches = u32::from_le_bytes(self.registers.latches);
        let rotated = repeat(value.rotate_right((graphics[GRAPHICS_ROTATE] & 7).into()));
        let color = spread(graphics[GRAPHICS_SET_RESET]);
        let bits = repeat(graphics[GRAPHICS_BIT_MASK]);
        let (data, bits) = match graphics[GRAPHICS_MODE] & 3 {
            0 => (select(spread(graphics[GRAPHICS_ENABLE_SET_RESET]), color, rotated), bits),
            1 => return latches,
            2 => (spread(value), bits),
            _ => (color, bits & rotated),
        };
        let data = match graphics[GRAPHICS_ROTATE] >> 3 & 3 {
            0 => data,
            1 => data & latches,
            2 => data | latches,
            _ => data ^ latches,
        };
        select(bits, data, latches)
    }
}

/// Expands one bit per plane to one byte per plane: 0xff if the plane's bit is set, and 0 otherwise.
fn spread(planes: u8) -> u32 {
    u32::from_le_bytes(from_fn(|plane| if bit(planes, plane as u8) { 0xff } else { 0 }))
}

/// The same byte in all planes.
fn repeat(byte: u8) -> u32 {
    u32::from_le_bytes([byte; 4])
}

fn select(mask: u32, where_set: u32, elsewhere: u32) -> u32 {
    where_set & mask | elsewhere & !mask
}
