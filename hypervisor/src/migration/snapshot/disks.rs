//! The section `disk-files`: the version of each disk file at the moment of the save.
//!
//! A guest's memory caches its disks. If it resumed on other content it would corrupt its file systems,
//! so a restore compares the versions first (ADR 0038).

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs;
use bellwether_claim::identity::DiskVersion;
use bellwether_types::vm::DiskSpec;
use serde::{Deserialize, Serialize};

use crate::devices::block::Disk;
use crate::devices::saved::SavedForm;
use crate::machine::Machine;

/// The version (inode, size and modification time) of each disk file, excluding block devices. The list is empty if the
/// state file lacks this section.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskFilesV1 {
    files: Vec<DiskFileV1>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct DiskFileV1 {
    path: PathBuf,
    inode: u64,
    bytes: u64,
    modified_s: i64,
    modified_ns: u32,
}

impl SavedForm for DiskFilesV1 {
    const KIND: &'static str = "disk-files";
    const VERSION: u32 = 1;
}

/// How a disk differs from the one that the VM was saved with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskChange {
    Written,
    /// The path names another file, perhaps only on this host.
    Replaced,
}

/// A disk's file cannot be examined.
#[derive(Debug, thiserror::Error)]
#[error("examine disk {}: {source}", path.display())]
pub struct ExamineError {
    pub path: PathBuf,
    pub source: io::Error,
}

impl ExamineError {
    pub fn of(disk: &Disk) -> impl Fn(io::Error) -> Self {
        |source| Self { path: disk.path().to_owned(), source }
    }
}

/// If a disk was moved after a checkpoint was taken, updates its path in `saved`, the checkpoint's list of disks. A
/// moved disk is recognised by two things: it has the same slot, and the revert has recorded that `state_file` may
/// resume on the disk's file as it is now.
pub(super) fn follow_moves(saved: &mut [DiskSpec], machine: &Machine, state_file: &Path) {
    for unit in machine.writable_disks() {
        let disk = unit.device.disk();
        if saved.iter().any(|it| it.path == disk.path()) {
            continue;
        }
        let version = DiskVersion::of(disk.file()).ok().flatten();
        if version.is_some_and(|it| it.is_accepted_for(state_file).unwrap_or(false))
            && let Some(moved) = saved.iter_mut().find(|it| it.slot_at(0) == disk.index())
        {
            moved.path = disk.path().to_owned();
        }
    }
}

impl DiskFilesV1 {
    /// Reads the current versions of the machine's disk files. No disk request may be in flight.
    pub fn of(machine: &Machine) -> Result<Self, ExamineError> {
        let mut files = Vec::new();
        for unit in machine.plugs.disks() {
            let disk = unit.device.disk();
            let version = DiskVersion::of(disk.file()).map_err(ExamineError::of(disk))?;
            files.extend(version.map(|DiskVersion { inode, bytes, modified_s, modified_ns }| {
                DiskFileV1 { path: disk.path().to_owned(), inode, bytes, modified_s, modified_ns }
            }));
        }
        Ok(Self { files })
    }

    /// How `disk` has changed since `state_file` was sealed. `None` if it is unchanged, or if the change was accepted.
    /// If the saved VM had no disk at this path, the operator has chosen the disk, and it is not compared.
    pub fn change_of(&self, disk: &Disk, state_file: &Path) -> io::Result<Option<DiskChange>> {
        let Some(saved) = self.version_at(disk.path()) else { return Ok(None) };
        let Some(now) = DiskVersion::of(disk.file())? else {
            return Ok(Some(DiskChange::Replaced));
        };
        if now == saved || now.is_accepted_for(state_file)? {
            return Ok(None);
        }
        // Do not compare a read-only image outside the shared storage with its saved version, because each host may
        // have its own copy. The shared storage is the file system that holds the path `state_file`. A migration over
        // the network creates no file at that path, so the path's directory is examined instead.
        let storage =
            || fs::stat(state_file).or_else(|error| fs::stat(state_file.parent().ok_or(error)?));
        if disk.is_read_only() && disk.file().metadata()?.dev() != storage()?.device {
            return Ok(None);
        }
        Ok(Some(if now.inode == saved.inode { DiskChange::Written } else { DiskChange::Replaced }))
    }

    fn version_at(&self, path: &Path) -> Option<DiskVersion> {
        let file = self.files.iter().find(|file| file.path == path)?;
        let DiskFileV1 { inode, bytes, modified_s, modified_ns, .. } = *file;
        Some(DiskVersion { inode, bytes, modified_s, modified_ns })
    }
}
