//! Moves a disk of a running guest to another file (ADR 0048).
//!
//! Until the driver has reported the copy as ready, any command may abort the move. After that report, only the cluster
//! knows which of the two files is the disk. So until `switch` or `abort` arrives, the guest's requests to that disk
//! wait, and the VM cannot be saved.
//!
//! The driver does no I/O on the target; see [`super::move_target`].

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_claim::DiskLock;
use bellwether_tracking::Doubt;
use bellwether_types::vm::DiskSpec;

use super::disk_files::replace_unit;
use super::move_target::{self, Target};
use super::{Driver, VmmError};
use crate::base::gate::Hold;
use crate::devices::block::{Backend, Block, Caching, Copier, Mirror, Stage};
use crate::fencing::locks::LockError;
use crate::lifecycle::Verb;
use crate::machine::MachineError;
use crate::machine::slots::DiskUnit;

/// Number of ended disk moves to remember, so that a delayed request does not restart one.
const ENDED_MAX: usize = 256;
/// The maximum time that a command waits for the target's storage.
const TARGET_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    #[error("cannot move the disk: {0}")]
    Failed(String),
    #[error("a disk is about to be switched to another file; retry when its move has ended")]
    Undecided,
    #[error("cannot switch to {0}: it is not a complete copy of a disk of this VM")]
    NotReady(PathBuf),
    #[error("cannot switch to {0} yet: its storage does not answer; check its mount on this node")]
    Hung(PathBuf),
    #[error("cannot abort the move to {0}: the guest already uses that file")]
    Switched(PathBuf),
}

/// The progress of a disk copy.
#[derive(Clone, Copy, Debug, Default)]
pub struct MoveProgress {
    pub is_ready: bool,
    pub copied_bytes: u64,
    pub total_bytes: u64,
}

#[derive(Default)]
pub(super) struct Moves {
    current: Option<Moving>,
    /// The target path of each ended disk move, and the reason why it ended.
    ended: VecDeque<(PathBuf, String)>,
}

struct Moving {
    source: Arc<DiskUnit>,
    target: Target,
    /// The source disk's specification, with the target's path.
    spec: DiskSpec,
    mirror: Arc<Mirror>,
}

impl Moves {
    pub fn is_active(&self) -> bool {
        self.current.is_some()
    }

    /// Whether a copy has been reported as ready, and the cluster has not yet sent `switch` or `abort`.
    pub fn is_undecided(&self) -> bool {
        self.current.as_ref().is_some_and(|it| it.mirror.stage() == Stage::Promised)
    }

    /// Releases the lock on the disk move's target file. The cluster may already have made that file the VM's disk
    /// without telling this VMM, so the next runner must be able to lock it.
    pub fn unlock_target(&mut self) {
        self.current.iter_mut().for_each(|it| it.target.unlock());
    }

    fn to(&self, target: &Path) -> Option<&Moving> {
        self.current.as_ref().filter(|it| it.spec.path == target)
    }

    fn remember(&mut self, target: &Path, why: &str) {
        if self.ended.len() == ENDED_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back((target.to_owned(), why.to_owned()));
    }
}

impl Driver {
    /// Starts to copy a disk, or reports the progress of the running copy.
    pub(crate) fn copy_disk(
        &mut self,
        from: &Path,
        to: &Path,
        bytes_per_s: u64,
    ) -> Result<MoveProgress, VmmError> {
        if let Some((_, why)) = self.moves.ended.iter().find(|(target, _)| target == to) {
            return Err(MoveError::Failed(why.clone()).into());
        }
        if self.moves.to(to).is_none() {
            self.begin_move(from, to, bytes_per_s)?;
        }
        let owns_disks = self.owned().is_ok_and(|machine| machine.gate.owns_disks());
        let Moving { source, mirror, .. } = self.moves.to(to).ok_or(VmmError::NoMachine)?;
        let total_bytes = source.device.disk().bytes();
        let copied_bytes = total_bytes.saturating_sub(mirror.ask());
        match mirror.stage() {
            Stage::Failed(why) => Err(MoveError::Failed(why).into()),
            _ => Ok(MoveProgress {
                is_ready: owns_disks && mirror.promise(),
                copied_bytes,
                total_bytes,
            }),
        }
    }

    fn begin_move(&mut self, from: &Path, to: &Path, bytes_per_s: u64) -> Result<(), VmmError> {
        self.next(Verb::Plug)?;
        self.unprotect()?;
        self.interrupt_move("another move has begun");
        let machine = self.owned()?;
        let (source, spec) = machine.plugs.disk_at(from).map_err(MachineError::from)?;
        let disk = source.device.disk();
        if disk.is_read_only() || disk.is_device() || disk.filling().is_active() {
            let why = "it is read-only, a block device, or still being restored from a backup";
            return Err(MoveError::Failed(why.into()).into());
        }
        if self.locks.is_none() {
            return Err(VmmError::Unlocked);
        }
        let spec = DiskSpec { path: to.to_owned(), ..spec };
        let mirror = Arc::new(Mirror::new(disk.bytes()));
        disk.set_mirror(Some(Arc::clone(&mirror)));
        let shared = (Arc::clone(&source), spec.clone(), Arc::clone(&mirror));
        let caching = machine.plugs.caching();
        let target = Target::spawn(move || {
            let (source, spec, mirror) = &shared;
            fill(&source.device, spec, caching, mirror, bytes_per_s)
        });
        let target = target.map_err(|source| {
            disk.set_mirror(None);
            VmmError::Host { what: "start the copy of a disk", source }
        })?;
        tracing::info!(from = %from.display(), to = %to.display(), "moving a disk");
        self.moves.current = Some(Moving { source, target, spec, mirror });
        Ok(())
    }

    /// Switches the guest to the disk move's target file. The guest is paused while the device is replaced, and does
    /// not notice.
    pub(crate) fn switch_disk(&mut self, to: &Path) -> Result<(), VmmError> {
        // Check that the VMM's phase allows the switch. `Verb::Plug` cannot serve for that check, because it is refused
        // while a disk move waits for `switch` or `abort`. `Verb::Pause` is valid in the same phases.
        self.next(Verb::Pause)?;
        if self.machine()?.plugs.devices().has_disk(to) {
            return Ok(());
        }
        let not_ready = || MoveError::NotReady(to.to_owned());
        let machine = self.owned()?;
        let is_ready =
            |it: &&mut Moving| it.spec.path == to && it.mirror.stage() == Stage::Promised;
        let moving = self.moves.current.as_mut().filter(is_ready).ok_or_else(not_ready)?;
        if self.locks.is_none() {
            return Err(VmmError::Unlocked);
        }
        let locked = moving.target.lock(TARGET_TIMEOUT);
        locked.ok_or_else(|| MoveError::Hung(to.to_owned()))?.map_err(LockError::from)?;
        machine.gate.hold(Hold::Save);
        if let Err(error) = machine.wait_still() {
            machine.gate.release(Hold::Save);
            return Err(error.into());
        }
        let Moving { source, target, spec, .. } =
            self.moves.current.take().ok_or_else(not_ready)?;
        self.moves.remember(to, "the move has ended");
        self.end_copies("a disk was moved");
        let old = source.device.disk();
        // If the replacement fails, the guest has lost its device and must stay paused.
        let (backend, lock) =
            target.hand_over().ok_or_else(not_ready).inspect_err(|_| self.is_spoiled = true)?;
        if let Some(locks) = &mut self.locks {
            locks.replace(to.to_owned(), lock);
        }
        replace_unit(&machine, &source, backend, spec).inspect_err(|_| self.is_spoiled = true)?;
        // Changed-block tracking is bound to the path and the inode, so the next backup must compare the whole disk.
        old.tracker().forget(Doubt::Replaced);
        self.own_disks();
        machine.disk_faults.clear_fault(old.index());
        machine.gate.release(Hold::Save);
        self.locks.iter_mut().for_each(|locks| locks.release_disk(old.path()));
        tracing::info!(disk = %to.display(), "switched to the moved disk");
        Ok(())
    }

    /// Aborts the disk move, so that the guest keeps using the source file. This also succeeds if the copy has not
    /// started.
    pub(crate) fn abort_move(&mut self, to: &Path) -> Result<(), VmmError> {
        if self.machine()?.plugs.devices().has_disk(to) {
            return Err(MoveError::Switched(to.to_owned()).into());
        }
        if self.moves.to(to).is_none() {
            self.moves.remember(to, "the move was aborted");
        } else if let Some(target) = self.drop_move("the move was aborted") {
            // Wait until the target is closed, because the cluster deletes the file next and needs its lock for that.
            target.close(TARGET_TIMEOUT);
        }
        Ok(())
    }

    /// Ends a disk move, unless the cluster may already have switched to its target file.
    pub(super) fn interrupt_move(&mut self, why: &str) {
        if !self.moves.is_undecided() {
            self.drop_move(why);
        }
    }

    fn drop_move(&mut self, why: &str) -> Option<Target> {
        let Moving { source, target, spec, mirror } = self.moves.current.take()?;
        mirror.fail(why.to_owned());
        source.device.disk().set_mirror(None);
        self.moves.remember(&spec.path, why);
        tracing::info!(to = %spec.path.display(), why, "disk move ended");
        Some(target)
    }

    pub(crate) fn disk_paths(&self) -> Vec<PathBuf> {
        let disks = self.machine.iter().flat_map(|machine| machine.plugs.devices().disks);
        disks.map(|disk| disk.path).collect()
    }
}

/// Copies the source disk to the target file, on the thread that owns the target. Returns the target once the copy has
/// been reported as ready (`Stage::Promised`); `None` if the move fails or ends before that.
fn fill(
    source: &Block,
    spec: &DiskSpec,
    caching: Caching,
    mirror: &Mirror,
    bytes_per_s: u64,
) -> Option<(Backend, DiskLock)> {
    let (target, lock) =
        move_target::open(spec, caching).map_err(|why| mirror.fail(why.to_string())).ok()?;
    let target = target.with_large_sectors(source.disk().has_large_sectors());
    let target = target.map_err(|error| mirror.fail(error.to_string())).ok()?;
    // Opening the target can block on a hung storage, and the disk move may have ended meanwhile.
    if mirror.stage() == Stage::Copying {
        let copier = Copier::new(source.disk(), &target, mirror, bytes_per_s);
        match copier.release_checkpoints(&source.locked()) {
Ok(()) => copier.run(|| source.drain()),
Err(error) => mirror.fail(format!("its thin checkpoints cannot be made full: {error}; delete them, or check the default storage")),
}
    }
    if mirror.stage() != Stage::Promised {
        return None;
    }
    Some((Backend::replacement(target, spec.options.cache), lock))
}
