//! Records a move of the default storage, so that a recovery does not use the old directory.

use std::path::{Path, PathBuf};

use bellwether_member::write_atomic;

use crate::storage::StorageError;

/// The file with the new path, in the old directory and in each agent's data directory.
const FILE: &str = "storage-moved-to";

/// Stores the storage's new path in `dir`. The move is already committed, so a failure is only logged.
pub fn mark(dir: &Path, to: &Path) {
    if dir.is_absolute()
        && let Err(error) = write_atomic(&dir.join(FILE), to.as_os_str().as_encoded_bytes(), 0o644)
    {
        tracing::warn!(%error, "cannot record the move of the default storage");
    }
}

pub fn new_path(dir: &Path) -> Option<PathBuf> {
    std::fs::read_to_string(dir.join(FILE)).ok().map(PathBuf::from)
}

/// Refuses an old directory. Its disks are out of date, and its claims do not show what runs.
pub fn require_current(storage: &Path) -> Result<(), StorageError> {
    new_path(storage).map_or(Ok(()), |to| Err(StorageError::Moved { mark: storage.join(FILE), to }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_refused_after_its_move() {
        let old = tempfile::tempdir().unwrap();
        require_current(old.path()).unwrap();
        mark(old.path(), "/new".as_ref());
        assert!(require_current(old.path()).unwrap_err().to_string().contains("moved to /new"));
    }
}
