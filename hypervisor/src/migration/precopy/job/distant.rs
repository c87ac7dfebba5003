//! The pre-copy rounds of a switchover to another site. A round ends only when that site has received all of it. The
//! remaining dirty memory is therefore what the guest dirties during one round trip and the round's transfer.

use bellwether_memory::RateLimit;

use super::{JobError, READY_INTERVAL, Run, WAIT_MAX};
use crate::migration::precopy::progress::Phase;

/// If at most this much dirty memory remains, no further round is needed. Even on a slow link, sending it takes less
/// time than a round trip.
const SMALL_BYTES: u64 = 128 << 10;
/// A round makes progress only if it shrinks the dirty memory to at most 9/10 of the lowest amount so far.
const PROGRESS_TENTHS: u64 = 9;
const STALLED_MAX: u32 = 2;

impl Run {
    /// Runs rounds until the save is requested. Reports the pre-copy as ready once the remaining dirty memory stops
    /// shrinking.
    pub(super) fn follow_distant(&mut self, rate: Option<&RateLimit>) -> Result<(), JobError> {
        let signals = std::sync::Arc::clone(&self.signals);
        let (mut least, mut stalled, mut is_ready) = (u64::MAX, 0, false);
        while !signals.is_to_end()? {
            let remaining = self.collect()?;
            stalled = if remaining / PROGRESS_TENTHS > least / 10 { stalled + 1 } else { 0 };
            least = least.min(remaining);
            let is_worth_a_round = remaining > SMALL_BYTES && self.convergence.has_room(remaining);
            if !is_ready && (!is_worth_a_round || stalled >= STALLED_MAX) {
                is_ready = true;
                let converged = self.convergence.is_small(remaining);
                self.watched.update(|progress| progress.phase = Phase::Ready { converged });
            }
            if self.watched.silence().unwrap_or_else(|| self.begun.elapsed()) >= WAIT_MAX {
                return Err(JobError::NoSave);
            }
            if is_worth_a_round {
                self.next_round(rate, &signals.finish)?;
            } else {
                signals.finish.wait(READY_INTERVAL);
            }
        }
        Ok(())
    }
}
