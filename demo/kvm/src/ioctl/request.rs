//! An ioctl's code and argument.

use std::ffi::{c_ulong, c_void};

use kvm_bindings as kvm;

use crate::error::Errno;

/// A type that an ioctl passes.
///
/// # Safety
/// Every bit pattern must be a valid value.
pub unsafe trait Plain: Copy {}

macro_rules! plain {
    ($($name:ident)*) => {$(
        // SAFETY: KVM's structures consist of integers.
        unsafe impl Plain for kvm::$name {}
    )*};
}
plain! {
    __u8 __u32 kvm_clear_dirty_log kvm_clock_data kvm_cpuid_entry2 kvm_debugregs kvm_dirty_log kvm_enable_cap kvm_fpu
    kvm_ioeventfd kvm_irq_routing_entry kvm_irqchip kvm_irqfd kvm_msi kvm_msr_entry kvm_pit_state2 kvm_regs kvm_sregs
    kvm_userspace_memory_region kvm_vcpu_events kvm_xcrs
}
// SAFETY: an array has no bytes but those of its elements.
unsafe impl<T: Plain, const N: usize> Plain for [T; N] {}

pub struct Request {
    pub number: u8,
    /// The size of the argument, or of a table's header.
    bytes: usize,
    argument: *mut u8,
}

impl Request {
    /// Returns `None` unless the code is one of KVM's.
    ///
    /// # Safety
    /// For such a code, `argument` must be what KVM's API demands, for as long as the request exists.
    pub unsafe fn of_kvm(code: c_ulong, argument: *mut c_void) -> Option<Self> {
        if (code >> 8 & 0xff) as u32 != kvm::KVMIO {
            return None;
        }
        let bytes = (code >> 16 & 0x3fff) as usize;
        Some(Self { number: code as u8, bytes, argument: argument.cast() })
    }

    /// The argument of an ioctl that takes a number.
    pub fn value(&self) -> u32 {
        self.argument.addr() as u32
    }

    fn pointer<T: Plain>(&self) -> Result<*mut T, Errno> {
        if size_of::<T>() == self.bytes { Ok(self.argument.cast()) } else { Err(Errno::INVALID) }
    }

    pub fn read<T: Plain>(&self) -> Result<T, Errno> {
        // SAFETY: the argument has the size that its code gives.
        Ok(unsafe { self.pointer::<T>()?.read_unaligned() })
    }

    pub fn write<T: Plain>(&self, value: T) -> Result<(), Errno> {
        // SAFETY: the argument has the size that its code gives.
        unsafe { self.pointer::<T>()?.write_unaligned(value) };
        Ok(())
    }

    /// Reads a table: a header that begins with the number of entries, and then those.
    ///
    /// # Safety
    /// The argument must be a table of `T`.
    pub unsafe fn read_table<T: Plain>(&self) -> Vec<T> {
        // SAFETY: a table has as many entries as its header says.
        unsafe {
            let count = self.argument.cast::<u32>().read() as usize;
            std::slice::from_raw_parts(self.argument.add(self.bytes).cast(), count).to_vec()
        }
    }

    /// # Safety
    /// The argument must be a table of `T`.
    pub unsafe fn write_table<T: Plain>(&self, entries: &[T]) -> Result<(), Errno> {
        // SAFETY: a table has room for as many entries as its header says.
        unsafe {
            let room = self.argument.cast::<u32>().replace(entries.len() as u32) as usize;
            if room < entries.len() {
                return Err(Errno(libc::E2BIG));
            }
            self.argument.add(self.bytes).cast::<T>().copy_from(entries.as_ptr(), entries.len());
        }
        Ok(())
    }
}
