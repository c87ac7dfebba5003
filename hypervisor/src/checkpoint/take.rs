//! Takes a checkpoint: creates the disk copies, and fills them in the background after the guest resumes.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_broker::fs::{Open, open, remove_dir, remove_file, sync_dir};
use bellwether_statefile::Room;

use super::beside::{Beside, Copied, Pace};
use super::{about, disk_path};
use crate::devices::block::{Disk, DiskError, OldContent, SECTOR_BYTES};
use crate::machine::Machine;
use crate::status_cache::Sealed;
use crate::units::DiskUnit;

/// What a disk takes of its storage now. A device does not say what of it is in use.
fn allocated(disk: &Disk) -> u64 {
    let file = disk.file().metadata().ok().filter(|file| file.is_file());
    file.map_or(disk.sectors() * SECTOR_BYTES, |file| file.blocks() * 512)
}

/// Refuses a checkpoint that would take what the storage keeps for the disks of VMs, before anything is
/// written.
pub fn check_room(machine: &Machine, directory: &Path) -> io::Result<()> {
    let disks: u64 =
        machine.writable_disks().iter().map(|unit| allocated(unit.device.disk())).sum();
    Room::check(directory, disks + machine.ram.size()).map_err(about(directory))
}

/// The files for a machine's disks. Unless they are complete, dropping this removes them, and with them
/// what was saved of the machine.
pub struct Copies {
    directory: PathBuf,
    disks: Vec<(Arc<DiskUnit>, Arc<OldContent>)>,
    state_file: Option<PathBuf>,
    is_complete: bool,
}

impl Copies {
    /// Empty files, made while the guest still runs.
    pub fn create(machine: &Machine, directory: &Path) -> io::Result<Self> {
        let directory = directory.to_owned();
        let mut this = Self { directory, disks: vec![], state_file: None, is_complete: false };
        for unit in machine.writable_disks() {
            let disk = unit.device.disk();
            if disk.filling().is_active() {
                let path = disk.path().to_owned();
                return Err(io::Error::other(DiskError::Restoring { path }));
            }
            // A late repetition of an order must not begin again where a checkpoint is complete.
            let path = disk_path(&this.directory, disk.index());
            let file = open(&path, Open::read_write().create_new(0o666)).map_err(about(&path))?;
            let old = OldContent::new(file, disk.sectors() * SECTOR_BYTES)?;
            this.disks.push((unit, Arc::new(old)));
        }
        Ok(this)
    }

    /// This is the instant: the guest is paused, and no request is under way.
    pub fn begin(&self) {
        for (unit, old) in &self.disks {
            let disk = unit.device.disk();
            if !old.try_clone_now(disk.file()) {
                disk.keep_old(Some(Arc::clone(old)));
            }
        }
    }

    /// Answers what the files take.
    fn complete(mut self, pace: &Pace) -> io::Result<u64> {
        let mut bytes = 0;
        for (unit, old) in &self.disks {
            let disk = unit.device.disk();
            bytes += old.complete(disk.file(), |bytes| pace.take(bytes))?;
            disk.keep_old(None);
        }
        sync_dir(&self.directory)?;
        self.is_complete = true;
        Ok(bytes)
    }
}

impl Drop for Copies {
    fn drop(&mut self) {
        for (unit, _) in &self.disks {
            unit.device.disk().keep_old(None);
        }
        if self.is_complete {
            return;
        }
        let disks = self.disks.iter();
        let disks = disks.map(|(unit, _)| disk_path(&self.directory, unit.device.disk().index()));
        for path in disks.chain(self.state_file.take()) {
            // What stays is removed by whoever gave the directory.
            let _removed = remove_file(path);
        }
        let _removed = remove_dir(&self.directory);
    }
}

/// A checkpoint whose guest has gone on.
pub struct Taking {
    pub generation: u64,
    /// Memory and devices, with how long the guest stood still for them.
    pub saved: Sealed,
    copy: Beside<u64>,
}

impl Taking {
    pub fn start(
        mut copies: Copies,
        saved: Sealed,
        rate_bytes_per_s: Option<u64>,
    ) -> io::Result<Self> {
        copies.state_file = Some(saved.file.path.clone());
        let disks = copies.disks.iter();
        let of_bytes = disks.map(|(unit, _)| allocated(unit.device.disk())).sum();
        let copy = Beside::start(of_bytes, rate_bytes_per_s, |pace| copies.complete(pace))?;
        Ok(Self { generation: saved.generation, saved, copy })
    }

    /// How far the disks are.
    pub fn copied(&self) -> io::Result<Copied> {
        self.copy.copied()
    }

    /// What all files take, once they are complete.
    pub fn bytes(&self) -> u64 {
        let disks = self.copy.outcome().ok().flatten();
        disks.map_or(0, |disks| disks + self.saved.bytes_written)
    }
}
