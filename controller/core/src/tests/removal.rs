//! Permanent removal of hosts, and their replacement.

use bellwether_types::{ClusterPatch, MemberRole, NodeId, Ports, VmId, VmPatch};

use super::model::Model;
use crate::command::{Change, Outcome, Redemption};
use crate::members::JoinAttempt;
use crate::placement::planner::reserve_warnings;
use crate::{Member, TaskKind, version};

fn remove(model: &mut Model, role: MemberRole, id: u64) -> Result<(), String> {
    match model.apply(Change::RemoveMember { role, id, by: "kim".into() }) {
        Outcome::Done => Ok(()),
        Outcome::Rejected(rejection) => Err(rejection.text),
        other => panic!("{other:?}"),
    }
}

fn remove_node(model: &mut Model, id: u64) -> Result<(), String> {
    remove(model, MemberRole::Agent, id)
}

fn join(model: &mut Model, role: MemberRole, name: &str) -> u64 {
    let (hash, address) = ([7; 32], "10.0.0.9".to_owned());
    model.apply(Change::CreateToken { hash, role, expires_at: u64::MAX });
    let (name, ports) = (name.into(), Ports::default());
    match model.apply(Change::RedeemToken { hash, role, name, address, ports }) {
        Outcome::Member(id) => id,
        other => panic!("{other:?}"),
    }
}

fn controller(model: &mut Model, id: u64) {
    let (name, address) = (format!("n{id}"), format!("10.0.0.{id}"));
    model.state.controllers.insert(id, Member { id, name, address, ports: Ports::default() });
}

fn running_on(model: &mut Model, node: u64) -> VmId {
    let vm = model.create("web");
    let patch =
        VmPatch { preferred_owners: Some(vec![NodeId(node), NodeId(1)]), ..VmPatch::default() };
    model.apply(Change::SetVm { vm, patch });
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    assert_eq!(model.place(vm).runner().unwrap().node, NodeId(node));
    vm
}

#[test]
fn a_node_is_removed_only_when_no_vm_can_run_there() {
    let mut model = Model::new(3);
    let vm = running_on(&mut model, 3);
    let refused = remove_node(&mut model, 3).unwrap_err();
    assert!(refused.contains("`bell node drain n3`"), "{refused}");
    model.apply(Change::Cordon { node: NodeId(3), cordoned: true });
    let refused = remove_node(&mut model, 3).unwrap_err();
    assert!(refused.contains("VM web may still be running on n3"), "{refused}");
    model.settle(20);
    remove_node(&mut model, 3).unwrap();
    assert_eq!(model.state.vms[&vm].rules.preferred_owners, [NodeId(1)]);
    assert!(remove_node(&mut model, 3).unwrap_err().contains("there is no node"));
}

#[test]
fn a_removed_node_cannot_repeat_its_join() {
    let mut model = Model::new(1);
    let (hash, key_hash, role, ports) = ([7; 32], [8; 32], MemberRole::Agent, Ports::default());
    let (name, address) = ("new", "10.0.0.9");
    model.apply(Change::CreateToken { hash, role, expires_at: u64::MAX });
    let joined = model.apply(Change::RedeemTokenWithKey(Redemption {
        hash,
        role,
        name: name.into(),
        address: address.into(),
        ports,
        host_secret_hash: None,
        key_hash,
    }));
    let Outcome::Member(id) = joined else { panic!("{joined:?}") };
    let again = JoinAttempt { token_hash: hash, key_hash, role, name, address, ports };
    assert_eq!(model.state.repeated_join(0, &again), Some(id));
    remove_node(&mut model, id).unwrap();
    assert_eq!(model.state.repeated_join(0, &again), None);
}

#[test]
fn a_removal_names_the_vms_that_lose_an_owner() {
    for cluster_version in [version::REMOVED_OWNERS - 1, version::REMOVED_OWNERS] {
        let mut model = Model::new(3);
        model.state.version = cluster_version;
        let [vm, _] = ["web", "other"].map(|name| model.create(name));
        let patch = VmPatch {
            possible_owners: Some([NodeId(2), NodeId(3)].into()),
            preferred_owners: Some(vec![NodeId(3), NodeId(2)]),
            ..VmPatch::default()
        };
        model.apply(Change::SetVm { vm, patch });
        model.apply(Change::Cordon { node: NodeId(3), cordoned: true });
        let warnings = model.state.removal_warnings(NodeId(3));
        let remedy = "`bell vm set web --owner n2,n3 --prefer n3,n2`";
        assert!(warnings.len() == 1 && warnings[0].ends_with(remedy), "{warnings:?}");
        remove_node(&mut model, 3).unwrap();
        let is_named = model.state.events.iter().any(|it| it.text.contains("owner of VM web;"));
        assert_eq!(is_named, cluster_version == version::REMOVED_OWNERS);
    }
}

#[test]
fn a_reserve_that_would_leave_no_node_has_a_warning() {
    let mut model = Model::new(3);
    let patch = ClusterPatch { reserve_nodes: Some(2), ..ClusterPatch::default() };
    model.apply(Change::SetCluster { patch });
    assert!(reserve_warnings(&model.state).is_empty());
    model.apply(Change::Cordon { node: NodeId(3), cordoned: true });
    remove_node(&mut model, 3).unwrap();
    assert!(reserve_warnings(&model.state)[0].contains("loss of 2 nodes"));
}

#[test]
fn a_silent_node_with_vms_cannot_be_removed_without_a_fence_proof() {
    let mut model = Model::new(3);
    let vm = running_on(&mut model, 3);
    model.hosts.get_mut(&NodeId(3)).unwrap().connected = false;
    model.settle(20);
    let refused = remove_node(&mut model, 3).unwrap_err();
    assert!(refused.contains("confirm-down n3"), "{refused}");
    model.power_off(NodeId(3));
    model.settle(20);
    assert_eq!(model.running(vm).len(), 1);
    remove_node(&mut model, 3).unwrap();
}

#[test]
fn a_vm_is_never_left_without_a_node_that_may_run_it() {
    let mut model = Model::new(3);
    let vm = model.create("web");
    let owners = |nodes: &[u64]| VmPatch {
        possible_owners: Some(nodes.iter().map(|node| NodeId(*node)).collect()),
        ..VmPatch::default()
    };
    model.apply(Change::SetVm { vm, patch: owners(&[3]) });
    model.apply(Change::Cordon { node: NodeId(3), cordoned: true });
    let refused = remove_node(&mut model, 3).unwrap_err();
    assert!(refused.contains("n3 is the only possible owner of VM web"), "{refused}");
    model.apply(Change::SetVm { vm, patch: owners(&[2, 3]) });
    remove_node(&mut model, 3).unwrap();
    assert_eq!(model.state.vms[&vm].spec.possible_owners, [NodeId(2)].into());
}

#[test]
fn the_id_of_a_removed_member_is_never_reused() {
    let mut model = Model::new(3);
    model.state.next_member = 4;
    (1..=3).for_each(|id| controller(&mut model, id));
    model.apply(Change::Cordon { node: NodeId(3), cordoned: true });
    remove_node(&mut model, 3).unwrap();
    // Node 3's host still has controller 3. A new agent normally gets the ID of its host's controller, but must not get
    // the ID of the removed node.
    assert_eq!(join(&mut model, MemberRole::Agent, "n3"), 4);
    remove(&mut model, MemberRole::Controller, 3).unwrap();
    assert_eq!(join(&mut model, MemberRole::Controller, "n3"), 4, "with the new agent of its name");
}

#[test]
fn the_last_controller_cannot_be_removed() {
    let mut model = Model::new(1);
    (1..=2).for_each(|id| controller(&mut model, id));
    remove(&mut model, MemberRole::Controller, 2).unwrap();
    let refused = remove(&mut model, MemberRole::Controller, 1).unwrap_err();
    assert!(refused.contains("n1: it is the only controller"), "{refused}");
}
