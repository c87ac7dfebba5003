//! The free space on a storage, and the error for a full one.

use std::io::ErrorKind;
use std::path::Path;

use crate::error::{Context, Result, VolumeError};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Space {
    pub total_bytes: u64,
    /// The free space without the blocks that are reserved for root, as `df` shows it.
    pub free_bytes: u64,
}

impl Space {
    /// Whether the file system may refuse writes for lack of space.
    pub fn is_full(&self) -> bool {
        bellwether_types::size::is_full(self.free_bytes, self.total_bytes)
    }
}

/// The space on the file system that holds `path`.
pub fn space(path: &Path) -> Result<Space> {
    let found = bellwether_broker::fs::space(path).context("read the free space of", path)?;
    Ok(Space { total_bytes: found.total_bytes, free_bytes: found.available_bytes })
}

/// Fails if the storage has less than `needed_bytes` free. Without this check the caller's write would fail too, but
/// only after filling the storage and stalling the VMs on it.
pub fn require_space(storage: &Path, needed_bytes: u64) -> Result<()> {
    let Space { total_bytes, free_bytes } = space(storage)?;
    // A file system without a size limit reports zeros.
    if needed_bytes <= free_bytes || total_bytes == 0 {
        return Ok(());
    }
    let (needed_bytes, free_bytes) = (Some(needed_bytes), Some(free_bytes));
    Err(VolumeError::Full { storage: storage.into(), needed_bytes, free_bytes })
}

/// Runs work that writes to a storage. If the storage fills up, the error reports how much space is free after the
/// failed work has cleaned up.
pub(crate) fn writing_to<T>(storage: &Path, work: impl FnOnce() -> Result<T>) -> Result<T> {
    work().map_err(|error| match error {
        VolumeError::Io { source, .. }
            if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) =>
        {
            let free_bytes = space(storage).ok().map(|space| space.free_bytes);
            VolumeError::Full { storage: storage.into(), needed_bytes: None, free_bytes }
        }
        error => error,
    })
}
