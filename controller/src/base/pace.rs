//! Limits how often the leader scans the state, both during bursts of changes and when idle.
//!
//! A planning round examines every node and every active task, and every waiting executor examines its task. Doing that
//! at each commit and each report would multiply the cost of a scan by the number of changes. The pauses grow with the
//! cluster, and a small cluster has none.

use std::time::Duration;

use bellwether_core::State;
use bellwether_raft::StateView;
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::controller::Controller;

/// How much each node or task adds to the pause between two scans of the state. It is far longer than the time needed
/// to examine one node or task.
const PAUSE_PER_ITEM: Duration = Duration::from_micros(50);
/// A pause shorter than this is skipped, because the timers cannot resolve it.
const PAUSE_MIN: Duration = Duration::from_millis(2);
/// The longest pause that this module puts between two rounds of a loop. It is half the interval between the planning
/// rounds of an idle leader, so that the pauses do not delay the detection of a silent node.
const PAUSE_MAX: Duration = Duration::from_millis(50);

/// The least time from the start of one planning round to the start of the next.
pub fn between_rounds(state: &State) -> Duration {
    pause(state.nodes.len() + state.active_task_count())
}

/// How long a task's executor, while it waits for a state change or a report, pauses between two checks of its task.
pub fn between_checks(state: &State) -> Duration {
    pause(state.active_task_count())
}

/// Lease renewals need a quorum to confirm the leadership. This is the least time between two such confirmations, and
/// so the longest that a renewal waits for one to begin. It is at most a hundredth of the lease.
pub fn between_confirmations(state: &State, lease_ms: u64) -> Duration {
    pause(2 * state.nodes.len()).min(Duration::from_millis(lease_ms / 100))
}

fn pause(items: usize) -> Duration {
    let pause = PAUSE_PER_ITEM.saturating_mul(u32::try_from(items).unwrap_or(u32::MAX));
    if pause < PAUSE_MIN { Duration::ZERO } else { pause.min(PAUSE_MAX) }
}

/// Runs `work`, and also returns the CPU time that it used. A loop that sleeps for a multiple of its cost must not count
/// waits for a lock or a CPU: a stall of seconds would stop it for minutes.
pub fn with_cpu_time<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let used = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let before = used();
    (work(), used().saturating_sub(before))
}

/// Sleeps until `time`. Returns at once if that has passed, whereas a timer would wait for its next tick.
pub async fn wait_until(time: tokio::time::Instant) {
    if time > tokio::time::Instant::now() {
        tokio::time::sleep_until(time).await;
    }
}

/// Lets a loop sleep until the replicated state changes, or until the loop's next deadline.
pub struct Changes(watch::Receiver<StateView>);

impl Changes {
    /// Subscribes to the state. The first wait treats the current state as a change.
    pub fn of(controller: &Controller) -> Self {
        let mut states = controller.raft.watch_state();
        states.mark_changed();
        Self(states)
    }

    /// Waits until the state has changed since the last call, for at most `limit`. Then it sleeps for `pause`, so that
    /// a burst of commits causes one round.
    pub async fn wait(&mut self, limit: Duration, pause: Duration) {
        if !limit.is_zero() {
            let _changed_or_due = timeout(limit, self.0.changed()).await;
        }
        sleep(pause).await;
        self.0.mark_unchanged();
    }

    /// Sleeps for `pause`. If `is_idle`, it first waits for a state change, without a timeout.
    pub async fn rest(&mut self, is_idle: bool, pause: Duration) {
        self.wait(if is_idle { Duration::MAX } else { Duration::ZERO }, pause).await;
    }
}

#[cfg(test)]
mod tests {
    use bellwether_controller_steps::TICK;

    use super::*;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "the sleep is the stall that is measured")]
    fn waiting_is_not_counted_as_cpu_time() {
        let stall = Duration::from_millis(200);
        let ((), used) = with_cpu_time(|| std::thread::sleep(stall));
        assert!(!used.is_zero() && used < stall, "{used:?}");
    }

    #[test]
    fn the_pause_is_zero_for_a_small_cluster_and_under_a_tick_for_a_large_one() {
        assert_eq!(pause(32), Duration::ZERO);
        assert_eq!(pause(200), Duration::from_millis(10));
        assert!(pause(usize::MAX) < TICK);
    }
}
