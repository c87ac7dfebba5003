//! Estimates a pre-copy in advance: applies the real convergence rule to simulated rounds, assuming that the guest's
//! dirty rate and the storage bandwidth stay as measured.

use std::time::Duration;

use crate::{Convergence, LastRounds, Limits, Round, RoundDecision, predicted_downtime};

/// A guest's measured dirty rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirtyRate {
    pub bytes_per_s: u64,
    /// The size of the memory that the guest rewrote repeatedly; `None` if it kept dirtying new pages.
    pub working_set_bytes: Option<u64>,
    /// The memory that the guest has touched, if its VMM reports that. The first round copies no more than this.
    pub in_use_bytes: Option<u64>,
}

/// Measurements of a guest, and of the storage to which its memory is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Measured {
    /// The memory that the first round writes.
    pub memory_bytes: u64,
    pub dirty_bytes_per_s: u64,
    /// The guest repeatedly dirties this much memory, and no more.
    pub working_set_bytes: u64,
    pub bandwidth_bytes_per_s: u64,
    /// The limit on the rate at which the pre-copy writes while the guest runs. With `None`, only the storage's
    /// bandwidth limits that rate.
    pub rate_bytes_per_s: Option<u64>,
    /// How long data takes to become durable.
    pub sync: Duration,
}

/// The predicted result of a pre-copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Estimate {
    /// [`RoundDecision::Converged`] or [`RoundDecision::Stuck`].
    pub verdict: RoundDecision,
    /// Rounds in which memory is written while the guest runs, the first one included.
    pub rounds: u32,
    /// The bytes that are written in all rounds while the guest runs.
    pub bytes: u64,
    pub took: Duration,
    /// The downtime, until the guest's state file is sealed.
    pub downtime: Duration,
    /// How much the guest is throttled at the end of the pre-copy, in percent.
    pub brake: u8,
}

impl Measured {
    pub fn pre_copy(&self, limits: Limits) -> Estimate {
        let mut convergence = Convergence::new(limits, self.memory_bytes);
        let next = |so_far: &Convergence| self.round(so_far.remaining, so_far.brake());
        let mut verdict = convergence.after_round_zero(&self.round(self.memory_bytes, 0));
        while verdict == RoundDecision::Continue {
            verdict = convergence.after_round(&next(&convergence));
        }
        let mut last = LastRounds::default();
        while verdict == RoundDecision::Converged && last.wants_another_round(convergence.remaining)
        {
            convergence.after_round(&next(&convergence));
        }
        Estimate {
            verdict,
            rounds: 1 + convergence.rounds,
            bytes: self.memory_bytes.saturating_add(convergence.bytes),
            took: convergence.elapsed,
            downtime: convergence.downtime(convergence.remaining),
            brake: convergence.brake(),
        }
    }

    /// The estimate without a pre-copy: all memory is written while the guest is paused.
    pub fn stop_and_copy(&self) -> Estimate {
        let downtime =
            predicted_downtime(self.memory_bytes, self.bandwidth_bytes_per_s as f64, self.sync);
        let (rounds, bytes, took) = (0, 0, Duration::ZERO);
        Estimate { verdict: RoundDecision::Converged, rounds, bytes, took, downtime, brake: 0 }
    }

    fn round(&self, bytes: u64, brake: u8) -> Round {
        let at = |rate: u64| {
            let time = Duration::try_from_secs_f64(bytes as f64 / rate.max(1) as f64);
            time.unwrap_or(Duration::MAX / 1_000)
        };
        let busy = at(self.bandwidth_bytes_per_s);
        let took = busy.max(self.rate_bytes_per_s.map_or(Duration::ZERO, at)) + self.sync;
        let runs = f64::from(100 - brake.min(100)) / 100.0;
        let changed = (took.as_secs_f64() * self.dirty_bytes_per_s as f64 * runs) as u64;
        let remaining = changed.min(self.working_set_bytes).min(self.memory_bytes);
        Round { bytes, took, busy, remaining, sync: self.sync }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn guest(dirty_mib_s: u64) -> Measured {
        Measured {
            memory_bytes: 1_000 * MIB,
            dirty_bytes_per_s: dirty_mib_s * MIB,
            working_set_bytes: u64::MAX,
            bandwidth_bytes_per_s: 1_000 * MIB,
            rate_bytes_per_s: None,
            sync: Duration::from_millis(4),
        }
    }

    #[test]
    fn higher_dirty_rate_lengthens_the_pre_copy_and_then_the_downtime() {
        let limits = Limits::usual(Duration::from_millis(50));
        let (calm, busy) = (guest(0).pre_copy(limits), guest(500).pre_copy(limits));
        assert_eq!(
            (calm.verdict, calm.rounds, calm.bytes),
            (RoundDecision::Converged, 1, 1_000 * MIB)
        );
        assert_eq!(busy.verdict, RoundDecision::Converged);
        assert!(busy.rounds > 4 && busy.took > calm.took * 18 / 10, "{busy:?}");
        assert!(busy.downtime <= limits.downtime && busy.downtime > calm.downtime);
        let wild = guest(2_000).pre_copy(limits);
        assert_eq!(wild.verdict, RoundDecision::Stuck);
        assert!(wild.downtime >= guest(0).stop_and_copy().downtime, "{wild:?}");
        let slowed = guest(2_000).pre_copy(limits.slowing());
        assert_eq!((slowed.verdict, slowed.brake), (RoundDecision::Converged, 75), "{slowed:?}");
    }

    #[test]
    fn rate_limit_lets_the_guest_dirty_more_memory() {
        let limits = Limits::usual(Duration::from_millis(50));
        let slow = Measured { rate_bytes_per_s: Some(100 * MIB), ..guest(50) };
        let slow = slow.pre_copy(limits);
        assert!(slow.took > Duration::from_secs(10) && slow.rounds > 2, "{slow:?}");
    }
}
