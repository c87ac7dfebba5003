//! Keeps the runner's pause promise up to date with each write to the claim ([`bellwether_lease::promise`]).

use std::sync::Arc;
use std::time::Duration;

use bellwether_claim::Claim;
use bellwether_lease::promise::renewal_period_ms;

use crate::base::clock::boottime_ns;
use crate::fencing::lease::LeaseGuard;

/// A pause promise. It is recorded in the claim, and enforced by the [`LeaseGuard`].
pub struct Promise {
    pause_ms: u32,
    guard: Arc<LeaseGuard>,
}

impl Promise {
    /// Starts to enforce the pause promise that is recorded in a newly acquired claim. Returns `None` if there is none.
    pub fn enforce(claim: &Claim, guard: Arc<LeaseGuard>) -> Option<Self> {
        let pause_ms = claim.promised_pause_ms();
        guard.set_promise(pause_ms, claim.written_ns());
        (pause_ms != 0).then_some(Self { pause_ms, guard })
    }

    /// Runs `work`, which may write the claim. Beforehand, gives the claim the current lease deadline, from which a
    /// write computes the pause promise. Afterwards, tells the [`LeaseGuard`] when the claim was last written.
    pub fn around<T>(&self, claim: &mut Claim, work: impl FnOnce(&mut Claim) -> T) -> T {
        claim.set_lease_deadline(self.guard.deadline_ns_of(claim.record().epoch.0));
        let outcome = work(claim);
        self.guard.note_claim_write(claim.written_ns());
        outcome
    }

    /// How long to wait before the next write of the claim, which renews the pause promise.
    pub fn period(&self) -> Duration {
        let period_ms =
            renewal_period_ms(self.pause_ms, self.guard.own_deadline_ns(), boottime_ns());
        Duration::from_millis(period_ms.into())
    }
}
