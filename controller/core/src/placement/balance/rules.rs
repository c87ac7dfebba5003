//! When the balancer is paused, and which VMs it may migrate where.

use std::collections::BTreeSet;

use bellwether_types::{Failback, NodeId, PreCopy};

use super::{COOL_DOWN_MS, Mode, SMOOTHING_MS};
use crate::placement::planner::{PlacementRequest, Planner, check_reserve};
use crate::state::{ALL, Desired, Place, State, Vm};
use crate::tasks::task::TaskKind;

/// Why no VM may be migrated for balance now.
pub(super) fn obstacle(state: &State, now: u64) -> Option<String> {
    if state.is_recovering() {
        return Some("the cluster is recovering from the loss of its quorum".into());
    }
    if state.is_shut_down() {
        return Some("the cluster is shut down; start it with `bell cluster start`".into());
    }
    if state.fencing_suspended(now) {
        return Some("failover is suspended; end that with `bell cluster ha on`".into());
    }
    if let Some(task) = state.cluster_tasks.values().find(|it| is_maintenance(it)) {
        return Some(format!("task {0} is under way; see `bell task show {0}`", task.id));
    }
    if let Some(node) = state.nodes.values().find(|node| node.cordoned) {
        return Some(format!("{0} is drained; end that with `bell node resume {0}`", node.name));
    }
    if let Some(vm) = state.placement.origins.keys().chain(state.placement.followers.keys()).next()
    {
        let name = state.vm_name(*vm);
        return Some(format!("VM {name} has yet to return after a drain, or to follow its group"));
    }
    let mut tasks = state.active_tasks();
    let task = tasks.find(|task| matches!(task.kind, TaskKind::Migrate | TaskKind::Failover))?;
    let (kind, vm) = (task.kind.noun(), &task.vm_name);
    Some(format!("the {kind} of VM {vm} is under way; see `bell task show {}`", task.id))
}

fn is_maintenance(task: &crate::tasks::cluster_task::ClusterTask) -> bool {
    use crate::tasks::cluster_task::ClusterTaskKind::{ClusterStart, Maintain};
    task.outcome.is_none() && matches!(task.kind, Maintain | ClusterStart)
}

/// Whether a VM may be migrated at all. `measured_ms` is how long its usage has been measured.
pub(super) fn may_move(state: &State, vm: &Vm, mode: Mode, measured_ms: u64, now: u64) -> bool {
    let is_idle = vm.task.is_none() && vm.desired == Desired::Running && !vm.paused;
    // Skip a guest that would be paused for most of its migration: balancing is not worth that downtime.
    let is_live = vm.rules.pre_copy != PreCopy::Never && vm.dirty_permyriad() < ALL;
    let is_settled =
        mode == Mode::Requested || (measured_ms >= SMOOTHING_MS && has_rested(vm, now));
    is_idle
        && is_live
        && is_settled
        && !vm.profile.fault_tolerance.is_on()
        && vm.held_for().is_none()
        && !state.failover_suspended(vm.id, now)
        && !has_partner(state, vm)
}

/// Whether the cool-down since the VM's last placement or failed migration has passed. Both times are replicated, so
/// the cool-down survives a change of leader. `abs_diff` allows for a new leader whose clock is behind.
fn has_rested(vm: &Vm, now: u64) -> bool {
    let mut times = vm.placed.iter().map(|it| it.at).chain([vm.retry_at]).filter(|at| *at > 0);
    times.all(|at| now.abs_diff(at) >= COOL_DOWN_MS)
}

/// Whether another member of the VM's affinity groups is running. The balancer does not migrate such a group.
fn has_partner(state: &State, vm: &Vm) -> bool {
    let runs = |others: Vec<&Vm>| others.iter().any(|other| other.runs_on().is_some());
    !vm.profile.affinity.is_empty() && (runs(state.grouped_with(vm)) || runs(state.bound_to(vm)))
}

/// Checks the rules that need no planner: the possible and the preferred owners.
pub(super) fn may_go(vm: &Vm, from: NodeId, to: NodeId) -> bool {
    let rules = &vm.rules;
    // With failback, only the most preferred owner will do: from any other node the VM would be migrated again.
    let worst = if rules.failback == Failback::Never { rules.preference(from) } else { 0 };
    vm.may_run_on(to) && rules.preference(to) <= worst
}

/// Moves the VM to the node `to` in `draft`, a scratch copy of the state, unless that would break a rule.
pub(super) fn try_move(draft: &mut State, vm: &Vm, to: NodeId) -> bool {
    let Some(runner) = vm.place.runner() else { return false };
    let (planner, tried) = (Planner::new(draft), BTreeSet::new());
    let request = PlacementRequest {
        vm,
        wanted: Some(to),
        tried: &tried,
        leaving: Some(runner.node),
        task: None,
    };
    let crowding = planner.neighbours_on(vm, runner.node);
    let is_eligible = planner.choose(&request).is_ok_and(|choice| choice.neighbours <= crowding);
    if !is_eligible || draft.used_on(to).dirty_permyriad + vm.dirty_permyriad() > ALL {
        return false;
    }
    set_place(draft, vm, Place::Stopped);
    // The migration must preserve the reserved failover capacity, unless the cluster lacks that capacity already.
    let moves =
        check_reserve(draft, vm, to).is_ok() || check_reserve(draft, vm, runner.node).is_err();
    let mut runner = runner.clone();
    if moves {
        runner.node = to;
    }
    set_place(draft, vm, Place::Runner(runner));
    moves
}

fn set_place(draft: &mut State, vm: &Vm, place: Place) {
    let (mut index, placed) = (std::mem::take(&mut draft.index), Vm { place, ..vm.clone() });
    if let Some(old) = draft.vms.get(&vm.id) {
        index.take_out(old, draft);
    }
    index.put_in(&placed, draft);
    draft.vms.insert(vm.id, placed);
    draft.index = index;
}
