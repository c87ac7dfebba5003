//! The receive and transmit rate limits of a NIC.

use std::cell::Cell;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bellwether_types::rate::Bucket;

/// Unused leave of so long is saved up.
const BURST: Duration = Duration::from_millis(100);

/// The limits of a NIC, as one of its pairs of queues sees them.
pub(crate) struct Limits {
    /// Of all pairs together, by the queue that they are for.
    rates: Arc<[Option<Mutex<Bucket>>; 2]>,
    /// What this pair has put off. Nobody rings for that.
    put_off: Cell<[bool; 2]>,
}

impl Limits {
    /// `mbit_s` counts in each direction; 0 is no limit.
    pub fn new(mbit_s: u32) -> Self {
        let bytes_per_s = u64::from(mbit_s) * 1_000_000 / 8;
        let rate = || (mbit_s > 0).then(|| Mutex::new(Bucket::full(bytes_per_s, BURST)));
        Self { rates: Arc::new([rate(), rate()]), put_off: Cell::default() }
    }

    /// The same limits for another pair.
    pub fn share(&self) -> Self {
        Self { rates: Arc::clone(&self.rates), put_off: Cell::default() }
    }

    /// Without limits, nobody needs to read the clock for each packet.
    pub fn is_set(&self) -> bool {
        self.rates[0].is_some()
    }

    /// Whether a queue has to wait. If so, that is remembered for [`Limits::rest`].
    pub fn put_off(&self, queue: usize, now_ns: u64) -> bool {
        let waits = self.rest_of(queue, now_ns).is_some_and(|rest| !rest.is_zero());
        let mut put_off = self.put_off.get();
        put_off[queue] |= waits;
        self.put_off.set(put_off);
        waits
    }

    /// Counts a packet of so many bytes.
    pub fn pay(&self, queue: usize, now_ns: u64, bytes: usize) {
        if let Some(rate) = &self.rates[queue] {
            lock(rate).charge(Duration::from_nanos(now_ns), bytes as u64);
        }
    }

    /// When to look again; zero if what was put off can go on by now.
    pub fn rest(&self, now_ns: u64) -> Option<Duration> {
        let put_off = self.put_off.get();
        let queues = (0..put_off.len()).filter(|queue| put_off[*queue]);
        queues.filter_map(|queue| self.rest_of(queue, now_ns)).min()
    }

    /// Everything is looked at again.
    pub fn begin(&self) {
        self.put_off.set([false; 2]);
    }

    fn rest_of(&self, queue: usize, now_ns: u64) -> Option<Duration> {
        self.rates[queue].as_ref().map(|rate| lock(rate).wait(Duration::from_nanos(now_ns)))
    }
}

fn lock(rate: &Mutex<Bucket>) -> MutexGuard<'_, Bucket> {
    rate.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    /// Otherwise a card stood still for ever if its time came between two looks at the clock.
    #[test]
    fn what_was_put_off_is_looked_at_again_although_its_time_has_come() {
        let limits = Limits::new(8);
        assert_eq!((limits.put_off(1, 0), limits.rest(0)), (false, None));
        limits.pay(1, 0, 1_000_000);
        let other = limits.share();
        assert!(limits.put_off(1, 0));
        assert_eq!(limits.rest(0), Some(Duration::from_millis(900)));
        assert_eq!(limits.rest(SECOND_NS), Some(Duration::ZERO));
        assert_eq!(other.rest(SECOND_NS), None, "it has put nothing off");
        limits.begin();
        assert_eq!((limits.put_off(1, SECOND_NS), limits.rest(SECOND_NS)), (false, None));
    }
}
