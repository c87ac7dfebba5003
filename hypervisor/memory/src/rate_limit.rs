//! A rate limiter, and a stop signal that interrupts its waits.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bellwether_types::rate::Bucket;

/// Ends what several threads do, also while they wait.
#[derive(Debug, Default)]
pub struct StopSignal {
    set: Mutex<bool>,
    changed: Condvar,
}

impl StopSignal {
    pub fn set(&self) {
        *self.lock() = true;
        self.changed.notify_all();
    }

    pub fn is_set(&self) -> bool {
        *self.lock()
    }

    /// Waits at most this long; true if it was set.
    pub fn wait(&self, longest: Duration) -> bool {
        let waited = self.changed.wait_timeout_while(self.lock(), longest, |set| !*set);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }

    fn lock(&self) -> MutexGuard<'_, bool> {
        self.set.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// So many bytes a second, shared by several threads. What was not used is not saved up for longer
/// than [`BURST`].
#[derive(Debug)]
pub struct RateLimit {
    begun: Instant,
    bucket: Mutex<Bucket>,
}

/// How far behind its rate a stream may catch up.
const BURST: Duration = Duration::from_millis(20);

impl RateLimit {
    /// The rate, at least a byte a second; the clock starts now.
    pub fn new(bytes_per_s: u64) -> Self {
        let bucket = Mutex::new(Bucket::empty(bytes_per_s.max(1), BURST, Duration::ZERO));
        Self { begun: Instant::now(), bucket }
    }

    /// Takes leave for so many bytes, and waits until the rate allows them; false if stopped.
    pub fn take(&self, bytes: u64, stop: &StopSignal) -> bool {
        let now = self.begun.elapsed();
        let wait = self.bucket.lock().unwrap_or_else(PoisonError::into_inner).reserve(now, bytes);
        if wait.is_zero() { !stop.is_set() } else { !stop.wait(wait) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_kept_over_several_pieces() {
        let stop = StopSignal::default();
        let begun = Instant::now();
        let rate = RateLimit::new(10_000);
        // The last piece waits for the ones before it, less what may be caught up.
        assert!((0..6).all(|_| rate.take(200, &stop)));
        assert!(begun.elapsed() >= Duration::from_millis(80), "{:?}", begun.elapsed());
    }

    #[test]
    fn a_stop_ends_the_waiting() {
        let stop = StopSignal::default();
        let rate = RateLimit::new(1);
        assert!(rate.take(1 << 40, &stop));
        stop.set();
        assert!(!rate.take(1, &stop));
        assert!(stop.wait(Duration::MAX));
    }
}
