//! What two kinds of task do while failover is suspended ([`crate::fencing::ha`]): a failover that has no fence proof,
//! and a migration that has lost its destination.

use super::{Action, ask_living, asks_claim_first};
use crate::legacy::{STRANDED, SUSPENDED};
use crate::observe::Observed;
use crate::state::{Desired, Place, Runner, State, Vm, Wait};
use crate::tasks::task::{Step, StepEvent, Task, TaskKind};

/// The next action of a failover while failover is suspended. `None` if no suspension delays this failover.
pub(super) fn hold(
    state: &State,
    observed: &Observed,
    task: &Task,
    vm: &Vm,
    old: &Runner,
) -> Option<Action> {
    let node = state.nodes.get(&old.node)?;
    if !state.holds_failover(vm.id, old) {
        return None;
    }
    let has_rebooted = node.boot_id != Some(old.boot_id);
    if has_rebooted && vm.desired == Desired::Stopped {
        return None;
    }
    let is_back = node.is_online() && !state.recovery.unsurveyed.contains(&node.id);
    if !has_rebooted && is_back && !asks_claim_first(state, observed, task, vm, old) {
        return Some(ask_living(state, observed, task, vm, old));
    }
    Some(wait_because(vm, SUSPENDED.into()))
}

/// Whether a migration is stuck on an unreachable destination. The destination is already the runner, and a suspension
/// prevents the failover from it.
pub(crate) fn is_stranded(state: &State, task: &Task) -> bool {
    let runner = state.vms.get(&task.vm).and_then(|vm| vm.place.runner());
    task.kind == TaskKind::Migrate
        && matches!(task.step, Step::Resume { .. } | Step::Activate { .. })
        && runner.is_some_and(|runner| state.awaits_runner(task.vm, runner))
}

/// The reason to record, as a [`Wait`], for a VM whose task cannot continue.
pub(super) fn wait_of(state: &State, task: &Task, vm: &Vm) -> Wait {
    match &vm.place {
        Place::Revoked(old) if task.step == Step::Choose && state.holds_failover(vm.id, old) => {
            Wait::Suspension
        }
        _ if is_stranded(state, task) => Wait::Destination,
        _ => Wait::Other,
    }
}

/// Waits for an unreachable runner. If a migration is stuck on that runner, the guest may be paused meanwhile, so the
/// reason is recorded for the operator.
pub(super) fn await_runner(state: &State, task: &Task, vm: &Vm, lost: &Runner) -> Action {
    if !is_stranded(state, task) {
        return Action::Wait { until: u64::MAX };
    }
    let mut commands = Vec::new();
    if state.is_shut_down() {
        commands.push("`bell cluster start`".to_owned());
    }
    if state.ha.get(None).is_some() {
        commands.push("`bell cluster ha on`".to_owned());
    }
    if state.ha.get(Some(vm.id)).is_some() {
        commands.push(format!("`bell cluster ha on --vm {}`", vm.spec.name));
    }
    let commands = commands.join(" and ");
    let node = state.node_name(lost.node);
    let reason = format!(
        "{STRANDED}{node} is unreachable and may have resumed the guest, so no other node can run it without \
         fencing, and failover is suspended. Reconnect {node}, or allow the failover with {commands}"
    );
    wait_because(vm, reason)
}

/// Records the reason once, and then waits.
fn wait_because(vm: &Vm, reason: String) -> Action {
    if vm.pending.as_ref() == Some(&reason) {
        Action::Wait { until: u64::MAX }
    } else {
        Action::Advance(StepEvent::NoNode { reason })
    }
}
