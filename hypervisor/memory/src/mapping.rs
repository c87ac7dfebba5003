//! A memory mapping that is aligned to a huge page. Only an aligned mapping can use huge pages. The kernel aligns a
//! mapping by itself only on hosts that enable huge pages for all shared memory.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::ptr::{null_mut, with_exposed_provenance_mut};

use crate::huge::HUGE_PAGE;

pub(crate) const PROTECTION: libc::c_int = libc::PROT_READ | libc::PROT_WRITE;
pub(crate) const FLAGS: libc::c_int = libc::MAP_SHARED | libc::MAP_NORESERVE;

/// A shared mapping of part of a file. It is unmapped on drop.
#[derive(Debug)]
pub(crate) struct Mapping {
    /// The start of the reserved address range, which is one huge page longer than the mapping to allow alignment.
    reserved: usize,
    reserved_length: usize,
}

impl Mapping {
    pub(crate) fn new(file: &File, offset: u64, length: usize) -> io::Result<Self> {
        let offset = libc::off_t::try_from(offset).map_err(io::Error::other)?;
        let reserved_length = length + HUGE_PAGE as usize;
        let nothing = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
        // SAFETY: without MAP_FIXED, the kernel chooses an unused address range.
        let reserved =
            unsafe { libc::mmap(null_mut(), reserved_length, libc::PROT_NONE, nothing, -1, 0) };
        let this = Self { reserved: mapped(reserved)?, reserved_length };
        let (start, fixed) = (this.as_ptr().cast(), FLAGS | libc::MAP_FIXED);
        // SAFETY: MAP_FIXED replaces only a part of the range reserved above, which no other code knows about.
        mapped(unsafe { libc::mmap(start, length, PROTECTION, fixed, file.as_raw_fd(), offset) })?;
        Ok(this)
    }

    /// The aligned start of the mapping.
    pub(crate) fn as_ptr(&self) -> *mut u8 {
        with_exposed_provenance_mut(self.reserved.next_multiple_of(HUGE_PAGE as usize))
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: `self` owns this range, and users of `as_ptr` keep `self` alive while they use the pointer.
        unsafe { libc::munmap(with_exposed_provenance_mut(self.reserved), self.reserved_length) };
    }
}

/// Converts the result of `mmap` to an integer address, which is the form that userfaultfd and KVM take.
fn mapped(address: *mut libc::c_void) -> io::Result<usize> {
    if address == libc::MAP_FAILED {
        Err(io::Error::last_os_error())
    } else {
        Ok(address.expose_provenance())
    }
}
