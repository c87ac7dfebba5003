//! The `kvm_run` structure, through which a vCPU tells the VMM why it has stopped.

use std::fs::File;
use std::sync::atomic::{AtomicU8, Ordering};

use kvm_bindings::{self as kvm, kvm_run};

use crate::error::Errno;
use crate::sys::Mapping;

/// The structure, a page for the data of port I/O, and KVM's ring of coalesced MMIO, which stays empty.
pub const RUN_PAGE_BYTES: usize = 3 * 4096;
const PORT_DATA_OFFSET: usize = 4096;

/// Why `KVM_RUN` returns. An access without a value is a read.
#[derive(Clone, Copy)]
pub enum Exit {
    Interrupted,
    Port { number: u16, bytes: u8, value: Option<u64> },
    Mmio { address: u64, bytes: u8, value: Option<u64> },
    TripleFault,
    Unsupported,
}

pub struct RunPage {
    mapping: Mapping,
    last_exit: Exit,
}

impl RunPage {
    pub fn map(file: &File) -> Result<Self, Errno> {
        Ok(Self { mapping: Mapping::shared(file, RUN_PAGE_BYTES)?, last_exit: Exit::Interrupted })
    }

    fn structure(&self) -> *mut kvm_run {
        self.mapping.start().cast()
    }

    fn port_data(&self) -> *mut u64 {
        self.mapping.start().wrapping_add(PORT_DATA_OFFSET).cast()
    }

    pub fn is_exit_requested(&self) -> bool {
        // SAFETY: the field is mapped, and other threads write it atomically.
        let flag = unsafe { AtomicU8::from_ptr(&raw mut (*self.structure()).immediate_exit) };
        flag.load(Ordering::SeqCst) != 0
    }

    /// The VMM's answer, if the last exit was a read.
    pub fn take_answer(&mut self) -> Option<u64> {
        // SAFETY: both places are mapped and hold integers, and the VMM does not write them during `KVM_RUN`.
        unsafe {
            match std::mem::replace(&mut self.last_exit, Exit::Interrupted) {
                Exit::Port { value: None, .. } => Some(self.port_data().read()),
                Exit::Mmio { value: None, .. } => {
                    Some(u64::from_le_bytes((*self.structure()).__bindgen_anon_1.mmio.data))
                }
                _ => None,
            }
        }
    }

    pub fn report(&mut self, exit: Exit) {
        self.last_exit = exit;
        // SAFETY: the field is mapped, and the VMM does not touch it during `KVM_RUN`.
        let details = unsafe { &mut (*self.structure()).__bindgen_anon_1 };
        let reason = match exit {
            Exit::Interrupted => kvm::KVM_EXIT_INTR,
            Exit::TripleFault => kvm::KVM_EXIT_SHUTDOWN,
            Exit::Unsupported => {
                details.internal.suberror = kvm::KVM_INTERNAL_ERROR_EMULATION;
                details.internal.ndata = 0;
                kvm::KVM_EXIT_INTERNAL_ERROR
            }
            Exit::Port { number, bytes, value } => {
                let direction =
                    if value.is_some() { kvm::KVM_EXIT_IO_OUT } else { kvm::KVM_EXIT_IO_IN };
                details.io.direction = direction as u8;
                details.io.size = bytes;
                details.io.port = number;
                details.io.count = 1;
                details.io.data_offset = PORT_DATA_OFFSET as u64;
                // SAFETY: as for `details`.
                unsafe { self.port_data().write(value.unwrap_or(0)) };
                kvm::KVM_EXIT_IO
            }
            Exit::Mmio { address, bytes, value } => {
                details.mmio.phys_addr = address;
                details.mmio.len = bytes.into();
                details.mmio.is_write = value.is_some().into();
                details.mmio.data = value.unwrap_or(0).to_le_bytes();
                kvm::KVM_EXIT_MMIO
            }
        };
        // SAFETY: as for `details`.
        unsafe { (*self.structure()).exit_reason = reason };
    }
}
