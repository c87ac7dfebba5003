//! The final pre-copy rounds, between the save command and the pause of the guest. These rounds delay the migration,
//! but the guest keeps running. The memory that is still dirty after them is written during the downtime.
//!
//! ```text
//! dirty  2.0 -> 0.9 -> 0.4 -> 0.4 -> 0.4 MiB   barely smaller twice, and near its minimum: stop
//! dirty  2.0 -> 6.0 -> 2.2 -> 0.9 -> ...       the storage was briefly busy: continue
//! ```

use crate::PROGRESS_RATIO;

/// The maximum number of pre-copy rounds after the save command. The limit is reached only if the storage keeps slowing
/// down. Together these rounds usually take a few milliseconds for an idle guest, and 100 to 200 ms for a busy one. The
/// guest keeps running meanwhile.
pub(crate) const ROUNDS_MAX: u32 = 24;
/// The limit on consecutive rounds without progress. A round makes progress if it leaves noticeably less dirty memory
/// than the best round so far.
const MISSED_MAX: u32 = 2;
/// Dirty memory of at most this size needs no further round: writing it takes less time than a round's overhead.
const NEGLIGIBLE_BYTES: u64 = 96 << 10;

/// Decides after each round whether to run another one.
#[derive(Clone, Copy, Debug)]
pub struct LastRounds {
    made: u32,
    missed: u32,
    least: u64,
}

impl Default for LastRounds {
    fn default() -> Self {
        Self { made: 0, missed: 0, least: u64::MAX }
    }
}

impl LastRounds {
    /// Whether to write the `remaining` bytes in another round before the guest is paused.
    pub fn wants_another_round(&mut self, remaining: u64) -> bool {
        let has_shrunk = remaining as f64 <= self.least as f64 * PROGRESS_RATIO;
        self.missed = if has_shrunk { 0 } else { self.missed + 1 };
        self.least = self.least.min(remaining);
        let is_as_small_as_it_gets = self.missed >= MISSED_MAX && remaining / 3 <= self.least / 2;
        let goes_on =
            remaining > NEGLIGIBLE_BYTES && !is_as_small_as_it_gets && self.made < ROUNDS_MAX;
        self.made += u32::from(goes_on);
        goes_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Counts the pre-copy rounds that run. `remainders` has the amount of dirty memory before each round, in KiB.
    fn rounds(remainders: &[u64]) -> usize {
        let mut last = LastRounds::default();
        remainders
            .iter()
            .take_while(|remaining| last.wants_another_round(**remaining << 10))
            .count()
    }

    #[test]
    fn rounds_continue_until_dirty_memory_stops_shrinking() {
        assert_eq!(rounds(&[2000, 900, 500, 400, 390, 380]), 5);
        assert_eq!(rounds(&[7000, 6000, 4300, 3400, 2500, 1000, 980, 990]), 7);
        assert_eq!(rounds(&[2000, 300, 90, 10]), 2);
        assert_eq!(rounds(&[40]), 0);
    }

    #[test]
    fn briefly_busy_storage_does_not_end_the_rounds() {
        assert_eq!(rounds(&[1600, 5900, 8700, 2800, 1200, 600, 550, 560]), 7);
        assert_eq!(rounds(&[3000; 20]), 2);
    }

    #[test]
    fn rounds_are_bounded_on_a_storage_that_keeps_slowing() {
        let remainders: Vec<u64> = (0..40).map(|round| 1000 + 4000 * (round % 2)).collect();
        assert!(rounds(&remainders) <= ROUNDS_MAX as usize);
        let growing: Vec<u64> = (0..40).map(|round| 1000 << (round / 2)).collect();
        assert_eq!(rounds(&growing), ROUNDS_MAX as usize);
    }
}
