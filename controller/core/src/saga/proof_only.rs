//! A failover whose VM an operator has stopped in the meantime. Such a failover starts no guest, and needs only the
//! fence proof. Any node with access to shared storage can obtain the proof by taking the VM's locks.

use std::cmp::Reverse;

use bellwether_types::vm::{DiskBus, DiskOptions, DiskSpec, Spec, VmOptions, VmSpec};

use crate::placement::planner::{self, NoNode, PlacementRequest};
use crate::state::{Desired, Node, Place, State, Vm};
use crate::tasks::task::StepEvent;

/// The most memory that a VMM is created with when it only takes locks.
const MEMORY_MIB_MAX: u64 = 64;

/// Whether the VM's failover needs only a fence proof, and starts no guest afterwards. Once true, this stays true until
/// the failover ends, because a start is refused while a task owns the VM.
fn is_proof_only(vm: &Vm) -> bool {
    matches!(vm.place, Place::Revoked(_)) && vm.desired == Desired::Stopped
}

/// The event for a task when the planner finds no node for its VM. Usually the task must wait. But if it needs only a
/// fence proof, a node is chosen anyway, because that node only takes the locks.
///
/// The event is then `Chosen` rather than `Placed`, because `State::apply` would check a `Placed` node against the
/// placement rules again.
pub(crate) fn without_placement(
    state: &State,
    request: &PlacementRequest<'_>,
    none: &NoNode,
) -> StepEvent {
    let (Place::Revoked(old), true) = (&request.vm.place, is_proof_only(request.vm)) else {
        return StepEvent::NoNode { reason: none.to_string() };
    };
    let is_eligible = |node: &&Node| {
        node.id != old.node
            && node.is_online()
            && !node.is_witness()
            && node.storage_refusal().is_none()
            && !request.tried.contains(&node.id)
    };
    // Prefer the node with the most free memory, because even an attempt that only takes the locks counts against its
    // node's capacity while it lasts.
    let rank = |node: &&Node| {
        let is_excluded = node.cordoned || node.quarantined_until.is_some();
        (is_excluded, Reverse(planner::free(state, node).memory_mib), node.id)
    };
    match state.nodes.values().filter(is_eligible).min_by_key(rank) {
        Some(node) => StepEvent::Chosen { node: node.id },
        None => StepEvent::NoNode {
            reason: format!(
                "VM {0} may still be running on {1}, and no other node can take its locks to prove that it is \
                 not. If {1} is off, confirm that with `bell node confirm-down {1}`",
                request.vm.spec.name,
                state.node_name(old.node)
            ),
        },
    }
}

/// The specification for a VMM that only takes the VM's locks, to obtain a fence proof. Returns `None` unless the VM is
/// in a failover that will start no guest. The specification has the VM's disks, and nothing that a node could lack: no
/// bridge, CPU feature, PC hardware or large memory.
pub fn proof_only_spec(vm: &Vm) -> Option<Spec> {
    if !is_proof_only(vm) {
        return None;
    }
    let on_virtio = |disk: &DiskSpec| {
        let options = DiskOptions { bus: DiskBus::Virtio, ..disk.options.clone() };
        DiskSpec { options, ..disk.clone() }
    };
    let mut options = VmOptions::default();
    // Use the default machine type, unless the VM has neither a disk nor a kernel: only `pc-1` is valid then.
    if vm.spec.disks.is_empty() && vm.spec.kernel.is_none() {
        options.hardware.machine = vm.spec.options.hardware.machine;
    }
    Some(Spec::from(VmSpec {
        disks: vm.spec.disks.iter().map(on_virtio).collect(),
        vcpus: 1,
        memory_mib: vm.spec.memory_mib.min(MEMORY_MIB_MAX),
        nics: Vec::new(),
        options,
        ..vm.spec.base.clone()
    }))
}
