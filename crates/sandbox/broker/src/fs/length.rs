//! Keeps the length of a striped file on Ceph that has shrunk to less than a stripe.
//!
//! When the MDS recovers a dead client's file, it extends it with zeros up to the last object of its first stripe. A file
//! that has had data keeps its layout, and a new file would not be the disk that checkpoints and state files refer to. So
//! the true length is recorded in an extended attribute, and the next holder of the file's lock restores it. Until
//! then, readers stop at the recorded length.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;

use rustix::fs::{OFlags, XattrFlags, fcntl_getfl, fsetxattr, fstat, fsync, ftruncate};

use super::data_map::{CEPH_OBJECT_BYTES, STRIPE_BYTES, attribute, is_striped, is_zero};
use super::operation::await_mds;

const LENGTH_NAME: &str = "user.bellwether.length";
/// The length that the MDS gives a shorter striped file.
const EXTENDED_BYTES: u64 = STRIPE_BYTES - CEPH_OBJECT_BYTES;
const READ_BYTES: usize = 4 << 20;

/// Whether Ceph could extend a file of this length, if it is striped.
pub(super) fn is_short(bytes: u64) -> bool {
    bytes < STRIPE_BYTES
}

pub(super) fn bytes_of(file: BorrowedFd) -> io::Result<u64> {
    Ok(u64::try_from(fstat(file)?.st_size).unwrap_or(0))
}

fn needs_record(file: BorrowedFd, bytes: u64) -> io::Result<bool> {
    // The kernel would set an attribute of a file that a jailed process may only read.
    let is_writable = fcntl_getfl(file)? & OFlags::RWMODE != OFlags::RDONLY;
    Ok(is_short(bytes) && is_writable && is_striped(file)?)
}

fn recorded(file: BorrowedFd) -> io::Result<Option<u64>> {
    match attribute(file, LENGTH_NAME) {
        Ok(text) => Ok(text.parse().ok()),
        Err(error) if error.raw_os_error() == Some(libc::ENODATA) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Durably records the length that a file has or is about to get, if Ceph could extend it.
pub(super) fn record(file: BorrowedFd, bytes: u64) -> io::Result<()> {
    if needs_record(file, bytes)? { write_record(file, bytes) } else { Ok(()) }
}

fn write_record(file: BorrowedFd, bytes: u64) -> io::Result<()> {
    if recorded(file)? == Some(bytes) {
        return Ok(());
    }
    fsetxattr(file, LENGTH_NAME, bytes.to_string().as_bytes(), XattrFlags::empty())?;
    fsync(file)?;
    await_mds(file)
}

/// Whether a file of this length may end in zeros that Ceph has added.
pub(super) fn may_be_extended(bytes: u64) -> bool {
    bytes == EXTENDED_BYTES
}

/// The length that [`restore`] would leave. The file is not changed, and may be read-only.
pub(super) fn true_bytes_of(file: BorrowedFd) -> io::Result<u64> {
    if is_striped(file)? { bytes_without_extension(file) } else { bytes_of(file) }
}

fn bytes_without_extension(file: BorrowedFd) -> io::Result<u64> {
    match recorded(file)? {
        Some(true_bytes) if was_extended(file, true_bytes)? => Ok(true_bytes),
        _ => bytes_of(file),
    }
}

/// Cuts off the zeros that Ceph has added, or else records the present length. Returns whether the length changed.
pub(super) fn restore(file: BorrowedFd) -> io::Result<bool> {
    if needs_record(file, bytes_of(file)?)? { cut_or_record(file) } else { Ok(false) }
}

fn cut_or_record(file: BorrowedFd) -> io::Result<bool> {
    if let Some(true_bytes) = recorded(file)?
        && was_extended(file, true_bytes)?
    {
        ftruncate(file, true_bytes)?;
        fsync(file)?;
        await_mds(file)?;
        return Ok(true);
    }
    write_record(file, bytes_of(file)?)?;
    Ok(false)
}

/// Whether a file has the length that Ceph gives it, and only zeros after `true_bytes`. Another program may have grown
/// it without updating the record, and its data must not be cut off.
fn was_extended(file: BorrowedFd, true_bytes: u64) -> io::Result<bool> {
    if !may_be_extended(bytes_of(file)?) || true_bytes >= EXTENDED_BYTES {
        return Ok(false);
    }
    // The caller's descriptor may use direct I/O, which needs aligned reads.
    let reopened = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
    let mut buffer = vec![0; READ_BYTES];
    for offset in (true_bytes..EXTENDED_BYTES).step_by(READ_BYTES) {
        let part = &mut buffer[..READ_BYTES.min((EXTENDED_BYTES - offset) as usize)];
        reopened.read_exact_at(part, offset)?;
        if !is_zero(part) {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn only_the_zeros_that_ceph_adds_are_cut_off() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let (file, true_bytes) = (file.as_file(), EXTENDED_BYTES - (5 << 20) - 512);
        let is_extended = |recorded| was_extended(file.as_fd(), recorded).unwrap();
        file.write_all_at(&[1], true_bytes - 1).unwrap();
        assert!(!is_extended(true_bytes));
        file.set_len(EXTENDED_BYTES - 512).unwrap();
        assert!(!is_extended(true_bytes), "another program has grown it");
        file.set_len(EXTENDED_BYTES).unwrap();
        assert!(is_extended(true_bytes));
        assert!(!is_extended(EXTENDED_BYTES), "that is its true length");
        file.write_all_at(&[1], EXTENDED_BYTES - 1).unwrap();
        assert!(!is_extended(true_bytes), "it has data there");
    }

    #[test]
    fn the_recorded_length_is_restored_unless_the_file_was_grown() {
        let named = tempfile::NamedTempFile::new().unwrap();
        let (file, fd) = (named.as_file(), named.as_fd());
        if recorded(fd).is_err_and(|it| it.raw_os_error() == Some(libc::EOPNOTSUPP)) {
            return;
        }
        let true_bytes = EXTENDED_BYTES - (1 << 20);
        file.write_all_at(&[1], true_bytes - 1).unwrap();
        assert!(!cut_or_record(fd).unwrap());
        file.set_len(EXTENDED_BYTES).unwrap();
        assert!(cut_or_record(fd).unwrap());
        assert_eq!(bytes_of(fd).unwrap(), true_bytes);

        // A resize to the very length that Ceph would give.
        write_record(fd, EXTENDED_BYTES).unwrap();
        file.set_len(EXTENDED_BYTES).unwrap();
        assert!(!cut_or_record(fd).unwrap());

        // A guest has written to the extension under an older VMM.
        write_record(fd, true_bytes).unwrap();
        file.write_all_at(&[1], true_bytes).unwrap();
        assert!(!cut_or_record(fd).unwrap());
        assert_eq!(bytes_of(fd).unwrap(), EXTENDED_BYTES);
        assert_eq!(recorded(fd).unwrap(), Some(EXTENDED_BYTES));
    }

    #[test]
    fn a_reader_gets_the_recorded_length_without_changing_the_file() {
        let named = tempfile::NamedTempFile::new().unwrap();
        let (file, reader) = (named.as_file(), File::open(named.path()).unwrap());
        if recorded(file.as_fd()).is_err_and(|it| it.raw_os_error() == Some(libc::EOPNOTSUPP)) {
            return;
        }
        let measure = || bytes_without_extension(reader.as_fd()).unwrap();
        let true_bytes = EXTENDED_BYTES - (1 << 20);
        file.set_len(EXTENDED_BYTES).unwrap();
        assert_eq!(measure(), EXTENDED_BYTES, "no length is recorded");
        write_record(file.as_fd(), true_bytes).unwrap();
        assert_eq!(measure(), true_bytes);
        assert_eq!(bytes_of(file.as_fd()).unwrap(), EXTENDED_BYTES);
        assert_eq!(true_bytes_of(reader.as_fd()).unwrap(), EXTENDED_BYTES, "it has no stripes");
        file.write_all_at(&[1], true_bytes).unwrap();
        assert_eq!(measure(), EXTENDED_BYTES, "it has data there");
    }

    #[test]
    fn a_file_without_stripes_is_left_alone() {
        let file = tempfile::tempfile().unwrap();
        record(file.as_fd(), 512).unwrap();
        file.set_len(EXTENDED_BYTES).unwrap();
        assert!(!restore(file.as_fd()).unwrap());
        assert_eq!(bytes_of(file.as_fd()).unwrap(), EXTENDED_BYTES);
    }
}
