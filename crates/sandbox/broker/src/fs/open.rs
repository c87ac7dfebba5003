//! Opens a file that other hosts may use too.
//!
//! An NFS client with a *delegation* keeps the file's locks to itself, and another host's `open` blocks until the
//! delegation is returned or expires. A takeover from a dead host would hang. Linux declines delegations for an open
//! with `O_DIRECT` (`NFS4_SHARE_WANT_NO_DELEG`), so that flag is set for the open and cleared afterwards.
//!
//! On ceph-fuse, `O_DIRECT` stays set and needs no alignment: the page cache of ceph-fuse can miss the writes of other
//! hosts indefinitely, even after a new open or under a lock.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};

use super::Open;
use super::mount::is_on_ceph_fuse;

pub(super) fn open(path: &Path, how: Open) -> io::Result<File> {
    open_with(path, how, |how| how.options().open(path))
}

fn open_with(
    path: &Path,
    how: Open,
    mut open: impl FnMut(Open) -> io::Result<File>,
) -> io::Result<File> {
    // A log may be a FIFO, whose reader would take a refused open for the end of the data.
    let is_stream = how.append && path.metadata().is_ok_and(|it| !it.is_file());
    if is_stream || how.flags & libc::O_DIRECT != 0 {
        return open(how);
    }
    let file = match open(how.direct()) {
        // The file system has no direct I/O, so it is not NFS. The refused open has already created the file.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return open(how.or_existing()),
        // An append-only file (`chattr +a`) needs `O_APPEND`.
        Err(error) if how.append && error.raw_os_error() == Some(libc::EPERM) => return open(how),
        opened => opened?,
    };
    let mut flags = fcntl_getfl(&file)?;
    flags.set(OFlags::DIRECT, is_on_ceph_fuse(&file));
    flags.set(OFlags::APPEND, how.append);
    fcntl_setfl(&file, flags)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The flags of each open, and those that the file has in the end.
    fn flags(path: &Path, how: Open, has_direct_io: bool) -> (Vec<OFlags>, OFlags) {
        let of = |file: &File| fcntl_getfl(file).unwrap() & (OFlags::DIRECT | OFlags::APPEND);
        let mut asked = Vec::new();
        let file = open_with(path, how, |how| {
            let file = how.options().open(path)?;
            asked.push(of(&file));
            if of(&file).contains(OFlags::DIRECT) && !has_direct_io {
                return Err(rustix::io::Errno::INVAL.into());
            }
            Ok(file)
        });
        (asked, of(&file.unwrap()))
    }

    #[test]
    fn direct_io_lasts_only_for_the_open_unless_it_was_requested() {
        // The usual temporary directory may lack direct I/O.
        let directory = tempfile::tempdir_in("/var/tmp").unwrap();
        let (path, new) = (directory.path().join("a"), Open::write().create_new(0o600));
        let (none, direct, append) = (OFlags::empty(), OFlags::DIRECT, OFlags::APPEND);
        assert_eq!(flags(&path, new, false), (vec![direct, none], none));
        assert_eq!(open(&path, new).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(flags(&path, Open::read(), true), (vec![direct], none));
        assert_eq!(flags(&path, Open::write().append(), true), (vec![direct], append));
        assert_eq!(flags(&path, Open::read().flags(libc::O_DIRECT), true), (vec![direct], direct));
        // The null device refuses O_DIRECT.
        for path in [&path, Path::new("/dev/null")] {
            let file = open(path, Open::write().flags(libc::O_DSYNC)).unwrap();
            let flags = fcntl_getfl(file).unwrap().bits().cast_signed();
            assert_eq!(flags & (libc::O_DIRECT | libc::O_DSYNC), libc::O_DSYNC, "{path:?}");
        }
    }

    #[test]
    fn an_append_only_log_is_opened() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let opened = open_with(log.path(), Open::write().append(), |how| {
            if !how.append {
                return Err(rustix::io::Errno::PERM.into());
            }
            how.options().open(log.path())
        });
        assert!(fcntl_getfl(opened.unwrap()).unwrap().contains(OFlags::APPEND));
    }

    #[test]
    fn a_log_that_is_no_regular_file_is_opened_once() {
        let (path, mut opens) = (Path::new("/dev/null"), 0);
        let opened = open_with(path, Open::write().append(), |how| {
            opens += 1;
            how.options().open(path)
        });
        assert!(opened.is_ok() && opens == 1);
    }
}
