//! Stopping a VM whose node is dead, when no other node could run it.

use bellwether_types::{FenceProof, NodeId, VmId, VmPatch};

use super::model::Model;
use crate::command::Change;
use crate::saga::proof_only_spec;
use crate::{Outcome, Place, TaskKind};

const HOME: NodeId = NodeId(2);

/// A VM that ran on `HOME`, which is dead. `exclude` keeps it from failing over.
fn stranded(exclude: impl FnOnce(&mut Model, VmId)) -> (Model, VmId) {
    let mut model = Model::new(2);
    let vm = model.create_of("web", 2_048, 4);
    let patch = VmPatch { preferred_owners: Some(vec![HOME]), ..VmPatch::default() };
    model.apply(Change::SetVm { vm, patch });
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    exclude(&mut model, vm);
    model.keeps_locks = true;
    model.power_off(HOME);
    model.settle(20);
    assert!(matches!(model.place(vm), Place::Revoked(old) if old.node == HOME));
    (model, vm)
}

fn pin(model: &mut Model, vm: VmId) {
    let patch = VmPatch { possible_owners: Some([HOME].into()), ..VmPatch::default() };
    model.apply(Change::SetVm { vm, patch });
}

fn drain_the_other(model: &mut Model, _: VmId) {
    model.apply(Change::Cordon { node: NodeId(1), cordoned: true });
}

fn fill_the_other(model: &mut Model, _: VmId) {
    let large = model.create_of("large", 4_096, 1);
    model.begin(large, TaskKind::Start);
    model.settle(3);
}

fn start_after_a_stopped_vm(model: &mut Model, vm: VmId) {
    let start_after = Some([model.create("db")].into());
    model.apply(Change::SetVm { vm, patch: VmPatch { start_after, ..VmPatch::default() } });
}

#[test]
fn any_node_with_the_storage_can_obtain_the_fence_proof_for_a_stop() {
    for exclude in [pin, drain_the_other, fill_the_other, start_after_a_stopped_vm] {
        let (mut model, vm) = stranded(exclude);
        model.begin(vm, TaskKind::Stop);
        model.settle(20);
        assert!(matches!(model.place(vm), Place::Revoked(_)), "its locks are still held");
        assert!(matches!(model.begin(vm, TaskKind::Start), Outcome::Rejected(_)));
        let task = model.state.vms[&vm].task.unwrap();
        model.revoke(HOME);
        model.settle(20);
        assert_eq!((model.place(vm), model.running(vm)), (&Place::Stopped, vec![]));
        let proof = &model.state.tasks[&task].proof;
        assert!(matches!(proof, Some(FenceProof::Storage { holder: NodeId(1), .. })), "{proof:?}");
        assert!(matches!(model.begin(vm, TaskKind::Delete), Outcome::Task(_)));
    }
}

#[test]
fn without_another_node_the_stop_names_the_remedy() {
    let (mut model, vm) = stranded(pin);
    model.power_off(NodeId(1));
    model.settle(20);
    model.begin(vm, TaskKind::Stop);
    model.settle(20);
    let pending = model.state.vms[&vm].pending.clone().unwrap();
    assert!(pending.contains("bell node confirm-down n2"), "{pending}");
}

#[test]
fn only_an_attempt_that_runs_no_guest_gets_a_minimal_machine() {
    let (mut model, vm) = stranded(pin);
    assert_eq!(proof_only_spec(&model.state.vms[&vm]), None);
    model.begin(vm, TaskKind::Stop);
    let spec = proof_only_spec(&model.state.vms[&vm]).unwrap();
    assert_eq!((spec.vcpus, spec.memory_mib, spec.validate()), (1, 64, Ok(())));
}
