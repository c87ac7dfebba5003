//! Records a move of the default storage, so that a recovery does not use the old directory.
//!
//! The old directory is marked before the move is committed, because the quorum can be lost right after the commit. Each
//! agent also marks its data directory, from which it learns the path without a controller.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{refresh_name, sync_parent};
use bellwether_member::write_atomic;
use bellwether_volume::{MOVED_TO, VolumeError};

use crate::storage::StorageError;

/// Stores the storage's new path in `dir`.
pub fn mark(dir: &Path, to: &Path) -> Result<(), VolumeError> {
    let path = dir.join(MOVED_TO);
    if write_atomic(&path, to.as_os_str().as_encoded_bytes(), 0o644).is_ok() {
        return Ok(());
    }
    // A storage is often moved because it is full. An empty file still fits.
    match File::create(&path).and_then(|_| sync_parent(&path)) {
        Ok(()) => Ok(()),
        // A storage that has failed to read-only must still move. No recovery can write its notice there.
        Err(error) if error.kind() == ErrorKind::ReadOnlyFilesystem => {
            tracing::warn!(
                path = %dir.display(),
                "cannot mark the read-only storage as moved; if it is repaired, do not use it for a recovery"
            );
            Ok(())
        }
        Err(source) => Err(VolumeError::Io { operation: "write", path, source }),
    }
}

/// Removes the mark of a move to `to`, which was given up.
pub fn unmark(dir: &Path, to: &Path) -> Result<(), VolumeError> {
    let path = dir.join(MOVED_TO);
    match std::fs::read(&path) {
        Ok(named) if named.is_empty() || named == to.as_os_str().as_encoded_bytes() => {
            remove_durably(&path).map_err(|source| VolumeError::Io {
                operation: "remove",
                path,
                source,
            })
        }
        _ => Ok(()),
    }
}

/// Removes the mark if it has the version `remove`. Returns the version of the mark that is left.
pub fn check_mark(dir: &Path, remove: Option<&str>) -> Result<Option<String>, StorageError> {
    let path = dir.join(MOVED_TO);
    refresh_name(&path);
    let version = match std::fs::metadata(&path) {
        Ok(it) => format!("{}.{}.{}", it.ino(), it.mtime(), it.mtime_nsec()),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(StorageError::Io { operation: "read", path, source }),
    };
    if remove != Some(version.as_str()) {
        return Ok(Some(version));
    }
    remove_durably(&path).map_err(|source| StorageError::Io {
        operation: "remove",
        path,
        source,
    })?;
    Ok(None)
}

fn remove_durably(path: &Path) -> std::io::Result<()> {
    std::fs::remove_file(path)?;
    sync_parent(path)
}

pub fn new_path(dir: &Path) -> Option<PathBuf> {
    let text = std::fs::read_to_string(dir.join(MOVED_TO)).ok()?;
    if text.is_empty() { None } else { Some(text.into()) }
}

/// Refuses an old directory. Its disks are out of date, and its claims do not show what runs.
pub fn require_current(storage: &Path) -> Result<(), StorageError> {
    let mark = storage.join(MOVED_TO);
    match mark.try_exists() {
        Ok(false) => Ok(()),
        Ok(true) => {
            let to = new_path(storage).unwrap_or_else(|| "another directory".into());
            Err(StorageError::Moved { mark, to })
        }
        Err(source) => Err(StorageError::Io { operation: "read", path: mark, source }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delayed_request_does_not_remove_the_mark_of_a_later_move() {
        let old = tempfile::tempdir().unwrap();
        mark(old.path(), "/new".as_ref()).unwrap();
        let aborted = check_mark(old.path(), None).unwrap();
        mark(old.path(), "/new".as_ref()).unwrap();
        let later = check_mark(old.path(), aborted.as_deref()).unwrap();
        assert!(later.is_some() && require_current(old.path()).is_err());
        assert_eq!(check_mark(old.path(), later.as_deref()).unwrap(), None);
        require_current(old.path()).unwrap();
    }

    #[test]
    fn a_directory_is_refused_until_its_own_move_is_given_up() {
        let old = tempfile::tempdir().unwrap();
        mark(old.path(), "/new".as_ref()).unwrap();
        unmark(old.path(), "/other".as_ref()).unwrap();
        assert!(require_current(old.path()).unwrap_err().to_string().contains("moved to /new"));
        unmark(old.path(), "/new".as_ref()).unwrap();
        require_current(old.path()).unwrap();
        File::create(old.path().join(MOVED_TO)).unwrap();
        assert!(require_current(old.path()).is_err(), "the mark of a full storage is empty");
    }
}
