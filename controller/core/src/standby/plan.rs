//! Plans standbys: notices lost ones, begins the tasks that make new ones, and estimates their cost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bellwether_types::backoff::Backoff;
use bellwether_types::{NodeId, SyncState, VmmReason};

use super::{FaultTolerance, Standby, Unprotected, is_supported, obstacle, room};
use crate::command::{Change, Rejection};
use crate::config::Timing;
use crate::observe::Observed;
use crate::placement::planner::{
    Choice, NoNode, PlacementRequest, Planner, ReserveError, check_reserve_for_standby,
};
use crate::reconcile::is_lost;
use crate::state::{Desired, State, Vm};
use crate::tasks::actor::Actor;
use crate::tasks::task::{TaskKind, TaskRequest};
use crate::vm::profile::ProfileChange;

/// The delays after failures. The longest is long, because each attempt copies all of the guest's memory.
const FIRST_DELAY: Duration = Duration::from_secs(1);
const LONGEST_DELAY: Duration = Duration::from_secs(600);
/// The reason why no node can take a standby has figures that keep changing, so it is updated only this often.
const REASON_KEPT_MS: u64 = 60_000;

/// The commands that give each fault-tolerant VM a standby, a few at a time for each node.
pub(crate) fn changes(
    state: &State,
    observed: &Observed,
    timing: &Timing,
    now: u64,
) -> Vec<Change> {
    let runs = |vm: &&Vm| vm.place.runner().is_some_and(|runner| !is_lost(state, runner));
    let vms = state.index.fault_tolerant().filter_map(|id| state.vms.get(&id)).filter(runs);
    let (making, mut others): (Vec<&Vm>, _) = vms.partition(|vm| state.is_making_standby(vm));
    if others.is_empty() {
        return Vec::new();
    }
    let stranded = room::stranded(state);
    let mut copying = BTreeMap::<Option<NodeId>, usize>::new();
    for vm in making {
        *copying.entry(vm.runs_on()).or_default() += 1;
    }
    others.sort_by_key(|vm| (std::cmp::Reverse(vm.spec.priority), vm.id));
    let change = |vm: &Vm| {
        let note = |lost, Loss { why, is_planned }| Change::Profile {
            vm: vm.id,
            change: ProfileChange::NoteNoStandby { lost, why, is_planned },
        };
        if let Some(standby) = &vm.standby {
            let loss = why_lost(state, observed, vm, standby)?;
            if !vm.runs_under(standby.primary) {
                return None;
            }
            return Some(note(Some(standby.vmm.epoch), loss));
        }
        let copying = copying.entry(vm.runs_on()).or_default();
        if !is_due(state, vm, now) || *copying >= timing.drain_parallel {
            return None;
        }
        if let Err(error) = choose(state, vm) {
            let why = error.to_string();
            let known = vm.unprotected.as_ref().filter(|it| it.has_failed);
            let is_known =
                known.is_some_and(|it| it.why == why || now.abs_diff(it.at) < REASON_KEPT_MS);
            if is_known {
                return None;
            }
            return Some(note(None, Loss { why, is_planned: false }));
        }
        if room::is_needed(state, &stranded, vm) {
            return None;
        }
        *copying += 1;
        let request = TaskRequest {
            vm: vm.id,
            kind: TaskKind::Protect,
            node: None,
            by: Actor::Cluster.into(),
        };
        Some(Change::Begin { request, because: "it needs a standby".into() })
    };
    others.into_iter().filter_map(change).chain(room::make(state, &stranded)).collect()
}

impl Unprotected {
    /// How long the next standby waits.
    pub(crate) fn delay_ms(&self) -> u64 {
        let delay = |retries| Backoff::new(FIRST_DELAY, LONGEST_DELAY).after(retries);
        self.failures.checked_sub(1).map_or(0, |retries| delay(retries).as_millis() as u64)
    }
}

fn is_due(state: &State, vm: &Vm, now: u64) -> bool {
    let has_waited = vm.unprotected.as_ref().is_none_or(|it| now.abs_diff(it.at) >= it.delay_ms());
    let has_settled_disks = vm.profile.disk_move.is_none() && vm.profile.restoring.is_none();
    let is_idle = vm.task.is_none() && vm.desired == Desired::Running;
    has_waited && has_settled_disks && is_idle && !state.is_shut_down()
}

/// Why a VM can have no standby.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoStandby {
    /// Something in the VM's configuration rules out fault tolerance.
    #[error("{0}")]
    Unsupported(&'static str),
    #[error(transparent)]
    Quota(Rejection),
    #[error("the VM is not running; a node is chosen when it starts")]
    NotRunning,
    #[error("the release on {node} lacks fault tolerance; upgrade it")]
    OldRelease { node: String },
    #[error("{}", .0.why())]
    NoNode(Box<NoNode>),
    #[error(transparent)]
    Reserve(#[from] ReserveError),
}

/// The node for a new standby of a running VM, or why it can have none.
pub fn choose(state: &State, vm: &Vm) -> Result<Choice, NoStandby> {
    if let Some(obstacle) = obstacle(vm) {
        return Err(NoStandby::Unsupported(obstacle));
    }
    if !vm.profile.fault_tolerance.is_on() {
        let mut protected = vm.clone();
        protected.profile.fault_tolerance = FaultTolerance::SlowDown;
        state.check_vm_quota(&protected).map_err(NoStandby::Quota)?;
    }
    let home = vm.runs_on().and_then(|id| state.nodes.get(&id));
    let home = home.ok_or(NoStandby::NotRunning)?;
    if !is_supported(home) {
        return Err(NoStandby::OldRelease { node: home.name.clone() });
    }
    let tried = BTreeSet::new();
    let leaving = Some(home.id);
    let request = PlacementRequest { vm, wanted: None, tried: &tried, leaving, task: None };
    let choice = Planner::new(state).choose_for(&request, Some(TaskKind::Protect));
    let choice = choice.map_err(|none| NoStandby::NoNode(Box::new(none)))?;
    check_reserve_for_standby(state, vm, choice.node)?;
    Ok(choice)
}

pub(super) struct Loss {
    pub why: String,
    is_planned: bool,
}

/// Why a standby must be replaced, if it must.
pub(super) fn why_lost(
    state: &State,
    observed: &Observed,
    vm: &Vm,
    standby: &Standby,
) -> Option<Loss> {
    let name = || state.node_name(standby.vmm.node);
    let report = vm.standby_report(observed).map(|it| (it.state, &it.reason));
    if let Some((end @ (SyncState::Ended | SyncState::Suspended), reason)) = report {
        let why = format!("the syncs to {} have ended: {reason}", name());
        return Some(Loss { why, is_planned: end == SyncState::Suspended });
    }
    let (what, is_planned) = match state.nodes.get(&standby.vmm.node) {
        None => ("was lost", false),
        Some(_) if is_lost(state, &standby.vmm) => ("was lost", false),
        Some(node) if node.has_lost_storage() => ("cannot reach shared storage", false),
        Some(node) if node.cordoned => ("is draining", true),
        Some(node) if !vm.may_run_on(node.id) => ("is no longer a possible owner", true),
        Some(_) => return None,
    };
    Some(Loss { why: format!("{} {what}", name()), is_planned })
}

/// Whether the standby should continue a VM whose VMM has exited. It should not if the guest itself has ended.
pub(crate) fn continues(observed: &Observed, vm: &Vm) -> bool {
    use VmmReason::{GuestPanic, GuestReset, GuestShutdown, GuestWatchdog, TripleFault};
    let seen = vm.place.runner().and_then(|it| observed.report(it.node, vm.id, it.epoch));
    let reason = seen.map(|seen| VmmReason::of(&seen.reason));
    vm.standby.is_some()
        && !matches!(
            reason,
            Some(GuestShutdown | GuestReset | GuestPanic | GuestWatchdog | TripleFault)
        )
}

/// An estimate of what fault tolerance costs a guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cost {
    pub link_bytes_per_s: u64,
    /// How long output waits; `None` if the guest outruns the link.
    pub latency_us: Option<u64>,
    pub slowdown_percent: u32,
}

/// Estimates the cost for a guest with this dirty rate. The constants are assumptions, not measurements of the cluster.
pub fn estimate(bytes_per_s: u64) -> Cost {
    /// The rate of one encrypted stream, on a link of 10 Gbit/s.
    const LINK_BYTES_PER_S: u64 = 600 << 20;
    /// The guest's first write to a page after a sync faults, and the page is copied while the guest is stopped.
    const NS_PER_PAGE: u64 = 10_000;
    /// The shortest interval between two syncs, and a round trip.
    const LATENCY_US_MIN: u64 = 3_000;
    /// Output after a quiet time waits for the memory that has changed in this long.
    const INTERVAL_US: u64 = 50_000;
    /// KVM logs changes only in small pages. This is what a guest loses to them if memory access limits its speed, as
    /// in `cargo xtask bench ft`.
    const SMALL_PAGES_PERCENT: u64 = 20;
    let lost_ns = (bytes_per_s >> 12).saturating_mul(NS_PER_PAGE);
    let running_percent = 100_u64.saturating_sub(lost_ns / 10_000_000);
    let speed_percent = running_percent - running_percent * SMALL_PAGES_PERCENT / 100;
    let latency_us = if bytes_per_s < LINK_BYTES_PER_S {
        Some(LATENCY_US_MIN + INTERVAL_US * bytes_per_s / LINK_BYTES_PER_S)
    } else {
        None
    };
    Cost {
        link_bytes_per_s: LINK_BYTES_PER_S,
        latency_us,
        slowdown_percent: u32::try_from(100 - speed_percent).unwrap_or(u32::MAX).min(99),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_slowdown_includes_small_pages() {
        let percent = |mib_s: u64| estimate(mib_s << 20).slowdown_percent;
        assert_eq!([0, 16, 10_000].map(percent), [20, 23, 99]);
    }
}
