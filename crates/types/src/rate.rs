//! Token buckets, for requests and for bandwidth. The caller passes the time, counted from any fixed moment.
//!
//! A bucket's whole state is the time at which it will be full again. Work may start while that time is no further in
//! the future than the burst allows. A large request therefore passes unsplit, and delays the requests after it.

use std::time::Duration;

/// The size and refill rate of buckets whose state the caller keeps, such as one for each client.
#[derive(Clone, Copy, Debug)]
pub struct Rate {
    /// The time in which a bucket gains `tokens`.
    pub refill: Duration,
    /// How many tokens a bucket gains in each `refill` interval; 0 means no limit.
    tokens: u64,
    burst: Duration,
}

impl Rate {
    /// Allows `burst` requests at once, and one more after each `refill`.
    pub const fn new(burst: u32, refill: Duration) -> Self {
        Self { refill, tokens: 1, burst: refill.saturating_mul(burst.saturating_sub(1)) }
    }

    /// How long the next request has to wait, for a bucket that will be full at `full_at`.
    pub fn wait(self, full_at: Duration, now: Duration) -> Duration {
        full_at.saturating_sub(now.saturating_add(self.burst))
    }

    pub fn charge(self, full_at: &mut Duration, now: Duration, tokens: u64) {
        let product = self.refill.as_nanos().saturating_mul(u128::from(tokens));
        if let Some(cost_ns) = product.checked_div(u128::from(self.tokens)) {
            let cost = Duration::from_nanos(u64::try_from(cost_ns).unwrap_or(u64::MAX));
            *full_at = now.max(*full_at).saturating_add(cost);
        }
    }
}

/// A token bucket: its rate, and the time at which it will be full again.
#[derive(Clone, Debug)]
pub struct Bucket {
    rate: Rate,
    full_at: Duration,
}

impl Bucket {
    /// A full bucket that gains `per_s` tokens a second. Its capacity is the number of tokens that it gains in the time
    /// `burst`. A rate of 0 means no limit.
    pub fn full(per_s: u64, burst: Duration) -> Self {
        let rate = Rate { refill: Duration::from_secs(1), tokens: per_s, burst };
        Self { rate, full_at: Duration::ZERO }
    }

    /// Like [`Self::full`], but the bucket is empty at `now`.
    pub fn empty(per_s: u64, burst: Duration, now: Duration) -> Self {
        Self { full_at: now.saturating_add(burst), ..Self::full(per_s, burst) }
    }

    /// How long the next request has to wait.
    pub fn wait(&self, now: Duration) -> Duration {
        self.rate.wait(self.full_at, now)
    }

    pub fn charge(&mut self, now: Duration, tokens: u64) {
        self.rate.charge(&mut self.full_at, now, tokens);
    }

    /// Takes `tokens` from the bucket for a request, and returns how long that request has to wait for earlier ones.
    pub fn reserve(&mut self, now: Duration, tokens: u64) -> Duration {
        let wait = self.wait(now);
        self.charge(now, tokens);
        wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_burst_passes_and_then_the_rate_holds() {
        let mut bucket = Bucket::full(100, SECOND * 2);
        let (mut now, mut done) = (SECOND * 5, 0);
        let mut work_for = |seconds: u32| {
            let end = now + SECOND * seconds;
            let before = done;
            while now < end {
                let wait = bucket.wait(now);
                if wait.is_zero() {
                    bucket.charge(now, 1);
                    done += 1;
                }
                now += wait;
            }
            now = end;
            done - before
        };
        assert!((299..=302).contains(&work_for(1)), "two seconds of burst, and one of rate");
        assert!((999..=1001).contains(&work_for(10)));
    }

    #[test]
    fn a_request_beyond_the_burst_passes_and_delays_later_ones() {
        let (mut bucket, now) = (Bucket::full(10, Duration::ZERO), Duration::from_nanos(7));
        assert_eq!(bucket.reserve(now, 50), Duration::ZERO);
        assert_eq!(bucket.wait(now), SECOND * 5);
    }

    #[test]
    fn a_rate_of_zero_is_no_limit() {
        let mut bucket = Bucket::empty(0, SECOND, SECOND);
        assert_eq!([SECOND; 2].map(|now| bucket.reserve(now, u64::MAX)), [Duration::ZERO; 2]);
    }

    #[test]
    fn an_empty_token_bucket_refills_only_up_to_its_burst() {
        let mut bucket = Bucket::empty(1, SECOND * 2, SECOND);
        let mut waits_at = |now: Duration| [now; 4].map(|now| bucket.reserve(now, 1).as_secs());
        assert_eq!(waits_at(SECOND), [0, 1, 2, 3]);
        assert_eq!(waits_at(SECOND * 60), [0, 0, 0, 1]);
    }

    #[test]
    fn exactly_the_burst_of_requests_passes_at_once() {
        let (rate, mut full_at) = (Rate::new(3, SECOND * 10), Duration::ZERO);
        for _ in 0..3 {
            assert_eq!(rate.wait(full_at, SECOND), Duration::ZERO);
            rate.charge(&mut full_at, SECOND, 1);
        }
        assert_eq!(rate.wait(full_at, SECOND), SECOND * 10);
    }
}
