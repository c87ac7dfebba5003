//! NICs, networks and their firewall rules.

use anyhow::Result;
use bellwether_proto::v1;
use bellwether_proto::v1::networks_client::NetworksClient;
use serde_json::json;

use super::{Need, Operation};
use crate::choice::Choose;
use crate::compare::same;
use crate::driver::{Scope, Soak};
use crate::model::{Nic, Vm};
use crate::release::{V0_3, V0_4};

const SCOPE: Scope = Scope::Vms;
const NICS_MAX: usize = 2;

pub const OPERATIONS: &[Operation] = &[
    operation!("vm nic add", 2, add, Need::Bridge),
    operation!("vm nic remove", 3, remove, Need::Bridge),
    operation!("vm nic link", 2, link, Need::Bridge),
    operation!("vm nic set", 2, set, Need::Bridge),
    operation!("vm nic set --keep", 2, set_and_keep, Need::Release(V0_4), Need::Bridge),
    operation!("vm firewall --rule", 2, set_rules, Need::Bridge),
    operation!("vm firewall --clear", 6, clear_rules, Need::Bridge),
    operation!("network create with rules", 1, create_network_with_rules, Need::Release(V0_3)),
    operation!("an address filter", 1, refuse_address_filter, Need::Release(V0_4), Need::Bridge),
];

/// A VM, and the index of one of its NICs.
fn nic(soak: &mut Soak, fits: impl Fn(&Vm) -> bool) -> Result<(Vm, usize)> {
    let vm = soak.vm(|vm| !vm.nics.is_empty() && fits(vm))?;
    let index = soak.rng.one_of(0..vm.nics.len())?;
    Ok((vm, index))
}

async fn add(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.takes_devices() && vm.nics.len() < NICS_MAX)?;
    let [_, a, b, c] = soak.model.new_key().to_be_bytes();
    let mac = format!("02:00:5e:{a:02x}:{b:02x}:{c:02x}");
    let line = format!("vm nic add {} network=lan,mac={mac}", vm.name);
    soak.step(vm.site, line).changes_vm(&vm, |vm| vm.nics.push(Nic::new(Some(mac)))).await
}

async fn remove(soak: &mut Soak) -> Result<()> {
    let (vm, index) = nic(soak, Vm::takes_devices)?;
    let line = format!("vm nic remove {} {}", vm.name, vm.nics[index].mac());
    soak.step(vm.site, line).changes_vm(&vm, |vm| drop(vm.nics.remove(index))).await
}

async fn link(soak: &mut Soak) -> Result<()> {
    let (vm, index) = nic(soak, Vm::is_running_or_stopped)?;
    let state = soak.rng.one_of(["up", "down"])?;
    let line = format!("vm nic link {} {} {state}", vm.name, vm.nics[index].mac());
    soak.step(vm.site, line).changes_vm(&vm, |vm| vm.nics[index].set("link", json!(state))).await
}

async fn set(soak: &mut Soak) -> Result<()> {
    let (vm, index) = nic(soak, Vm::is_stopped)?;
    let mbit_s = soak.rng.one_of([100, 200])?;
    let mac = vm.nics[index].mac();
    let limit = if soak.release >= V0_3 && !soak.rng.one_in(3) {
        format!("bandwidth={mbit_s}Mbit")
    } else {
        format!("mbit-s={mbit_s}")
    };
    let line = format!("vm nic set {} mac={mac},network=lan,{limit}", vm.name);
    soak.step(vm.site, line).changes_vm(&vm, |vm| vm.nics[index].set("mbit_s", json!(mbit_s))).await
}

/// Gives either the network or the bandwidth. The other must stay.
async fn set_and_keep(soak: &mut Soak) -> Result<()> {
    let (vm, index) = nic(soak, Vm::is_stopped)?;
    let command = format!("vm nic set {} --keep mac={}", vm.name, vm.nics[index].mac());
    if soak.rng.one_in(2) {
        return soak
            .step(vm.site, format!("{command},network=lan,trunk=none"))
            .changes_nothing()
            .await;
    }
    let mbit_s = soak.rng.one_of([300, 400])?;
    let line = format!("{command},bandwidth={mbit_s}Mbit");
    soak.step(vm.site, line).changes_vm(&vm, |vm| vm.nics[index].set("mbit_s", json!(mbit_s))).await
}

async fn set_rules(soak: &mut Soak) -> Result<()> {
    let (vm, index) = nic(soak, Vm::is_stopped)?;
    let rule = format!("in,drop,tcp,port={}", soak.rng.one_of([22, 80])?);
    let line = format!("vm firewall {} --mac {} --rule {rule}", vm.name, vm.nics[index].mac());
    soak.step(vm.site, line)
        .changes_vm(&vm, |vm| vm.nics[index].set("firewall", json!([rule])))
        .await
}

async fn clear_rules(soak: &mut Soak) -> Result<()> {
    let vm = soak.vm(|vm| vm.nics.iter().any(Nic::has_rules))?;
    let effect = |vm: &mut Vm| vm.nics.iter_mut().for_each(|nic| nic.set("firewall", json!([])));
    soak.step(vm.site, format!("vm firewall {} --clear", vm.name)).changes_vm(&vm, effect).await
}

/// Creates a network and its firewall rules in one request, and deletes it. This uses gRPC, because `bell` sets the
/// rules in a second request.
async fn create_network_with_rules(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    let rule = format!("in,drop,tcp,port={}", soak.rng.one_of([22, 80])?);
    let request = v1::CreateNetworkRequest {
        name: "guarded".into(),
        kind: "bridge".into(),
        bridge: "br-guarded".into(),
        firewall: vec![rule.clone()],
        ..Default::default()
    };
    let create = |channel| {
        let request = request.clone();
        async move { NetworksClient::new(channel).create_network(request).await }
    };
    soak.log(site, &format!("CreateNetwork guarded with the rule {rule}"));
    soak.leader(site).await?;
    // A rotation of the CA may have replaced the administrator's certificate.
    soak.cluster(site).reconnect()?;
    soak.pair.cluster(site).admin().ask_over(create).await?;
    let shown = soak.command(site, "network show guarded").await?;
    same("the network's rules", &json!([rule]), &shown["firewall"])?;
    soak.command(site, "network delete guarded --yes").await?;
    soak.verify(site, SCOPE).await
}

/// These agents manage no networks, so nothing could enforce an address filter. No network may claim to have one.
async fn refuse_address_filter(soak: &mut Soak) -> Result<()> {
    let site = soak.site();
    soak.refused(site, "network create filtered --kind isolated --filter-addresses").await?;
    soak.refused(site, "network filter-addresses lan on").await?;
    soak.refused(site, "network show filtered").await?;
    let shown = soak.query(site, "network show lan").await?;
    same("the address filter", &json!(false), &shown["filter_addresses"])
}
