//! What a failover without a fence proof does while failover is suspended ([`crate::ha`]).

use super::{Action, ask_living, asks_claim_first};
use crate::ha::WAITING;
use crate::observe::Observed;
use crate::state::{Desired, Runner, State, Vm};
use crate::task::{StepEvent, Task};

/// The failover's next action, or `None` if no suspension is in its way.
pub(super) fn hold(
    state: &State,
    observed: &Observed,
    task: &Task,
    vm: &Vm,
    old: &Runner,
) -> Option<Action> {
    let node = state.nodes.get(&old.node).filter(|_| state.holds_failover(vm.id, old))?;
    let has_rebooted = node.boot_id != Some(old.boot_id);
    if has_rebooted && vm.desired == Desired::Stopped {
        return None;
    }
    let is_back = node.is_online() && !state.recovery.unsurveyed.contains(&node.id);
    if !has_rebooted && is_back && !asks_claim_first(state, observed, task, vm, old) {
        return Some(ask_living(state, observed, task, vm, old));
    }
    Some(match vm.pending.as_deref() == Some(WAITING) {
        true => Action::Wait { until: u64::MAX },
        false => Action::Advance(StepEvent::NoNode { reason: WAITING.into() }),
    })
}
