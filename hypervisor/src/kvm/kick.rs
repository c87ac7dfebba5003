//! Forces a vCPU out of guest mode from another thread.
//!
//! The caller sets `immediate_exit` in the vCPU's shared page and then sends a signal. The flag stops a thread that
//! is about to enter `KVM_RUN`, and the signal interrupts one that is inside. The signal handler therefore does
//! nothing.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::JoinHandle;

use kvm_bindings::kvm_run;
use kvm_ioctls::VcpuFd;
use rustix::mm::{MapFlags, ProtFlags};
use vmm_sys_util::eventfd::EventFd;
use vmm_sys_util::signal::{Killable, SIGRTMIN, register_signal_handler};

const PAGE_BYTES: usize = 4096;

/// A separate mapping of one vCPU's `kvm_run` page, shared between threads.
///
/// Its lifetime is independent of the vCPU's descriptor, so a kick never accesses an unmapped page.
pub struct RunPage {
    page: NonNull<kvm_run>,
}

// SAFETY: the mapping belongs to no thread; the accesses below are atomic or volatile.
unsafe impl Send for RunPage {}
// SAFETY: as for `Send`, the mapping belongs to no thread, and all accesses to it are atomic or volatile.
unsafe impl Sync for RunPage {}

impl RunPage {
    /// Maps the first page of `vcpu`, which holds all of `kvm_run` but the I/O data.
    pub(super) fn map(vcpu: &VcpuFd) -> io::Result<Self> {
        // SAFETY: the descriptor is open for as long as `vcpu` is borrowed.
        let fd = unsafe { BorrowedFd::borrow_raw(vcpu.as_raw_fd()) };
        let prot = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: without MAP_FIXED, the kernel chooses an unused address.
        let page = unsafe {
            rustix::mm::mmap(ptr::null_mut(), PAGE_BYTES, prot, MapFlags::SHARED, fd, 0)
        }?;
        let page = NonNull::new(page.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { page })
    }

    /// Asks the vCPU to leave, or to not enter, `KVM_RUN`.
    pub fn set_immediate_exit(&self, exit: bool) {
        // SAFETY: the field lies in the mapped page, and a byte is always aligned.
        let flag = unsafe { AtomicU8::from_ptr(&raw mut (*self.page.as_ptr()).immediate_exit) };
        flag.store(u8::from(exit), Ordering::SeqCst);
    }

    /// The element size of the port access that caused the last exit.
    pub(super) fn io_element_size(&self) -> usize {
        // SAFETY: the page is mapped; the kernel writes it only inside KVM_RUN on this thread.
        let size =
            unsafe { (&raw const (*self.page.as_ptr()).__bindgen_anon_1.io.size).read_volatile() };
        usize::from(size.max(1))
    }

    /// The suberror of the last exit, which was `KVM_EXIT_INTERNAL_ERROR`.
    pub(super) fn internal_suberror(&self) -> u32 {
        // SAFETY: as in `io_element_size`.
        unsafe {
            (&raw const (*self.page.as_ptr()).__bindgen_anon_1.internal.suberror).read_volatile()
        }
    }

    /// The bytes of the instruction that could not be emulated, if the kernel reports them.
    pub(super) fn failed_instruction(&self) -> Vec<u8> {
        const HAS_BYTES: u64 = 1;
        // SAFETY: as in `io_element_size`; the structure consists of integers, for which any bit pattern is valid.
        let internal =
            unsafe { (&raw const (*self.page.as_ptr()).__bindgen_anon_1.internal).read_volatile() };
        let [flags, first, second, ..] = internal.data;
        if internal.ndata < 3 || flags & HAS_BYTES == 0 {
            return Vec::new();
        }
        let bytes = [first.to_le_bytes(), second.to_le_bytes()].concat();
        bytes[1..].iter().copied().take(usize::from(bytes[0])).collect()
    }
}

impl Drop for RunPage {
    fn drop(&mut self) {
        // SAFETY: this mapping was made in `map` and no reference to it outlives `self`.
        let _unmapped = unsafe { rustix::mm::munmap(self.page.as_ptr().cast(), PAGE_BYTES) };
    }
}

/// Borrows an eventfd's descriptor, for use with `poll`.
pub fn borrow_event(event: &EventFd) -> BorrowedFd<'_> {
    // SAFETY: the descriptor is open for as long as `event` is borrowed.
    unsafe { BorrowedFd::borrow_raw(event.as_raw_fd()) }
}

extern "C" fn ignore(_: libc::c_int, _: *mut libc::siginfo_t, _: *mut libc::c_void) {}

/// Installs the empty handler for the kick signal, once per process. SIGXFSZ gets the same handler, so that a write
/// beyond the file size limit fails instead of killing the process.
pub fn install_handler() -> io::Result<()> {
    register_signal_handler(libc::SIGXFSZ, ignore)?;
    register_signal_handler(SIGRTMIN(), ignore).map_err(io::Error::from)
}

/// Interrupts `thread`. An error is ignored, because it means that the thread has already exited.
pub fn signal<T>(thread: &JoinHandle<T>) {
    let _ended = thread.kill(SIGRTMIN());
}
