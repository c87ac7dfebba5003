//! Handles an expired lease, and locks that the server has revoked (`hypervisor/src/driver/lapse.rs`). The VMM releases
//! its locks while the guest is paused, and later reacquires them.

use std::rc::Rc;

use bellwether_claim::record;
use bellwether_types::{Arbiter, Epoch, VmmReason};

use super::{Hold, Locks, Phase, This, Vmm, io, status};
use crate::storage::IoError;
use crate::wire::{Code, Status, claim_path};

impl Vmm {
    /// The epoch under which this VMM last took its locks, even if it has released them since. 0 if it never took them.
    pub(super) fn epoch(&self) -> Epoch {
        let state = self.state.borrow();
        let held = state.locks.as_ref().map(|locks| locks.epoch);
        held.or(state.unlocked).unwrap_or_default()
    }

    /// Waits until the driver is free, and marks it as busy. The driver does one thing at a time.
    pub(super) async fn begin(&self) {
        let is_free = || (!self.driver_busy.get()).then_some(());
        self.gate.until(is_free).await;
        self.driver_busy.set(true);
    }

    pub(super) fn done(&self) {
        self.driver_busy.set(false);
        if self.state.borrow().arbiter == Arbiter::Lease {
            self.gate.notify();
        }
    }

    /// Releases the locks if they were revoked, or if the lease has expired under the lease arbiter. Does nothing while
    /// a write is in flight or the driver is busy.
    pub(super) fn release_lapsed_locks(&self) {
        let is_due = {
            let state = self.state.borrow();
            let is_lapsed = state.arbiter == Arbiter::Lease && state.holds.contains(&Hold::Lease);
            let runs = state.phase == Phase::Running && (is_lapsed || state.is_revoked);
            runs && state.locks.is_some() && !state.writing && !self.driver_busy.get()
        };
        if is_due {
            self.set_hold(Hold::Unlocked, true);
            let locks = self.state.borrow_mut().locks.take();
            self.state.borrow_mut().unlocked = locks.map(|locks| locks.epoch);
            self.unlock();
            self.world.hit("agent", "locks released");
        }
    }

    /// Reacquires the locks under the same epoch, so that the guest is no longer paused for lack of them.
    pub(super) async fn take_back(&self) -> Result<(), Status> {
        let Some(epoch) = self.state.borrow().unlocked else { return Ok(()) };
        match self.retake(epoch).await {
            Ok(locks) => {
                let mut state = self.state.borrow_mut();
                let how = if state.is_revoked {
                    "locks taken after revocation"
                } else {
                    "locks taken back"
                };
                (state.locks, state.unlocked, state.is_revoked) = (Some(locks), None, false);
                drop(state);
                self.world.hit("agent", how);
                self.enforce();
                self.set_hold(Hold::Unlocked, false);
                Ok(())
            }
            Err(error) => {
                self.unlock();
                if error.code == Code::Aborted {
                    self.world.hit("agent", "locks lost");
                    let mut state = self.state.borrow_mut();
                    state.unlocked = None;
                    state.reason = Some(VmmReason::ClaimLostPermanently.code());
                }
                Err(error)
            }
        }
    }

    /// Reacquires the locks without waiting, and only if no other runner has claimed the VM in between.
    async fn retake(&self, epoch: Epoch) -> Result<Locks, Status> {
        let claim = self.take(claim_path(self.vm), 0).await?;
        let (storage, host, ours) = (&self.world.storage, self.host(), self.ours(epoch));
        let bytes = match storage.read_claim(host, claim_path(self.vm)).await {
            Err(IoError::NotFound) => return Err(status(Code::NotFound, "the claim is gone")),
            other => other.map_err(io)?,
        };
        let Some((slot, index)) = record::current(&bytes) else {
            return Err(status(Code::DataLoss, "the claim is damaged"));
        };
        if !slot.claimed || slot.record != ours {
            return Err(status(Code::Aborted, format!("claim-lost: {}", slot.record)));
        }
        let (slot, index) = self.put_claim(slot, index, claim, ours).await?;
        let disk = self.take(self.disk(), 0).await?;
        Ok(Locks { epoch, claim, disk, slot, index })
    }
}

/// Starts reacquiring the VM's locks, unless the VMM is busy with another operation. Call this when the lease is valid
/// again.
pub(super) fn resume(this: &This) {
    if this.state.borrow().unlocked.is_some() && !this.driver_busy.replace(true) {
        let driver = Rc::clone(this);
        this.world.kernel.spawn(this.process, async move {
            let _asked_again = driver.take_back().await;
            driver.done();
            driver.gate.notify();
        });
    }
}
