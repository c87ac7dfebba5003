//! Moves data between a disk and guest memory without a copy (ADR 0022).
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::sync::Arc;

use bellwether_statefile::PAGE_SIZE;
use vm_memory::{GuestAddress, GuestMemoryBackend};

use crate::GuestMemory;

/// A range of the disk's file, and the guest's pages that hold or receive its data.
pub struct Vectored {
    pub offset: u64,
    pub len: usize,
    pub is_write: bool,
    vectors: Vec<libc::iovec>,
    memory: Arc<GuestMemory>,
}

// SAFETY: the vectors point into `memory`, which stays mapped, and which any thread may access.
unsafe impl Send for Vectored {}

impl Vectored {
    pub fn new(memory: Arc<GuestMemory>, offset: u64, is_write: bool) -> Self {
        Self { offset, len: 0, is_write, vectors: Vec::new(), memory }
    }

    /// Appends a buffer. Returns false unless it consists of whole pages of one memory region.
    pub fn push(&mut self, address: GuestAddress, len: usize) -> bool {
        let is_aligned = (address.0 | len as u64).is_multiple_of(PAGE_SIZE);
        if !is_aligned {
            return false;
        }
        let Ok(slice) = self.memory.get_slice(address, len) else { return false };
        if self.is_write {
            // Wait for swapped-out pages here, before the worker checks the lease.
            for at in (0..len).step_by(PAGE_SIZE as usize) {
                // SAFETY: the byte lies in the slice.
                unsafe { slice.ptr_guard().as_ptr().add(at).read_volatile() };
            }
        }
        let iov_base = slice.ptr_guard_mut().as_ptr().cast();
        self.vectors.push(libc::iovec { iov_base, iov_len: len });
        self.len += len;
        true
    }

    pub fn vectors(&self) -> &[libc::iovec] {
        &self.vectors
    }

    /// Executes the transfer, and waits for it.
    pub fn call(&self, file: &File) -> io::Result<usize> {
        let transfer = if self.is_write { libc::pwritev } else { libc::preadv };
        let (count, offset) = (self.vectors.len() as i32, self.offset as i64);
        // SAFETY: each vector lies in guest memory, to which there are no references.
        let moved = unsafe { transfer(file.as_raw_fd(), self.vectors.as_ptr(), count, offset) };
        usize::try_from(moved).map_err(|_| io::Error::last_os_error())
    }
}
