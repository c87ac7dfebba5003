//! Adaptive polling: a disk's worker spins for a moment before it sleeps.
//!
//! Waking a thread takes longer than a fast request does, and a driver that is being polled needs no VM exit to
//! announce a request. But a spin that finds nothing wastes CPU time. So after such a spin the worker skips spinning
//! for a number of waits, and that number grows exponentially with further misses.

use std::hint::spin_loop;

use crate::base::clock;

/// The longest that one spin may last. That is long enough for a local NVMe disk to complete a request, or for a guest
/// to respond to an interrupt.
const SPIN_NS: u64 = 50_000;
/// The maximum backoff exponent. Even after many misses, one in `2^BACKOFF_MAX` waits still polls.
const BACKOFF_MAX: u32 = 8;

/// Decides whether to spin for one kind of event, depending on whether recent spins succeeded.
#[derive(Default)]
pub struct Polling {
    backoff: u32,
    /// The number of upcoming waits that will sleep without spinning first.
    skips: u32,
}

impl Polling {
    /// Spins for a limited time until `is_ready` returns true. Skips the spin if recent spins have failed. If this
    /// returns false, the caller must sleep instead.
    pub fn spin(&mut self, is_ready: impl FnMut() -> bool) -> bool {
        self.spin_by(clock::boottime_ns, is_ready)
    }

    fn spin_by(&mut self, now_ns: impl Fn() -> u64, mut is_ready: impl FnMut() -> bool) -> bool {
        if self.skips > 0 {
            self.skips -= 1;
            return false;
        }
        let deadline_ns = now_ns() + SPIN_NS;
        while now_ns() < deadline_ns {
            if is_ready() {
                self.backoff = self.backoff.saturating_sub(1);
                return true;
            }
            spin_loop();
        }
        self.skips = (1 << self.backoff) - 1;
        self.backoff = (self.backoff + 1).min(BACKOFF_MAX);
        false
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Simulates waits for events that each take `each_us`. Returns how many events arrived during a spin, and the time
    /// spent spinning.
    fn wait(polling: &mut Polling, events: usize, each_us: u64) -> (usize, u64) {
        let now_us = Cell::new(0);
        let is_caught = |_: &usize| {
            let due_us = now_us.get() + each_us;
            let is_ready = || now_us.replace(now_us.get() + 1) + 1 >= due_us;
            polling.spin_by(|| now_us.get() * 1000, is_ready)
        };
        ((0..events).filter(is_caught).count(), now_us.get())
    }

    #[test]
    fn polling_stops_for_slow_events_and_resumes_for_fast_ones() {
        let mut polling = Polling::default();
        assert_eq!(wait(&mut polling, 1000, 10), (1000, 10_000));
        let (caught, spun_us) = wait(&mut polling, 1000, 1000);
        assert!(caught == 0 && spun_us < 1000, "{caught} caught in {spun_us} us");
        let (caught, _) = wait(&mut polling, 1000, 10);
        assert!(caught > 1000 - (1 << BACKOFF_MAX), "{caught} caught");
    }
}
