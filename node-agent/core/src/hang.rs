//! Decides that a VMM hangs, so that it can be killed and its VM restarted.
//!
//! Silence alone is not enough: the guest may still run, or be waiting for a storage that will recover. A VMM hangs
//! only if it also uses no CPU time, while the rest of its host works.

use std::time::Duration;

/// How long a VMM may hang by default, in milliseconds. Its VM then runs again within a minute.
pub const HANG_MS_DEFAULT: u64 = 45_000;

/// The longest time between two observations that counts as time in which the VMM hung. After a longer gap the agent
/// itself was stalled or busy, and does not know what the VMM could have done.
const GAP_MAX: Duration = Duration::from_secs(5);

/// Measures for how long a silent VMM has used no CPU time.
#[derive(Debug, Default)]
pub struct HangWatch {
    /// The time of the last observation, and the VMM's CPU time then.
    last: Option<(Duration, u64)>,
    hung_for: Duration,
}

impl HangWatch {
    /// Records an observation, and returns how long the VMM has hung. `cpu_ticks` is the CPU time that the VMM has
    /// used so far, or `None` if it has answered or has an excuse for its silence.
    pub fn observe(&mut self, now: Duration, cpu_ticks: Option<u64>) -> Duration {
        let last = std::mem::replace(&mut self.last, cpu_ticks.map(|ticks| (now, ticks)));
        self.hung_for = match last {
            Some((then, ticks)) if cpu_ticks == Some(ticks) => {
                self.hung_for + now.saturating_sub(then).min(GAP_MAX)
            }
            _ => Duration::ZERO,
        };
        self.hung_for
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hung_s(observations: &[(u64, Option<u64>)]) -> u64 {
        let mut watch = HangWatch::default();
        let each = observations.iter().map(|(s, cpu)| watch.observe(Duration::from_secs(*s), *cpu));
        each.fold(0, |_, hung_for| hung_for.as_secs())
    }

    #[test]
    fn cpu_time_or_an_excuse_starts_the_count_again() {
        assert_eq!(hung_s(&[(10, Some(7)), (12, Some(7)), (14, Some(7))]), 4);
        assert_eq!(hung_s(&[(10, Some(7)), (12, Some(8)), (14, Some(8))]), 2);
        assert_eq!(hung_s(&[(10, Some(7)), (12, None), (14, Some(7))]), 0);
    }

    #[test]
    fn a_stall_of_the_whole_host_does_not_count() {
        assert_eq!(hung_s(&[(10, Some(7)), (600, Some(7))]), GAP_MAX.as_secs());
    }
}
