//! The flash that holds the UEFI variables. It has the commands of Intel's CFI command set that OVMF uses (edk2:
//! OvmfPkg/QemuFlashFvbServicesRuntimeDxe/QemuFlash.c).
//!
//! ```text
//! Array --0x10, 0x40--> Program --data--> Array        0x50 clears the status
//! Array --0x20--------> Erase ---0xd0---> Array        0xff makes the changed blocks durable
//! Array --0x70--------> Status --any command--> as from Array
//! ```
//!
//! The content is read-only guest memory. So it migrates with the other memory, and only writes cause an exit to the
//! VMM. OVMF ends each write with the command 0xff, and its recovery after a power cut relies on the order of those
//! writes. The command 0xff therefore writes the changed blocks to the NVRAM disk one by one, and completes only when
//! they are durable.
//!
//! An erase reaches the disk only together with the next write. This matters while OVMF compacts the variable store,
//! which erases and rewrites the store's header. If the disk held the erased header at a power cut, OVMF would discard
//! all variables.

mod kept;
pub mod ovmf;
mod saved;
mod store;

pub use kept::Wanted;
pub use saved::{FlashV1, Mode, Stored};
pub use store::is_firmware_volume;

use std::io::{self, ErrorKind};
use std::sync::Arc;

use parking_lot::Mutex;
use vm_memory::{Bytes, GuestAddress};

use super::MemoryDevice;
use super::saved::SavedDevice;
use super::warnings::Warnings;
use crate::GuestMemory;
use crate::base::layout::{FLASH, VARIABLES_BYTES};
use crate::devices::StateError;
use crate::devices::nvram::{BLOCK_BYTES, Nvram};
use crate::kvm::{KvmError, Vm};

const BLOCK: u64 = BLOCK_BYTES as u64;
const BLOCKS: u64 = VARIABLES_BYTES / BLOCK;

const PROGRAM: u8 = 0x10;
const ERASE: u8 = 0x20;
const PROGRAM_ALTERNATE: u8 = 0x40;
const CLEAR_STATUS: u8 = 0x50;
const READ_STATUS: u8 = 0x70;
const CONFIRM: u8 = 0xd0;
const READ_ARRAY: u8 = 0xff;
const STATUS_READY: u8 = 0x80;

pub struct Flash {
    vm: Arc<Vm>,
    memory: GuestMemory,
    /// The NVRAM disk. Without one, the variables are lost when the VM stops.
    nvram: Option<Nvram>,
    /// Set if the firmware comes from the NVRAM disk too.
    firmware: Option<Wanted>,
    state: Mutex<FlashV1>,
    warnings: Warnings,
}

impl Flash {
    pub const RANGE: std::ops::Range<u64> = FLASH..FLASH + VARIABLES_BYTES;

    pub fn new(vm: Arc<Vm>, memory: GuestMemory, nvram: Option<Nvram>) -> Self {
        Self {
            vm,
            memory,
            nvram,
            firmware: None,
            state: Mutex::default(),
            warnings: Warnings::default(),
        }
    }

    /// Has the flash keep the firmware on the NVRAM disk, if there is one.
    pub fn keeping(self, firmware: Option<Wanted>) -> Self {
        let firmware = if self.nvram.is_some() { firmware } else { None };
        Self { firmware, ..self }
    }

    /// Whether [`Self::load`] also loads the firmware's code.
    pub fn loads_firmware(&self) -> bool {
        self.firmware.is_some()
    }

    /// Whether the running firmware is known to be on the NVRAM disk. This never waits for that disk.
    pub fn has_kept_firmware(&self) -> bool {
        self.loads_firmware()
            && self.state.try_lock().is_some_and(|it| it.stored == Stored::Formatted)
    }

    /// Prepares a cold boot. If the NVRAM disk has variables, they replace the template in guest memory. Returns the
    /// variable store, or `None` if the disk cannot be read until the vCPU gate opens.
    pub fn load(&self) -> io::Result<Option<Vec<u8>>> {
        let mut state = self.state.lock();
        *state = FlashV1::default();
        match self.nvram.as_ref().map(|nvram| self.read_disk(&mut state, nvram)) {
            Some(Err(error)) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
            Some(outcome) => outcome?,
            None => tracing::warn!(
                "UEFI variables are lost when the VM stops; to keep them, add a disk of 4 MiB of \
                 zeros with bus=nvram"
            ),
        }
        self.content(0, VARIABLES_BYTES).map(Some)
    }

    /// Completes a write that was interrupted by a storage error or by the closing of the vCPU gate. This runs before
    /// the guest resumes.
    pub fn wake(&self) {
        self.settle(&mut self.state.lock());
    }

    fn settle(&self, state: &mut FlashV1) {
        let Some(nvram) = &self.nvram else { return };
        match self.update_disk(state, nvram) {
            Ok(()) => {}
            // The vCPU gate is closed, so the guest is paused. `wake` retries the write before the guest resumes.
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) if error.kind() == ErrorKind::NotFound => self.warn(&error),
            Err(error) => nvram.pause(error.to_string()),
        }
    }

    fn update_disk(&self, state: &mut FlashV1, nvram: &Nvram) -> io::Result<()> {
        if state.stored == Stored::Unread {
            self.read_disk(state, nvram)?;
        }
        if state.stored == Stored::Blank || (state.is_due && !state.pending.is_empty()) {
            nvram.await_standby()?;
        }
        if state.stored == Stored::Blank {
            store::format(nvram, &self.content(0, VARIABLES_BYTES)?)?;
            state.stored = Stored::Formatted;
        }
        while let Some(&block) = state.pending.first()
            && state.is_due
        {
            let offset = u64::from(block) * BLOCK;
            store::write(nvram, offset, &self.content(offset, BLOCK)?)?;
            state.pending.remove(0);
        }
        state.is_due = false;
        Ok(())
    }

    fn read_disk(&self, state: &mut FlashV1, nvram: &Nvram) -> io::Result<()> {
        let stored = store::read(nvram)?;
        if let Some(wanted) = self.firmware {
            kept::choose(nvram, wanted, stored.as_deref())?
                .load(&self.memory)
                .map_err(io::Error::other)?;
        } else if let Some(content) = &stored {
            self.memory.write_slice(content, GuestAddress(FLASH)).map_err(io::Error::other)?;
        }
        state.stored = if stored.is_some() { Stored::Formatted } else { Stored::Blank };
        Ok(())
    }

    fn content(&self, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let mut content = vec![0; bytes as usize];
        let read = self.memory.read_slice(&mut content, GuestAddress(FLASH + offset));
        read.map(|()| content).map_err(io::Error::other)
    }

    /// Programs or erases bytes of one block.
    fn change(&self, state: &mut FlashV1, offset: u64, data: &[u8]) {
        state.status |= STATUS_READY;
        let data = &data[..data.len().min((BLOCK - offset % BLOCK) as usize)];
        let is_new = self.content(offset, data.len() as u64).is_ok_and(|old| old != data);
        let block = (offset / BLOCK) as u8;
        if is_new
            && self.memory.write_slice(data, GuestAddress(FLASH + offset)).is_ok()
            && !state.pending.contains(&block)
        {
            state.pending.push(block);
        }
    }

    /// Executes a command, and returns the next mode.
    fn command(&self, state: &mut FlashV1, command: u8) -> Mode {
        match command {
            PROGRAM | PROGRAM_ALTERNATE => return Mode::Program,
            ERASE => return Mode::Erase,
            READ_STATUS => return Mode::Status,
            CLEAR_STATUS => state.status = 0,
            READ_ARRAY => {
                state.is_due = true;
                self.settle(state);
            }
            _ => {}
        }
        Mode::Array
    }

    fn set_mode(&self, state: &mut FlashV1, mode: Mode) -> Result<(), KvmError> {
        let was = std::mem::replace(&mut state.mode, mode);
        // Reads reach the VMM only while the flash is unmapped. Remapping a KVM memory slot is slow, so only status
        // mode unmaps it. A read during a program or an erase therefore returns the content instead of the status.
        if (was == Mode::Status) == (mode == Mode::Status) {
            Ok(())
        } else {
            self.vm.map_variables(mode != Mode::Status)
        }
    }

    fn warn(&self, error: &dyn std::fmt::Display) {
        if self.warnings.may_warn() {
            tracing::warn!(%error, "UEFI flash access failed");
        }
    }
}

impl MemoryDevice for Flash {
    fn read(&self, offset: u64, data: &mut [u8]) {
        let state = self.state.lock();
        if state.mode == Mode::Status {
            data.fill(state.status);
        } else if self.memory.read_slice(data, GuestAddress(FLASH.saturating_add(offset))).is_err()
        {
            data.fill(0xff);
        }
    }

    fn write(&self, offset: u64, data: &[u8]) {
        if offset >= VARIABLES_BYTES {
            return;
        }
        let Some(&first) = data.first() else { return };
        let state = &mut *self.state.lock();
        let next = match state.mode {
            Mode::Program => {
                self.change(state, offset, data);
                Mode::Array
            }
            Mode::Erase if first == CONFIRM => {
                self.change(state, offset - offset % BLOCK, &[0xff; BLOCK_BYTES]);
                Mode::Array
            }
            Mode::Array | Mode::Status | Mode::Erase => self.command(state, first),
        };
        if let Err(error) = self.set_mode(state, next) {
            self.warn(&error);
        }
    }
}

impl SavedDevice for Flash {
    type Form = FlashV1;

    fn save(&self) -> FlashV1 {
        self.state.lock().clone()
    }

    fn restore(&self, saved: &FlashV1) -> Result<(), StateError> {
        let is_outside = saved.pending.iter().any(|block| u64::from(*block) >= BLOCKS);
        if is_outside || saved.pending.len() as u64 > BLOCKS {
            return Err(StateError::FlashBlocks { blocks: BLOCKS });
        }
        let state = &mut *self.state.lock();
        self.set_mode(state, saved.mode).map_err(|error| StateError::Kvm(error.into()))?;
        state.clone_from(saved);
        Ok(())
    }
}

#[cfg(test)]
mod on_kvm;
