//! Changed-block tracking for a VM that is not running.

use std::fs::File;
use std::io;
use std::path::Path;

use bellwether_broker::fs;
use bellwether_claim::{Claim, claim_path};
use bellwether_types::VmId;
use bellwether_types::encryption::disk_bytes;

use crate::files::{Files, remove_file};
use crate::record::{Bits, Marks, Since, Version, load};
use crate::tracker::REGION_BYTES;
use crate::{BLOCK_BYTES, Bitmap, Doubt};

/// An open disk of a VM that is not running.
#[derive(Clone, Copy, Debug)]
pub struct DiskAtRest<'a> {
    pub vm: VmId,
    pub slot: usize,
    pub path: &'a Path,
    pub file: &'a File,
}

/// The blocks of a disk that may have changed since the point that `token` identifies. `storage` is the default
/// storage.
///
/// This creates no new point, so a backup that is made from the result records the same token again.
pub fn changes_at_rest(
    storage: &Path,
    vm: VmId,
    slot: usize,
    path: &Path,
    file: &File,
    token: &str,
) -> Result<Bitmap, Doubt> {
    let metadata = file.metadata().map_err(|_| Doubt::Unreadable)?;
    if !metadata.is_file() {
        return Err(Doubt::Device);
    }
    let claim = claim_path(storage, vm);
    let (_, bits) = load(&Files::new(&claim, slot), path, file, last_epoch(&claim))?;
    let point = bits.points.iter().find(|point| point.token == token);
    let bytes = fs::true_len(file, metadata.len()).map_err(|_| Doubt::Unreadable)?;
    point.ok_or(Doubt::UnknownPoint)?.changes(disk_bytes(path, bytes))
}

/// Starts tracking a disk. Its current contents become a point, which `token` identifies. Any other points of the disk
/// are forgotten. The caller holds the disk's write lock, and has flushed the disk. A block device is left untracked.
pub fn begin_at_rest(
    storage: &Path,
    disk: DiskAtRest<'_>,
    consumer: &str,
    token: &str,
) -> io::Result<()> {
    let DiskAtRest { vm, slot, path, file } = disk;
    let claim = claim_path(storage, vm);
    fs::create_dir_all(claim.parent().unwrap_or(storage), 0o777)?;
    let (files, version) = (Files::new(&claim, slot), Version::of(file)?);
    if version.is_none() {
        return files.remove();
    }
    let epoch = last_epoch(&claim).unwrap_or(0);
    let (lineage, serial) = (uuid::Uuid::new_v4().as_u64_pair().1, (epoch, 0));
    let (disk_bytes, changed) =
        (disk_bytes(path, file.metadata()?.len()), Bitmap::new(BLOCK_BYTES));
    let point = Since { consumer: consumer.into(), token: token.into(), disk_bytes, changed };
    files.write_bits(&Bits { lineage, serial, points: vec![point] })?;
    let (disk, regions) = (path.to_owned(), Bitmap::new(REGION_BYTES));
    files.write_marks(&Marks { lineage, serial, epoch, disk, version, written_until_s: 0, regions })
}

fn last_epoch(claim: &Path) -> Option<u64> {
    Some(Claim::peek(claim).ok()?.record?.epoch.0)
}

/// Runs `grow`, and keeps the disk's changed-block tracking valid if possible. `grow` may only lengthen the file. The
/// caller holds the disk's write lock.
pub fn grow_at_rest<T, E>(
    storage: &Path,
    path: &Path,
    file: &File,
    grow: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    let trusted = |files| Some((load(&files, path, file, None).ok()?.0, files));
    let before = Files::of_disk(&storage.join("claims"), path).find_map(trusted);
    let grown = grow()?;
    if let (Some((mut marks, files)), Ok(version)) = (before, Version::of(file)) {
        marks.version = version;
        let _doubted_later = files.write_marks(&marks);
    }
    Ok(grown)
}

/// Ends the tracking of a disk, before the caller overwrites it in place.
pub fn forget_at_rest(storage: &Path, disk: &Path) -> io::Result<()> {
    let claims = storage.join("claims");
    fs::refresh_name(claims.join("0"));
    Files::of_disk(&claims, disk).try_for_each(|files| files.remove())
}

/// Removes the tracking files of a VM that is being deleted.
pub fn remove_files(storage: &Path, vm: VmId) -> io::Result<()> {
    let (claim, prefix) = (claim_path(storage, vm), format!("{vm}.disk-"));
    let directory = claim.parent().unwrap_or(storage);
    for entry in fs::read_dir(directory)? {
        if entry.name.to_string_lossy().starts_with(&prefix) {
            remove_file(&directory.join(entry.name))?;
        }
    }
    Ok(())
}
