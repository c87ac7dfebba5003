//! File metadata that backups and replication need for a file that no VMM is writing.

use std::path::Path;

use bellwether_claim::identity::DiskVersion;
use bellwether_claim::{Claim, claim_path};
use bellwether_tracking::Bitmap;
use bellwether_types::VmId;
use bellwether_volume::{Source, VolumeError};

use crate::failure::Result;

/// The file's current inode, size and modification time; `None` for a block device.
pub fn version(file: &Source) -> Result<Option<DiskVersion>> {
    let (operation, path) = ("read the version of", file.path.clone());
    Ok(DiskVersion::of(&file.file).map_err(|source| VolumeError::Io { operation, path, source })?)
}

/// Returns the epoch of the VM's last runner for a writable disk (one with a `slot`), and 0 for any other file.
///
/// The epoch is part of a disk's version, because the modification time is not enough. After a power loss, a disk can
/// have new data but its old modification time.
pub fn last_epoch(storage: &Path, vm: VmId, slot: Option<u32>) -> u64 {
    let claim = slot.and_then(|_| Claim::peek(&claim_path(storage, vm)).ok()?.record);
    claim.map_or(0, |record| record.epoch.0)
}

/// The blocks that are not holes.
pub fn data_blocks(file: &Source, block_bytes: u64) -> Result<Bitmap> {
    let mut data = Bitmap::new(block_bytes);
    file.for_each_chunk(u64::MAX, |extent| {
        data.set(&extent);
        Ok(())
    })?;
    Ok(data)
}
