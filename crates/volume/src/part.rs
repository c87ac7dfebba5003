//! A new file under its temporary name.

use std::fs::{File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{self, Open};
use bellwether_claim::identity::Naming;
use bellwether_claim::{DiskLock, open_undelegated};
use rustix::fs::OFlags;

use crate::disk::{lock, open_locked, remove_map};
use crate::error::{Context, Result, VolumeError, if_found};
use crate::target::{Target, sync_parent};
use crate::writer::Writer;

pub(crate) const FILE_MODE: u32 = 0o600;

/// The name under which a new file is written.
pub fn part_path(path: &Path) -> PathBuf {
    path.with_added_extension("part")
}

/// The file `PATH.part`. It becomes `PATH` with [`Part::commit`], and is removed if it is dropped before.
///
/// Its lock keeps a second writer out, and tells a live `.part` from one that a crash has left.
pub(crate) struct Part {
    file: File,
    path: PathBuf,
    destination: PathBuf,
    _lock: DiskLock,
}

impl Part {
    pub(crate) fn create(target: &Target) -> Result<Self> {
        let destination = target.path().to_owned();
        // The commit checks this again, but a long copy should not start in vain.
        if_found(open_locked(&destination))?;
        target.create_directories()?;
        let path = part_path(&destination);
        let no_follow = OFlags::NOFOLLOW.bits().cast_signed();
        let how = Open::read_write().create(FILE_MODE).flags(no_follow);
        let file = open_undelegated(&path, how).context("create", &path)?;
        let part = Self { _lock: lock(&file, &path, false)?, file, path, destination };
        part.writer().set_len(0)?;
        // A jailed process does not own the file, and so may not set its mode.
        if !bellwether_broker::is_jailed() {
            let mode = Permissions::from_mode(FILE_MODE);
            part.file.set_permissions(mode).context("set the mode of", &part.path)?;
        }
        Ok(part)
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn writer(&self) -> Writer<'_> {
        Writer::new(&self.file, &self.path)
    }

    /// Flushes the file and gives it its name, unless a VM uses a file of that name. `proceed` is the last
    /// chance to cancel.
    pub(crate) fn commit(self, proceed: impl FnOnce() -> Result<()>) -> Result<()> {
        let destination = self.destination.clone();
        self.rename(proceed)?;
        remove_map(&destination)
    }

    /// The same for a file that keeps the map of an instant restore.
    pub(crate) fn rename(self, proceed: impl FnOnce() -> Result<()>) -> Result<()> {
        self.file.sync_all().context("flush", &self.path)?;
        let _replaced = if_found(open_locked(&self.destination))?;
        proceed()?;
        if !self.has_its_name() {
            let path = self.destination.display();
            return Err(VolumeError::Refused(format!("`{path}` was deleted while it was written")));
        }
        fs::rename(&self.path, &self.destination).context("rename", &self.path)?;
        sync_parent(&self.destination)
    }

    fn has_its_name(&self) -> bool {
        matches!(Naming::of(&self.path, &self.file), Ok(Naming::SameFile))
    }
}

impl Drop for Part {
    fn drop(&mut self) {
        // After a commit or a removal, the name may belong to another writer.
        if self.has_its_name() {
            // The error that led here is the one to report.
            let _ = fs::remove_file(&self.path);
        }
    }
}
