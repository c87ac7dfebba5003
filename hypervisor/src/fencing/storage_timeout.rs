//! Decides how long the storage may be unresponsive before the guest is paused.
//!
//! If a host is unreachable for an NFSv4 server's lease time, the server gives the host's locks to any other client.
//! The isolated host is not notified. Its writes to the claim and to the disks hang, but guest activity that needs no
//! disk, including network traffic, would continue alongside the successor (split brain). The guest is therefore paused
//! before the server's lease can expire. `longest` is how long it may run after a successful write began:
//!
//! ```text
//! write to the claim: begun   answered                          longest        lease, by the server's clock
//!                       |--------|-------------------------------->| paused        |----> another host may run
//!                       the server heard us after this             |<- time to stop ->|
//! ```
//!
//! A write that starts after the storage outage and succeeds proves that the locks are still held.
//!
//! The lease time can change when the server restarts. A shorter one applies at once, and a longer one applies from the
//! next successful write.

use std::time::Duration;

use parking_lot::Mutex;

use crate::base::clock;

/// The time allowed for the vCPUs to exit from the guest.
const VCPU_STOP_MARGIN: Duration = Duration::from_millis(500);
/// The allowance for this host's clock running slower than the server's: 10%.
const DRIFT_PERMILLE: u32 = 100;

/// Tracks the time since the last successful write to the NFS server, which keeps a silent host's locks only for its
/// lease time.
pub struct Silence {
    state: Mutex<State>,
}

struct State {
    /// CLOCK_BOOTTIME at the start of the last successful write.
    last_write_ns: u64,
    /// How long after `last_write_ns` the guest may keep running without another successful write.
    longest: Duration,
    /// The NFS server's lease time, as last reported.
    lease: Duration,
}

impl State {
    fn judge(&self) -> ServerContact {
        let silent = Duration::from_nanos(clock::boottime_ns().saturating_sub(self.last_write_ns));
        match self.longest.checked_sub(silent) {
            Some(left) if !left.is_zero() => ServerContact::For(left),
            _ => ServerContact::TooLongAgo,
        }
    }
}

/// Whether this host's lease at the NFS server may have expired, so that another host could hold the VM's locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerContact {
    /// The lease is certain to last at least this much longer.
    For(Duration),
    TooLongAgo,
}

impl Silence {
    pub fn new(lease: Duration, last_write_ns: u64) -> Self {
        Self { state: Mutex::new(State { last_write_ns, longest: longest(lease), lease }) }
    }

    /// Records the NFS server's current lease time. Returns true if it has changed.
    pub fn set_lease(&self, lease: Duration) -> bool {
        let mut state = self.state.lock();
        state.longest = state.longest.min(longest(lease));
        std::mem::replace(&mut state.lease, lease) != lease
    }

    /// Records a successful write to the claim that began at `begun_ns`. The callback `then` receives the resulting
    /// [`ServerContact`]. It runs with the state's mutex held, so a concurrent `check` cannot come between the update
    /// and the callback.
    pub fn record_write(&self, begun_ns: u64, then: impl FnOnce(ServerContact)) {
        let mut state = self.state.lock();
        if begun_ns > state.last_write_ns {
            state.last_write_ns = begun_ns;
            state.longest = longest(state.lease);
        }
        then(state.judge());
    }

    /// Returns the current [`ServerContact`]. It is first passed to the callback `then`, which runs under the lock.
    pub fn check(&self, then: impl FnOnce(ServerContact)) -> ServerContact {
        let state = self.state.lock();
        let contact = state.judge();
        then(contact);
        contact
    }

    /// Whether the claim was written recently enough to start a guest. Each successful write lets the guest run for a
    /// limited time, and at least half of that time must remain.
    pub fn is_fresh(&self) -> bool {
        let state = self.state.lock();
        matches!(state.judge(), ServerContact::For(left) if left >= state.longest / 2)
    }
}

/// How long the guest may run after the start of a successful write to the claim, by this host's clock. The margins
/// ensure that the guest has stopped before the NFS server's lease expires, even at the maximum clock drift.
fn longest(lease: Duration) -> Duration {
    lease.saturating_sub(VCPU_STOP_MARGIN) * 1000 / (1000 + DRIFT_PERMILLE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_pauses_before_the_lease_expires_even_with_clock_drift() {
        for seconds in [3, 10, 90, 3600] {
            let lease = Duration::from_secs(seconds);
            let by_the_server = longest(lease) * (1000 + DRIFT_PERMILLE) / 1000;
            assert!(by_the_server + VCPU_STOP_MARGIN <= lease, "{seconds}");
            assert!(
                by_the_server + VCPU_STOP_MARGIN + Duration::from_millis(1) > lease,
                "{seconds}: the margin is too large"
            );
        }
    }

    #[test]
    fn a_shorter_lease_applies_at_once_and_a_longer_one_after_the_next_write() {
        let written_ns = clock::boottime_ns() - Duration::from_secs(4).as_nanos() as u64;
        let silence = Silence::new(Duration::from_secs(90), written_ns);
        assert!(matches!(silence.check(|_| {}), ServerContact::For(_)));
        for seconds in [3, 90] {
            assert!(silence.set_lease(Duration::from_secs(seconds)));
            assert_eq!(silence.check(|_| {}), ServerContact::TooLongAgo, "{seconds}");
        }
        silence.record_write(written_ns + 1, |contact| {
            assert!(matches!(contact, ServerContact::For(_)))
        });
    }

    #[test]
    fn only_a_recently_started_write_counts_as_server_contact() {
        let now = clock::boottime_ns();
        let silence = Silence::new(Duration::from_secs(3), 0);
        assert!(!silence.is_fresh());
        let long_ago = now.saturating_sub(Duration::from_secs(4).as_nanos() as u64);
        silence.record_write(long_ago, |contact| assert_eq!(contact, ServerContact::TooLongAgo));
        silence.record_write(now, |contact| assert!(matches!(contact, ServerContact::For(_))));
        assert!(silence.is_fresh());
        silence.record_write(long_ago, |contact| {
            assert!(matches!(contact, ServerContact::For(_)), "went back in time")
        });
    }
}
