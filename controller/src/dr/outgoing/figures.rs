//! Measurements and bandwidth limits of outgoing replication. The callers pass in the time from the controller's clock.

use std::collections::VecDeque;
use std::time::Duration;

use bellwether_core::dr::Settings;
use bellwether_core::readiness::Status as Readiness;
use bellwether_proto::v1;
use bellwether_types::rate::Bucket;

/// The time over which rates are averaged.
const WINDOW_S: u64 = 10;
/// A rate-limited sender may save up its unused bandwidth for at most this long, and then send that much in a burst.
const BURST_US: u64 = 100_000;
/// Shorter waits are scheduling noise, not backpressure from the link.
const WAIT_US_MIN: u64 = 2_000;
/// A sample of a link's rate needs at least this much time and this much data.
const SAMPLE_US_MIN: u64 = 1_000_000;
const SAMPLE_BYTES_MIN: u64 = 4 << 20;
const CUTS_PER_RPO: u64 = 5;
const CUT_INTERVAL_MS_MIN: u64 = 250;

/// The measurements of one replication.
#[derive(Default)]
pub struct Figures {
    /// Whether the replica has a point; `None` until the replica site has reported whether it does.
    pub has_point: Option<bool>,
    /// When the replica's newest point was requested.
    pub point_ms: Option<u64>,
    /// The last point that this leader sent.
    pub last_sent: Option<SentPoint>,
    /// The total size of the current point's possibly changed blocks, and how many of those bytes have been processed.
    pub backlog_bytes: u64,
    pub done_bytes: u64,
    pub link: Meter,
    /// The part of `link` that bypassed the leaders, and the time until which that is not tried again.
    pub direct_bytes: u64,
    pub relayed_until_ms: Option<u64>,
    pub changed: Meter,
    pub demand: Demand,
    pub pace: Pace,
    /// The reason why the next point cannot be taken yet.
    pub obstacle: Option<String>,
    pub readiness: Option<Readiness>,
    /// The generation that the other site last reported. A replica site records it too.
    pub peer_generation: Option<u64>,
    pub frozen_ms: Option<u64>,
    pub comparisons_asked: u64,
    pub comparisons_done: u64,
}

pub struct SentPoint {
    /// When the point was requested.
    pub asked_ms: u64,
    /// The point's VMs, without their lists of possibly changed blocks.
    pub vms: Vec<v1::ReplicaVm>,
}

/// The guests' write rate, and the link bandwidth that it needs after compression.
#[derive(Clone, Copy, Default)]
pub struct Demand {
    pub written_bytes_per_s: u64,
    pub link_bytes_per_s: u64,
}

impl Figures {
    pub fn age_ms(&self, now_ms: u64) -> Option<u64> {
        self.point_ms.map(|point_ms| now_ms.saturating_sub(point_ms))
    }

    /// When the guests are to be frozen next; `None` for never.
    pub fn freeze_due_ms(&self, settings: &Settings) -> Option<u64> {
        let interval_ms = settings.freeze_interval_s.saturating_mul(1_000);
        if interval_ms == 0 {
            return None;
        }
        match self.frozen_ms {
            Some(frozen_ms) => Some(frozen_ms.saturating_add(interval_ms)),
            // The first freeze is due at once.
            None => Some(0),
        }
    }

    /// When the next point is due, given that the previous point was requested at `asked_ms`.
    pub fn cut_due_ms(&self, settings: &Settings, asked_ms: u64) -> u64 {
        let regular_ms = asked_ms + settings.rpo_ms / CUTS_PER_RPO;
        let due_ms = regular_ms.min(self.freeze_due_ms(settings).unwrap_or(u64::MAX));
        due_ms.max(asked_ms + CUT_INTERVAL_MS_MIN)
    }
}

pub fn per_s(bytes: u64, elapsed_ms: u64) -> u64 {
    bytes.saturating_mul(1_000) / elapsed_ms.max(1)
}

/// Measures a byte total and its recent rate.
#[derive(Default)]
pub struct Meter {
    pub total: u64,
    /// For each recent second, oldest first: its time in seconds, and the bytes counted in it.
    recent: VecDeque<(u64, u64)>,
}

impl Meter {
    pub fn add(&mut self, now_ms: u64, bytes: u64) {
        self.total += bytes;
        let now_s = now_ms / 1_000;
        self.recent.retain(|(second, _)| second + WINDOW_S > now_s);
        match self.recent.back_mut().filter(|(second, _)| *second == now_s) {
            Some((_, sum)) => *sum += bytes,
            None => self.recent.push_back((now_s, bytes)),
        }
    }

    pub fn per_s(&self, now_ms: u64) -> u64 {
        let recent = self.recent.iter().filter(|(second, _)| second + WINDOW_S > now_ms / 1_000);
        per_s(recent.map(|(_, bytes)| bytes).sum(), (WINDOW_S - 1) * 1_000 + now_ms % 1_000)
    }
}

/// A bandwidth limit, implemented as a token bucket. A frame waits until the bucket has refilled enough to pay for all
/// earlier frames.
#[derive(Default)]
pub struct Pace {
    bytes_per_s: u64,
    bucket: Option<Bucket>,
}

impl Pace {
    /// How long a frame has to wait, in microseconds. A rate of 0 is no limit.
    pub fn reserve(&mut self, now_us: u64, bytes: u64, bytes_per_s: u64) -> u64 {
        let now = Duration::from_micros(now_us);
        if self.bytes_per_s != bytes_per_s {
            let bucket = Bucket::empty(bytes_per_s, Duration::from_micros(BURST_US), now);
            *self = Self { bytes_per_s, bucket: Some(bucket) };
        }
        self.bucket.as_mut().map_or(0, |bucket| bucket.reserve(now, bytes).as_micros() as u64)
    }
}

/// The link to one site, which all its streams share.
#[derive(Default)]
pub struct Line {
    pub pace: Pace,
    /// The link's throughput when it was last saturated; 0 if it never was.
    pub measured_bytes_per_s: u64,
    sent: Meter,
    sample_bytes: u64,
    sample_us: u64,
    waited_until_us: u64,
}

impl Line {
    /// Records a frame that was ready at `from_us`, and that the link accepted at `to_us`.
    pub fn note(&mut self, from_us: u64, to_us: u64, bytes: u64) {
        self.sent.add(to_us / 1_000, bytes);
        if to_us.saturating_sub(from_us) >= WAIT_US_MIN {
            // Add the time that this frame waited for the link. If frames of several streams waited at once, count the
            // overlap only once.
            self.sample_us += to_us.saturating_sub(from_us.max(self.waited_until_us));
            self.sample_bytes += bytes;
            self.waited_until_us = to_us;
        }
        if self.sample_us >= SAMPLE_US_MIN && self.sample_bytes >= SAMPLE_BYTES_MIN {
            self.measured_bytes_per_s = per_s(self.sample_bytes, self.sample_us / 1_000);
            self.sample_bytes = 0;
            self.sample_us = 0;
        } else if self.measured_bytes_per_s > 0 {
            // The bandwidth is measured only while frames wait for the link. If the link has become faster, they no
            // longer wait, and the estimate would stay too low. So raise it to the rate at which data is being sent.
            let sent_bytes_per_s = self.sent.per_s(to_us / 1_000);
            self.measured_bytes_per_s = self.measured_bytes_per_s.max(sent_bytes_per_s);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_limit_paces_frames_and_a_new_limit_clears_the_debt() {
        let mut pace = Pace::default();
        let waits = [0; 3].map(|now_us| pace.reserve(now_us, MIB, 2 * MIB));
        assert_eq!(waits, [0, 500_000, 1_000_000]);
        assert_eq!(pace.reserve(0, MIB, 0), 0);
        pace.reserve(0, MIB, MIB);
        let waits = [60_000_000; 2].map(|now_us| pace.reserve(now_us, MIB, MIB));
        assert_eq!(waits, [0, 1_000_000 - BURST_US], "an idle minute is no credit");
    }

    #[test]
    fn the_rate_covers_the_last_ten_seconds() {
        let mut meter = Meter::default();
        (0..300).for_each(|tenth| meter.add(tenth * 100, 100));
        assert_eq!((meter.total, meter.per_s(30_000), meter.per_s(40_000)), (30_000, 1_000, 0));
    }

    #[test]
    fn a_link_is_measured_only_while_frames_wait_for_it() {
        let mut line = Line::default();
        (0..8).for_each(|second| line.note(second * 1_000_000, second * 1_000_000 + 10, MIB));
        assert_eq!(line.measured_bytes_per_s, 0);
        // Two streams alternate on the link, so each frame waits for the duration of two frames.
        let at_us = |turn: u64| 60_000_000 + turn * 250_000;
        (1..=8u64).for_each(|turn| line.note(at_us(turn.saturating_sub(2)), at_us(turn), MIB));
        assert_eq!(line.measured_bytes_per_s, 4 * MIB);
    }

    #[test]
    fn a_point_is_due_after_a_fifth_of_the_rpo_or_for_a_freeze() {
        let figures = Figures { frozen_ms: Some(1_000), ..Figures::default() };
        let due = |rpo_ms, freeze_interval_s| {
            figures.cut_due_ms(&Settings { rpo_ms, freeze_interval_s, ..<_>::default() }, 10_000)
        };
        assert_eq!((due(5_000, 0), due(600_000, 60), due(5_000, 1)), (11_000, 61_000, 10_250));
    }
}
