//! A runner on a storage that fences by ownership. The runner renews its claim, and pauses its guest by the product's
//! rules in `bellwether_lease::promise`.

use bellwether_lease::promise::{lease_deadline_ns, promise, renewal_period_ms, run_until_ns};
use bellwether_types::{PausePromise, VmmReason};

use super::{Hold, Phase, This, Vmm};
use crate::kernel::{MS, Nanos};

impl Vmm {
    fn lease_deadline_ns(&self) -> Nanos {
        lease_deadline_ns(self.epoch().0, Some(self.page()))
    }

    /// The pause promise to record in the next write to the claim. `None` while the claim still carries the previous
    /// runner's promise.
    pub(super) fn own_promise(&self, begun_ns: Nanos) -> Option<PausePromise> {
        let state = self.state.borrow();
        if !state.has_promised {
            return None;
        }
        promise(state.pause_ms?, self.lease_deadline_ns(), begun_ns)
    }

    pub(super) fn keep_promise(&self) {
        let (pause_ms, written_ns, runs) = {
            let state = self.state.borrow();
            if !state.has_promised {
                return;
            }
            let Some(pause_ms) = state.pause_ms else { return };
            (pause_ms, state.written_ns, state.phase == Phase::Running)
        };
        let until_ns = run_until_ns(pause_ms, self.lease_deadline_ns(), written_ns);
        let is_over = self.world.kernel.boottime(self.host()) >= until_ns;
        if is_over && runs {
            self.world.hit("ownership", "guest paused");
        }
        self.set_hold(Hold::Promise, is_over);
    }

    /// Handles a write that the server has refused because the file has a new owner.
    pub(super) fn note_shut_out(&self) {
        self.world.hit("ownership", "write refused");
        self.state.borrow_mut().reason = Some(VmmReason::ClaimLostPermanently.code());
        self.state.borrow_mut().broken = true;
        self.set_hold(Hold::ShutOut, true);
    }

    /// Waits until no renewal of the claim is in progress, then runs `write`.
    pub(super) async fn in_turn<T>(&self, write: impl Future<Output = T>) -> T {
        if self.state.borrow().pause_ms.is_none() {
            return write.await;
        }
        self.gate.until(|| (!self.claim_busy.replace(true)).then_some(())).await;
        let written = write.await;
        self.claim_busy.set(false);
        self.gate.notify();
        written
    }
}

/// Models the VMM's claim renewal thread.
pub(super) async fn renew(this: This, pause_ms: u32) {
    loop {
        let now_ns = this.world.kernel.boottime(this.host());
        let period_ms = renewal_period_ms(pause_ms, this.lease_deadline_ns(), now_ns);
        this.sleep(u64::from(period_ms) * MS).await;
        if this.state.borrow().holds.contains(&Hold::ShutOut) {
            return;
        }
        let _tried_again = this.in_turn(this.rewrite(|slot| slot)).await;
        this.keep_promise();
    }
}
