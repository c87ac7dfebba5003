//! Checkpoints. The driver pauses and resumes the guest to take one, and holds the locks while disks are reverted
//! to one. The long copies run in the background ([`crate::checkpoint`]).

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bellwether_statefile::{Form, StateFileError};
use bellwether_types::VmId;

use super::{Driver, VmmError};
use crate::checkpoint::{BringingBack, Copied, Copies, Taking, check_room};
use crate::clock;
use crate::gate::Hold;
use crate::lifecycle::Verb;
use crate::machine::Machine;
use crate::snapshot::{LoadError, SaveError};
use crate::status_cache::Sealed;

/// What a checkpoint is asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckpointOptions {
    /// One of its own, which is there.
    pub directory: PathBuf,
    pub generation: u64,
    pub rate_bytes_per_s: Option<u64>,
}

/// A checkpoint whose guest has gone on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taken {
    /// Memory and devices.
    pub saved: Sealed,
    pub disks: Copied,
    /// What all files take; 0 while they are not complete.
    pub bytes: u64,
}

fn host(what: &'static str) -> impl Fn(io::Error) -> VmmError {
    move |source| VmmError::Host { what, source }
}

impl Driver {
    /// Keeps the VM as it is now, and answers when its guest resumes. Asked again, it tells how far the copy of
    /// the disks is. Another generation ends one that is not complete.
    pub(super) fn checkpoint(&mut self, options: &CheckpointOptions) -> Result<Taken, VmmError> {
        self.next(Verb::Checkpoint)?;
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

    fn take(&mut self, options: &CheckpointOptions) -> Result<Taking, VmmError> {
        let CheckpointOptions { directory, generation, rate_bytes_per_s } = options;
        let machine = self.savable()?;
        let identity = self.save_identity(*generation)?;
        let copies = Copies::create(&machine, directory).map_err(host("checkpoint"))?;
        let warm = self.take_warm(directory, identity)?;
        let (mut saved, keep_us) = match warm {
            Some(warm) => {
                machine.sync_disks()?;
                let ((saved, spent), keep_us) =
                    held(&machine, &copies, || machine.save_residue(warm))?;
                self.spent = Some(spent);
                (saved, keep_us)
            }
            None => {
                check_room(&machine, directory).map_err(host("checkpoint"))?;
                let writer = machine.create_state_file(directory, identity, Form::default())?;
                held(&machine, &copies, || machine.save_into(writer))?
            }
        };
        saved.times.keep_us = keep_us;
        let saved = Sealed::of(saved, identity);
        tracing::info!(path = %saved.file.path.display(), times = ?saved.times, "guest resumed after the checkpoint");
        Taking::start(copies, saved, *rate_bytes_per_s).map_err(host("checkpoint"))
    }

    /// Makes the disks as they were at a checkpoint, and its state file known under another name. Asked again
    /// it tells how far that is; until it is done, nothing else can be made of this machine.
    pub(crate) fn bring_back(
        &mut self,
        from: &Path,
        hash: Option<[u8; 32]>,
        to: &Path,
    ) -> Result<Copied, VmmError> {
        self.next(Verb::BringBack)?;
        if !self.coming_back.as_ref().is_some_and(|it| it.is_from(from)) {
            // Another runner may have come and gone between the claim and a disk's lock.
            self.locks.as_ref().ok_or(VmmError::NotLocked)?.renew()?;
            self.coming_back = None;
            let vm_id = self.claimant.as_ref().ok_or(VmmError::NoMachine)?.vm_id;
            let machine = self.machine()?;
            let begun = check_file(machine, vm_id, from, hash)
                .and_then(|()| BringingBack::start(machine, from, to));
            self.coming_back = Some(begun.or_else(|error| self.not_begun(error))?);
        }
        let coming_back = self.coming_back.as_ref().ok_or(VmmError::NoMachine)?;
        coming_back.copied().map_err(host("revert the disks"))
    }

    /// No disk was written. Where no node could do better, the VM may be run on them as they are: then a late
    /// repetition of the order must not begin after all, and finds no locks.
    fn not_begun<T>(&mut self, error: io::Error) -> Result<T, VmmError> {
        // The claim that is held lies on the same storage: a file that is not there is nowhere.
        if !matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::NotFound) {
            return Err(host("revert the disks")(error));
        }
        self.release_locks();
        Err(VmmError::OtherDisks(error))
    }

    /// Whether the disks are neither as they were nor as they are to be.
    pub(super) fn is_half_back(&self) -> bool {
        let is_done = |it: &BringingBack| it.copied().is_ok_and(|copied| copied.is_done);
        self.coming_back.as_ref().is_some_and(|it| !is_done(it))
    }
}

/// Whether the memory of then could be loaded when the disks are back: without it they would be old for nothing.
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

/// Saves with the guest standing still, has its disks kept from that instant on, and lets it go on. Answers
/// also how many microseconds it stood for the disks.
fn held<T>(
    machine: &Machine,
    copies: &Copies,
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
