//! The contents of the tracking files, and the conditions under which they can be trusted.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use bellwether_claim::identity::DiskVersion;
use serde::{Deserialize, Serialize};

use crate::Bitmap;
use crate::files::Files;

/// Why the changes of a disk are not known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Doubt {
    #[error("its changes were not being tracked")]
    NotTracked,
    #[error("its tracking files cannot be read")]
    Unreadable,
    #[error("its tracking files could not be written")]
    NotSaved,
    #[error("its file was replaced")]
    Replaced,
    #[error("it was modified while its VM was not running")]
    Modified,
    #[error("a VMM that did not track it may have run the VM")]
    OtherRunner,
    #[error("it was reverted to a checkpoint")]
    Reverted,
    #[error("a block device does not show whether it was written while its VM was not running")]
    Device,
    #[error("its changes since the previous backup are no longer known")]
    UnknownPoint,
}

/// The blocks that have changed since one point.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Since {
    pub consumer: String,
    pub token: String,
    /// The size of the disk when the point `token` was created.
    pub disk_bytes: u64,
    pub changed: Bitmap,
}

impl Since {
    /// The changed blocks, including those by which the disk has grown.
    pub fn changes(&self, disk_bytes: u64) -> Result<Bitmap, Doubt> {
        if disk_bytes < self.disk_bytes {
            return Err(Doubt::Modified);
        }
        let mut changed = self.changed.clone();
        changed.set(&(self.disk_bytes..disk_bytes));
        Ok(changed)
    }
}

/// The version of a `.bits` file: the writer's epoch, and a counter. Later versions compare greater.
pub type Serial = (u64, u64);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Bits {
    /// A random ID that is generated again whenever tracking begins. The `.marks` file must have the same ID.
    pub lineage: u64,
    pub serial: Serial,
    pub points: Vec<Since>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Marks {
    pub lineage: u64,
    /// The oldest version of the `.bits` file (changed blocks) that covers every write when it is combined with this
    /// `.marks` file (possibly changed regions).
    pub serial: Serial,
    pub epoch: u64,
    pub disk: PathBuf,
    /// The disk file's inode, size and modification time; `None` for a block device. They are up to date only while no
    /// region is marked as possibly changed, that is, while `regions` is empty.
    pub version: Option<Version>,
    /// The time, in Unix seconds, by which the VMM will have saved the tracking files again. If the disk was modified
    /// later than this, another program wrote it.
    pub written_until_s: i64,
    pub regions: Bitmap,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub inode: u64,
    pub bytes: u64,
    pub modified: (i64, u32),
}

impl Version {
    pub fn of(file: &File) -> io::Result<Option<Self>> {
        Ok(DiskVersion::of(file)?.map(Self::from))
    }
}

impl From<DiskVersion> for Version {
    fn from(DiskVersion { inode, bytes, modified_s, modified_ns }: DiskVersion) -> Self {
        Self { inode, bytes, modified: (modified_s, modified_ns) }
    }
}

/// Reads a disk's tracking files. Every region that the `.marks` file lists counts as changed. `last_epoch` is the
/// epoch of the last runner, other than the caller, that held the VM's claim.
pub fn load(
    files: &Files,
    path: &Path,
    file: &File,
    last_epoch: Option<u64>,
) -> Result<(Marks, Bits), Doubt> {
    let (marks, mut bits) = files.read()?;
    if bits.lineage != marks.lineage || bits.serial < marks.serial {
        return Err(Doubt::Unreadable);
    }
    marks.check(path, Version::of(file).map_err(|_| Doubt::Unreadable)?, last_epoch)?;
    bits.points.iter_mut().for_each(|point| point.changed.add(&marks.regions));
    Ok((marks, bits))
}

impl Marks {
    fn check(
        &self,
        path: &Path,
        now: Option<Version>,
        last_epoch: Option<u64>,
    ) -> Result<(), Doubt> {
        let inode = |version: Option<Version>| version.map(|it| it.inode);
        if self.disk != path || inode(self.version) != inode(now) {
            return Err(Doubt::Replaced);
        }
        // Do not trust tracking files that were written by a runner before the last one. If that runner was fenced
        // while it saved them, the modification time that it recorded for the disk may already include its successor's
        // writes.
        if last_epoch.is_some_and(|last| self.epoch < last) {
            return Err(Doubt::OtherRunner);
        }
        if now.is_some() && self.regions.is_empty() {
            return if self.version == now { Ok(()) } else { Err(Doubt::Modified) };
        }
        if last_epoch.is_none() {
            return Err(Doubt::OtherRunner);
        }
        let is_foreign = |(now, then): (Version, Version)| {
            now.modified < then.modified || now.modified.0 > self.written_until_s
        };
        if now.zip(self.version).is_some_and(is_foreign) { Err(Doubt::Modified) } else { Ok(()) }
    }
}
