//! Walks through all VMs without holding the state or the agents' reports for long.

use bellwether_core::{Desired, State, Vm};
use bellwether_types::VmState;

use crate::base::controller::Controller;
use crate::base::view;

const VMS_AT_ONCE: usize = 256;

/// Calls `visit` for each VM in the order of names, with the VM's last reported state and the reason for that state.
/// Call this function on a blocking thread.
pub fn each_vm(controller: &Controller, mut visit: impl FnMut(&State, &Vm, VmState, &str)) {
    let mut after = String::new();
    loop {
        let state = controller.state();
        let vms: Vec<&Vm> = state.vms_after(&after).take(VMS_AT_ONCE).collect();
        let Some(last) = vms.last() else { return };
        after.clone_from(&last.spec.name);
        let observed = controller.observed();
        let seen: Vec<_> = vms.iter().map(|vm| view::seen_state(&state, &observed, vm)).collect();
        drop(observed);
        for (vm, (seen, reason)) in vms.into_iter().zip(seen) {
            visit(&state, vm, seen, &reason);
        }
    }
}

/// Whether a VM should run. One that the cluster has given up restarting still counts.
pub fn is_wanted(vm: &Vm) -> bool {
    vm.desired == Desired::Running || vm.halted.is_some()
}

/// Whether a VM should run and does not, although no operator has paused it and no task is bringing it up.
pub fn is_down(state: &State, vm: &Vm, seen: VmState) -> bool {
    let task = vm.task.and_then(|id| state.tasks.get(&id));
    let is_stuck = task.is_none_or(|task| task.is_waiting() && vm.pending.is_some());
    let is_off = match seen {
        VmState::Running | VmState::Saving | VmState::Unknown => false,
        VmState::Paused => !vm.paused,
        _ => true,
    };
    is_wanted(vm) && is_off && is_stuck
}
