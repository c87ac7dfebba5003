//! Filters received frames, and writes them to the driver's buffers (section 3.2).
//!
//! The chip does not verify checksums, and says so in each descriptor. A frame's CRC reads as zero.

use super::registers::*;
use super::ring::{self, Fault};
use super::saved::Chip;
use super::statistics::{self, CRC_BYTES};
use crate::GuestMemory;
use crate::devices::net::FRAME_BYTES_MIN;
use crate::devices::to_number;

pub const ADDRESSES_BYTES: usize = 12;
const VLAN_BYTES: usize = 4;
/// The maximum length of a frame on the wire, including its CRC.
const WIRE_BYTES_MAX: usize = 1522;
pub const LONG_WIRE_BYTES_MAX: usize = 16_384;

const STATUS_DONE: u8 = 1 << 0;
const STATUS_END_OF_PACKET: u8 = 1 << 1;
const STATUS_IGNORE_CHECKSUM: u8 = 1 << 2;
const STATUS_VLAN: u8 = 1 << 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reception {
    Delivered,
    /// The receiver is off, or a filter rejects the frame.
    Dropped,
    /// The driver has provided too few buffers. No state has changed, so the frame can be offered again.
    NoBuffers,
}

impl Chip {
    pub fn receive(&mut self, memory: &GuestMemory, frame: &[u8]) -> Result<Reception, Fault> {
        if self.is_broken || !self.has(RCTL, RCTL_EN) {
            return Ok(Reception::Dropped);
        }
        let bytes_max = if self.has(RCTL, RCTL_LPE) { LONG_WIRE_BYTES_MAX } else { WIRE_BYTES_MAX };
        if frame.len() + CRC_BYTES > bytes_max {
            self.count(statistics::RECEIVED_OVERSIZE);
            return Ok(Reception::Dropped);
        }
        let mut frame = frame.to_vec();
        frame.resize(frame.len().max(FRAME_BYTES_MIN), 0);
        let tag = self.vlan_tag(&frame);
        if !self.accepts_vlan(tag) || !self.accepts_address(&frame[..6]) {
            return Ok(Reception::Dropped);
        }
        let wire_bytes = frame.len() + CRC_BYTES;
        let stripped_tag = if self.has(CTRL, CTRL_VME) { tag } else { None };
        if stripped_tag.is_some() {
            frame.drain(ADDRESSES_BYTES..ADDRESSES_BYTES + VLAN_BYTES);
        }
        if !self.has(RCTL, RCTL_SECRC) {
            frame.extend([0; CRC_BYTES]);
        }
        let needed = frame.len().div_ceil(self.buffer_bytes()) as u32;
        if needed >= self.ring_size(RDBAL) {
            self.count(statistics::MISSED);
            return Ok(Reception::Dropped);
        }
        if needed > self.owned(RDBAL) {
            return Ok(Reception::NoBuffers);
        }
        let stored = self.store(memory, &frame, stripped_tag);
        self.note(stored)?;
        self.count_frame(&statistics::RECEIVED, &frame, wire_bytes);
        let threshold = self.ring_size(RDBAL) >> (1 + self.receive_field(RCTL_RDMTS_SHIFT));
        self.raise(ICR_RXT0 | if self.owned(RDBAL) <= threshold { ICR_RXDMT0 } else { 0 });
        Ok(Reception::Delivered)
    }

    fn store(&mut self, memory: &GuestMemory, frame: &[u8], tag: Option<u16>) -> Result<(), Fault> {
        let mut parts = frame.chunks(self.buffer_bytes()).peekable();
        while let Some(part) = parts.next() {
            let descriptor = self.pop(RDBAL, memory)?;
            // A null address discards the data.
            if descriptor.words[0] != 0 {
                ring::write(memory, descriptor.words[0], part)?;
            }
            let mut status = STATUS_DONE | STATUS_IGNORE_CHECKSUM;
            if parts.peek().is_none() {
                status |= STATUS_END_OF_PACKET | tag.map_or(0, |_| STATUS_VLAN);
            }
            let word =
                part.len() as u64 | u64::from(status) << 32 | u64::from(tag.unwrap_or(0)) << 48;
            descriptor.write_back(memory, 0, &word.to_le_bytes())?;
        }
        Ok(())
    }

    fn buffer_bytes(&self) -> usize {
        let size = self.receive_field(RCTL_BSIZE_SHIFT);
        let scale = if self.has(RCTL, RCTL_BSEX) && size != 0 { 16 } else { 1 };
        scale * (2048 >> size)
    }

    /// Reads a two-bit field of RCTL.
    fn receive_field(&self, shift: u32) -> u32 {
        self.get(RCTL) >> shift & 3
    }

    fn vlan_tag(&self, frame: &[u8]) -> Option<u16> {
        let word = |at: usize| u16::from_be_bytes([frame[at], frame[at + 1]]);
        if u32::from(word(ADDRESSES_BYTES)) != self.get(VET) {
            return None;
        }
        Some(word(ADDRESSES_BYTES + 2))
    }

    fn accepts_vlan(&self, tag: Option<u16>) -> bool {
        !self.has(RCTL, RCTL_VFE) || tag.is_none_or(|tag| self.has_bit(VFTA, tag))
    }

    fn accepts_address(&self, address: &[u8]) -> bool {
        let (number, is_group) = (to_number(address), address[0] & 1 != 0);
        let is_listed = |entry: u32| {
            self.has(entry + 4, RAH_AV) && self.get_pair(entry) & 0xffff_ffff_ffff == number
        };
        if RA.step_by(8).any(is_listed) {
            return true;
        }
        if !is_group {
            return self.has(RCTL, RCTL_UPE);
        }
        let hash_shift = [36, 35, 34, 32][self.receive_field(RCTL_MO_SHIFT) as usize];
        self.has(RCTL, RCTL_MPE)
            || address == [0xff; 6] && self.has(RCTL, RCTL_BAM)
            || self.has_bit(MTA, (number >> hash_shift) as u16)
    }

    /// Looks up the low 12 bits of `index` in a table of 4096 bits.
    fn has_bit(&self, table: u32, index: u16) -> bool {
        let index = u32::from(index & 0xfff);
        self.has(table + index / 32 * 4, 1 << (index % 32))
    }
}
