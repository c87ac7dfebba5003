//! Tests where standbys go, when they are forgotten, and how they meet the placement of other VMs.

use bellwether_types::capability::{FAULT_TOLERANCE, STANDBY};
use bellwether_types::{ClusterPatch, NodeId, Strength, VmId, VmPatch};

use super::model::Model;
use super::placement::{apart, begin_on, join, running_on};
use crate::command::Change;
use crate::standby::FaultTolerance;
use crate::state::Liveness;
use crate::vm::profile::{Edit, ProfileChange};
use crate::{Outcome, TaskKind, version};

fn cluster(nodes: u64) -> Model {
    let mut model = Model::new(nodes);
    model.apply(Change::RaiseVersion { to: version::LATEST, supported_by: [1].into() });
    for node in (1..=nodes).map(NodeId) {
        let capabilities = [STANDBY, FAULT_TOLERANCE].map(String::from).into();
        model.apply(Change::NoteCapabilities {
            node,
            boot_id: model.hosts[&node].boot,
            capabilities,
        });
    }
    model
}

fn protect(model: &mut Model, vm: VmId) -> Option<u64> {
    let edit = Edit { fault_tolerance: Some(FaultTolerance::Drop), ..Edit::default() };
    assert_eq!(
        model.apply(Change::Profile { vm, change: ProfileChange::Edit(edit) }),
        Outcome::Done
    );
    model.settle(3);
    standby_of(model, vm)
}

fn standby_of(model: &Model, vm: VmId) -> Option<u64> {
    model.state.vms[&vm].standby.as_ref().map(|it| it.vmm.node.0)
}

#[test]
fn a_stop_forgets_the_standby_and_frees_its_node() {
    let mut model = cluster(2);
    let vm = running_on(&mut model, "db", 1);
    assert_eq!(protect(&mut model, vm), Some(2));
    assert_eq!(
        model.state.used_on(NodeId(2)).memory_mib,
        model.state.used_on(NodeId(1)).memory_mib
    );
    model.begin(vm, TaskKind::Stop);
    model.settle(8);
    assert_eq!((standby_of(&model, vm), model.state.used_on(NodeId(2)).memory_mib), (None, 0));
}

#[test]
fn a_standby_gives_way_to_a_vm_that_could_not_fail_over() {
    let mut model = cluster(3);
    let [first, second] =
        [("a", 1), ("b", 2)].map(|(name, node)| running_on(&mut model, name, node));
    for vm in [first, second] {
        join(&mut model, vm, &[], apart());
    }
    assert_eq!(protect(&mut model, first), Some(3));
    model.power_off(NodeId(2));
    model.settle(60);
    assert_eq!(model.state.vms[&second].runs_on(), Some(NodeId(3)));
    assert_eq!(standby_of(&model, first), None);
}

#[test]
fn a_standby_leaves_the_failover_reserve_alone() {
    let mut model = cluster(3);
    let memory_mib = model.state.nodes[&NodeId(1)].memory_mib * 2 / 3;
    let [first, _] = [("a", 1), ("b", 2)].map(|(name, node)| {
        let vm = model.create_of(name, memory_mib, 1);
        begin_on(&mut model, vm, TaskKind::Start, node);
        model.settle(3);
        vm
    });
    model.apply(Change::SetCluster {
        patch: ClusterPatch { reserve_nodes: Some(1), ..ClusterPatch::default() },
    });
    assert_eq!(protect(&mut model, first), None);
    let why = &model.state.vms[&first].unprotected.as_ref().unwrap().why;
    assert!(why.contains("with a standby of VM a running"), "{why}");
}

#[test]
fn a_hard_affinity_group_follows_a_takeover() {
    let mut model = cluster(3);
    let [first, second] = ["a", "b"].map(|name| running_on(&mut model, name, 1));
    let patch = VmPatch { preferred_owners: Some(vec![NodeId(3)]), ..VmPatch::default() };
    join(&mut model, first, &["pair"], patch);
    join(&mut model, second, &["pair"], VmPatch::default());
    assert_eq!(model.state.vms[&first].profile.affinity["pair"], Strength::Hard);
    assert_eq!(protect(&mut model, first), Some(3));
    model.power_off(NodeId(1));
    model.settle(60);
    assert_eq!([first, second].map(|vm| model.state.vms[&vm].runs_on()), [Some(NodeId(3)); 2]);
}

#[test]
fn a_failover_waits_for_a_standby_whose_node_is_briefly_unreachable() {
    let mut model = cluster(3);
    let vm = running_on(&mut model, "db", 1);
    let node = NodeId(protect(&mut model, vm).unwrap());
    let epoch = model.state.vms[&vm].epoch;
    model.power_off(NodeId(1));
    model.hosts.get_mut(&node).unwrap().connected = false;
    model.settle(12);
    assert!(matches!(model.state.nodes[&node].liveness, Liveness::Unknown { .. }));
    model.hosts.get_mut(&node).unwrap().connected = true;
    model.settle(20);
    assert_eq!(model.place(vm).runner().map(|it| (it.node, it.epoch)), Some((node, epoch)));
}
