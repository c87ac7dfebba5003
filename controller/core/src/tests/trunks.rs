//! NICs with a trunk: the nodes that may run them, and the firewall rules of the networks that they reach.

use bellwether_types::NodeId;
use bellwether_types::capability::{TRUNK, TRUNK_NICS};
use bellwether_types::vm::Spec;

use super::catalog::assert_refused;
use super::pc::{change, cluster, creation, run, spec};
use crate::command::Change;
use crate::network::Network;
use crate::storage::catalog::CatalogChange;
use crate::{HardwareChange, Outcome, TaskKind, version};

fn with_nic(name: &str, nic: &str) -> Spec {
    let mut spec = spec(name);
    spec.nics.push(nic.parse().unwrap());
    spec
}

#[test]
fn a_trunk_needs_version_4_and_an_upgraded_agent_and_vmm() {
    let mut model = cluster(&[&[TRUNK], &[TRUNK_NICS], &[TRUNK, TRUNK_NICS]]);
    let (vm, creation) = creation(&model, with_nic("router", "bridge=br0,trunk=10"));
    assert_eq!(creation.min_version(), version::TRUNKS);
    assert_eq!(model.apply(creation), Outcome::Done);
    run(&mut model, vm, TaskKind::Start);
    assert_eq!(model.state.vms[&vm].runs_on(), Some(NodeId(3)));
    assert_eq!(model.state.unmet_needs().len(), 2);

    let add = HardwareChange::AddNic("bridge=br0,trunk=20".parse().unwrap());
    assert_refused(change(&mut model, vm, vec![add]), "stop the VM first");
}

#[test]
fn no_trunk_bypasses_the_firewall_rules_of_a_network() {
    let mut model = cluster(&[&[TRUNK, TRUNK_NICS]]);
    let rules = vec!["in,drop".parse().unwrap()];
    let network = |name: &str, vlan, firewall| {
        let network = Network { bridge: "br0".into(), vlan, overlay: None, firewall };
        Change::Catalog(CatalogChange::CreateNetwork { name: name.into(), network })
    };
    assert_eq!(model.apply(network("office", 20, rules.clone())), Outcome::Done);
    let (_, wide) = creation(&model, with_nic("wide", "bridge=br0,trunk=all"));
    assert_refused(model.apply(wide), "rules of network office");
    // The rules of the NIC's own network apply to all its frames.
    let (_, member) = creation(&model, with_nic("member", "bridge=br0,vlan=20,trunk=20-29"));
    assert_eq!(model.apply(member), Outcome::Done);

    assert_refused(model.apply(network("lab", 21, rules.clone())), "of VM member");
    assert_eq!(model.apply(network("lab", 21, Vec::new())), Outcome::Done);
    let set = Change::Catalog(CatalogChange::SetFirewall { name: "lab".into(), rules });
    assert_refused(model.apply(set), "of VM member");
}
