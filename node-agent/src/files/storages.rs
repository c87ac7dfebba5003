//! Checks and writes the markers that identify a directory as a particular storage. These functions block.

use std::path::{Path, PathBuf};

use bellwether_member::{STORAGE_MARK, storage_owner};
use bellwether_proto::v1;
use bellwether_types::ClusterId;
use bellwether_volume::{Result, Space, VolumeError, marker, space};
use tonic::Status;

use super::parse_path;
use crate::storage::{self, StorageError};

/// A checked `StorageRef`.
#[derive(Clone)]
pub(super) struct Storage {
    pub(super) path: PathBuf,
    /// The marker that identifies the directory as this storage; `None` for the default storage.
    pub(super) marker: Option<String>,
}

impl Storage {
    pub(super) fn parse(storage: v1::StorageRef) -> std::result::Result<Self, Status> {
        let marker = Some(storage.marker).filter(|marker| !marker.is_empty());
        Ok(Self { path: parse_path(&storage.path)?, marker })
    }

    /// Checks that the file system at the path is this storage, and returns its space usage.
    pub(super) fn check(&self, cluster: ClusterId) -> Result<Space> {
        match &self.marker {
            None => storage::require_dirs(&self.path, cluster).map_err(refused)?,
            Some(expected) => {
                storage::check_root(&self.path).map_err(refused)?;
                marker::require(&self.path, cluster, expected)?;
                storage::require_arbiter(&self.path).map_err(refused)?;
            }
        }
        space(&self.path)
    }
}

/// Checks that the path is a directory on a file system whose locks protect disks.
pub(super) fn require_supported(path: &Path) -> Result<()> {
    storage::check_root(path).and_then(|()| storage::require_arbiter(path)).map_err(refused)
}

/// Returns the marker that identifies the directory as a storage, and writes one if there is none.
pub(super) fn mark(path: &Path, cluster: ClusterId) -> Result<String> {
    require_supported(path)?;
    let owner = storage_owner(path).map_err(|source| VolumeError::Io {
        operation: "read",
        path: path.join(STORAGE_MARK),
        source,
    })?;
    match owner {
        Some(owner) if owner != cluster => Err(marker::other_cluster(path, owner, STORAGE_MARK)),
        _ => marker::ensure(path, cluster),
    }
}

fn refused(error: StorageError) -> VolumeError {
    VolumeError::Refused(error.to_string())
}
