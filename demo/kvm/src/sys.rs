//! System calls. The jail of every released VMM must allow each of them.

use std::ffi::c_int;
use std::fs::File;
use std::io::Write;
use std::os::fd::{AsRawFd, FromRawFd};
use std::ptr;

use crate::error::Errno;

const NS_PER_S: u64 = 1_000_000_000;

/// The monotonic clock.
pub fn now_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for the write.
    unsafe { libc::clock_gettime(libc::CLOCK_MONOTONIC, &mut time) };
    time.tv_sec as u64 * NS_PER_S + time.tv_nsec as u64
}

/// # Safety
/// `result` must come from a call that returns a new descriptor.
unsafe fn new_file(result: c_int) -> Result<File, Errno> {
    if result < 0 {
        return Err(Errno::last());
    }
    // SAFETY: nothing else owns a new descriptor.
    Ok(unsafe { File::from_raw_fd(result) })
}

pub fn eventfd() -> Result<File, Errno> {
    // SAFETY: the call takes no pointer, and returns a new descriptor.
    unsafe { new_file(libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK)) }
}

pub fn signal(mut eventfd: &File) {
    // This fails only if the counter is full, and then the event is signalled already.
    let _ = eventfd.write(&1u64.to_ne_bytes());
}

pub fn duplicate(fd: c_int) -> Result<File, Errno> {
    // SAFETY: the call takes no pointer, and returns a new descriptor.
    unsafe { new_file(libc::fcntl(fd, libc::F_DUPFD_CLOEXEC, 3)) }
}

pub fn memfd(bytes: usize) -> Result<File, Errno> {
    // SAFETY: the name is a C string, and the call returns a new descriptor.
    let file = unsafe { new_file(libc::memfd_create(c"kvm-vcpu".as_ptr(), libc::MFD_CLOEXEC)) }?;
    file.set_len(bytes as u64)?;
    Ok(file)
}

/// Readable and writable memory, which is unmapped when this is dropped.
pub struct Mapping {
    start: *mut u8,
    bytes: usize,
}

// SAFETY: a mapping belongs to no thread.
unsafe impl Send for Mapping {}

impl Mapping {
    pub fn shared(file: &File, bytes: usize) -> Result<Self, Errno> {
        Self::new(bytes, 0, libc::MAP_SHARED, file.as_raw_fd())
    }

    pub fn executable(bytes: usize) -> Result<Self, Errno> {
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        Self::new(bytes, libc::PROT_EXEC, flags, -1)
    }

    fn new(bytes: usize, protection: c_int, flags: c_int, fd: c_int) -> Result<Self, Errno> {
        let protection = protection | libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: without MAP_FIXED, the kernel chooses an unused address.
        let start = unsafe { libc::mmap(ptr::null_mut(), bytes, protection, flags, fd, 0) };
        if start == libc::MAP_FAILED {
            return Err(Errno::last());
        }
        Ok(Self { start: start.cast(), bytes })
    }

    pub fn start(&self) -> *mut u8 {
        self.start
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `new` made this mapping, and its owner keeps no pointer into it.
        unsafe { libc::munmap(self.start.cast(), self.bytes) };
    }
}

/// Blocks this thread's signals until it is dropped.
pub struct BlockedSignals {
    previous: u64,
}

impl BlockedSignals {
    pub fn new() -> Self {
        Self { previous: set_signal_mask(u64::MAX) }
    }

    /// Sleeps until a descriptor is ready or the time is over. Returns false if a signal arrived instead.
    pub fn wait(&self, fds: &mut [libc::pollfd], timeout_ns: u64) -> bool {
        let mut timeout = libc::timespec {
            tv_sec: (timeout_ns / NS_PER_S) as i64,
            tv_nsec: (timeout_ns % NS_PER_S) as i64,
        };
        let (count, mask) = (fds.len(), &raw const self.previous);
        // SAFETY: all pointers are valid, and the kernel's signal mask has 8 bytes.
        unsafe {
            libc::syscall(libc::SYS_ppoll, fds.as_mut_ptr(), count, &raw mut timeout, mask, 8usize)
                >= 0
        }
    }
}

impl Drop for BlockedSignals {
    fn drop(&mut self) {
        set_signal_mask(self.previous);
    }
}

/// Returns the previous mask. The C library's function would leave its own signals unblocked.
fn set_signal_mask(mask: u64) -> u64 {
    let mut previous = 0u64;
    // SAFETY: both pointers are valid for the kernel's mask of 8 bytes.
    unsafe {
        libc::syscall(
            libc::SYS_rt_sigprocmask,
            libc::SIG_SETMASK,
            &raw const mask,
            &raw mut previous,
            8usize,
        )
    };
    previous
}

pub fn readable(file: &File) -> libc::pollfd {
    libc::pollfd { fd: file.as_raw_fd(), events: libc::POLLIN, revents: 0 }
}

/// Fills in `revents`, without waiting.
pub fn poll(fds: &mut [libc::pollfd]) {
    // SAFETY: the pointer and the length are those of a slice.
    unsafe { libc::poll(fds.as_mut_ptr(), fds.len() as libc::nfds_t, 0) };
}
