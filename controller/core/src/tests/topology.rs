//! Sites and racks: labels, placement, the reserve and forecasts.

use std::collections::BTreeSet;

use bellwether_types::{
    ClusterPatch, Failback, MemberRole, NodeId, Ports, Strength, VmId, VmPatch,
};

use super::model::Model;
use crate::command::Change;
use crate::members::voters::Voters;
use crate::placement::forecast;
use crate::placement::topology::{DomainKind, TopologyChange};
use crate::{Outcome, RejectionKind, TaskKind};

fn label(model: &mut Model, host: &str, site: Option<&str>, rack: Option<&str>) -> Outcome {
    let (host, site, rack) = (host.to_owned(), site.map(str::to_owned), rack.map(str::to_owned));
    model.apply(Change::Topology(TopologyChange::Label { host, site, rack }))
}

/// A cluster with one node for each `(site, rack)` in `labels`.
fn stretched(labels: &[(&str, &str)]) -> Model {
    let mut model = Model::new(labels.len() as u64);
    for (index, &(site, rack)) in labels.iter().enumerate() {
        label(&mut model, &format!("n{}", index + 1), Some(site), Some(rack));
    }
    model
}

fn reserve(model: &mut Model, kind: Option<DomainKind>, patch: ClusterPatch) -> Outcome {
    model.apply(Change::Topology(TopologyChange::Reserve { kind, patch }))
}

fn start_in_group(model: &mut Model, name: &str, patch: VmPatch) -> VmId {
    let vm = model.create(name);
    let anti_affinity = Some([("web".to_owned(), Strength::Hard)].into());
    model.apply(Change::SetVm { vm, patch: VmPatch { anti_affinity, ..patch } });
    model.begin(vm, TaskKind::Start);
    model.settle(3);
    vm
}

fn home(model: &Model, vm: VmId) -> u64 {
    model.place(vm).runner().unwrap().node.0
}

fn refusal(outcome: Outcome) -> crate::Rejection {
    let Outcome::Rejected(rejection) = outcome else { panic!("{outcome:?}") };
    rejection
}

/// Starts four VMs of one anti-affinity group. Returns their nodes, and the planner's reason for the last placement.
fn spread(mut model: Model) -> ([u64; 4], String) {
    let vms = ["a", "b", "c", "d"].map(|name| start_in_group(&mut model, name, VmPatch::default()));
    let why = model.state.vms[&vms[3]].placed.clone().unwrap().why;
    (vms.map(|vm| home(&model, vm)), why)
}

#[test]
fn a_group_is_spread_over_sites_then_racks_then_nodes() {
    let labels = [("east", "r1"), ("east", "r1"), ("east", "r2"), ("west", "r1"), ("west", "r1")];
    let (nodes, why) = spread(stretched(&labels));
    assert_eq!(nodes, [1, 4, 3, 5]);
    assert!(why.contains("It is in rack r1 of site west"), "{why}");
    assert!(why.contains("1 in that site, 1 in that rack"), "{why}");
}

#[test]
fn without_labels_only_nodes_count() {
    let (nodes, why) = spread(Model::new(5));
    assert_eq!(nodes, [1, 2, 3, 4]);
    assert!(!why.contains("site"), "{why}");
}

#[test]
fn unlabelled_nodes_count_as_one_site() {
    let (nodes, _) = spread(stretched(&[("", ""), ("", ""), ("west", ""), ("west", "")]));
    assert_eq!(nodes, [1, 3, 2, 4]);
}

#[test]
fn failback_does_not_gather_a_group_at_one_site() {
    let mut model = stretched(&[("east", ""), ("east", ""), ("west", "")]);
    start_in_group(&mut model, "a", VmPatch::default());
    let (preferred_owners, failback) = (Some(vec![NodeId(2)]), Some(Failback::Immediately));
    let patch = VmPatch { preferred_owners, failback, ..VmPatch::default() };
    let vm = start_in_group(&mut model, "b", patch);
    model.settle(20);
    assert_eq!(home(&model, vm), 3);
    label(&mut model, "n2", Some("north"), None);
    model.settle(20);
    assert_eq!(home(&model, vm), 2);
}

/// Each node has room for 8 VMs.
#[test]
fn the_reserve_covers_the_loss_of_the_larger_site() {
    let mut model = stretched(&[("east", "r1"), ("east", "r2"), ("west", "r1")]);
    assert_eq!(reserve(&mut model, Some(DomainKind::Site), ClusterPatch::default()), Outcome::Done);
    let vms: Vec<VmId> = (0..9).map(|n| model.create(&format!("vm-{n}"))).collect();
    for vm in &vms[..8] {
        assert!(matches!(model.begin(*vm, TaskKind::Start), Outcome::Task(_)));
        model.settle(2);
    }
    let refused = refusal(model.begin(vms[8], TaskKind::Start));
    for part in ["the loss of any one site", "if site east failed"] {
        assert!(refused.text.contains(part), "{refused}");
    }
    reserve(&mut model, Some(DomainKind::Rack), ClusterPatch::default());
    assert!(matches!(model.begin(vms[8], TaskKind::Start), Outcome::Task(_)));
}

#[test]
fn a_refused_reserve_changes_no_setting() {
    let mut model = stretched(&[("east", "")]);
    let before = model.state.clone();
    let valid = ClusterPatch { reserve_nodes: Some(1), ..ClusterPatch::default() };
    let refused = refusal(reserve(&mut model, Some(DomainKind::Rack), valid));
    assert!(refused.text.contains("no host has a rack label"), "{refused}");
    let invalid = ClusterPatch { quarantine_s: Some(0), ..ClusterPatch::default() };
    refusal(reserve(&mut model, Some(DomainKind::Site), invalid));
    assert_eq!(model.state, before);
}

#[test]
fn labels_are_checked_kept_and_cleared() {
    let mut model = stretched(&[("east", "r1")]);
    assert_eq!(refusal(label(&mut model, "n9", Some("a"), None)).kind, RejectionKind::NotFound);
    assert_eq!(refusal(label(&mut model, "n1", None, Some("a b"))).kind, RejectionKind::Invalid);
    assert_eq!(label(&mut model, "n1", Some("east"), None), Outcome::Unchanged);
    label(&mut model, "n1", Some(""), None);
    assert_eq!(model.state.topology.of("n1").to_string(), "rack r1");
    label(&mut model, "n1", None, Some(""));
    assert!(model.state.topology.hosts.is_empty());
}

#[test]
fn labels_last_as_long_as_the_host_has_a_role() {
    let mut model = Model::new(1);
    let join = |model: &mut Model, role| {
        let (hash, name, address) = ([9; 32], "w".to_owned(), "b".to_owned());
        model.apply(Change::CreateToken { hash, role, expires_at: u64::MAX });
        model.apply(Change::RedeemToken { hash, role, name, address, ports: Ports::default() })
    };
    assert_eq!(join(&mut model, MemberRole::Controller), Outcome::Member(2));
    assert_eq!(label(&mut model, "w", Some("north"), None), Outcome::Done);
    join(&mut model, MemberRole::Agent);
    let north = model.state.topology.find("north", "").unwrap();
    assert_eq!(model.state.nodes_in(&north), BTreeSet::from([NodeId(2)]));
    for (role, labelled) in [(MemberRole::Agent, 1), (MemberRole::Controller, 0)] {
        model.apply(Change::RemoveMember { role, id: 2, by: "kim".into() });
        assert_eq!(model.state.topology.hosts.len(), labelled);
    }
}

#[test]
fn a_rack_needs_its_site_only_if_its_name_is_ambiguous() {
    let state = stretched(&[("east", "r1"), ("east", "r2"), ("west", "r1")]).state;
    let nodes = |site, rack| {
        let found = state.topology.find(site, rack).map_err(|refused| refused.kind);
        found.map(|it| state.nodes_in(&it).iter().map(|node| node.0).collect::<Vec<_>>())
    };
    assert_eq!(nodes("east", ""), Ok(vec![1, 2]));
    assert_eq!(nodes("", "r2"), Ok(vec![2]));
    assert_eq!(nodes("west", "r1"), Ok(vec![3]));
    assert_eq!(nodes("", "r1"), Err(RejectionKind::Invalid));
    assert_eq!(nodes("west", "r2"), Err(RejectionKind::NotFound));
}

#[test]
fn without_quorum_no_vm_fails_over() {
    let voters = Voters([(1, true), (2, true), (3, false)].into());
    assert!(voters.without(&BTreeSet::from([3])).is_kept());
    assert!(!voters.without(&BTreeSet::from([1])).is_kept(), "controller 3 is down already");
    let mut model = stretched(&[("east", ""), ("west", "")]);
    for name in ["a", "b"] {
        start_in_group(&mut model, name, VmPatch::default());
    }
    let result = forecast::without_quorum(&model.state, &BTreeSet::from([NodeId(1)]));
    let stuck: Vec<&str> = result.stuck.iter().map(|it| it.vm.as_str()).collect();
    assert_eq!((result.moves.len(), stuck), (0, vec!["a"]));
}
