//! The marker file that records which cluster owns the shared storage.
//!
//! An identical path on every host does not prove that the same storage is mounted there. Locks on other storage,
//! or on a local disk under an empty mount point, would be invisible to the other hosts.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bellwether_broker::fs::sync_parent;
use bellwether_types::ClusterId;

use crate::MemberError;
use crate::files::write_atomic;

/// The file in the storage's root: the cluster's id and a newline.
pub const STORAGE_MARK: &str = "cluster.id";
/// The directories in the storage's root that a new cluster gets.
pub const STORAGE_DIRS: [&str; 3] = ["claims", "state", "heartbeats"];
/// Enough for a UUID and a newline, and for detecting anything longer.
const MARK_BYTES_MAX: u64 = 64;

/// The cluster that owns this storage; `None` if no cluster was created on it.
pub fn storage_owner(storage: &Path) -> io::Result<Option<ClusterId>> {
    let file = match std::fs::File::open(storage.join(STORAGE_MARK)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut text = String::new();
    file.take(MARK_BYTES_MAX).read_to_string(&mut text)?;
    let id = text.trim_end().parse();
    id.map(Some).map_err(|_| {
        io::Error::new(io::ErrorKind::InvalidData, "it does not contain a valid cluster ID")
    })
}

/// Refuses a storage of another cluster.
pub(crate) fn check_unowned(storage: &Path) -> Result<(), MemberError> {
    let mark = storage.join(STORAGE_MARK);
    let owner = storage_owner(storage).map_err(|source| MemberError::io("read", &mark, source))?;
    match owner {
        None => Ok(()),
        Some(owner) => Err(MemberError::StorageTaken { path: storage.to_owned(), owner, mark }),
    }
}

/// The marker file of a cluster that is being created. It is removed on drop, unless [`Mark::keep`] was called.
pub(crate) struct Mark(Option<PathBuf>);

impl Mark {
    pub(crate) fn set(storage: &Path, cluster: ClusterId) -> Result<Self, MemberError> {
        let path = storage.join(STORAGE_MARK);
        write_atomic(&path, format!("{cluster}\n").as_bytes(), 0o644)?;
        Ok(Self(Some(path)))
    }

    pub(crate) fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        if let Some(path) = self.0.take() {
            // Ignore errors: the one that caused this cleanup is reported.
            let _ = std::fs::remove_file(&path);
            let _ = sync_parent(&path);
        }
    }
}
