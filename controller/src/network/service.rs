//! Named networks, port forwards, firewall rules and quarantine. Each change is applied on the nodes before the reply.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::str::FromStr;
use std::sync::Arc;

use bellwether_core::network::address_filter::AddressException;
use bellwether_core::network::{Network, Overlay, PortForward, gateway_moves, no_network};
use bellwether_core::storage::catalog::CatalogChange;
use bellwether_core::vm::profile::{ProfileChange, Quarantine};
use bellwether_core::{Node, Place, State, Vm, version};
use bellwether_proto::v1;
use bellwether_types::capability::{ADDRESS_FILTER, NETWORKS};
use bellwether_types::network::{Cidr, RULES_MAX, is_overlay_bridge};
use bellwether_types::text::excerpt;
use bellwether_types::vm::{NicOptions, NicSpec};
use bellwether_types::{Mac, NodeId};

use super::nodes::{NetworkCache, attachments, configure_all, managers};
use crate::base::commit::{change_profile, commit, refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::{Error, in_field};
use crate::base::files;
use crate::scope::listing::{PAGES, run_listing, scan};
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};

/// VXLAN adds 50 bytes over IPv4, and 70 over IPv6.
const VXLAN_BYTES: [u32; 2] = [50, 70];
const ETHERNET_MTU: u32 = 1_500;
const JUMBO_MTU: u32 = 9_000;

/// The NICs of the VMs that the caller sees, by network.
type Members = BTreeMap<String, Vec<v1::NetworkMember>>;

pub async fn list_networks(
    controller: &Arc<Controller>,
    requester: &Requester,
    v1::ListNetworksRequest { name }: v1::ListNetworksRequest,
) -> Result<v1::ListNetworksReply, Error> {
    let members = network_members(controller, &requester.scope).await?;
    let state = controller.state();
    let all = state.catalog.networks.keys().filter(|it| requester.scope.sees_network(&state, it));
    let names = if name.is_empty() { all.collect() } else { vec![&name] };
    let networks = names
        .into_iter()
        .map(|name| describe_network(controller, &requester.scope, &state, name, &members));
    Ok(v1::ListNetworksReply { networks: networks.collect::<Result<_, _>>()? })
}

async fn network_by_name(
    controller: &Arc<Controller>,
    scope: &Scope,
    name: &str,
) -> Result<v1::Network, Error> {
    let members = network_members(controller, scope).await?;
    describe_network(controller, scope, &controller.state(), name, &members)
}

async fn network_members(controller: &Arc<Controller>, scope: &Scope) -> Result<Members, Error> {
    run_listing(controller, scope, &PAGES, |controller, scope| {
        let mut members = Members::new();
        scan(controller, scope, |_, chunk| {
            chunk.iter().for_each(|vm| add_member(&mut members, vm))
        });
        members.values_mut().for_each(|all| all.sort_by(|a, b| a.vm.cmp(&b.vm)));
        members
    })
    .await
}

/// A network as the caller sees it.
fn describe_network(
    controller: &Controller,
    scope: &Scope,
    state: &State,
    name: &str,
    members: &Members,
) -> Result<v1::Network, Error> {
    let network = match state.catalog.networks.get(name) {
        Some(network) if scope.sees_network(state, name) => network,
        _ => return Err(refusal(no_network(name))),
    };
    let nodes = state.compute_nodes().filter(|node| node.is_online() && scope.sees_nodes());
    let mut problems = network_problems(controller, nodes.clone());
    if network.overlay.as_ref().is_some_and(|it| it.filters_addresses) {
        for node in nodes.filter(|node| node.capabilities.contains(NETWORKS)) {
            if !node.capabilities.contains(ADDRESS_FILTER) {
                problems.push(format!("{}: it cannot filter addresses; upgrade it", node.name));
            }
        }
    }
    let overlay = network.overlay.as_ref().map(|overlay| view(scope, state, overlay));
    Ok(v1::Network {
        name: name.into(),
        kind: network.kind().into(),
        bridge: network.bridge.clone(),
        vlan: network.vlan.into(),
        firewall: network.firewall.iter().map(ToString::to_string).collect(),
        members: members.get(name).cloned().unwrap_or_default(),
        problems,
        ..overlay.unwrap_or_default()
    })
}

/// The problems that keep these nodes from applying networks and firewall rules.
fn network_problems<'a>(
    controller: &Controller,
    nodes: impl Iterator<Item = &'a Node>,
) -> Vec<String> {
    let known = controller.inventory.lock();
    let problem = |node: &Node| {
        let problem = match (node.is_online(), node.capabilities.contains(NETWORKS)) {
            (false, _) => "it is unreachable",
            (true, false) => {
                "it cannot manage networks; upgrade it, install nftables and dnsmasq-base, and restart its agent"
            }
            (true, true) => known.networks.get(&node.id).map_or("", |status| &status.problem),
        };
        if problem.is_empty() { None } else { Some(format!("{}: {problem}", node.name)) }
    };
    nodes.filter_map(problem).collect()
}

async fn change_network(controller: &Controller, change: CatalogChange) -> Result<(), Error> {
    files::change(controller, change).await?;
    let moves = gateway_moves(&controller.state(), controller.clock.now_ms());
    for change in moves {
        commit(controller, change).await?;
    }
    configure_all(controller).await;
    Ok(())
}

pub async fn create_network(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::CreateNetworkRequest,
) -> Result<v1::Network, Error> {
    require_catalog(controller)?;
    // Below this cluster version, a follower refuses to forward a request with firewall rules
    // (`forward/older_leader.rs`). The leader refuses it too, so that the answer does not depend on which
    // controller the client calls.
    if !request.firewall.is_empty() {
        let support = controller.support(None);
        version::require(&controller.state(), &support, version::INITIAL_FIREWALL)
            .map_err(refusal)?;
    }
    if request.firewall.len() > RULES_MAX {
        let text = format!("a network can have at most {RULES_MAX} firewall rules; give fewer");
        return Err(Error::invalid(text));
    }
    let firewall = parse_all(&request.firewall)?;
    let network = if is_overlay(&request)? {
        let overlay = Some(new_overlay(controller, &request).await?);
        Network { bridge: String::new(), vlan: 0, overlay, firewall }
    } else {
        Network { firewall, ..bridged(&request)? }
    };
    change_network(
        controller,
        CatalogChange::CreateNetwork { name: request.name.clone(), network },
    )
    .await?;
    network_by_name(controller, &requester.scope, &request.name).await
}

/// Asks the nodes for their routes and MTUs, and chooses a subnet and an MTU for the overlay network that fit them.
async fn new_overlay(
    controller: &Controller,
    request: &v1::CreateNetworkRequest,
) -> Result<Overlay, Error> {
    controller.part::<NetworkCache>().forget_sent();
    configure_all(controller).await;
    let state = controller.state();
    if managers(&state).next().is_none() {
        let why =
            network_problems(controller, state.nodes.values().filter(|node| node.is_online()))
                .pop()
                .unwrap_or_else(|| "no node is online".into());
        return Err(Error::refused(format!("no node can run the network: {why}")));
    }
    let known = controller.inventory.lock();
    let hosts = || managers(&state).filter_map(|node| known.networks.get(&node.id));
    let routes: Vec<Cidr> =
        hosts().flat_map(|host| &host.routes).filter_map(|it| it.parse().ok()).collect();
    let subnet = choose_subnet(&state, &request.subnet, &routes).map_err(in_field("subnet"))?;
    let link =
        hosts().map(|host| if host.link_mtu == 0 { ETHERNET_MTU } else { host.link_mtu }).min();
    let is_ipv6 = state.nodes.values().any(|node| node.address.contains(':'));
    let largest = link
        .unwrap_or(ETHERNET_MTU)
        .min(JUMBO_MTU)
        .saturating_sub(VXLAN_BYTES[usize::from(is_ipv6)]);
    if request.mtu > largest {
        let text =
            format!("the links between the nodes carry an MTU of at most {largest} with VXLAN");
        return Err(Error::invalid(text).with_field("mtu"));
    }
    let mtu = if request.mtu == 0 { largest } else { request.mtu };
    let overlay = Overlay::new(
        request.kind == "nat",
        subnet,
        range(&request.range).map_err(in_field("range"))?,
        mtu,
    );
    Ok(Overlay { filters_addresses: request.filter_addresses, ..overlay.map_err(refusal)? })
}

pub async fn delete_network(
    controller: &Controller,
    _: &Requester,
    request: v1::NetworkRequest,
) -> Result<v1::Done, Error> {
    change_network(controller, CatalogChange::DeleteNetwork { name: request.name }).await?;
    Ok(v1::Done {})
}

pub async fn add_port_forward(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::PortForwardRequest,
) -> Result<v1::Network, Error> {
    let (name, wanted) = (request.network, request.forward.unwrap_or_default());
    let (is_udp, port) = listening(&wanted)?;
    let forward = PortForward {
        is_udp,
        port,
        vm: find_vm(controller, &requester.scope, &wanted.vm)?.id,
        to_port: to_port(wanted.to_port)?,
    };
    change_network(controller, CatalogChange::AddForward { name: name.clone(), forward }).await?;
    network_by_name(controller, &requester.scope, &name).await
}

pub async fn remove_port_forward(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::PortForwardRequest,
) -> Result<v1::Network, Error> {
    let (name, (is_udp, port)) =
        (request.network, listening(&request.forward.unwrap_or_default())?);
    change_network(controller, CatalogChange::RemoveForward { name: name.clone(), is_udp, port })
        .await?;
    network_by_name(controller, &requester.scope, &name).await
}

pub async fn set_firewall(
    controller: &Controller,
    requester: &Requester,
    request: v1::SetFirewallRequest,
) -> Result<v1::Done, Error> {
    let rules = parse_all(&request.rules).map_err(in_field("rules"))?;
    if request.vm.is_empty() {
        let name = request.network;
        change_network(controller, CatalogChange::SetFirewall { name: name.clone(), rules })
            .await?;
        return enforced(controller, |vm| {
            !request.rules.is_empty() && attachments(vm, &name).next().is_some()
        });
    }
    let mac =
        Some(&request.mac).filter(|mac| !mac.is_empty()).map(|mac| address(mac)).transpose()?;
    filter_vm(
        controller,
        &requester.scope,
        &request.vm,
        ProfileChange::SetFirewall { mac, rules },
        !request.rules.is_empty(),
    )
    .await
}

pub async fn set_address_filter(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::SetAddressFilterRequest,
) -> Result<v1::Network, Error> {
    let name = request.network;
    let mut exceptions = Vec::new();
    if request.keep_exceptions {
        let state = controller.state();
        if let Some(overlay) = &state.network(&name).map_err(refusal)?.overlay {
            exceptions.clone_from(&overlay.address_exceptions);
        }
    } else {
        for exception in &request.exceptions {
            let addresses = exception.addresses.parse::<Cidr>().map_err(Error::invalid)?;
            exceptions.push(AddressException {
                vm: find_vm(controller, &requester.scope, &exception.vm)?.id,
                addresses,
            });
        }
    }
    let is_on = request.enabled;
    change_network(
        controller,
        CatalogChange::SetAddressFilter { name: name.clone(), is_on, exceptions },
    )
    .await?;
    network_by_name(controller, &requester.scope, &name).await
}

pub async fn quarantine_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::QuarantineRequest,
    by: String,
) -> Result<v1::Done, Error> {
    let allow = parse_all(&request.allow)?;
    let quarantine = if request.release { None } else { Some(Quarantine { allow }) };
    filter_vm(
        controller,
        &requester.scope,
        &request.vm,
        ProfileChange::SetQuarantine { quarantine, by },
        !request.release,
    )
    .await
}

async fn filter_vm(
    controller: &Controller,
    scope: &Scope,
    name: &str,
    change: ProfileChange,
    restricts: bool,
) -> Result<v1::Done, Error> {
    let vm = find_vm(controller, scope, name)?;
    let name = &vm.spec.name;
    if let Some(why) = controller.state().why_away(vm.id) {
        let text = format!("cannot filter the traffic of VM {name}: {why}");
        return Err(Error::refused(text));
    }
    change_profile(controller, &vm, change).await?;
    // Check again whether the VM is moving between sites, because a switchover may have begun just before the
    // commit.
    let left = controller.state().why_away(vm.id);
    configure_all(controller).await;
    if let Some(why) = left {
        let text = format!("the change was recorded here, but may not follow VM {name}: {why}");
        return Err(Error::unknown(text));
    }
    enforced(controller, |it| restricts && it.id == vm.id)
}

/// Fails if the committed firewall rules might not be in force yet on a node that runs an affected VM, or is about
/// to run one.
fn enforced(controller: &Controller, is_affected: impl Fn(&Vm) -> bool) -> Result<v1::Done, Error> {
    let state = controller.state();
    let nodes_of = |vm: &Vm| {
        let attempt = vm.task.and_then(|task| state.tasks.get(&task)?.step.attempt());
        let runner = match &vm.place {
            Place::Runner(runner) | Place::Revoked(runner) => Some(runner.node),
            Place::Stopped | Place::Sealed { .. } => None,
        };
        let standby = vm.standby.as_ref().map(|it| it.vmm.node);
        runner.into_iter().chain(attempt.map(|attempt| attempt.node)).chain(standby)
    };
    let nodes: BTreeSet<NodeId> =
        state.vms.values().filter(|vm| is_affected(vm)).flat_map(nodes_of).collect();
    let problems = network_problems(controller, nodes.iter().filter_map(|id| state.nodes.get(id)));
    if problems.is_empty() {
        Ok(v1::Done {})
    } else {
        Err(Error::refused(format!(
            "the rules are saved, but may not be in force yet: {}",
            problems.join("; ")
        )))
    }
}

fn add_member(members: &mut Members, vm: &Vm) {
    for it in &vm.profile.attachments {
        members.entry(it.network.clone()).or_default().push(v1::NetworkMember {
            vm: vm.spec.name.clone(),
            mac: it.mac.to_string(),
            address: it.address.map(|address| address.to_string()).unwrap_or_default(),
        });
    }
}

fn view(scope: &Scope, state: &State, overlay: &Overlay) -> v1::Network {
    let gateway = if scope.sees_nodes() { overlay.gateway } else { None };
    let is_seen = |forward: &&PortForward| {
        state.vms.get(&forward.vm).is_some_and(|vm| scope.sees(&vm.profile.pool))
    };
    let forward = |forward: &PortForward| v1::PortForward {
        protocol: forward.protocol().into(),
        port: forward.port.into(),
        vm: state.vm_name(forward.vm),
        to_port: forward.to_port.into(),
    };
    let mut address_exceptions = Vec::new();
    for exception in &overlay.address_exceptions {
        if let Some(vm) = state.vms.get(&exception.vm).filter(|vm| scope.sees(&vm.profile.pool)) {
            let addresses = exception.addresses.to_string();
            address_exceptions.push(v1::AddressException { vm: vm.spec.name.clone(), addresses });
        }
    }
    v1::Network {
        filter_addresses: overlay.filters_addresses,
        address_exceptions,
        subnet: overlay.subnet.to_string(),
        gateway_address: overlay.gateway_address().to_string(),
        gateway_node: gateway.map(|node| state.node_name(node)).unwrap_or_default(),
        range: format!("{}-{}", overlay.first, overlay.last),
        mtu: overlay.mtu,
        forwards: overlay.forwards.iter().filter(is_seen).map(forward).collect(),
        ..Default::default()
    }
}

/// Whether the request is for an overlay (a `nat` or `isolated` network) rather than a `bridge` network. Fails if the
/// request has a field that belongs to another kind of network.
fn is_overlay(request: &v1::CreateNetworkRequest) -> Result<bool, Error> {
    // Ignore a bridge name that the cluster generated, because a client may send back an overlay exactly as it has read
    // it.
    let names_bridge = !request.bridge.is_empty() && !is_overlay_bridge(&request.bridge);
    let for_bridge = names_bridge || request.vlan != 0;
    let for_overlay = !request.subnet.is_empty()
        || !request.range.is_empty()
        || request.mtu != 0
        || request.filter_addresses;
    match request.kind.as_str() {
        "bridge" if !for_overlay => Ok(false),
        "nat" | "isolated" if !for_bridge => Ok(true),
        _ => Err(Error::invalid(
            "give the kind bridge with a bridge and a VLAN, or nat or isolated with a subnet, range, MTU and address filter",
        )),
    }
}

fn bridged(request: &v1::CreateNetworkRequest) -> Result<Network, Error> {
    let vlan = u16::try_from(request.vlan).unwrap_or(u16::MAX);
    let nic = NicSpec {
        options: NicOptions { vlan, ..NicOptions::default() },
        ..NicSpec::on(&request.bridge)
    };
    nic.check().map_err(Error::invalid)?;
    Ok(Network { bridge: nic.bridge, vlan, ..Default::default() })
}

/// Returns the subnet in `given`, or fails if a host has a route that overlaps it. If `given` is empty, returns the
/// first free /24 of 10.88.0.0/16, 172.28.0.0/16 and 192.168.0.0/16.
fn choose_subnet(state: &State, given: &str, routes: &[Cidr]) -> Result<Cidr, Error> {
    let route_into =
        |subnet: Cidr| routes.iter().find(|route| route.prefix() >= 8 && route.overlaps(subnet));
    if !given.is_empty() {
        let subnet = given.parse().map_err(Error::invalid)?;
        return route_into(subnet).map_or(Ok(subnet), |route| {
            Err(Error::refused(format!(
                "a host has a route to {route}, which {subnet} would hide; choose another subnet"
            )))
        });
    }
    let overlays = || state.catalog.networks.values().filter_map(|it| it.overlay.as_ref());
    let is_free = |subnet: &Cidr| {
        route_into(*subnet).is_none() && !overlays().any(|it| it.subnet.overlaps(*subnet))
    };
    let blocks = ["10.88", "172.28", "192.168"].into_iter();
    let candidates =
        blocks.flat_map(|block| (0..=u8::MAX).map(move |third| format!("{block}.{third}.0/24")));
    let free = candidates.filter_map(|text| text.parse().ok()).find(is_free);
    free.ok_or_else(|| Error::refused("no free subnet was found; give one with --subnet"))
}

fn range(text: &str) -> Result<Option<(Ipv4Addr, Ipv4Addr)>, Error> {
    let parsed =
        text.split_once('-').and_then(|(first, last)| first.parse().ok().zip(last.parse().ok()));
    if parsed.is_some() || text.is_empty() {
        Ok(parsed)
    } else {
        Err(Error::invalid(format!(
            "`{}` is not a range of addresses, such as 10.88.0.10-10.88.0.99",
            excerpt(text)
        )))
    }
}

/// Parses a port forward. Returns whether it is for UDP, and the port on which the nodes listen.
fn listening(forward: &v1::PortForward) -> Result<(bool, u16), Error> {
    match forward.protocol.as_str() {
        word @ ("tcp" | "udp") => Ok((word == "udp", to_port(forward.port)?)),
        _ => Err(Error::invalid("the protocol of a port forward is tcp or udp")),
    }
}

fn to_port(number: u32) -> Result<u16, Error> {
    u16::try_from(number).map_err(|_| Error::invalid(format!("{number} is not a port number")))
}

fn parse_all<T: FromStr<Err = String>>(texts: &[String]) -> Result<Vec<T>, Error> {
    texts.iter().map(|text| text.parse().map_err(Error::invalid)).collect()
}

pub fn address(text: &str) -> Result<Mac, Error> {
    text.parse().map_err(|error: bellwether_types::MacError| Error::invalid(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overlay_may_name_only_a_bridge_of_the_cluster() {
        let nat = |bridge: &str| {
            let (kind, bridge) = ("nat".into(), bridge.into());
            is_overlay(&v1::CreateNetworkRequest { kind, bridge, ..Default::default() }).ok()
        };
        assert_eq!([nat(""), nat("bwbr7"), nat("br0")], [Some(true), Some(true), None]);
    }
}
