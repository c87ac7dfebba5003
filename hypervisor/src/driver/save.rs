//! The save command: seals the VM's state, or on failure leaves the guest running unchanged.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bellwether_statefile::Form;
use bellwether_types::Handover;

use super::capture::settle_tracking;
use super::disk_files::check_named;
use super::network::seal_for_network;
use super::{Driver, VmmError};
use crate::base::gate::Hold;
use crate::lifecycle::{Phase, Verb};
use crate::machine::Machine;
use crate::migration::snapshot::{Saved, Sealed};

/// How often a long wait checks whether a stop has been requested.
pub(super) const CANCEL_POLL_INTERVAL: Duration = Duration::from_millis(100);

impl Driver {
    /// Seals the VM. `packed` enables compression. After a pre-copy `packed` is ignored, because the pre-copy has
    /// already chosen the format.
    pub(super) fn save(
        &mut self,
        directory: &Path,
        generation: u64,
        packed: bool,
    ) -> Result<Sealed, VmmError> {
        let phase = self.next(Verb::Save)?;
        if self.phase == Phase::Sealed {
            return self.sealed_as(generation);
        }
        let machine = self.savable()?;
        check_named(&machine)?;
        self.unprotect()?;
        self.end_copies("the VM is being migrated or saved");
        let identity = self.save_identity(generation)?;
        // Sync the disks before the last rounds, so that less is left to sync while the guest is paused.
        machine.sync_disks()?;
        let sealed = match self.take_warm(directory, identity)? {
            Some(mut warm) if warm.output.is_network() => {
                let seal = || seal_for_network(&machine, &mut warm, directory, identity);
                let sealed = stopped(&machine, seal)?;
                self.unsent = Some(warm);
                sealed
            }
            Some(warm) => {
                let (saved, spent) = stopped(&machine, || machine.save_remainder(warm))?;
                self.spent = Some(spent);
                Sealed::of(saved, identity)
            }
            None => {
                let form = Form { packed, ..Form::default() };
                let writer = machine.create_state_file(directory, identity, form)?;
                let save = || with_disks_still_named(&machine, machine.save_into(writer)?);
                Sealed::of(stopped(&machine, save)?, identity)
            }
        };
        settle_tracking(&machine, false);
        self.status_cache.update(|view| view.sealed = Some(sealed.clone()));
        self.enter(phase);
        tracing::info!(path = %sealed.file.path.display(), times = ?sealed.times, "sealed");
        Ok(sealed)
    }

    /// Returns the machine, or an error if another runner may own the VM.
    pub(super) fn owned(&self) -> Result<Arc<Machine>, VmmError> {
        let machine = self.machine()?;
        let doubts = [Hold::Superseded, Hold::Claim, Hold::Promise, Hold::ShutOut];
        if doubts.iter().any(|hold| machine.gate.is_held(*hold)) {
            Err(VmmError::Superseded)
        } else {
            Ok(Arc::clone(machine))
        }
    }

    /// Returns the machine, ready for a save: reacquires any lost locks, and waits until all memory is restored. Like
    /// `owned`, it fails if another runner may own the VM.
    pub(super) fn savable(&mut self) -> Result<Arc<Machine>, VmmError> {
        let machine = self.owned()?;
        self.take_back()?;
        self.wait_memory_whole()?;
        Ok(machine)
    }

    /// Records in the claim that this runner has sealed the VM and hands it over. The process keeps the locks until
    /// it exits.
    pub(crate) fn hand_over(&mut self) -> Result<(), VmmError> {
        self.next(Verb::HandOver)?;
        let sealed = self.status_cache.view().sealed.clone().ok_or(VmmError::NoMachine)?;
        let sealed = if sealed.file.is_direct() { self.store_sealed(sealed)? } else { sealed };
        let handover = Handover {
            epoch: sealed.file.epoch,
            generation: sealed.generation,
            bytes: sealed.file.bytes,
            hash: sealed.file.hash,
        };
        self.locks.as_ref().ok_or(VmmError::NoMachine)?.hand_over(handover)?;
        self.status_cache.update(|view| view.handover = Some(handover));
        tracing::info!(path = %sealed.file.path.display(), "handed over");
        Ok(())
    }

    /// If the VM was already saved with this `generation` (the number of a save within its epoch), returns the result
    /// of that save again.
    fn sealed_as(&self, generation: u64) -> Result<Sealed, VmmError> {
        let sealed = self.status_cache.view().sealed.clone().ok_or(VmmError::NoMachine)?;
        if sealed.generation == generation {
            return Ok(sealed);
        }
        let (path, sealed) = (sealed.file.path, sealed.generation);
        Err(VmmError::OtherGeneration { sealed, asked: generation, path })
    }

    /// Waits until an on-demand restore is complete, so that the VM can be saved. The guest keeps running meanwhile.
    fn wait_memory_whole(&self) -> Result<(), VmmError> {
        let Some(memory) = self.status_cache.view().memory.clone() else { return Ok(()) };
        memory.hurry();
        loop {
            match memory.wait_done_for(CANCEL_POLL_INTERVAL) {
                Some(Ok(())) => return Ok(()),
                Some(Err(error)) => return Err(VmmError::MemoryIncomplete(error.to_string())),
                None if self.cancel.load(Ordering::SeqCst) => {
                    return Err(VmmError::MemoryIncomplete("the VMM is stopping".into()));
                }
                None => {}
            }
        }
    }
}

/// Checks again that each disk's path still names the open file. A save without a pre-copy takes so long that a disk
/// file could be deleted meanwhile. If the check fails, removes the state file.
fn with_disks_still_named(machine: &Machine, saved: Saved) -> Result<Saved, VmmError> {
    let Err(error) = check_named(machine) else { return Ok(saved) };
    if let Err(error) = bellwether_broker::fs::remove_file(&saved.file.path) {
        tracing::warn!(path = %saved.file.path.display(), %error, "cannot remove the unused state file");
    }
    Err(error.into())
}

/// Pauses the guest and saves it. The guest stays paused on success, and resumes after an error.
fn stopped<T, E>(machine: &Machine, save: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    machine.gate.hold(Hold::Save);
    let outcome = save();
    if outcome.is_ok() {
        machine.gate.hold(Hold::NotStarted);
    }
    machine.gate.release(Hold::Save);
    outcome
}
