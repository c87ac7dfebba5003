//! Moves a disk of a running guest to another file (ADR 0048).
//!
//! Until the driver has reported the copy as ready, any command may end it. From then on only the cluster knows which
//! file is the disk. So its requests stay held, and the VM cannot be saved, until `switch` or `abort` arrives.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use bellwether_claim::identity::refresh_name;
use bellwether_tracking::Doubt;
use bellwether_types::DiskSpec;

use super::disk_files::replace_unit;
use super::{Driver, VmmError};
use crate::devices::block::{Block, Copier, Disk, Mirror, Stage};
use crate::gate::Hold;
use crate::lifecycle::Verb;
use crate::machine::MachineError;
use crate::units::Unit;

/// How many moves are remembered, so that a late request does not begin one of them again.
const ENDED_MAX: usize = 256;

#[derive(Debug, thiserror::Error)]
pub enum MoveError {
    #[error("cannot move the disk: {0}")]
    Failed(String),
    #[error("a disk is about to be switched to another file; retry when its move has ended")]
    Undecided,
    #[error("cannot switch to {0}: it is not a complete copy of a disk of this VM")]
    NotReady(PathBuf),
    #[error("cannot abort the move to {0}: the guest already uses that file")]
    Switched(PathBuf),
}

/// How far a copy is.
#[derive(Clone, Copy, Debug, Default)]
pub struct MoveProgress {
    pub is_ready: bool,
    pub copied_bytes: u64,
    pub total_bytes: u64,
}

#[derive(Default)]
pub(super) struct Moves {
    current: Option<Moving>,
    /// Their targets, and why they have ended.
    ended: VecDeque<(PathBuf, String)>,
}

struct Moving {
    source: Arc<Unit<Block>>,
    target: Arc<Disk>,
    /// The source's, with the target's path.
    spec: DiskSpec,
    mirror: Arc<Mirror>,
    copier: JoinHandle<()>,
}

impl Moves {
    /// Whether a copy has been reported as ready, and no decision has arrived.
    pub fn is_undecided(&self) -> bool {
        self.current.as_ref().is_some_and(|it| it.mirror.stage() == Stage::Promised)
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
    /// Begins to copy a disk, or reports how far that is.
    pub(crate) fn copy_disk(
        &mut self,
        (from, to): (&Path, &Path),
        bytes_per_s: u64,
    ) -> Result<MoveProgress, VmmError> {
        if let Some((_, why)) = self.moves.ended.iter().find(|(target, _)| target == to) {
            return Err(MoveError::Failed(why.clone()).into());
        }
        if self.moves.to(to).is_none() {
            self.begin_move((from, to), bytes_per_s)?;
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

    fn begin_move(&mut self, (from, to): (&Path, &Path), bytes_per_s: u64) -> Result<(), VmmError> {
        self.next(Verb::Plug)?;
        self.interrupt_move("another move has begun");
        let machine = self.owned()?;
        let (source, spec) = machine.plugs.disk_at(from).map_err(MachineError::from)?;
        let disk = source.device.disk();
        if disk.is_read_only() || disk.is_device() || disk.filling().is_active() {
            let why = "it is read-only, a block device, or still being restored from a backup";
            return Err(MoveError::Failed(why.into()).into());
        }
        refresh_name(to);
        let spec = DiskSpec { path: to.to_owned(), ..spec };
        let target = Arc::new(machine.plugs.open(&spec).map_err(MachineError::from)?);
        // The lock also keeps a disk of this VM or of another one from being overwritten.
        let locks = self.locks.as_mut().ok_or(VmmError::Unlocked)?;
        let lock = locks.lock_disk(&target)?;
        let mirror = Arc::new(Mirror::new(disk.bytes()));
        disk.set_mirror(Some(Arc::clone(&mirror)));
        let shared = (Arc::clone(&source), Arc::clone(&target), Arc::clone(&mirror));
        let copier = thread::Builder::new().name("disk-move".into()).spawn(move || {
            bellwether_schedule::be_ordinary();
            let (source, target, mirror) = &shared;
            Copier::new(source.device.disk(), target, mirror, bytes_per_s)
                .run(|| source.device.drain());
        });
        let copier = copier.map_err(|source| {
            disk.set_mirror(None);
            VmmError::Host { what: "start the copy of a disk", source }
        })?;
        locks.replace(lock);
        tracing::info!(from = %from.display(), to = %to.display(), "moving a disk");
        self.moves.current = Some(Moving { source, target, spec, mirror, copier });
        Ok(())
    }

    /// Continues on the target. The guest is paused while the device is exchanged, and does not notice.
    pub(crate) fn switch_disk(&mut self, to: &Path) -> Result<(), VmmError> {
        // `Verb::Plug` is refused while a move is undecided. A pause is possible in the same phases.
        self.next(Verb::Pause)?;
        if self.machine()?.plugs.devices().has_disk(to) {
            return Ok(());
        }
        let not_ready = || MoveError::NotReady(to.to_owned());
        let machine = self.owned()?;
        let moving =
            self.moves.to(to).filter(|_| self.moves.is_undecided()).ok_or_else(not_ready)?;
        let locks = self.locks.as_mut().ok_or(VmmError::Unlocked)?;
        // Locks that were taken back after a lapse cover only the attached disks.
        if !locks.has(to) {
            locks.add(&moving.target)?;
        }
        machine.gate.hold(Hold::Save);
        if let Err(error) = machine.wait_still() {
            machine.gate.release(Hold::Save);
            return Err(error.into());
        }
        let Moving { source, target, spec, copier, .. } =
            self.moves.current.take().ok_or_else(not_ready)?;
        self.moves.remember(to, "the move has ended");
        self.end_copies("a disk was moved");
        let _has_ended_with_the_promise = copier.join();
        let old = source.device.disk();
        // After a failure the guest has lost its device, so it stays paused.
        let target = Arc::into_inner(target).ok_or_else(|| not_ready().into());
        target
            .and_then(|target| replace_unit(&machine, &source, target, spec))
            .inspect_err(|_| self.is_spoiled = true)?;
        // Tracking is bound to the path and the inode, so the next backup compares the disk.
        old.tracker().forget(Doubt::Replaced);
        self.own_disks();
        machine.disk_faults.mended(old.index());
        machine.gate.release(Hold::Save);
        self.locks.iter_mut().for_each(|locks| locks.let_go(old.path()));
        tracing::info!(disk = %to.display(), "switched to the moved disk");
        Ok(())
    }

    /// Continues on the source, also if the copy has not begun.
    pub(crate) fn abort_move(&mut self, to: &Path) -> Result<(), VmmError> {
        if self.machine()?.plugs.devices().has_disk(to) {
            return Err(MoveError::Switched(to.to_owned()).into());
        }
        match self.moves.to(to) {
            Some(_) => self.drop_move("the move was aborted"),
            None => self.moves.remember(to, "the move was aborted"),
        }
        Ok(())
    }

    /// Ends a move, unless the cluster may already have switched to its target.
    pub(super) fn interrupt_move(&mut self, why: &str) {
        if !self.moves.is_undecided() {
            self.drop_move(why);
        }
    }

    /// Does not wait for the copier, which a hung target may block.
    fn drop_move(&mut self, why: &str) {
        let Some(Moving { source, spec, mirror, .. }) = self.moves.current.take() else { return };
        mirror.fail(why.to_owned());
        source.device.disk().set_mirror(None);
        self.moves.remember(&spec.path, why);
        self.locks.iter_mut().for_each(|locks| locks.let_go(&spec.path));
        tracing::info!(to = %spec.path.display(), why, "disk move ended");
    }

    pub(crate) fn disk_paths(&self) -> Vec<PathBuf> {
        let disks = self.machine.iter().flat_map(|machine| machine.plugs.devices().disks);
        disks.map(|disk| disk.path).collect()
    }
}
