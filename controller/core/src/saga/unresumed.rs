//! Handles a runner that is lost while it is about to resume from a sealed file. Only the claim shows whether the guest
//! has run since. The runner that sealed the file recorded it in the claim, and a VMM erases that record before it runs
//! the guest (ADR 0037).

use bellwether_types::{Arbiter, StateFileRef, VmId, VmState};

use super::reported;
use crate::observe::Observed;
use crate::placement::planner;
use crate::state::{Desired, Place, Runner, State, Vm};
use crate::tasks::task::{Step, StepEvent, Task};

/// Whether to try a takeover instead of releasing an old runner. This applies when the runner's node is back, and
/// reports that the guest has not yet resumed from its state file. A release would give a fence proof, but the guest
/// would then boot without its saved memory. A takeover reads the claim, which can show that the guest never ran and
/// can still resume from the file. The takeover is tried only if some node has capacity now. It is tried only once,
/// because the old runner may hold the locks.
pub(super) fn asks_claim_first(
    state: &State,
    observed: &Observed,
    task: &Task,
    vm: &Vm,
    old: &Runner,
) -> bool {
    vm.epoch == old.epoch
        && (vm.arbiter(), vm.desired) == (Arbiter::Storage, Desired::Running)
        && matches!(reported(observed, vm, old), Some(VmState::Starting | VmState::Restoring))
        && was_to_resume(state, vm, old).is_some()
        && planner::choose(state, &planner::PlacementRequest::of(task, vm)).is_ok()
}

/// The state file from which a runner was about to resume when it was lost. The only record of that file is in the task
/// that failed at the time.
fn was_to_resume<'a>(state: &'a State, vm: &Vm, old: &Runner) -> Option<&'a StateFileRef> {
    let failed = |task: &&Task| task.vm == vm.id && matches!(task.outcome, Some(Err(_)));
    state.tasks.values().rev().filter(failed).find_map(|task| match &task.step {
        Step::Activate { attempt, file: Some(file), .. } | Step::Resume { attempt, file, .. } => {
            if attempt.epoch != old.epoch || file.is_direct() {
                return None;
            }
            Some(file)
        }
        _ => None,
    })
}

/// Returns the event for a takeover, when the claim shows that no guest has run since `file` was sealed. That alone
/// does not make the file current, because an operator may have discarded the VM's memory since. So the event is
/// `HeldUnresumed` only if the lost runner was about to resume from this very file. Otherwise it is `HeldWithState`.
pub fn held_with(state: &State, vm: VmId, file: StateFileRef) -> StepEvent {
    let promised = state.vms.get(&vm).and_then(|vm| match &vm.place {
        Place::Revoked(old) => was_to_resume(state, vm, old),
        _ => None,
    });
    match promised.filter(|promised| (promised.epoch, promised.hash) == (file.epoch, file.hash)) {
        Some(file) => StepEvent::HeldUnresumed { file: file.clone() },
        None => StepEvent::HeldWithState { file },
    }
}
