//! How long agent commands take: this cluster's own measurements, or else defaults for a typical host.

use crate::state::State;
use crate::tasks::task::{Task, TaskKind};

/// The durations of agent commands, and the storage's speed, that a forecast assumes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Pace {
    /// Creating a VMM: its process, memory and devices, and opening its disks.
    pub prepare_ms: u64,
    /// How long it takes to acquire a VM's locks after its node has gone off.
    pub take_over_ms: u64,
    /// How long it takes to sync data to the storage, in microseconds.
    pub sync_us: u64,
    /// The storage bandwidth to use for a VM that has had no pre-copy.
    pub bandwidth_bytes_per_s: u64,
    /// True if no pre-copy has measured the bandwidth.
    pub is_bandwidth_assumed: bool,
    /// The throughput of migrations that are limited by their destination; `None` if most migrations were not.
    pub destination_bytes_per_s: Option<u64>,
    pub load_ms: u64,
    /// From taking the locks to the guest's first instruction.
    pub activate_ms: u64,
    pub release_ms: u64,
    /// How long a guest takes to shut down.
    pub shutdown_ms: u64,
    /// The duration of the Raft commit that ends each step of a task.
    pub commit_ms: u64,
    /// The time from the loss of the nodes until a watchdog or fence device proves that they are off. `None` if there
    /// is no such proof.
    pub fence_proof_ms: Option<u64>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            prepare_ms: 100,
            take_over_ms: 20,
            sync_us: 4_000,
            bandwidth_bytes_per_s: 1_000 << 20,
            is_bandwidth_assumed: true,
            destination_bytes_per_s: None,
            load_ms: 10,
            activate_ms: 20,
            release_ms: 50,
            shutdown_ms: 5_000,
            commit_ms: 5,
            fence_proof_ms: None,
        }
    }
}

impl Pace {
    /// Estimates the pace from the medians of the measurements in past tasks. A value that no task has measured keeps
    /// its default.
    pub fn measured(state: &State) -> Self {
        let guess = Self::default();
        let parts = |names: &'static [&'static str]| median(state, move |task| sum(task, names));
        let bandwidth = median(state, |task| {
            let measured = task.measures.get("bandwidth_bytes_per_s").copied();
            measured.filter(|bandwidth| *bandwidth > 0)
        });
        Self {
            // A seal syncs to the storage twice, so one sync takes half of the seal's time.
            sync_us: parts(&["seal_us"]).map_or(guess.sync_us, |us| us / 2),
            bandwidth_bytes_per_s: bandwidth.unwrap_or(guess.bandwidth_bytes_per_s),
            is_bandwidth_assumed: bandwidth.is_none(),
            destination_bytes_per_s: median(state, held_back_to).filter(|rate| *rate < u64::MAX),
            load_ms: parts(&["load_us"]).map_or(guess.load_ms, ms),
            activate_ms: parts(&["lock_us", "resume_us"]).map_or(guess.activate_ms, ms),
            commit_ms: parts(&["commit_us"]).map_or(guess.commit_ms, ms),
            ..guess
        }
    }
}

/// The throughput of a migration that had to wait for its destination: the bytes copied, divided by the time spent
/// writing or waiting for the destination. `u64::MAX` if the migration never waited for the destination. Waits for a
/// configured rate limit do not count, because the limit may differ next time.
fn held_back_to(task: &Task) -> Option<u64> {
    if task.kind != TaskKind::Migrate {
        return None;
    }
    let part = |name: &str| task.measures.get(name).copied().filter(|value| *value > 0);
    let bytes = part("precopy_bytes")? as f64;
    let writing_s = bytes / part("bandwidth_bytes_per_s")? as f64;
    let rate = |waited_us: u64| (bytes / (writing_s + waited_us as f64 / 1e6)) as u64;
    Some(part("held_back_us").map_or(u64::MAX, rate))
}

/// Converts microseconds to milliseconds, rounding up to at least 1.
fn ms(us: u64) -> u64 {
    us.div_ceil(1_000).max(1)
}

/// The sum of a task's measurements with these names; `None` if one is missing.
fn sum(task: &Task, names: &[&str]) -> Option<u64> {
    names.iter().map(|name| task.measures.get(*name).copied()).sum()
}

fn median(state: &State, value: impl Fn(&Task) -> Option<u64>) -> Option<u64> {
    let ended = state.tasks.values().filter(|task| task.outcome == Some(Ok(())));
    let mut values: Vec<u64> = ended.filter_map(value).collect();
    values.sort_unstable();
    values.get(values.len() / 2).copied()
}
