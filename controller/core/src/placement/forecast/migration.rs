//! A dry run of one migration: its destination and the reason for it, its cost, and anything that would block it.
//! It runs the real command and planner on a copy of the state.

use bellwether_converge::RoundDecision;
use bellwether_types::NodeId;

use super::{DirtyRate, Pace, copy};
use crate::command::{Change, Command, Outcome};
use crate::config::Timing;
use crate::placement::planner::{self, PlacementRequest};
use crate::reconcile::too_fast;
use crate::state::{Dirtying, State, Vm};
use crate::tasks::task::TaskRequest;

/// The predicted result of a migration.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Plan {
    pub from: Option<NodeId>,
    pub to: Option<NodeId>,
    /// Why the planner chose the destination over the other nodes.
    pub why: String,
    /// Why the migration would be rejected or abandoned.
    pub refusals: Vec<String>,
    /// The predicted cost of the migration, or `None` if the VM has no runner.
    pub effort: Option<MigrationCost>,
}

/// The predicted cost of a migration.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct MigrationCost {
    /// Whether memory can be copied faster than the guest changes it.
    pub converges: bool,
    /// The number of pre-copy rounds. `bytes` is their total size.
    pub rounds: u32,
    pub bytes: u64,
    /// From the command until the guest runs on the destination node.
    pub duration_ms: u64,
    /// The guest's downtime.
    pub downtime_us: u64,
    pub bandwidth_bytes_per_s: u64,
    /// True if no pre-copy of any VM has measured the bandwidth.
    pub is_bandwidth_assumed: bool,
    /// The guest's current dirty rate, which takes precedence over the rate in `dirtying`.
    pub sampled: Option<DirtyRate>,
    /// The measurements of the VM's last pre-copy. If both this and `sampled` are `None`, the dirty rate is taken to be
    /// zero.
    pub dirtying: Option<Dirtying>,
    /// The percentage of time for which the guest's vCPUs are throttled during the pre-copy.
    pub slowed_percent: u8,
}

/// Predicts the result of a request to migrate a VM. `sampled` is its guest's current dirty rate, and `now` is the
/// leader's clock.
pub fn migration(
    state: &State,
    timing: &Timing,
    pace: &Pace,
    request: TaskRequest,
    sampled: Option<DirtyRate>,
    now: u64,
) -> Plan {
    let Some(vm) = state.vms.get(&request.vm) else { return Plan::default() };
    let effort = vm.place.runner().map(|_| effort(state, timing, pace, vm, sampled));
    let from = vm.runs_on();
    let plan = Plan { from, effort, ..Plan::default() };
    match choose(state, request, now) {
        Ok((to, why)) => {
            let gives_up = effort.is_some_and(|effort| copy::gives_up(vm, effort.converges));
            let refusals = if gives_up { vec![too_fast(vm)] } else { Vec::new() };
            Plan { to: Some(to), why, refusals, ..plan }
        }
        Err(refusal) => Plan { refusals: vec![refusal], ..plan },
    }
}

/// Begins the task on a copy of the state, and asks the planner for its node.
fn choose(state: &State, request: TaskRequest, now: u64) -> Result<(NodeId, String), String> {
    let mut begun = state.clone();
    let task = match begun.apply(Command { at: now, change: Change::BeginTask(request) }) {
        Outcome::Task(task) => task,
        Outcome::Rejected(rejection) => return Err(rejection.text),
        _ => return Err("there is nothing to do".into()),
    };
    let task = begun.tasks.get(&task).ok_or("the task no longer exists")?;
    let vm = begun.vms.get(&task.vm).ok_or("the VM no longer exists")?;
    let choice = planner::choose(&begun, &PlacementRequest::of(task, vm))
        .map_err(|none| none.to_string())?;
    Ok((choice.node, choice.to_string()))
}

fn effort(
    state: &State,
    timing: &Timing,
    pace: &Pace,
    vm: &Vm,
    sampled: Option<DirtyRate>,
) -> MigrationCost {
    let estimate = copy::estimate(state, timing, pace, vm, memory_bytes(vm, sampled), sampled);
    let us = u64::try_from(estimate.downtime.as_micros()).unwrap_or(u64::MAX);
    // After the seal, the commit and the load run concurrently. Locking and resuming follow.
    let behind_ms = pace.commit_ms.max(pace.load_ms) + pace.activate_ms;
    let downtime_us = us.saturating_add(behind_ms * 1_000);
    let running_ms = pace.prepare_ms.saturating_add(copy::ms(estimate.took));
    let known = vm.dirtying.as_ref();
    MigrationCost {
        converges: estimate.verdict == RoundDecision::Converged,
        rounds: estimate.rounds,
        bytes: estimate.bytes,
        duration_ms: running_ms.saturating_add(downtime_us / 1_000),
        downtime_us,
        bandwidth_bytes_per_s: copy::bandwidth(known, pace),
        is_bandwidth_assumed: known.is_none() && pace.is_bandwidth_assumed,
        sampled,
        dirtying: known.copied(),
        slowed_percent: estimate.brake,
    }
}

/// The amount of memory to copy. Pages that the guest has never touched are not copied, but only a current sample tells
/// how many there are. An earlier pre-copy is no guide, because the guest may have filled its memory since.
fn memory_bytes(vm: &Vm, sampled: Option<DirtyRate>) -> u64 {
    let all = vm.spec.memory_mib << 20;
    sampled.and_then(|now| now.in_use_bytes).map_or(all, |bytes| bytes.min(all))
}
