//! The receive and transmit rate limits of a NIC.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bellwether_types::rate::Bucket;
use parking_lot::Mutex;

/// The capacity of each token bucket, as a duration at the full rate.
const BURST: Duration = Duration::from_millis(100);

/// One queue pair's handle to the NIC's rate limits.
pub(crate) struct Limits {
    /// The token buckets for receiving and transmitting, shared by all queue pairs of the NIC.
    rates: Arc<[Option<Mutex<Bucket>>; 2]>,
    /// For each queue of this pair, whether the rate limit has made it wait. The thread must return to such a queue by
    /// itself, because the guest will not send another notification for it.
    put_off: Cell<[bool; 2]>,
}

impl Limits {
    /// `mbit_s` applies to each direction. 0 means no limit.
    pub fn new(mbit_s: u32) -> Self {
        let bytes_per_s = u64::from(mbit_s) * 1_000_000 / 8;
        let rate = || match mbit_s {
            0 => None,
            _ => Some(Mutex::new(Bucket::full(bytes_per_s, BURST))),
        };
        Self { rates: Arc::new([rate(), rate()]), put_off: Cell::default() }
    }

    /// Creates a handle for another queue pair of the NIC. Both handles use the same token buckets.
    pub fn share(&self) -> Self {
        Self { rates: Arc::clone(&self.rates), put_off: Cell::default() }
    }

    /// Whether there is a limit. Without one, the caller need not read the clock for each packet.
    pub fn is_set(&self) -> bool {
        self.rates[0].is_some()
    }

    /// Whether the rate limit makes a queue wait. If so, the queue is recorded as deferred, so that [`Limits::rest`]
    /// can report when it may continue.
    pub fn put_off(&self, queue: usize, now_ns: u64) -> bool {
        let waits = self.rest_of(queue, now_ns).is_some_and(|rest| !rest.is_zero());
        let mut put_off = self.put_off.get();
        put_off[queue] |= waits;
        self.put_off.set(put_off);
        waits
    }

    /// Charges a packet of `bytes` to a queue's bucket.
    pub fn pay(&self, queue: usize, now_ns: u64, bytes: usize) {
        if let Some(rate) = &self.rates[queue] {
            rate.lock().charge(Duration::from_nanos(now_ns), bytes as u64);
        }
    }

    /// The time until the first queue that the rate limit has deferred can continue, which may be zero. `None` if no
    /// queue is deferred.
    pub fn rest(&self, now_ns: u64) -> Option<Duration> {
        let put_off = self.put_off.get();
        let queues = (0..put_off.len()).filter(|queue| put_off[*queue]);
        queues.filter_map(|queue| self.rest_of(queue, now_ns)).min()
    }

    /// Forgets which queues the rate limit has made wait. Call this before each pass over all queues.
    pub fn begin(&self) {
        self.put_off.set([false; 2]);
    }

    fn rest_of(&self, queue: usize, now_ns: u64) -> Option<Duration> {
        self.rates[queue].as_ref().map(|rate| rate.lock().wait(Duration::from_nanos(now_ns)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    /// A queue that the rate limit has deferred must be retried even if its delay has already expired. Otherwise a NIC
    /// would stall forever whenever the delay expired between two reads of the clock.
    #[test]
    fn deferred_queue_is_retried_even_if_its_delay_has_expired() {
        let limits = Limits::new(8);
        assert_eq!((limits.put_off(1, 0), limits.rest(0)), (false, None));
        limits.pay(1, 0, 1_000_000);
        let other = limits.share();
        assert!(limits.put_off(1, 0));
        assert_eq!(limits.rest(0), Some(Duration::from_millis(900)));
        assert_eq!(limits.rest(SECOND_NS), Some(Duration::ZERO));
        assert_eq!(other.rest(SECOND_NS), None, "the other pair has deferred nothing");
        limits.begin();
        assert_eq!((limits.put_off(1, SECOND_NS), limits.rest(SECOND_NS)), (false, None));
    }
}
