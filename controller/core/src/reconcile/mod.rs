//! The reconciler: compares the desired state with the agents' reports, and returns the commands that the leader should
//! propose. It does no I/O; the leader calls it on every change and on a timer.

mod moves;
mod placing;

use std::collections::BTreeSet;

use bellwether_types::{BootId, Epoch, NodeId, VmId};

use crate::command::Change;
use crate::config::Timing;
use crate::fencing::storage_access;
use crate::observe::{Observed, Seen};
use crate::saga::transition::{is_due, is_from_another_clock};
use crate::standby;
use crate::state::{Desired, Liveness, Node, Place, Runner, State, Vm};
use crate::tasks::actor::Actor;
use crate::tasks::task::{Attempt, Step, TaskKind, TaskRequest};

pub(crate) use moves::why_not_enforced;
pub(crate) use moves::{too_fast, why_it_stays};

/// How long an agent's reports may lag behind a commit. A VMM counts as gone only if it is missing from a report that
/// arrived at least this long after the VM's last change.
const REPORT_LAG_MS: u64 = 2_000;

/// The commands that bring the observed state to the desired one. `leading_since` is the time of this leader's
/// election, before which the leader cannot have received any report.
pub fn plan(
    state: &State,
    observed: &Observed,
    timing: &Timing,
    leading_since: u64,
    now: u64,
) -> Vec<Change> {
    if state.is_recovering() {
        return Vec::new();
    }
    let mut changes: Vec<Change> = state
        .nodes
        .values()
        .filter_map(|n| silence(state, observed, timing, leading_since, now, n))
        .collect();
    changes.extend(state.nodes.values().filter_map(|node| served(state, node, now)));
    changes.extend(crate::fencing::ha::expiries(state, now));
    changes.extend(storage_access::access_updates(state, observed, leading_since, now));
    let idle = candidates(state, observed).into_iter().filter_map(|id| state.vms.get(&id));
    let need = |vm| needed(state, observed, vm, leading_since, now).map(|need| (vm, need));
    let mut needs: Vec<(&Vm, Need)> =
        idle.filter(|vm| state.is_free(vm)).filter_map(need).collect();
    needs.sort_by_key(|(vm, _)| (std::cmp::Reverse(vm.spec.priority), vm.id));
    changes.extend(needs.into_iter().map(|(vm, need)| begin(vm, need, None)));
    changes.extend(observed.held().filter_map(|(node, vm, why)| held(state, node, vm, why)));
    changes.extend(crate::maintenance::shutdown::plan(state, observed, now));
    changes.extend(moves::moves(state, timing, now));
    changes.extend(standby::plan::changes(state, observed, timing, now));
    changes.extend(crate::network::gateway_moves(state, now));
    changes.extend(placing::placements(state, observed, now));
    changes
}

/// The VMs that may need a task: those that are not in their desired state, whose runner is lost or has lost its
/// storage, or that are missing from a report. No other VM is examined, so a round stays cheap in a large cluster.
fn candidates(state: &State, observed: &Observed) -> BTreeSet<VmId> {
    let lost = state.index.runners().filter(|(node, boot)| is_lost_boot(state, *node, *boot));
    let lost = lost.flat_map(|(node, _)| state.vms_of(node).map(|vm| vm.id));
    let without = state.nodes.values().filter(|node| node.has_lost_storage());
    let without = without.flat_map(|node| state.vms_of(node.id).map(|vm| vm.id));
    lost.chain(without).chain(state.index.unsettled()).chain(observed.missing()).collect()
}

/// A task that a VM needs, and the reason for it.
struct Need {
    kind: TaskKind,
    because: String,
}

impl Need {
    fn new(kind: TaskKind, because: impl Into<String>) -> Self {
        Self { kind, because: because.into() }
    }
}

fn begin(vm: &Vm, need: Need, node: Option<NodeId>) -> Change {
    let request = TaskRequest { vm: vm.id, kind: need.kind, node, by: Actor::Cluster.into() };
    Change::Begin { request, because: need.because }
}

/// The command that records why a VMM has paused its guest, or that the guest runs again. `None` if that is recorded
/// already. Only a report from the runner's node counts, because a dead node's last report can describe a guest that
/// now runs elsewhere.
fn held(state: &State, node: NodeId, id: VmId, why: Option<&str>) -> Option<Change> {
    let vm = state.vms.get(&id)?;
    let runs_there = vm.place.runner().is_some_and(|runner| runner.node == node);
    if state.blocking_task(vm).is_some() || !runs_there || vm.held_for() == why {
        return None;
    }
    Some(Change::GuestHeld { vm: id, node, why: why.map(str::to_owned) })
}

/// The command that lifts a node's quarantine, if it has expired.
fn served(state: &State, node: &Node, now: u64) -> Option<Change> {
    let until = node.quarantined_until?;
    // An earlier leader whose clock was ahead may have set `until` too far in the future. So the quarantine also counts
    // as expired if the remaining time exceeds the configured period.
    let over = until <= now || until - now > state.settings.quarantine_s * 1_000;
    if !over {
        return None;
    }
    Some(Change::LiftQuarantine { node: node.id, by: Actor::Cluster.into() })
}

/// Whether a node is still silent for long enough to be marked as unknown. Used to recheck a planned `NodeUnknown`.
pub fn is_silent(
    state: &State,
    observed: &Observed,
    timing: &Timing,
    leading_since: u64,
    now: u64,
    node: NodeId,
) -> bool {
    let node = state.nodes.get(&node);
    node.is_some_and(|node| silence(state, observed, timing, leading_since, now, node).is_some())
}

/// The command that marks a node as unknown if it has been silent for too long. Silence never proves that it is dead.
fn silence(
    state: &State,
    observed: &Observed,
    timing: &Timing,
    leading_since: u64,
    now: u64,
    node: &Node,
) -> Option<Change> {
    if node.liveness != Liveness::Online {
        return None;
    }
    let boot_id = node.boot_id?;
    let is_lost =
        !observed.nodes.contains_key(&node.id) && observed.lost_with_leader == Some(node.id);
    let earliest = match observed.last_earlier_grant {
        Some(granted_at) if is_lost => granted_at,
        _ => leading_since,
    };
    let arrived_at = observed.arrivals.get(&node.id).copied().unwrap_or(0);
    let last_seen = observed.silent_since(node.id, earliest).max(arrived_at);
    let silent = now.saturating_sub(last_seen) > timing.suspect_after_ms;
    if !silent {
        return None;
    }
    let last_contact = if state.version >= crate::version::INCIDENTS {
        observed.last_contact(node.id)
    } else {
        None
    };
    Some(Change::NodeUnknown { node: node.id, boot_id, last_contact })
}

/// The task that a VM needs, if any. The VM must have no task that would block a new one.
fn needed(
    state: &State,
    observed: &Observed,
    vm: &Vm,
    leading_since: u64,
    now: u64,
) -> Option<Need> {
    match &vm.place {
        Place::Runner(runner) if state.awaits_runner(vm.id, runner) => None,
        Place::Runner(runner) => match is_lost(state, runner) {
            true => Some(Need::new(TaskKind::Failover, loss(state, runner))),
            // Fail over now. The guest can no longer write to its disks from this node, so waiting would save no data.
            false
                if has_lost_storage(state, runner)
                    && vm.desired == Desired::Running
                    && !state.holds_failover(vm.id, runner) =>
            {
                let node = state.node_name(runner.node);
                Some(Need::new(TaskKind::Failover, format!("{node} cannot reach shared storage")))
            }
            // A stop was interrupted because the node was unreachable for a while.
            false if vm.desired == Desired::Stopped => {
                Some(Need::new(TaskKind::Stop, "it should be stopped, but is running"))
            }
            false if crate::storage::disk_move::awaits_decision(state, observed, vm) => {
                Some(Need::new(TaskKind::MoveDisk, "an interrupted move has to be concluded"))
            }
            false if ended(observed, vm, runner, leading_since, now) => {
                let node = state.node_name(runner.node);
                let continues = standby::plan::continues(observed, vm);
                let kind = if continues { TaskKind::Failover } else { TaskKind::Settle };
                Some(Need::new(kind, format!("{node} reports that its VMM has exited")))
            }
            false => None,
        },
        Place::Revoked(runner) => Some(Need::new(TaskKind::Failover, loss(state, runner))),
        Place::Stopped | Place::Sealed { .. } if state.is_shut_down() => None,
        Place::Stopped if vm.desired == Desired::Running && is_due(vm.retry_at, now) => {
            Some(Need::new(TaskKind::Start, "it should be running, but is stopped"))
        }
        Place::Sealed { .. } if vm.desired == Desired::Running && is_due(vm.retry_at, now) => {
            Some(Need::new(TaskKind::Restore, "it should be running, but is saved"))
        }
        Place::Stopped | Place::Sealed { .. } => None,
    }
}

/// Describes how a runner was lost, for messages.
fn loss(state: &State, runner: &Runner) -> String {
    let name = state.node_name(runner.node);
    match state.nodes.get(&runner.node).map(|node| &node.liveness) {
        Some(Liveness::Online) => {
            let node = state.nodes.get(&runner.node);
            if node.is_some_and(|node| node.boot_id == Some(runner.boot_id)) {
                format!("it has had no runner since {name} lost it")
            } else {
                format!("{name} has rebooted")
            }
        }
        Some(Liveness::Fenced { proof }) => format!("{name} is fenced ({proof})"),
        _ => format!("{name} is unreachable"),
    }
}

/// Whether the runner's node is unreachable, is fenced, or has rebooted since the runner started.
pub(crate) fn is_lost(state: &State, runner: &Runner) -> bool {
    is_lost_boot(state, runner.node, runner.boot_id)
}

pub(crate) fn has_lost_storage(state: &State, runner: &Runner) -> bool {
    state.nodes.get(&runner.node).is_some_and(Node::has_lost_storage)
}

fn is_lost_boot(state: &State, node: NodeId, boot_id: BootId) -> bool {
    let node = state.nodes.get(&node);
    node.is_none_or(|node| !node.is_online() || node.boot_id != Some(boot_id))
}

/// Whether the agent reports that the runner's VMM has exited, or no longer reports it as running.
fn ended(observed: &Observed, vm: &Vm, runner: &Runner, leading_since: u64, now: u64) -> bool {
    // If `changed_at` lies too far in the future, another leader's clock wrote it. Use `leading_since` then, which
    // always comes from this leader's clock.
    let changed_at = match is_from_another_clock(vm.changed_at, now) {
        true => leading_since,
        false => vm.changed_at.max(leading_since),
    };
    let settled_at = changed_at + REPORT_LAG_MS;
    match observed.vm(vm.id, runner.node, runner.boot_id, runner.epoch) {
        Seen::Ended => true,
        // An older report may have been made before this runner was committed, so count only a report that arrived
        // after `settled_at`.
        Seen::Absent | Seen::Waiting => {
            observed.nodes.get(&runner.node).is_some_and(|report| report.received_at > settled_at)
        }
        Seen::Alive | Seen::Unsure | Seen::NoReport => false,
    }
}

/// The VMs that a node may run now, to send in the reply to its lease renewal.
pub fn grants(state: &State, node: NodeId, boot_id: BootId) -> Vec<(VmId, Epoch)> {
    if state.is_recovering() {
        return Vec::new();
    }
    let runs = state.index.runs(node).filter(|(_, run)| run.boot_id == boot_id);
    let mut grants: Vec<(VmId, Epoch)> = runs.map(|(vm, run)| (vm, run.epoch)).collect();
    if state.recovery.term > 0 {
        grants
            .retain(|(id, _)| state.vms.get(id).is_none_or(|vm| !state.is_stopped_by_recovery(vm)));
    }
    grants
}

/// A VMM that the state does not expect, left over from an abandoned attempt or a lost node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Stray {
    pub node: NodeId,
    pub vm: VmId,
    pub epoch: Epoch,
}

/// The strays: VMMs that agents report, but that the state does not expect. Releasing a stray is always safe, because
/// it has no permission to run. The state must be at least as new as the reports. So a leader calls this only after it
/// has applied everything that was committed before its term.
pub fn strays(state: &State, observed: &Observed) -> Vec<Stray> {
    let surplus = observed.surplus().map(|(node, vm, epoch)| Stray { node, vm, epoch });
    let still = |stray: &Stray| {
        observed.report(stray.node, stray.vm, stray.epoch).is_some()
            && !is_expected(state, stray.node, stray.vm, stray.epoch)
            && !state.spares(stray.node, stray.vm)
    };
    surplus.filter(still).collect()
}

/// The strays of one VM on one node, by the node's last report and the state as it is now.
pub fn strays_of(state: &State, observed: &Observed, node: NodeId, vm: VmId) -> Vec<Stray> {
    let report = observed.nodes.get(&node);
    let seen = report.into_iter().flat_map(|report| &report.vms).filter(|seen| seen.vm == vm);
    let stray = seen.map(|seen| Stray { node, vm, epoch: seen.epoch });
    stray.filter(|stray| !is_expected(state, node, vm, stray.epoch)).collect()
}

/// Whether the state expects a VMM with this VM and epoch on the node.
pub(crate) fn is_expected(state: &State, node: NodeId, vm: VmId, epoch: Epoch) -> bool {
    let Some(vm) = state.vms.get(&vm) else {
        return false;
    };
    let here = |runner: &Runner| runner.node == node && runner.epoch == epoch;
    let placed = match &vm.place {
        Place::Stopped => false,
        Place::Runner(runner) | Place::Revoked(runner) => here(runner),
        Place::Sealed { sealer, .. } => vm.task.is_some() && sealer.as_ref().is_some_and(here),
    };
    let task = vm.task.and_then(|id| state.tasks.get(&id));
    let attempted = task
        .and_then(|task| task.step.attempt())
        .is_some_and(|attempt| attempt.node == node && attempt.epoch == epoch);
    // A VMM that the VM's task is releasing is not a stray: the task handles it.
    let letting_go = task.is_some_and(|task| match &task.step {
        Step::Activate { from: Some(from), .. } | Step::Resume { from, .. } => here(from),
        Step::Release(runner) => here(runner),
        Step::ClaimBack { source, sealed, .. } => source.node == node && *sealed == epoch,
        _ => false,
    });
    placed || attempted || letting_go || vm.is_standby(Attempt { node, epoch })
}
