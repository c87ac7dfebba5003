//! The map of a disk that is being restored while its VM runs: the file `PATH.restoring`.
//!
//! After a header, it has a bit for each block that the disk still lacks. A bit is cleared only once its block is
//! durable, and the guest uses a block only once its cleared bit is durable. Bits are never set again, so a torn
//! write of the map is harmless. Without the file the disk is complete.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Open, refresh_name};

use crate::Bitmap;
use crate::files::{create_file, remove_file, replace_own};

/// The unit in which a disk is filled.
pub const BLOCK_BYTES: u64 = 256 << 10;
/// The first bytes of a restore map, of which the last is the format's version. The rest of the header holds the disk's
/// size, and the total size of the blocks that were missing when the map was created.
const MAGIC: &[u8; 8] = b"BWFILL01";
const HEADER_BYTES: usize = 24;

pub fn map_path(disk: &Path) -> PathBuf {
    let mut name = disk.as_os_str().to_owned();
    name.push(".restoring");
    name.into()
}

/// Whether the disk has a restore map (its `.restoring` file), as the storage's server sees it.
pub fn is_restoring(disk: &Path) -> io::Result<bool> {
    let path = map_path(disk);
    refresh_name(&path);
    match fs::exists(path) {
        Err(error) if error.kind() == ErrorKind::InvalidFilename => Ok(false),
        exists => exists,
    }
}

/// Writes the restore map durably. Call this before the disk is renamed into place. Every block that is not in
/// `missing` must already be durable, or be a hole if its data is all zeros.
pub fn create(
    disk: &Path,
    disk_bytes: u64,
    missing: impl IntoIterator<Item = Range<u64>>,
) -> io::Result<()> {
    let mut blocks = Bitmap::new(BLOCK_BYTES);
    for range in missing {
        blocks.set(&(range.start..range.end.min(disk_bytes)));
    }
    let sizes = [disk_bytes, blocks.bytes()].map(u64::to_le_bytes).concat();
    let file = create_file(&map_path(disk))?;
    file.write_all_at(&[&MAGIC[..], &sizes, &blocks.to_bytes(disk_bytes)].concat(), 0)?;
    file.sync_all()?;
    fs::sync_parent(disk)
}

/// Replaces the restore map, if there is one, with a new copy, and returns the open copy for [`record_filled`]. The
/// disk's lock does not cover the map, so a delayed write by an earlier runner could mark restored blocks as missing
/// again. After the replacement, such a write reaches only the old file.
///
/// The caller holds the disk's lock. `confirm` is called before the copy is renamed into place, and must fail if
/// another runner has taken over. A runner that takes over after that check removes the temporary copy, so that the
/// rename fails.
pub fn take_over(
    disk: &Path,
    confirm: impl FnOnce() -> io::Result<()>,
) -> io::Result<Option<File>> {
    if !is_restoring(disk)? {
        return Ok(None);
    }
    let (path, staged) = (map_path(disk), staged_path(disk));
    let map = fs::read(&path)?;
    replace_own(&path, &staged, &map, confirm).map(Some)
}

/// The temporary path at which a new map is written. The name is no longer than the map's own name, so it cannot exceed
/// the file system's limit.
pub fn staged_path(disk: &Path) -> PathBuf {
    disk.with_added_extension("new-map")
}

/// Removes the disk's map of blocks that are still to be restored. Call it when the disk is complete or gone.
pub fn remove(disk: &Path) -> io::Result<()> {
    remove_file(&staged_path(disk))?;
    remove_file(&map_path(disk))?;
    fs::sync_parent(disk)
}

/// The contents of a disk's `.restoring` map at the time when it was read.
#[derive(Clone, Debug)]
pub struct Map {
    pub disk_bytes: u64,
    /// The total size of the blocks that were missing when the restore began.
    pub total_bytes: u64,
    pub missing: Bitmap,
}

impl Map {
    /// Reads the map of the blocks that a restore has yet to write to a disk. `None` if there is no map, which means
    /// that the disk is complete.
    pub fn read(disk: &Path) -> io::Result<Option<Self>> {
        if !is_restoring(disk)? {
            return Ok(None);
        }
        let path = map_path(disk);
        let damaged = || {
            let text = format!("{} is damaged; restore the VM again", path.display());
            io::Error::new(ErrorKind::InvalidData, text)
        };
        Self::parse(&fs::read(&path)?).map(Some).ok_or_else(damaged)
    }

    fn parse(bytes: &[u8]) -> Option<Self> {
        let (disk_bytes, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
        let (total_bytes, bits) = rest.split_first_chunk()?;
        let [disk_bytes, total_bytes] = [*disk_bytes, *total_bytes].map(u64::from_le_bytes);
        let is_whole = bits.len() as u64 == disk_bytes.div_ceil(BLOCK_BYTES).div_ceil(8);
        let missing = Bitmap::from_bytes(BLOCK_BYTES, bits);
        is_whole.then_some(Self { disk_bytes, total_bytes, missing })
    }
}

/// Records durably, in the disk's restore map, that the blocks at these offsets have been restored. The caller holds
/// the disk's write lock. `own` is this runner's copy of the map, which [`take_over`] returned. If it is given, only
/// that copy is written, so the map of a later runner cannot be changed.
pub fn record_filled(disk: &Path, own: Option<&File>, offsets: &[u64]) -> io::Result<()> {
    let recorded = match own {
        Some(file) => clear_bits(file, offsets),
        None => {
            fs::open(map_path(disk), Open::read_write()).and_then(|it| clear_bits(&it, offsets))
        }
    };
    let is_gone = |error: &io::Error| {
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::StaleNetworkFileHandle)
    };
    match recorded {
        // The map no longer exists, so the disk is complete. An earlier runner restored the last block, and its removal
        // of the map took effect late.
        Err(error) if is_gone(&error) && !is_restoring(disk)? => Ok(()),
        recorded => recorded,
    }
}

fn clear_bits(file: &File, offsets: &[u64]) -> io::Result<()> {
    for block in offsets.iter().map(|offset| offset / BLOCK_BYTES) {
        let (at, mut byte) = (HEADER_BYTES as u64 + block / 8, [0]);
        file.read_exact_at(&mut byte, at)?;
        file.write_all_at(&[byte[0] & !(1 << (block % 8))], at)?;
    }
    file.sync_data()
}
