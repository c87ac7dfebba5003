//! Records a move of the default storage, so that a recovery does not use the old directory.
//!
//! The old directory is marked before the move is committed, because the quorum can be lost right after the commit. Each
//! agent also marks its data directory, from which it learns the path without a controller.

use std::fs::File;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::sync_parent;
use bellwether_member::write_atomic;
use bellwether_volume::{MOVED_TO, VolumeError};

use crate::storage::StorageError;

/// Stores the storage's new path in `dir`.
pub fn mark(dir: &Path, to: &Path) -> Result<(), VolumeError> {
    let path = dir.join(MOVED_TO);
    write_atomic(&path, to.as_os_str().as_encoded_bytes(), 0o644)
        // A storage is often moved because it is full. An empty file still fits.
        .or_else(|_| File::create(&path).and_then(|_| sync_parent(&path)))
        .or_else(|error| {
            // A storage that has failed to read-only must still move. No recovery can write its notice there.
            if error.kind() != ErrorKind::ReadOnlyFilesystem {
                return Err(error);
            }
            tracing::warn!(
                path = %dir.display(),
                "cannot mark the read-only storage as moved; if it is repaired, do not use it for a recovery"
            );
            Ok(())
        })
        .map_err(|source| VolumeError::Io { operation: "write", path, source })
}

/// Removes the mark of a move to `to`, which was given up.
pub fn unmark(dir: &Path, to: &Path) -> Result<(), VolumeError> {
    let path = dir.join(MOVED_TO);
    match std::fs::read(&path) {
        Ok(named) if named.is_empty() || named == to.as_os_str().as_encoded_bytes() => {
            let removed = std::fs::remove_file(&path).and_then(|()| sync_parent(&path));
            removed.map_err(|source| VolumeError::Io { operation: "remove", path, source })
        }
        _ => Ok(()),
    }
}

pub fn new_path(dir: &Path) -> Option<PathBuf> {
    std::fs::read_to_string(dir.join(MOVED_TO)).ok().filter(|it| !it.is_empty()).map(PathBuf::from)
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
