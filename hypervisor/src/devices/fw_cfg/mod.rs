//! The firmware configuration device (QEMU: docs/specs/fw_cfg.rst), which describes the machine to firmware.
//!
//! ```text
//! 0x510  selects an item, 2 bytes
//! 0x511  its next byte
//! 0x514  address of a transfer, big-endian, 8 bytes; writing the low half begins it
//!
//! transfer in guest memory, big-endian: control (4), length (4), address (8)
//! ```
//!
//! A machine that boots a kernel directly has the device without items.

mod items;
mod saved;

pub use items::Items;
pub use saved::FwCfgV1;

use parking_lot::Mutex;
use vm_memory::{Bytes, GuestAddress};

use super::{PortDevice, to_number};
use crate::GuestMemory;
use crate::kvm::GuestEnd;

const CONTROL_ERROR: u32 = 1;
const CONTROL_READ: u32 = 1 << 1;
const CONTROL_SKIP: u32 = 1 << 2;
const CONTROL_SELECT: u32 = 1 << 3;
const CONTROL_WRITE: u32 = 1 << 4;

const SIGNATURE: [u8; 8] = *b"QEMU CFG";
/// The maximum size of a DMA transfer. It is larger than any item, but small enough that a vCPU spends little time in
/// the VMM.
const TRANSFER_BYTES_MAX: usize = 1 << 20;

pub struct FwCfg {
    memory: GuestMemory,
    state: Mutex<FwCfgV1>,
}

/// A DMA descriptor, copied once from guest memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Transfer {
    control: u32,
    length: usize,
    address: GuestAddress,
}

impl FwCfg {
    pub const PORTS: std::ops::Range<u16> = 0x510..0x51c;

    pub fn new(memory: GuestMemory) -> Self {
        Self { memory, state: Mutex::default() }
    }

    /// Sets the items for the firmware that is about to start.
    pub fn fill(&self, items: Items) {
        *self.state.lock() = FwCfgV1 { items: items.finish(), ..Default::default() };
    }

    pub fn save(&self) -> FwCfgV1 {
        self.state.lock().clone()
    }

    pub fn restore(&self, state: FwCfgV1) {
        *self.state.lock() = state;
    }

    /// Executes the DMA descriptor at `at`, and writes the result to its control field.
    fn transfer(&self, state: &mut FwCfgV1, at: GuestAddress) {
        let mut raw = [0; 16];
        if self.memory.read_slice(&mut raw, at).is_err() {
            tracing::debug!(address = at.0, "fw_cfg transfer is outside guest memory");
            return;
        }
        let answer = match self.move_bytes(state, Transfer::of(&raw)) {
            Ok(()) => 0,
            Err(why) => {
                tracing::debug!(why, "fw_cfg transfer rejected");
                CONTROL_ERROR
            }
        };
        // This write cannot fail, because the descriptor was just read from the same address.
        let _answered = self.memory.write_obj(u32::to_be(answer), at);
    }

    fn move_bytes(&self, state: &mut FwCfgV1, transfer: Transfer) -> Result<(), &'static str> {
        let Transfer { control, length, address } = transfer;
        if control & CONTROL_SELECT != 0 {
            state.select((control >> 16) as u16);
        }
        if control & CONTROL_READ != 0 {
            if length > TRANSFER_BYTES_MAX {
                return Err("it is longer than any item");
            }
            let bytes = state.take(length);
            self.memory.write_slice(&bytes, address).map_err(|_| "its target is not in memory")
        } else if control & CONTROL_WRITE != 0 {
            Err("items are read only")
        } else {
            if control & CONTROL_SKIP != 0 {
                state.offset = state.offset.saturating_add(length as u32);
            }
            Ok(())
        }
    }
}

impl Transfer {
    fn of(raw: &[u8; 16]) -> Self {
        // The fields are big-endian.
        let number = |range: std::ops::Range<usize>| {
            raw[range].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
        };
        Self {
            control: number(0..4) as u32,
            length: number(4..8) as usize,
            address: GuestAddress(number(8..16)),
        }
    }
}

impl FwCfgV1 {
    fn select(&mut self, item: u16) {
        self.selected = item;
        self.offset = 0;
    }

    /// Reads the next bytes of the selected item. Bytes past its end read as zero.
    fn take(&mut self, length: usize) -> Vec<u8> {
        let item = self.items.get(&self.selected).map_or(&[][..], Vec::as_slice);
        let rest = item.get(self.offset as usize..).unwrap_or_default();
        let mut bytes = rest[..length.min(rest.len())].to_vec();
        bytes.resize(length, 0);
        self.offset = self.offset.saturating_add(length as u32);
        bytes
    }
}

impl PortDevice for FwCfg {
    fn read(&self, offset: u16, data: &mut [u8]) {
        match offset {
            1 => data.copy_from_slice(&self.state.lock().take(data.len())),
            4.. => {
                for (byte, at) in data.iter_mut().zip(usize::from(offset) - 4..) {
                    *byte = SIGNATURE.get(at).copied().unwrap_or(0xff);
                }
            }
            _ => data.fill(0xff),
        }
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        let mut state = self.state.lock();
        let number = to_number(data);
        match (offset, data.len()) {
            (0, 2) => state.select(number as u16),
            (4, 4) => state.address_high = u32::swap_bytes(number as u32),
            (8, 4) => {
                let high = std::mem::take(&mut state.address_high);
                let low = u32::swap_bytes(number as u32);
                let at = GuestAddress(u64::from(high) << 32 | u64::from(low));
                self.transfer(&mut state, at);
            }
            _ => {}
        }
        None
    }
}

#[cfg(test)]
mod tests;
