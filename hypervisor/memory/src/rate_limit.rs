//! A rate limiter, and a stop signal that interrupts its waits.

use std::time::{Duration, Instant};

use bellwether_types::rate::Bucket;
use parking_lot::{Condvar, Mutex};

/// Tells several threads to stop, and interrupts their waits.
#[derive(Debug, Default)]
pub struct StopSignal {
    set: Mutex<bool>,
    changed: Condvar,
}

impl StopSignal {
    pub fn set(&self) {
        *self.set.lock() = true;
        self.changed.notify_all();
    }

    pub fn is_set(&self) -> bool {
        *self.set.lock()
    }

    /// Waits up to `longest` for the signal. Returns true if it is set.
    pub fn wait(&self, longest: Duration) -> bool {
        let mut set = self.set.lock();
        self.changed.wait_while_for(&mut set, |set| !*set, longest);
        *set
    }
}

/// A token bucket in bytes per second, shared by several threads. Unused tokens accumulate for at most [`BURST`].
#[derive(Debug)]
pub struct RateLimit {
    begun: Instant,
    bucket: Mutex<Bucket>,
}

/// The bucket's capacity, as a duration at the full rate.
const BURST: Duration = Duration::from_millis(20);

impl RateLimit {
    /// Creates a limiter with an empty bucket. A rate of 0 is treated as 1 byte per second.
    pub fn new(bytes_per_s: u64) -> Self {
        let bucket = Mutex::new(Bucket::empty(bytes_per_s.max(1), BURST, Duration::ZERO));
        Self { begun: Instant::now(), bucket }
    }

    /// Reserves `bytes` and waits until the rate allows them. Returns false if `stop` is set.
    pub fn take(&self, bytes: u64, stop: &StopSignal) -> bool {
        let now = self.begun.elapsed();
        let wait = self.bucket.lock().reserve(now, bytes);
        if wait.is_zero() { !stop.is_set() } else { !stop.wait(wait) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_enforced_across_requests() {
        let stop = StopSignal::default();
        let begun = Instant::now();
        let rate = RateLimit::new(10_000);
        // The first five requests take 100 ms at this rate. The sixth waits for that time, less the 20 ms of `BURST`.
        assert!((0..6).all(|_| rate.take(200, &stop)));
        assert!(begun.elapsed() >= Duration::from_millis(80), "{:?}", begun.elapsed());
    }

    #[test]
    fn stop_signal_interrupts_the_wait() {
        let stop = StopSignal::default();
        let rate = RateLimit::new(1);
        assert!(rate.take(1 << 40, &stop));
        stop.set();
        assert!(!rate.take(1, &stop));
        assert!(stop.wait(Duration::MAX));
    }
}
