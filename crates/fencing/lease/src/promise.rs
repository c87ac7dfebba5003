//! The rules of the pause promise. They apply to a runner that can be shut out of its storage, and to the node that
//! shuts it out. This module does no I/O.
//!
//! The storage does not tell such a runner that it has been replaced, so the runner pauses its guest unless it has
//! a lease or has recently written its claim. Losing only the network, or only the storage, pauses nothing.
//!
//! ```text
//! lease        ------------------------| deadline
//! claim write               |--- pause_ms ---------|
//!                         start        |<-beyond ->|
//! guest        ------------------------------------| paused
//! ```
//!
//! Times are CLOCK_BOOTTIME nanoseconds. A lease deadline of 0 means that there has been no lease.

use bellwether_types::PausePromise;

use crate::LeaseView;

const NS_PER_MS: u64 = 1_000_000;
/// The longest time between two writes of a claim.
const RENEWAL_PERIOD_MS_MAX: u32 = 1000;

/// The deadline in the lease page, if the page is for `epoch`. Otherwise 0, which means that there has been no lease.
pub fn lease_deadline_ns(epoch: u64, page: Option<LeaseView>) -> u64 {
    page.filter(|view| view.epoch == epoch).map_or(0, |view| view.deadline_ns)
}

/// The guest may run only before this time. `written_ns` is the start of the last successful write to the claim.
pub fn run_until_ns(pause_ms: u32, lease_deadline_ns: u64, written_ns: u64) -> u64 {
    lease_deadline_ns.max(written_ns.saturating_add(ns(pause_ms)))
}

/// The pause promise to record in a claim write that starts at `begun_ns`. `None` if `pause_ms` is 0.
pub fn promise(pause_ms: u32, lease_deadline_ns: u64, begun_ns: u64) -> Option<PausePromise> {
    let beyond_ns = run_until_ns(pause_ms, lease_deadline_ns, begun_ns) - lease_deadline_ns;
    let beyond_lease_ms = match lease_deadline_ns {
        0 => u32::MAX,
        _ => u32::try_from(beyond_ns.div_ceil(NS_PER_MS)).unwrap_or(u32::MAX),
    };
    (pause_ms != 0).then_some(PausePromise { pause_ms, beyond_lease_ms })
}

/// How long a runner with a pause promise waits between two writes of its claim. The period is shorter while the lease
/// is not being renewed, because then only claim writes keep the guest running.
pub fn renewal_period_ms(pause_ms: u32, lease_deadline_ns: u64, now_ns: u64) -> u32 {
    let is_renewed = lease_deadline_ns.saturating_sub(now_ns) >= ns(pause_ms);
    (pause_ms / if is_renewed { 2 } else { 4 }).clamp(1, RENEWAL_PERIOD_MS_MAX)
}

/// The state of a claim's holder, as repeated reads of the claim show it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Holder {
    /// Not known yet; read the claim again after [`QuietWatch::interval_ms`].
    Undecided,
    /// The holder has written to the claim since the [`QuietWatch`] began, so the holder must not be shut out.
    Writing,
    /// The holder has not written to the claim for its promised `pause_ms`, although the storage answered all that
    /// time.
    Quiet,
}

/// Distinguishes a holder that has stopped writing its claim from a storage that has stalled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QuietWatch {
    pause_ms: u32,
    serial: u64,
    /// The start of the period in which the storage has answered every read promptly.
    since_ns: u64,
    /// When the last read of the claim ended.
    read_ns: u64,
}

impl QuietWatch {
    /// Starts the watch from a first read of the claim. That read ended at `now_ns`, and found the serial number
    /// `serial` and a pause promise of `pause_ms`.
    pub fn new(pause_ms: u32, serial: u64, now_ns: u64) -> Self {
        Self { pause_ms, serial, since_ns: now_ns, read_ns: now_ns }
    }

    /// The time to wait between two reads of the claim.
    pub fn interval_ms(&self) -> u32 {
        (self.pause_ms / 20).max(1)
    }

    /// Records a read of the claim that ended at `now_ns`. A late read restarts the measurement of the holder's
    /// silence. The delay may mean that the storage stalled, so that the holder was unable to write.
    pub fn see(&mut self, serial: u64, now_ns: u64) -> Holder {
        if serial != self.serial {
            return Holder::Writing;
        }
        if now_ns.saturating_sub(self.read_ns) > ns(self.pause_ms) / 2 {
            self.since_ns = now_ns;
        }
        self.read_ns = now_ns;
        if now_ns.saturating_sub(self.since_ns) >= ns(self.pause_ms) {
            Holder::Quiet
        } else {
            Holder::Undecided
        }
    }
}

fn ns(ms: u32) -> u64 {
    u64::from(ms) * NS_PER_MS
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn the_guest_may_run_until_the_later_of_its_lease_and_its_pause_promise() {
        assert_eq!(run_until_ns(2000, ns(9000), ns(1000)), ns(9000));
        assert_eq!(run_until_ns(2000, ns(9000), ns(8000)), ns(10_000));
        let page = Some(LeaseView { epoch: 7, deadline_ns: 5 });
        assert_eq!([6, 7, 8].map(|epoch| lease_deadline_ns(epoch, page)), [0, 5, 0]);
    }

    #[test]
    fn promise_records_the_time_beyond_the_lease() {
        let beyond = |deadline_ns, begun_ns| {
            promise(2000, deadline_ns, begun_ns).map(|it| it.beyond_lease_ms)
        };
        assert_eq!(beyond(ns(9000), ns(6000)), Some(0));
        assert_eq!(beyond(ns(9000), ns(8000) + 1), Some(1001));
        assert_eq!(beyond(0, ns(8000)), Some(u32::MAX));
        assert_eq!(promise(0, ns(9000), ns(8000)), None);
    }

    #[test]
    fn a_runner_without_lease_renewals_writes_more_often() {
        assert_eq!(renewal_period_ms(2000, ns(9000), ns(6500)), 1000);
        assert_eq!(renewal_period_ms(2000, ns(9000), ns(7500)), 500);
        assert_eq!(renewal_period_ms(8000, 0, ns(7500)), 1000);
    }

    /// Simulates a read of the unchanged claim every 100 ms from `from_ms` on. Returns the time at which the holder
    /// first counts as quiet.
    fn quiet_at_ms(watch: &mut QuietWatch, from_ms: u32) -> Option<u32> {
        (from_ms..100_000).step_by(100).find(|ms| watch.see(5, ns(*ms)) == Holder::Quiet)
    }

    #[test]
    fn a_holder_is_quiet_after_its_promised_time_and_an_observer_stall_restarts_the_wait() {
        assert_eq!(quiet_at_ms(&mut QuietWatch::new(2000, 5, 0), 100), Some(2000));
        assert_eq!(quiet_at_ms(&mut QuietWatch::new(2000, 5, 0), 60_000), Some(62_000));
        assert_eq!(QuietWatch::new(2000, 5, 0).see(6, ns(60_000)), Holder::Writing);
    }

    proptest! {
        #[test]
        fn guest_stops_within_the_recorded_promise(
            pause_ms in 1u32..100_000, deadline_ns in 1u64..1 << 50, begun_ns in 0u64..1 << 50,
        ) {
            let recorded = promise(pause_ms, deadline_ns, begun_ns).unwrap();
            let until_ns = run_until_ns(pause_ms, deadline_ns, begun_ns);
            prop_assert!(until_ns <= deadline_ns + ns(recorded.beyond_lease_ms));
        }
    }
}
