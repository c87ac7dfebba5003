//! Orderly stop: drains I/O, releases the locks and records the exit reason.

use bellwether_schedule::be_ordinary;

use super::Driver;
use super::capture::settle_tracking;
use crate::base::clock;
use crate::base::gate::Hold;
use crate::fencing::lease::Arbiter;
use crate::lifecycle::Phase;

impl Driver {
    /// Stops the guest where it is, drains and syncs its disks, and releases the locks.
    ///
    /// If the disks cannot be drained, the locks stay until the process has ended: the kernel then
    /// releases them after the last request.
    pub(super) fn stop(&mut self, reason: &str) -> String {
        let begun = clock::boottime_ns();
        self.abort_pre_copy();
        // The barrier stays closed and the claim keeps the token, so a standby can still take over.
        self.protection = None;
        self.end_copies("the VM has stopped");
        self.coming_back = None;
        self.leave_word();
        if let Some(machine) = &self.machine {
            let owns_disks = machine.gate.owns_disks();
            machine.gate.hold(Hold::NotStarted);
            let was_sealed = self.phase == Phase::Sealed;
            match if was_sealed { Ok(()) } else { machine.settle() } {
                Ok(()) => {
                    if owns_disks {
                        settle_tracking(machine, true);
                    }
                    self.locks = None;
                    self.status_cache.update(|view| view.locked = false);
                }
                Err(error) => {
                    tracing::error!(%error, "cannot drain the disks; keeping the locks until exit");
                    // Leak the locks, because dropping them would release them now. When the process exits, the kernel
                    // releases them after the last disk request.
                    std::mem::forget(self.locks.take());
                    self.status_cache.update(|view| view.locked = true);
                }
            }
            machine.consoles().iter().for_each(|(_, console)| console.close());
        }
        self.status_cache.update(|view| view.reason = Some(reason.to_owned()));
        tracing::info!(reason, state = %self.phase, took_us = clock::us_since(begun), "VMM exiting");
        crate::base::exit::record(reason);
        self.enter(Phase::Exited);
        // Only freeing memory remains, which needs no raised priority.
        be_ordinary();
        self.source.going = None;
        // Leak the pre-copy's resources, because dropping them would turn off dirty logging, which is slow. The kernel
        // frees the dirty log with the VM at no extra cost.
        std::mem::forget(self.spent.take());
        reason.to_owned()
    }

    /// Records the guest's shutdown in the claim. If the agent is down, nothing else tells it from a crash.
    ///
    /// This is safe under the `lease` arbiter too, where the lock proves nothing: the write has the same checks as the
    /// claim's periodic renewal, and a failover ignores the shutdown of any epoch but the one that it replaces.
    pub(super) fn note_shutdown(&self) {
        let has_arbiter = self.lease.as_ref().is_some_and(|it| it.arbiter() != Arbiter::None);
        if has_arbiter
            && let Some(locks) = &self.locks
            && let Err(error) = locks.note_shutdown()
        {
            tracing::warn!(%error, "cannot record the guest's shutdown in the claim");
        }
    }

    /// If the VM is sealed, records in the claim that it has been handed over. Should the destination node be lost, the
    /// claim then shows whether that node ever resumed the VM (ADR 0037). This applies only to the `storage` arbiter,
    /// where the lock excludes other writers of the claim.
    fn leave_word(&mut self) {
        let is_locked = self.lease.as_ref().is_some_and(|it| it.arbiter() == Arbiter::Storage);
        let is_left = self.status_cache.view().handover.is_some();
        // State that was sent over the network has no file, so there is no handover to record.
        let is_stored =
            self.status_cache.view().sealed.as_ref().is_some_and(|it| !it.file.is_direct());
        if self.phase == Phase::Sealed
            && is_locked
            && is_stored
            && !is_left
            && let Err(error) = self.hand_over()
        {
            tracing::debug!(%error, "cannot record the sealed state file in the claim");
        }
    }
}
