//! Exponential backoff. It has no jitter, because replicated state and the simulator depend on its numbers.

use std::time::Duration;

/// A delay that doubles with each retry, up to a limit.
#[derive(Clone, Debug)]
pub struct Backoff {
    delay: Duration,
    max: Duration,
}

impl Backoff {
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self { delay: first, max }
    }

    /// The delay after this many more retries.
    pub fn after(&self, retries: u32) -> Duration {
        self.delay.saturating_mul(2_u32.saturating_pow(retries)).min(self.max)
    }

    /// Returns the delay, and doubles it for the next time.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.after(0);
        self.delay = self.after(1);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));

    #[test]
    fn the_delay_doubles_up_to_the_limit() {
        let mut backoff = BACKOFF;
        for (retries, seconds) in (0..).zip([5, 10, 20, 40, 60, 60]) {
            assert_eq!(BACKOFF.after(retries), Duration::from_secs(seconds));
            assert_eq!(backoff.next_delay(), Duration::from_secs(seconds));
        }
    }

    #[test]
    fn the_delay_does_not_overflow_at_any_retry_count() {
        assert_eq!(BACKOFF.after(u32::MAX), Duration::from_secs(60));
        assert_eq!(Backoff::new(Duration::MAX, Duration::MAX).after(1), Duration::MAX);
    }
}
