//! The ioctls that kvm-ioctls lacks.

use std::io;

use kvm_bindings::{
    KVMIO, kvm_clear_dirty_log, kvm_clear_dirty_log__bindgen_ty_1, kvm_dirty_log,
    kvm_dirty_log__bindgen_ty_1, kvm_reinject_control, kvm_sregs2,
};
use kvm_ioctls::{VcpuFd, VmFd};
use vmm_sys_util::ioctl::{ioctl_with_mut_ref, ioctl_with_ref};
use vmm_sys_util::{ioctl_io_nr, ioctl_ior_nr, ioctl_iow_nr, ioctl_iowr_nr};

use super::slots::Slot;

/// `KVM_CAP_SREGS2` as a raw number: the enum of kvm-ioctls does not have it.
pub const CAP_SREGS2: libc::c_ulong = 200;

ioctl_ior_nr!(KVM_GET_SREGS2, KVMIO, 0xcc, kvm_sregs2);
ioctl_iow_nr!(KVM_SET_SREGS2, KVMIO, 0xcd, kvm_sregs2);
ioctl_iow_nr!(KVM_GET_DIRTY_LOG, KVMIO, 0x42, kvm_dirty_log);
ioctl_iowr_nr!(KVM_CLEAR_DIRTY_LOG, KVMIO, 0xc0, kvm_clear_dirty_log);
ioctl_io_nr!(KVM_REINJECT_CONTROL, KVMIO, 0x71);

/// Makes the PIT drop the ticks that a guest misses, instead of delivering them late.
pub fn disable_pit_reinjection(vm: &VmFd) -> io::Result<()> {
    let control = kvm_reinject_control { pit_reinject: 0, ..Default::default() };
    // SAFETY: the descriptor is a VM's, and the kernel reads exactly one kvm_reinject_control.
    match unsafe { ioctl_with_ref(vm, KVM_REINJECT_CONTROL(), &control) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Reads the special registers with the PAE page-directory pointers.
pub fn get_sregs2(vcpu: &VcpuFd) -> io::Result<kvm_sregs2> {
    let mut sregs = kvm_sregs2::default();
    // SAFETY: the descriptor is a vCPU's, and the kernel writes exactly one kvm_sregs2.
    match unsafe { ioctl_with_mut_ref(vcpu, KVM_GET_SREGS2(), &mut sregs) } {
        0 => Ok(sregs),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Sets the special registers with the PAE page-directory pointers.
pub fn set_sregs2(vcpu: &VcpuFd, sregs: &kvm_sregs2) -> io::Result<()> {
    // SAFETY: the descriptor is a vCPU's, and the kernel reads exactly one kvm_sregs2.
    match unsafe { ioctl_with_ref(vcpu, KVM_SET_SREGS2(), sregs) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Reads a memory slot's dirty log into the buffer `room`, which grows as needed. kvm-ioctls would allocate a new
/// buffer each time, and the page faults on that buffer take longer than the read.
pub(super) fn get_dirty_log<'a>(
    vm: &VmFd,
    slot: &Slot,
    room: &'a mut Vec<u64>,
) -> io::Result<&'a [u64]> {
    let words = (slot.length / 4096).div_ceil(64) as usize;
    room.resize(room.len().max(words), 0);
    let bitmap = kvm_dirty_log__bindgen_ty_1 { dirty_bitmap: room.as_mut_ptr().cast() };
    let log = kvm_dirty_log { slot: slot.index, padding1: 0, __bindgen_anon_1: bitmap };
    // SAFETY: the descriptor is a VM's; the kernel reads one kvm_dirty_log and, through its pointer, writes a
    // bit for each page of the slot, rounded up to words: no more than `room` has. Slots keep their size.
    match unsafe { ioctl_with_ref(vm, KVM_GET_DIRTY_LOG(), &log) } {
        0 => Ok(&room[..words]),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Clears bits in the dirty log of a memory slot that has `slot_pages` pages. `words` is a bitmap of the pages to
/// clear. `words[0]` corresponds to word `first` of the slot's log.
pub fn clear_dirty_log(
    vm: &VmFd,
    slot: u32,
    slot_pages: u64,
    first: usize,
    words: &[u64],
) -> io::Result<()> {
    let first_page = first as u64 * 64;
    let left = slot_pages.saturating_sub(first_page);
    let num_pages = u32::try_from(left.min(words.len() as u64 * 64))
        .map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    let bitmap = kvm_clear_dirty_log__bindgen_ty_1 { dirty_bitmap: words.as_ptr() as *mut _ };
    let log = kvm_clear_dirty_log { slot, num_pages, first_page, __bindgen_anon_1: bitmap };
    // SAFETY: `vm` is the descriptor of a KVM VM. The kernel reads one kvm_clear_dirty_log, and the bitmap that it
    // points to: one bit for each of `num_pages` pages, rounded up to 64 bits. The slice `words` is at least that long.
    match unsafe { ioctl_with_ref(vm, KVM_CLEAR_DIRTY_LOG(), &log) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
