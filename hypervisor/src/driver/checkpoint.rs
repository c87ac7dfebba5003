//! Checkpoints. To take a checkpoint, the driver pauses and resumes the guest. To revert to one, it holds the VM's
//! locks while the disks are rewritten. The long copies run in the background ([`crate::protection::checkpoint`]).

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bellwether_statefile::{Form, StateFileError};
use bellwether_types::VmId;

use super::{Driver, VmmError};
use crate::base::clock;
use crate::base::gate::Hold;
use crate::lifecycle::Verb;
use crate::machine::Machine;
use crate::migration::snapshot::{LoadError, SaveError, Sealed};
use crate::protection::checkpoint::{
    Copied, Copies, RunningCheckpoint, RunningRevert, ThinPlace, check_free_space,
};

/// The parameters of a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointOptions {
    /// An existing directory that only this checkpoint uses.
    pub directory: PathBuf,
    pub generation: u64,
    pub rate_bytes_per_s: Option<u64>,
    pub is_thin: bool,
}

/// The state of a checkpoint after the guest has resumed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taken {
    /// The saved memory and device state.
    pub saved: Sealed,
    pub disks: Copied,
    /// The total size of the checkpoint's files, or 0 until they are complete.
    pub bytes: u64,
}

fn host(what: &'static str) -> impl Fn(io::Error) -> VmmError {
    move |source| VmmError::Host { what, source }
}

impl Driver {
    /// Takes a checkpoint, and returns when the guest has resumed. A repeated call reports the progress of the disk
    /// copy. A call for another checkpoint, identified by its `generation`, aborts an incomplete one.
    pub(super) fn checkpoint(&mut self, options: &CheckpointOptions) -> Result<Taken, VmmError> {
        self.next(Verb::Checkpoint)?;
        self.unprotect()?;
        if self.taking.as_ref().is_none_or(|it| it.generation != options.generation) {
            self.taking = None;
            self.taking = Some(self.take(options)?);
        }
        let taking = self.taking.as_ref().ok_or(VmmError::NoMachine)?;
        let disks = taking.copied().map_err(host("checkpoint"))?;
        Ok(Taken { saved: taking.saved.clone(), disks, bytes: taking.bytes() })
    }

    /// Ends the copy of a checkpoint's disks, and removes its files unless they are complete.
    pub(crate) fn abort_checkpoint(&mut self) {
        self.taking = None;
    }

    fn take(&mut self, options: &CheckpointOptions) -> Result<RunningCheckpoint, VmmError> {
        let CheckpointOptions { directory, generation, rate_bytes_per_s, is_thin } = options;
        let machine = self.savable()?;
        let identity = self.save_identity(*generation)?;
        let no_claim =
            || host("thin checkpoint")(io::Error::other("it needs a claim, and this VMM has none"));
        let place = || {
            self.thin_directory()
                .map(|directory| ThinPlace { directory, task: *generation })
                .ok_or_else(no_claim)
        };
        let thin = if *is_thin { Some(place()?) } else { None };
        let mut copies = Copies::create(&machine, directory, thin).map_err(host("checkpoint"))?;
        let warm = self.take_warm(directory, identity)?;
        let (mut saved, keep_us) = match warm {
            Some(warm) => {
                machine.sync_disks()?;
                let ((saved, spent), keep_us) =
                    held(&machine, &mut copies, || machine.save_remainder(warm))?;
                self.spent = Some(spent);
                (saved, keep_us)
            }
            None => {
                check_free_space(&machine, directory, !is_thin).map_err(host("checkpoint"))?;
                let writer = machine.create_state_file(directory, identity, Form::default())?;
                held(&machine, &mut copies, || machine.save_into(writer))?
            }
        };
        saved.times.keep_us = keep_us;
        let saved = Sealed::of(saved, identity);
        tracing::info!(path = %saved.file.path.display(), times = ?saved.times, "guest resumed after the checkpoint");
        RunningCheckpoint::start(copies, saved, *rate_bytes_per_s).map_err(host("checkpoint"))
    }

    /// Starts to revert the disks to a checkpoint. Once they are reverted, the checkpoint's state file `from` is
    /// hard-linked as `to`. A repeated call reports the progress. Until the revert is done, the only other command
    /// allowed is a stop.
    pub(crate) fn revert_disks(
        &mut self,
        from: &Path,
        hash: Option<[u8; 32]>,
        to: &Path,
    ) -> Result<Copied, VmmError> {
        self.next(Verb::Revert)?;
        if !self.coming_back.as_ref().is_some_and(|it| it.is_from(from)) {
            // Confirm that we still hold the claim. We may have lost it before we locked a disk, and another runner may
            // have started and stopped in between.
            let locks = self.locks.as_ref().ok_or(VmmError::NotLocked)?;
            locks.renew()?;
            // A standby of an earlier runner must not resume on reverted disks.
            if matches!(locks.standby(), Ok(Some(_))) {
                locks.name_standby(None)?;
            }
            self.coming_back = None;
            let vm_id = self.claimant.as_ref().ok_or(VmmError::NoMachine)?.vm_id;
            let machine = self.machine()?;
            let begun = check_file(machine, vm_id, from, hash)
                .and_then(|()| RunningRevert::start(machine, from, to, self.thin_directory()));
            self.coming_back = Some(begun.or_else(|error| self.not_begun(error))?);
        }
        let coming_back = self.coming_back.as_ref().ok_or(VmmError::NoMachine)?;
        match coming_back.copied() {
            Err(error) if !coming_back.has_written() => {
                self.coming_back = None;
                self.not_begun(error)
            }
            copied => copied.map_err(host("revert the disks")),
        }
    }

    /// Handles a revert that failed before any disk was written. If the same error would occur on every node, the
    /// cluster may run the VM on the unchanged disks. A delayed retry of the command must then not start the revert. A
    /// revert needs the VM's locks, so in that case this releases them.
    fn not_begun<T>(&mut self, error: io::Error) -> Result<T, VmmError> {
        // `NotFound` is permanent. The claim that we hold is on the same storage, so the storage is mounted and the
        // file is missing on every node.
        if !matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::NotFound) {
            return Err(host("revert the disks")(error));
        }
        self.release_locks();
        Err(VmmError::OtherDisks(error))
    }

    /// Whether a revert has started but not completed, which leaves the disks inconsistent.
    pub(super) fn is_half_back(&self) -> bool {
        let is_done = |it: &RunningRevert| it.copied().is_ok_and(|copied| copied.is_done);
        self.coming_back.as_ref().is_some_and(|it| !is_done(it))
    }
}

/// Checks that the checkpoint's state file can be loaded, so that the disks are not reverted in vain.
fn check_file(
    machine: &Machine,
    vm_id: VmId,
    path: &Path,
    hash: Option<[u8; 32]>,
) -> io::Result<()> {
    machine.check_file(vm_id, path, hash).map_err(|error| {
        let kind = match &error {
            LoadError::File(StateFileError::Io { source, .. }) => source.kind(),
            _ => ErrorKind::InvalidInput,
        };
        io::Error::new(kind, error)
    })
}

/// Pauses the guest, saves it, starts to preserve its disks as of that instant, and resumes it. Also returns the
/// microseconds of the pause that were spent on the disks.
fn held<T>(
    machine: &Machine,
    copies: &mut Copies,
    save: impl FnOnce() -> Result<T, SaveError>,
) -> Result<(T, u64), SaveError> {
    machine.gate.hold(Hold::Save);
    let outcome = save().map(|saved| {
        let begun = clock::boottime_ns();
        copies.begin();
        (saved, clock::us_since(begun))
    });
    machine.gate.release(Hold::Save);
    outcome
}
