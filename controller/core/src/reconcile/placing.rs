//! Places all tasks that are waiting for a node in one round. The most urgent VM comes first, and each choice reduces
//! the capacity left for the next. Placing each task separately, from the same state, would send all of them to the
//! same node.
//!
//! Shared storage may keep a dead host's locks for a while. A task that finds the locks held waits briefly and retries.
//! The capacity for its VM stays reserved meanwhile. Otherwise a VM of lower priority could take that capacity before
//! the locks are released.

use crate::command::Change;
use crate::fencing::shut_out::limited_to_locks;
use crate::observe::Observed;
use crate::placement::planner::{PlacementRequest, Planner, urgency};
use crate::saga::transition::is_due;
use crate::saga::{chosen_standby, is_known, needs_node, without_placement};
use crate::state::{Place, State, Vm};
use crate::tasks::task::{StepEvent, Task, TaskKind};

pub(super) fn placements(state: &State, observed: &Observed, now: u64) -> Vec<Change> {
    let all = state.active_tasks().filter_map(|task| with_vm(state, task));
    let is_ready =
        |task: &Task, vm: &Vm| is_due(task.retry_at, now) || awaits_eviction(observed, task, vm);
    let (due, pausing): (Vec<_>, Vec<_>) = all.partition(|(task, vm)| is_ready(task, vm));
    let needs_node = |(task, vm): &(&Task, &Vm)| needs_node(state, observed, task, vm);
    let mut waiting: Vec<(&Task, &Vm)> = due.into_iter().filter(needs_node).collect();
    let Some(lowest) = waiting.iter().map(|(_, vm)| vm.spec.priority).min() else {
        return Vec::new();
    };
    let keeps_room = |(task, vm): &(&Task, &Vm)| {
        vm.spec.priority > lowest && waits_for_locks(observed, task, vm)
    };
    waiting.extend(pausing.into_iter().filter(keeps_room).filter(needs_node));
    waiting.sort_by_key(|(_, vm)| urgency(vm));
    let mut planner = Planner::new(state).avoiding_for_takeovers(limited_to_locks(state, observed));
    let mut changes = Vec::new();
    for (task, vm) in waiting {
        // Place a task that is not ready too, so that the planner keeps room for its VM.
        let change = place(state, &mut planner, task, vm);
        if let Some(change) = change
            && is_ready(task, vm)
        {
            changes.push(change);
        }
    }
    changes
}

/// Whether a task is delayed only because its last attempt found locks that a dead host left. A task whose attempts
/// fail for other reasons reserves no capacity.
fn waits_for_locks(observed: &Observed, task: &Task, vm: &Vm) -> bool {
    match &vm.place {
        Place::Revoked(old) => task.failures == 0 && observed.holders.is_quiet(vm.id, old),
        _ => false,
    }
}

/// Whether an eviction is about to free the locks that block a task. If so, the task retries without a delay.
fn awaits_eviction(observed: &Observed, task: &Task, vm: &Vm) -> bool {
    let Place::Revoked(old) = &vm.place else { return false };
    observed.evictions.is_running(old.node, old.boot_id) && waits_for_locks(observed, task, vm)
}

fn place<'a>(
    state: &State,
    planner: &mut Planner<'a>,
    task: &'a Task,
    vm: &'a Vm,
) -> Option<Change> {
    if let Some(event) = chosen_standby(state, vm) {
        return Some(Change::Advance { task: task.id, step_no: task.step_no, event });
    }
    let request = PlacementRequest::of(task, vm);
    let may_return = request.wanted.is_none() && task.kind != TaskKind::Protect;
    let former = state.former_node(vm).filter(|it| {
        may_return
            && planner.choose(&PlacementRequest { wanted: Some(*it), ..request.clone() }).is_ok()
    });
    let event = match (former, planner.choose(&request)) {
        (Some(node), _) => {
            planner.take(node, vm);
            let why = format!("it ran on {} before the shutdown", state.node_name(node));
            StepEvent::Placed { node, why }
        }
        (None, Ok(choice)) => {
            planner.take(choice.node, vm);
            StepEvent::Placed { node: choice.node, why: choice.to_string() }
        }
        (None, Err(none)) => match without_placement(state, &request, &none) {
            StepEvent::NoNode { reason } if is_known(state, task, vm, &reason) => return None,
            event => event,
        },
    };
    Some(Change::Advance { task: task.id, step_no: task.step_no, event })
}

fn with_vm<'a>(state: &'a State, task: &'a Task) -> Option<(&'a Task, &'a Vm)> {
    Some((task, state.vms.get(&task.vm)?))
}
