//! Positional reads and writes, with direct I/O where the storage supports it.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bellwether_broker::fs::{self, Open};
use rustix::fs::OFlags;
use rustix::io::Errno;

use crate::buffer::ALIGNMENT;
use crate::error::{StateFileError, io_error};

/// A file that is opened twice: for buffered I/O, and with O_DIRECT if the file system supports it.
///
/// Unaligned requests use buffered I/O. Once the file system has rejected a direct request with EINVAL, all requests
/// use buffered I/O.
#[derive(Debug)]
pub(crate) struct DirectFile {
    path: PathBuf,
    buffered: File,
    direct: Option<File>,
    refused: AtomicBool,
    requests: AtomicU64,
}

impl DirectFile {
    /// Takes an open file and tries to open it again for direct access.
    pub(crate) fn new(path: &Path, buffered: File, write: bool) -> Self {
        let how = if write { Open::write() } else { Open::read() };
        let how = how.flags((OFlags::DIRECT | OFlags::NOFOLLOW).bits() as i32);
        let direct = fs::open(path, how).ok().filter(|direct| same_file(direct, &buffered));
        let refused = AtomicBool::new(direct.is_none());
        Self { path: path.to_owned(), buffered, direct, refused, requests: AtomicU64::new(0) }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Whether the path that was opened still refers to this file.
    pub(crate) fn is_at_its_path(&self) -> bool {
        fs::open(&self.path, Open::read()).is_ok_and(|there| same_file(&there, &self.buffered))
    }

    pub(crate) fn buffered(&self) -> &File {
        &self.buffered
    }

    /// Disables direct I/O for all later requests.
    pub(crate) fn refuse_direct(&self) {
        self.refused.store(true, Ordering::Relaxed);
    }

    /// Whether direct I/O is still in use.
    pub(crate) fn is_direct(&self) -> bool {
        !self.refused.load(Ordering::Relaxed)
    }

    /// The number of read and write system calls so far.
    pub(crate) fn requests(&self) -> u64 {
        self.requests.load(Ordering::Relaxed)
    }

    /// Writes all bytes at the offset.
    pub(crate) fn write_all_at(
        &self,
        operation: &'static str,
        bytes: &[u8],
        offset: u64,
    ) -> Result<(), StateFileError> {
        let mut done = 0;
        while done < bytes.len() {
            let (rest, at) = (&bytes[done..], offset + done as u64);
            match self.transfer(rest.as_ptr(), rest.len(), at, |file| file.write_at(rest, at)) {
                Ok(0) => {
                    return Err(io_error(operation, &self.path)(io::ErrorKind::WriteZero.into()));
                }
                Ok(count) => done += count,
                Err(error) => return Err(io_error(operation, &self.path)(error)),
            }
        }
        Ok(())
    }

    /// Fills the buffer from the offset; the end of the file is an error.
    pub(crate) fn read_exact_at(
        &self,
        operation: &'static str,
        bytes: &mut [u8],
        offset: u64,
    ) -> Result<(), StateFileError> {
        let mut done = 0;
        while done < bytes.len() {
            let (rest, at) = (&mut bytes[done..], offset + done as u64);
            let (address, length) = (rest.as_ptr(), rest.len());
            match self.transfer(address, length, at, |file| file.read_at(&mut *rest, at)) {
                Ok(0) => {
                    let error = io::ErrorKind::UnexpectedEof.into();
                    return Err(io_error(operation, &self.path)(error));
                }
                Ok(count) => done += count,
                Err(error) => return Err(io_error(operation, &self.path)(error)),
            }
        }
        Ok(())
    }

    /// Starts readahead for a range that will soon be read with buffered I/O, without waiting for it.
    pub(crate) fn ask_for(&self, offset: u64, length: u64) {
        let length = std::num::NonZeroU64::new(length);
        // If the advice is ignored, the later read fetches the data.
        let _advice =
            rustix::fs::fadvise(&self.buffered, offset, length, rustix::fs::Advice::WillNeed);
    }

    /// Evicts a range from the page cache, so that the next read goes to the storage. Direct I/O does not need this.
    pub(crate) fn forget_cached(&self, offset: u64, length: u64) {
        if !self.is_direct() {
            let length = std::num::NonZeroU64::new(length);
            // If the kernel ignores the advice, a read may return stale data. At worst, that causes a checksum error
            // and a second read.
            let _advice =
                rustix::fs::fadvise(&self.buffered, offset, length, rustix::fs::Advice::DontNeed);
        }
    }

    /// Issues one request, with direct I/O if possible. Retries after EINTR, and falls back to buffered I/O after
    /// EINVAL.
    fn transfer(
        &self,
        address: *const u8,
        length: usize,
        offset: u64,
        mut request: impl FnMut(&File) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let aligned = (address.addr() | length | offset as usize).is_multiple_of(ALIGNMENT);
        loop {
            self.requests.fetch_add(1, Ordering::Relaxed);
            let direct = if aligned && self.is_direct() { self.direct.as_ref() } else { None };
            match request(direct.unwrap_or(&self.buffered)) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error)
                    if direct.is_some()
                        && error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) =>
                {
                    self.refuse_direct();
                }
                outcome => return outcome,
            }
        }
    }
}

fn same_file(one: &File, other: &File) -> bool {
    match (one.metadata(), other.metadata()) {
        (Ok(one), Ok(other)) => (one.dev(), one.ino()) == (other.dev(), other.ino()),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_device_is_an_error_with_operation_and_path() {
        let path = Path::new("/dev/full");
        let file = fs::open(path, Open::write()).unwrap();
        let file = DirectFile::new(path, file, true);
        let error = file.write_all_at("write memory", &[1; 4096], 0).unwrap_err();
        assert_eq!(
            error.to_string(),
            "write memory of state file /dev/full: No space left on device (os error 28)"
        );
    }

    #[test]
    fn reading_past_the_end_is_an_error() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let direct = DirectFile::new(file.path(), file.reopen().unwrap(), false);
        let error = direct.read_exact_at("read header", &mut [0; 8], 0).unwrap_err();
        assert!(matches!(error, StateFileError::Io { operation: "read header", .. }));
    }
}
