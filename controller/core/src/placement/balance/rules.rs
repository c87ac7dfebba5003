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
}

/// Whether the cool-down since the VM's last placement or failed migration has passed. Both times are replicated, so
/// the cool-down survives a change of leader. `abs_diff` allows for a new leader whose clock is behind.
fn has_rested(vm: &Vm, now: u64) -> bool {
    let mut times = vm.placed.iter().map(|it| it.at).chain([vm.retry_at]).filter(|at| *at > 0);
    times.all(|at| now.abs_diff(at) >= COOL_DOWN_MS)
}

/// The VM, followed by the running members of its hard affinity group. `None` if another member leads the group, which
/// is the one with the lowest ID, or if the group would leave a running member of a soft group behind.
pub(super) fn group_led_by<'a>(state: &'a State, vm: &'a Vm) -> Option<Vec<&'a Vm>> {
    let mut members = state.bound_to(vm);
    if state.soft_partners(vm, &members).iter().any(|other| other.runs_on().is_some()) {
        return None;
    }
    members.retain(|other| other.runs_on().is_some());
    if members.iter().any(|other| other.id < vm.id) {
        return None;
    }
    members.insert(0, vm);
    Some(members)
}

/// Checks the rules that need no planner: the possible and the preferred owners.
pub(super) fn may_go(vm: &Vm, from: NodeId, to: NodeId) -> bool {
    let rules = &vm.rules;
    // With failback, only the most preferred owner will do: from any other node the VM would be migrated again.
    let worst = if rules.failback == Failback::Never { rules.preference(from) } else { 0 };
    vm.may_run_on(to) && rules.preference(to) <= worst
}

/// Moves a result of [`group_led_by`] to the node `to` in `draft`, a scratch copy of the state, unless that would break
/// a rule of any member.
pub(super) fn try_move(draft: &mut State, group: &[&Vm], to: NodeId) -> bool {
    let Some(&leader) = group.first() else { return false };
    let Some(from) = leader.runs_on() else { return false };
    let (planner, tried) = (Planner::new(draft), BTreeSet::new());
    let request = PlacementRequest {
        vm: leader,
        wanted: Some(to),
        tried: &tried,
        leaving: Some(from),
        task: None,
    };
    let is_eligible = planner.choose(&request).is_ok() && planner.keeps_soft_rules(leader, to);
    let dirty_permyriad: u64 = group.iter().map(|vm| vm.dirty_permyriad()).sum();
    if !is_eligible || draft.used_on(to).dirty_permyriad + dirty_permyriad > ALL {
        return false;
    }
    // The migration must preserve the reserved failover capacity, unless the cluster lacks that capacity already.
    let moves = has_reserve_with(draft, group, to) || !has_reserve_with(draft, group, from);
    put_on(draft, group, if moves { to } else { from });
    moves
}

/// Whether the failover reserve holds with the group on `node`. Leaves the group's leader stopped in `draft`.
fn has_reserve_with(draft: &mut State, group: &[&Vm], node: NodeId) -> bool {
    let Some((&leader, followers)) = group.split_first() else { return true };
    let newcomer = Vm { place: Place::Stopped, ..leader.clone() };
    put_on(draft, followers, node);
    draft.put_in_draft(newcomer.clone());
    check_reserve(draft, &newcomer, node).is_ok()
}

fn put_on(draft: &mut State, vms: &[&Vm], node: NodeId) {
    for &vm in vms {
        let mut moved = vm.clone();
        if let Place::Runner(runner) = &mut moved.place {
            runner.node = node;
        }
        draft.put_in_draft(moved);
    }
}
