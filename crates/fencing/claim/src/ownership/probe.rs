//! Tests between two hosts whether a storage refuses a writer whose file has been given a new owner.
//!
//! 1. `begin`: the first host (the holder) creates a file, opens it as its owner, locks it and writes to it.
//! 2. `take_over`: the second host gives the file a new owner, and opens, locks and writes it as that owner.
//! 3. `end`: the holder writes again, which the storage must refuse.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use bellwether_broker::fs::Open;
use uuid::Uuid;

use super::{change_owner, handle, is_locked_by_owner, open_as};
use crate::ofd::{self, Mode};
use crate::storage_probe::remove_stale;

const PREFIX: &str = ".bellwether-probe-";
const BY_HOLDER: [u8; 8] = *b"holder  ";
const BY_OTHER: [u8; 8] = *b"other   ";

/// Why a storage failed the probe.
#[derive(Debug, thiserror::Error)]
pub enum ProbeError {
    #[error(
        "changing a file's owner failed: {0}; export the storage with no_root_squash and sec=sys, and \
         without ID mapping"
    )]
    Owner(io::Error),
    #[error("the server does not keep locks on single bytes apart between hosts")]
    Locks,
    #[error("the server accepted a write from a file's previous owner")]
    Accepted,
    #[error("{0} failed: {1}")]
    Io(&'static str, io::Error),
}

fn failed(step: &'static str) -> impl Fn(io::Error) -> ProbeError {
    move |error| ProbeError::Io(step, error)
}

fn path_of(storage: &Path, probe: Uuid) -> PathBuf {
    storage.join(format!("{PREFIX}{probe}"))
}

/// The probe on the host that writes the test file first and is then shut out. Dropping it removes the file.
#[derive(Debug)]
pub struct Probe {
    file: File,
    name: Name,
}

#[derive(Debug)]
struct Name(PathBuf);

impl Drop for Name {
    fn drop(&mut self) {
        let _swept_later = fs::remove_file(&self.0);
    }
}

impl Probe {
    pub fn begin(storage: &Path, probe: Uuid) -> Result<Self, ProbeError> {
        let _they_are_small = remove_stale(storage, PREFIX, SystemTime::now());
        let name = Name(path_of(storage, probe));
        let how = Open::write().create(0o600).flags(libc::O_NOFOLLOW);
        drop(bellwether_broker::fs::open(&name.0, how).map_err(failed("creating the probe file"))?);
        Ok(Self { file: write_as_new_owner(&name.0, &BY_HOLDER)?, name })
    }

    /// Checks that the holder can no longer write. Call it after [`take_over`] has succeeded on another host.
    pub fn end(self) -> Result<(), ProbeError> {
        match self.file.write_all_at(&BY_HOLDER, 0) {
            Ok(()) => return Err(ProbeError::Accepted),
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {}
            Err(error) => return Err(ProbeError::Io("the previous owner's write", error)),
        }
        // Use direct I/O to read the server's copy. NFS needs no alignment for it.
        let mut found = [0; 8];
        let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(&self.name.0);
        let read = direct.and_then(|mut file| file.read_exact(&mut found));
        read.map_err(failed("reading the probe file"))?;
        if found == BY_OTHER { Ok(()) } else { Err(ProbeError::Accepted) }
    }
}

/// Runs on the second host: takes over the probe file in the same way as a new runner takes over a disk.
pub fn take_over(storage: &Path, probe: Uuid) -> Result<(), ProbeError> {
    let path = path_of(storage, probe);
    let file = bellwether_broker::fs::open(&path, Open::read().flags(libc::O_NOFOLLOW));
    let is_locked = file.and_then(|file| is_locked_by_owner(&file));
    if !is_locked.map_err(failed("testing the lock of the probe file"))? {
        return Err(ProbeError::Locks);
    }
    write_as_new_owner(&path, &BY_OTHER).map(drop)
}

/// Gives the file a new owner, then locks and writes it as that owner. Returns the locked file.
fn write_as_new_owner(path: &Path, bytes: &[u8]) -> Result<File, ProbeError> {
    let handle = handle(path).map_err(failed("opening the probe file"))?;
    let owner = change_owner(&handle).map_err(ProbeError::Owner)?;
    let file = open_as(Some(owner), &handle, Open::read_write().flags(libc::O_DSYNC));
    let file = file.map_err(failed("opening a file as its owner"))?;
    if !ofd::try_lock(&file, Mode::Byte(owner)).map_err(failed("locking a byte"))? {
        return Err(ProbeError::Locks);
    }
    file.write_all_at(bytes, 0).map_err(failed("writing as a file's owner"))?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_that_checks_permissions_only_at_open_does_not_pass() {
        let (storage, id) = (tempfile::tempdir().unwrap(), Uuid::from_u128(1));
        let begun = Probe::begin(storage.path(), id);
        if rustix::process::geteuid().is_root() {
            take_over(storage.path(), id).unwrap();
            assert_eq!(fs::read(path_of(storage.path(), id)).unwrap(), BY_OTHER);
            assert!(matches!(begun.unwrap().end(), Err(ProbeError::Accepted)));
        } else {
            assert!(matches!(begun, Err(ProbeError::Owner(_))));
        }
        assert_eq!(fs::read_dir(storage.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_storage_that_hides_the_holders_lock_does_not_pass() {
        let (storage, id) = (tempfile::tempdir().unwrap(), Uuid::from_u128(1));
        fs::write(path_of(storage.path(), id), BY_HOLDER).unwrap();
        assert!(matches!(take_over(storage.path(), id), Err(ProbeError::Locks)));
    }
}
