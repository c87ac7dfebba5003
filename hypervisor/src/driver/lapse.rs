//! Releases the locks while the guest is paused, and reacquires them.
//!
//! ```text
//!              the lease has expired, or the storage server has revoked the locks;
//!              no vCPU in the guest, no disk request outstanding
//! locks held ---------------------------------------------------------------------------> released
//!    ^                                                                                      |
//!    |  lease renewed, or a save: the claim still holds this VMM's record                   |
//!    +--------------------------------------------------------------------------------------+
//!                                       it shows a later runner, or has another owner: paused permanently
//! ```
//!
//! *Expired lease.* Once the cluster has a fence proof for this runner, a successor needs the locks. Releasing them
//! lets the successor start, even if this host is unreachable and its VMM cannot be stopped.
//!
//! *Revoked locks.* The storage server revokes the locks of a host that was unreachable for its lease time. They
//! stay revoked until they are acquired again, even if no other host wanted them. No guest write is lost: on such
//! storage a write completes only once the server has it ([`Disk::open`]), and failed writes are retried.
//!
//! Releasing is harmless if no successor appears: only the runner whose record is in the claim reacquires its
//! locks. A crash in between leaves them free.
//!
//! [`Disk::open`]: crate::devices::block::Disk::open

use super::{Driver, VmmError};
use crate::base::gate::Hold;
use crate::fencing::claim_watch::claim_lost;
use crate::fencing::locks::{Host, LockError, Locks};
use crate::lifecycle::Phase;
use std::sync::Arc;

impl Driver {
    /// Releases or reacquires the locks, if the current state of the lease and the locks requires it.
    pub(super) fn review_locks(&mut self) {
        let Some(lease) = self.lease.clone() else { return };
        lease.acknowledge_change();
        if let Some(why) = self.release_reason() {
            self.release_lapsed_locks(why);
        } else if self.unlocked.is_some() && !self.is_lapsed() {
            // Ignore a failure: its reason is in the status cache, and the lease thread triggers a retry.
            let _not_yet = self.take_back();
        }
    }

    fn is_lapsed(&self) -> bool {
        self.machine.as_ref().is_some_and(|machine| machine.gate.is_held(Hold::Lease))
    }

    fn release_reason(&self) -> Option<&'static str> {
        let locks = self.locks.as_ref()?;
        match (self.is_lapsed(), locks.are_revoked()) {
            (true, _) => Some("the lease expired"),
            (false, true) => Some("the storage server revoked the locks"),
            (false, false) => None,
        }
    }

    fn release_lapsed_locks(&mut self, why: &str) {
        let (Some(machine), Phase::Running) = (self.machine.clone(), self.phase) else { return };
        machine.gate.hold(Hold::Unlocked);
        // The hold keeps new threads from entering the vCPU gate. But a lease renewal may have let a thread in just
        // before the hold was set, so check again.
        if self.release_reason().is_none() || !machine.gate.is_still() {
            machine.gate.release(Hold::Unlocked);
            return;
        }
        // The next holder of the locks may write to the disks, which would corrupt any checkpoint, disk move or point
        // that is still reading them.
        self.end_copies("the VM has lost its locks");
        self.moves.unlock_target();
        self.unlocked = self.locks.take().map(|locks| locks.epoch());
        self.status_cache.update(|view| view.locked = false);
        tracing::warn!(epoch = self.unlocked, why, "locks released");
    }

    /// Reacquires the locks under the same epoch. Then releases the holds on the vCPU gate that were set when the locks
    /// were lost.
    pub(super) fn take_back(&mut self) -> Result<(), VmmError> {
        let (Some(epoch), Some(machine)) = (self.unlocked, self.machine.clone()) else {
            return Ok(());
        };
        let claimant = self.claimant.as_ref().ok_or(VmmError::NoMachine)?;
        let status = Arc::clone(&self.status_cache) as _;
        let host = Host { cancel: &self.cancel, status: &status };
        match Locks::retake(claimant, epoch, &machine, host) {
            Ok(locks) => self.locks = Some(locks),
            Err(error) => {
                self.not_taken_back(&error);
                return Err(error.into());
            }
        }
        self.unlocked = None;
        self.status_cache.update(|view| view.locked = true);
        // Retaking the locks rewrote the claim record, which resolves any earlier failure to write it.
        machine.gate.release(Hold::Claim);
        machine.gate.release(Hold::Unlocked);
        tracing::info!(epoch, "locks reacquired");
        Ok(())
    }

    /// Records a failure to reacquire the locks. The guest stays paused. If a later runner holds the claim or has
    /// shut this one out, no further attempt is made.
    fn not_taken_back(&mut self, error: &LockError) {
        let is_final = error.is_final();
        let fault = Some(claim_lost(error, is_final));
        if self.status_cache.view().claim_fault != fault {
            tracing::warn!(%error, "cannot reacquire the locks");
        }
        self.status_cache.update(|view| view.claim_fault = fault);
        if let (true, Some(machine)) = (is_final, &self.machine) {
            machine.gate.hold(Hold::Claim);
            self.unlocked = None;
        }
    }
}
