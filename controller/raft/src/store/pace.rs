//! Makes group commit effective on a fast disk.
//!
//! Each transaction has a fixed CPU cost, including a replication call and wake-ups, that far exceeds the cost of an
//! entry. A fast disk finishes each transaction before more than a few new entries have arrived. So under a steady load
//! from several proposers, the writer leaves a gap between transactions. A single proposer or a short burst never
//! waits.

use std::ops::Range;
use std::time::{Duration, Instant};

/// The load counts as steady after this many transactions without a long pause.
const STEADY_TRANSACTIONS: u32 = 32;
/// If no transaction begins for this many times `Pace::gap`, the count towards `STEADY_TRANSACTIONS` starts again.
const BREAK_GAPS: u32 = 4;
/// The writer delays the next transaction only if the last one's number of entries is in this range. A single entry may
/// come from a lone proposer, which must not wait, and a large transaction already amortises its cost.
const SMALL_ENTRIES: Range<usize> = 2..64;

pub(crate) struct Pace {
    gap: Duration,
    /// When the last transaction with entries began, and how many it had.
    last: Option<(Instant, usize)>,
    in_a_row: u32,
}

impl Pace {
    pub fn new(gap: Duration) -> Self {
        Self { gap, last: None, in_a_row: 0 }
    }

    /// Records the start of a transaction.
    pub fn note(&mut self, entries: usize, now: Instant) {
        if entries == 0 {
            return;
        }
        let follows = self.last.is_some_and(|(at, _)| now < at + self.gap * BREAK_GAPS);
        self.in_a_row = if follows { self.in_a_row.saturating_add(1) } else { 1 };
        self.last = Some((now, entries));
    }

    /// How long the next transaction waits for more entries.
    pub fn delay(&self, now: Instant) -> Duration {
        let is_steady = self.in_a_row >= STEADY_TRANSACTIONS;
        let small = self.last.filter(|(_, entries)| is_steady && SMALL_ENTRIES.contains(entries));
        small.map_or(Duration::ZERO, |(at, _)| (at + self.gap).saturating_duration_since(now))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAP: Duration = Duration::from_millis(8);

    fn after(transactions: u32, entries: usize, now: Instant) -> Pace {
        let mut pace = Pace::new(GAP);
        (0..transactions).for_each(|_| pace.note(entries, now));
        pace
    }

    #[test]
    fn a_single_proposer_a_burst_and_large_transactions_never_wait() {
        let now = Instant::now();
        for (transactions, entries) in [(1_000, 1), (STEADY_TRANSACTIONS - 1, 5), (1_000, 64)] {
            assert_eq!(after(transactions, entries, now).delay(now), Duration::ZERO);
        }
    }

    #[test]
    fn steady_load_is_paced_until_it_pauses() {
        let now = Instant::now();
        let mut pace = after(STEADY_TRANSACTIONS, 2, now);
        assert_eq!(pace.delay(now + GAP / 4), GAP * 3 / 4);
        assert_eq!(pace.delay(now + GAP * 2), Duration::ZERO);
        let later = now + GAP * BREAK_GAPS;
        pace.note(2, later);
        assert_eq!(pace.delay(later), Duration::ZERO);
    }
}
