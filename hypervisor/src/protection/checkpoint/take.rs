//! Takes a checkpoint: creates the disk copies, and fills them in the background after the guest resumes.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_broker::fs::{Open, may_be_cephfs, open, remove_dir, remove_file, sync_dir};
use bellwether_statefile::SpaceReserve;
use bellwether_tracking::thin::{self, ThinCopy};

use super::background::{BackgroundCopy, Copied, Pace};
use super::{ThinPlace, about, disk_path};
use crate::devices::block::{Disk, DiskError, OldContent, SECTOR_BYTES};
use crate::machine::Machine;
use crate::machine::slots::DiskUnit;
use crate::migration::snapshot::Sealed;

/// The space allocated to a disk. For a block device, whose usage is unknown, it is the full size.
fn allocated(disk: &Disk) -> u64 {
    let file = disk.file().metadata().ok().filter(|file| file.is_file());
    file.map_or(disk.sectors() * SECTOR_BYTES, |file| file.blocks() * 512)
}

/// Fails, before anything is written, if the checkpoint would use the free space that is reserved for VM disks.
pub fn check_free_space(machine: &Machine, directory: &Path, with_disks: bool) -> io::Result<()> {
    // CephFS reports every file as fully allocated, so its disks are checked only during the copy.
    let disks: u64 = machine
        .writable_disks()
        .iter()
        .map(|unit| unit.device.disk())
        .filter(|disk| with_disks && !may_be_cephfs(disk.file()))
        .map(allocated)
        .sum();
    let absent_mib = machine.spec.possible_memory_mib() - machine.growth.size().memory_mib;
    SpaceReserve::check(directory, disks + machine.ram.size() - (absent_mib << 20))
        .map_err(about(directory))
}

/// The checkpoint's copies of a machine's disks. Dropping this before the copies are complete removes them and the
/// state file.
pub struct Copies {
    directory: PathBuf,
    disks: Vec<(Arc<DiskUnit>, Arc<OldContent>)>,
    /// Each disk takes its thin copy at the instant of the checkpoint.
    thin: Vec<(Arc<DiskUnit>, PathBuf, Option<ThinCopy>)>,
    state_file: Option<PathBuf>,
    is_complete: bool,
}

impl Copies {
    /// Creates the empty files while the guest still runs.
    pub fn create(
        machine: &Machine,
        directory: &Path,
        thin: Option<ThinPlace>,
    ) -> io::Result<Self> {
        let directory = directory.to_owned();
        let mut this =
            Self { directory, disks: vec![], thin: vec![], state_file: None, is_complete: false };
        for unit in machine.writable_disks() {
            let disk = unit.device.disk();
            if disk.filling().is_active() {
                let path = disk.path().to_owned();
                return Err(io::Error::other(DiskError::Restoring { path }));
            }
            if let Some(path) = thin.as_ref().map(|it| it.path(disk)) {
                disk.thin().load(&unit.device.locked())?;
                let copy = ThinCopy::create(&path, disk.path(), disk.file())
                    .map_err(about(disk.path()))?;
                this.thin.push((unit, path, Some(copy)));
                continue;
            }
            // Create exclusively, so that a delayed retry of the command cannot overwrite a complete checkpoint.
            let path = disk_path(&this.directory, disk);
            let file = open(&path, Open::read_write().create_new(0o666)).map_err(about(&path))?;
            let old = OldContent::new(file, disk.codec().file_bytes(disk.bytes()))?;
            this.disks.push((unit, Arc::new(old)));
        }
        Ok(this)
    }

    /// Fixes the instant that the checkpoint captures: clones each disk or, if that fails, starts copy-before-write on
    /// it. The guest must be paused, with no disk request in flight.
    pub fn begin(&mut self) {
        for (unit, _, copy) in &mut self.thin {
            copy.take().into_iter().for_each(|copy| unit.device.disk().thin().add(copy));
        }
        for (unit, old) in &self.disks {
            let disk = unit.device.disk();
            if !old.try_clone_now(disk.file()) {
                disk.keep_old(Some(Arc::clone(old)));
            }
        }
    }

    /// Finishes the copies, and returns the space that they use.
    fn complete(mut self, pace: &Pace) -> io::Result<u64> {
        let mut bytes = 0;
        for (unit, old) in &self.disks {
            let disk = unit.device.disk();
            bytes += old.complete(disk.file(), |bytes| pace.take(bytes))?;
            disk.keep_old(None);
        }
        for (unit, ..) in &self.thin {
            // The map must cover the guest's writes between its creation and the checkpoint.
            unit.device.disk().thin().preserve(&unit.device.locked(), &[])?;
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
        let disks = disks.map(|(unit, _)| disk_path(&self.directory, unit.device.disk()));
        for path in disks.chain(self.state_file.take()) {
            // Ignore errors, because whoever requested the checkpoint has to clean up an incomplete directory anyway.
            let _removed = remove_file(path);
        }
        self.thin.iter().for_each(|(_, path, _)| drop(thin::remove(path)));
        let _removed = remove_dir(&self.directory);
    }
}

/// A checkpoint in its last stage: the guest has resumed, and the disks are being copied in the background.
pub struct RunningCheckpoint {
    pub generation: u64,
    /// The sealed memory and device state, with the timings of the guest's pause.
    pub saved: Sealed,
    copy: BackgroundCopy<u64>,
}

impl RunningCheckpoint {
    pub fn start(
        mut copies: Copies,
        saved: Sealed,
        rate_bytes_per_s: Option<u64>,
    ) -> io::Result<Self> {
        copies.state_file = Some(saved.file.path.clone());
        let disks = copies.disks.iter();
        let of_bytes = disks.map(|(unit, _)| allocated(unit.device.disk())).sum();
        let copy = BackgroundCopy::start(of_bytes, rate_bytes_per_s, |pace| copies.complete(pace))?;
        Ok(Self { generation: saved.generation, saved, copy })
    }

    /// The progress of the disk copy.
    pub fn copied(&self) -> io::Result<Copied> {
        self.copy.copied()
    }

    /// The total size of the checkpoint's files, or 0 until they are complete.
    pub fn bytes(&self) -> u64 {
        let disks = self.copy.outcome().ok().flatten();
        disks.map_or(0, |disks| disks + self.saved.bytes_written)
    }
}
