//! Thin checkpoints (ADR 0063).
//!
//! A *thin copy* is a sparse file with the layout of its disk's file. It has only the blocks that were overwritten since
//! the checkpoint, and `PATH.map` lists them. A block and then its entry in the map are durable before the disk changes.
//! A copy that has every block is *full*, and no longer depends on its disk.
//!
//! All offsets are those of the file, so the copy of an encrypted disk needs no key.

mod copies;
mod copy;
mod map;

use std::fs::File;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bellwether_broker::fs;
use serde::{Deserialize, Serialize};

pub use self::copies::ThinCopies;
pub use self::copy::{ThinCopy, Usage, disk_hash, inspect};
pub use self::map::path_hash;
use crate::files::remove_file;
use crate::record::Version;

/// Why a disk can no longer be reverted to a thin copy. Maps store the position of a variant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Invalid {
    #[error("the default storage had no space for its blocks")]
    StorageFull,
    #[error("storage errors kept its blocks from being preserved")]
    Unwritable,
    #[error("a disk was written by something other than the VM")]
    Modified,
    #[error("a disk's file was replaced or deleted")]
    Replaced,
    #[error("its files are damaged")]
    Damaged,
    #[error("its files are missing")]
    Missing,
}

impl Invalid {
    pub fn of(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }

    /// The message that refuses a revert.
    pub fn refusal(self) -> String {
        format!("the checkpoint is invalid, because {self}; delete it, and use another or a backup")
    }
}

impl From<Invalid> for io::Error {
    fn from(why: Invalid) -> Self {
        Self::new(ErrorKind::InvalidInput, why)
    }
}

/// A disk whose write lock the caller has taken.
pub trait LockedDisk {
    fn file(&self) -> &File;

    /// False if another runner may have taken over.
    fn is_owned(&self) -> bool {
        true
    }

    /// The modification time in seconds and nanoseconds, as every host sees it.
    fn modified(&self) -> io::Result<(i64, u32)> {
        Ok(Version::of(self.file())?.map_or((0, 0), |it| it.modified))
    }

    /// Makes the disk's data and its modification time durable.
    fn sync(&self) -> io::Result<()> {
        fs::sync_all(self.file())
    }
}

impl LockedDisk for File {
    fn file(&self) -> &File {
        self
    }
}

/// Called with the bytes that long work has handled since the last call. An error ends the work.
pub type Advance<'a> = &'a dyn Fn(u64) -> io::Result<()>;

fn confirm(disk: &dyn LockedDisk) -> io::Result<()> {
    if !disk.is_owned() {
        return Err(io::Error::other("the VM may have another runner"));
    }
    Ok(())
}

fn map_path(copy: &Path) -> PathBuf {
    copy.with_added_extension("map")
}

/// Removes a copy with its map. A missing file is no error.
pub fn remove(copy: &Path) -> io::Result<()> {
    [copy, &crate::restoring::staged_path(copy), &map_path(copy)]
        .into_iter()
        .try_for_each(remove_file)
}

/// The copies in a directory as the storage's server sees it, including the invalid ones.
pub fn list(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::refresh_name(directory);
    let all = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        all => all?,
    };
    let paths = Vec::from_iter(all.into_iter().map(|it| directory.join(it.name)));
    let mut copies = Vec::new();
    for path in &paths {
        let copy = path.with_extension("");
        let is_only_staged =
            *path == crate::restoring::staged_path(&copy) && !paths.contains(&map_path(&copy));
        if *path == map_path(&copy) || is_only_staged && self::copy::open_staged(&copy)?.is_some() {
            copies.push(copy);
        }
    }
    Ok(copies)
}

/// The path of a copy, which has no key in its name if the disk was encrypted only after the checkpoint.
pub fn find(copy: &Path) -> io::Result<PathBuf> {
    let found =
        list(fs::parent(copy))?.into_iter().find(|it| it.file_prefix() == copy.file_prefix());
    Ok(found.unwrap_or_else(|| copy.into()))
}
