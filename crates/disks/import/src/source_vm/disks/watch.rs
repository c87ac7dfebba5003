//! Notices that a source VM runs, or that it has written to a file.

use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use bellwether_broker::fs::{self, Kind, Stat};
use bellwether_claim::DiskLock;
use rustix::fs::{Advice, fadvise};

use crate::job::length;
use crate::{Error, Image};

const SHUT_DOWN: &str = "shut the VM down, and keep it off until the import has finished";

/// A file of a source disk, and its state when it was opened.
pub(super) struct Watched {
    pub image: Arc<Image>,
    /// Whether the source VM writes this file when it runs. Other VMs may be running on the files below those.
    pub is_top: bool,
    /// Whether it is locked, so that QEMU cannot open it for writing.
    is_locked: bool,
    stat: Stat,
    bytes: u64,
}

impl Watched {
    pub fn new(image: Arc<Image>, is_top: bool, is_locked: bool) -> Result<Self, Error> {
        let path = image.path();
        let failed = |source: io::Error| Error::Open { path: path.clone(), source };
        let stat = fs::fresh_stat(&path).map_err(failed)?;
        let opened = image.file.metadata().map_err(failed)?;
        if opened.ino() != stat.inode || !matches!(stat.kind, Kind::File | Kind::BlockDevice) {
            return Err(changed(&path));
        }
        if fs::stat(path.with_added_extension("restoring")).is_ok() {
            return Err(image.invalid(
                "is still being filled from a backup or an image; let its VM run until that is done",
            ));
        }
        let bytes = length(&image.file).map_err(failed)?;
        let watched = Self { image, is_top, is_locked, stat, bytes };
        watched.check_stopped()?;
        Ok(watched)
    }

    pub fn is_same_file(&self, other: &Self) -> bool {
        identity(&self.stat) == identity(&other.stat)
    }

    pub fn is_block_device(&self) -> bool {
        !self.stat.is_file()
    }

    pub fn stored_bytes(&self) -> u64 {
        if self.stat.is_file() { self.stat.allocated_bytes } else { self.bytes }
    }

    pub fn drop_from_cache(&self) {
        let _only_advice = fadvise(&self.image.file, 0, None, Advice::DontNeed);
    }

    /// A text that is the same on every host, and that changes when a regular file is written.
    pub fn version(&self) -> String {
        if self.stat.is_file() { version(&self.stat) } else { format!("{};", self.bytes) }
    }

    pub fn check_unchanged(&self) -> Result<(), Error> {
        let path = self.image.path();
        let now = match fs::fresh_stat(&path) {
            Ok(now) => now,
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(changed(&path)),
            Err(source) => return Err(Error::Open { path, source }),
        };
        let is_written = self.stat.is_file() && version(&now) != version(&self.stat);
        if is_written || identity(&now) != identity(&self.stat) {
            return Err(changed(&path));
        }
        self.check_stopped()
    }

    fn check_stopped(&self) -> Result<(), Error> {
        let path = self.image.path();
        let has_writer = if self.is_locked {
            DiskLock::exclude_writers(&self.image.file).map(|is_excluded| !is_excluded)
        } else {
            DiskLock::has_writer(&self.image.file)
        };
        // An error means that the file system has no locks. The other signs remain.
        if has_writer.unwrap_or(false) {
            let sign = format!("another program has locked `{}` for writing", path.display());
            return Err(Error::SourceRuns { sign, remedy: SHUT_DOWN });
        }
        Ok(())
    }
}

/// A pair of numbers that is equal for two paths of one file or one block device.
pub(super) fn identity(stat: &Stat) -> (u64, u64) {
    if stat.is_file() { (stat.device, stat.inode) } else { (stat.rdev, 0) }
}

fn version(stat: &Stat) -> String {
    format!("{} {}.{};", stat.bytes, stat.modified_s, stat.modified_ns)
}

fn changed(path: &Path) -> Error {
    let sign = format!("`{}` has changed during the import", path.display());
    Error::SourceRuns { sign, remedy: SHUT_DOWN }
}
