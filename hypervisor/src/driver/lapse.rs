//! Locks that are let go while the guest stands still, and taken back.
//!
//! ```text
//!              the lease has run out, or the storage's server has taken the locks away;
//!              no vCPU in the guest, no disk request outstanding
//! locks held ---------------------------------------------------------------------------> let go
//!    ^                                                                                      |
//!    |  leave to run, or to be saved: the claim shows our own record still                  |
//!    +--------------------------------------------------------------------------------------+
//!                                       it shows a later runner, or is gone: held for good
//! ```
//!
//! *A lease that has run out.* Whoever is given a proof that this runner has stopped finds the locks free,
//! although nobody can reach this host to stop its VMM.
//!
//! *A server that has taken them away*, because it had not heard from this host for its lease: what it has
//! once revoked stays so until it is locked anew, also when nobody else wanted it. Nothing that the guest
//! wrote is lost then: on such a storage a write completes when the server has it ([`Disk::open`]), and what
//! was refused is repeated.
//!
//! Nothing is at stake if nobody comes: only the runner whose record stands in the claim takes its locks
//! back. A crash in between leaves them free.
//!
//! [`Disk::open`]: crate::devices::block::Disk::open

use bellwether_claim::ClaimError;

use super::{Driver, VmmError};
use crate::claim_watch::claim_lost;
use crate::gate::Hold;
use crate::lifecycle::Phase;
use crate::locks::{Host, LockError, Locks};

impl Driver {
    /// The locks are to be let go, or taken back; or neither, by now.
    pub(super) fn review_locks(&mut self) {
        let Some(lease) = self.lease.clone() else { return };
        lease.heard();
        if let Some(why) = self.why_let_go() {
            self.let_go(why);
        } else if self.unlocked.is_some() && !self.is_lapsed() {
            // The reason is on the board; the lease asks again.
            let _not_yet = self.take_back();
        }
    }

    fn is_lapsed(&self) -> bool {
        self.machine.as_ref().is_some_and(|machine| machine.gate.is_held(Hold::Lease))
    }

    fn why_let_go(&self) -> Option<&'static str> {
        let locks = self.locks.as_ref()?;
        match (self.is_lapsed(), locks.are_revoked()) {
            (true, _) => Some("the lease has run out"),
            (false, true) => Some("the storage's server has taken them away"),
            (false, false) => None,
        }
    }

    fn let_go(&mut self, why: &str) {
        let (Some(machine), Phase::Running) = (self.machine.clone(), self.phase) else { return };
        machine.gate.hold(Hold::Unlocked);
        // With that hold nobody comes in any more; who came in on a grant of this moment is seen.
        if self.why_let_go().is_none() || !machine.gate.is_still() {
            machine.gate.release(Hold::Unlocked);
            return;
        }
        // Whoever takes the disks may write them.
        self.taking = None;
        self.unlocked = self.locks.take().map(|locks| locks.epoch());
        self.board.update(|view| view.locked = false);
        tracing::warn!(epoch = self.unlocked, why, "the locks are let go");
    }

    /// Takes the locks back under the same epoch, and lets the guest go on as far as they are concerned.
    pub(super) fn take_back(&mut self) -> Result<(), VmmError> {
        let (Some(epoch), Some(machine)) = (self.unlocked, self.machine.clone()) else {
            return Ok(());
        };
        let claimant = self.claimant.as_ref().ok_or(VmmError::NoMachine)?;
        let host = Host { cancel: &self.cancel, board: &self.board };
        match Locks::retake(claimant, epoch, &machine, host) {
            Ok(locks) => self.locks = Some(locks),
            Err(error) => {
                self.not_taken_back(&error);
                return Err(error.into());
            }
        }
        self.unlocked = None;
        self.board.update(|view| view.locked = true);
        // The record has just been written anew: an earlier failure to do so is over.
        machine.gate.release(Hold::Claim);
        machine.gate.release(Hold::Unlocked);
        tracing::info!(epoch, "the locks are held again");
        Ok(())
    }

    /// The guest stays held. If a later runner was granted the claim, nothing is tried any more.
    fn not_taken_back(&mut self, error: &LockError) {
        let is_final = matches!(error, LockError::Claim(ClaimError::Lost { .. }));
        let fault = claim_lost(error, is_final);
        if self.board.view().claim_fault != fault {
            tracing::warn!(%error, "the locks cannot be taken back");
        }
        self.board.update(|view| view.claim_fault = fault);
        if let (true, Some(machine)) = (is_final, &self.machine) {
            machine.gate.hold(Hold::Claim);
            self.unlocked = None;
        }
    }
}
