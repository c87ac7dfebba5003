//! A file that no VMM writes: a disk of a stopped VM, a read-only disk, a kernel or an initrd.
//!
//! It is read without a lock, so that a mover that hangs never keeps a VM from starting. The leader rejects the backup
//! if the VM has run meanwhile.

use std::path::Path;

use bellwether_claim::identity::DiskVersion;
use bellwether_proto::v1;
use bellwether_tracking::{Doubt, changes_at_rest};
use bellwether_volume::Source;
use tonic::Status;

use super::file::{CHUNK, File, Survey, UnknownChanges, Upload};
use crate::at_rest::{data_blocks, last_epoch, version};
use crate::failure::{Result, parse_vm};

pub struct AtRest {
    source: Source,
    /// The file's inode, size and modification time when it was opened; `None` for a block device.
    version: Option<DiskVersion>,
}

impl AtRest {
    /// Opens the file and plans its upload. `slot` is the VM's disk slot if the file is a writable disk, and otherwise
    /// `None`.
    pub fn open(job: &v1::BackupJob, file: File, slot: Option<u32>) -> Result<(Self, Upload)> {
        let vm = parse_vm(&job.vm_id)?;
        let (storage, source) = (Path::new(&job.storage), Source::open(&file.path)?);
        let opened = Self { version: version(&source)?, source };
        let Self { source, version } = &opened;

        let epoch = last_epoch(storage, vm, slot);
        let version = version.map(|it| describe(it, epoch, &source.path)).unwrap_or_default();

        let token = &file.previous.token;
        let changed = match slot {
            Some(_) if token.is_empty() => Err(UnknownChanges::AtRest(Doubt::NotTracked)),
            Some(slot) => {
                changes_at_rest(storage, vm, slot as usize, &source.path, &source.file, token)
                    .map(|changed| changed.in_blocks_of(CHUNK))
                    .map_err(UnknownChanges::AtRest)
            }
            None => Err(UnknownChanges::NotWritableDisk),
        };
        // Record the previous backup's changed-block tracking token for this backup too. The next backup then reads
        // every block that has changed since the previous backup. That is safe, because those blocks include all that
        // change after this backup.
        let token = if changed.is_ok() { token.clone() } else { String::new() };
        let data = data_blocks(source, CHUNK)?;
        let upload = file.plan(Survey { bytes: source.bytes, changed, data, token, version });
        Ok((opened, upload))
    }

    pub fn read(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        Ok(self.source.read_into(offset, into)?)
    }

    /// Checks that the file did not change while it was read.
    pub fn require_unchanged(&self) -> Result<()> {
        if version(&self.source)? == self.version {
            return Ok(());
        }
        let path = self.source.path.display();
        Err(Status::aborted(format!("`{path}` was modified while it was backed up")).into())
    }
}

/// Whether a read-only file is still at its path, with the version that a backup has recorded. No data is read.
pub fn is_unchanged(recorded: &str) -> bool {
    let now = |path| Some(describe(DiskVersion::at(path).ok()??, 0, path));
    original_path(recorded).and_then(now).is_some_and(|now| now == recorded)
}

/// Extracts a file's path from the string in which a backup recorded the file's version, epoch and path.
pub fn original_path(recorded: &str) -> Option<&Path> {
    recorded.split_once(" path=").map(|(_, path)| Path::new(path))
}

fn describe(version: DiskVersion, epoch: u64, path: &Path) -> String {
    format!("{version} epoch={epoch} path={}", path.display())
}
