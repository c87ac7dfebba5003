//! Open file description locks, which rustix does not provide.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use bellwether_broker::fs::mount::is_on_ceph_fuse;

const LOCK_LOST: &str = "ceph-fuse refuses to lock a file that was locked when Ceph evicted this \
    host; remount the storage, or use the kernel's client";

/// The kind and range of a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mode {
    /// Exclusive, on the whole file. The file must be open for writing.
    Write,
    /// Shared, on the whole file. The file must be open for reading.
    Read,
    /// Exclusive, on the byte at this offset. It therefore also conflicts with every whole-file lock.
    Byte(u32),
    /// Shared, on the byte at this offset.
    SharedByte(u32),
}

/// Tries to lock the file. Returns false if another open file holds a conflicting lock.
pub(crate) fn try_lock(file: &File, mode: Mode) -> io::Result<bool> {
    match fcntl(file, libc::F_OFD_SETLK, lock_type(mode), mode) {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EACCES)) => {
            Ok(false)
        }
        Err(error) if error.raw_os_error() == Some(libc::EIO) && is_on_ceph_fuse(file) => {
            Err(io::Error::other(LOCK_LOST))
        }
        Err(error) => Err(error),
    }
}

/// Releases the lock of this open file.
pub(crate) fn unlock(file: &File) -> io::Result<()> {
    fcntl(file, libc::F_OFD_SETLK, libc::F_UNLCK, Mode::Write).map(drop)
}

/// Whether another open file holds a conflicting lock. The answer may already be out of date.
pub(crate) fn is_locked(file: &File, mode: Mode) -> io::Result<bool> {
    let kind = fcntl(file, libc::F_OFD_GETLK, lock_type(mode), mode)?;
    Ok(i32::from(kind) != libc::F_UNLCK)
}

fn lock_type(mode: Mode) -> libc::c_int {
    match mode {
        Mode::Write | Mode::Byte(_) => libc::F_WRLCK,
        Mode::Read | Mode::SharedByte(_) => libc::F_RDLCK,
    }
}

/// Runs one lock operation on the range that `mode` covers. Returns `l_type` as the kernel left it.
fn fcntl(
    file: &File,
    command: libc::c_int,
    kind: libc::c_int,
    mode: Mode,
) -> io::Result<libc::c_short> {
    let (l_start, l_len) = match mode {
        Mode::Byte(offset) | Mode::SharedByte(offset) => (offset.into(), 1),
        // Length 0: to the end, however far the file grows.
        Mode::Write | Mode::Read => (0, 0),
    };
    let mut lock = libc::flock {
        l_type: kind as libc::c_short,
        l_whence: libc::SEEK_SET as libc::c_short,
        l_start,
        l_len,
        // Must be 0 for these locks: they belong to the open file, not to a process.
        l_pid: 0,
    };
    loop {
        // SAFETY: the descriptor is open as long as `file` is borrowed. The kernel reads and writes one `flock` struct,
        // and `lock` is such a struct.
        let outcome = unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) };
        if outcome >= 0 {
            return Ok(lock.l_type);
        }
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
}
