//! Sends each node the networks and firewall rules that it should have: when they change, and periodically, which
//! repairs whatever a node has lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::network::Overlay;
use bellwether_core::vm::profile::Attachment;
use bellwether_core::{Node, State, Vm, all_nics};
use bellwether_proto::v1;
use bellwether_proto::v1::host_networks_client::HostNetworksClient;
use bellwether_raft::StateView;
use bellwether_types::capability::NETWORKS;
use bellwether_types::{BootId, NodeId};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::cache::{Computed, Freshness, LogPosition};
use crate::base::agents::within;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::jobs::BackgroundJobs;
use crate::base::links::Use;
use crate::base::pace::Changes;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How many lease periods pass between two checks of a node's networks. With the default lease, that is 30 s. Checks
/// are this rare because each runs about ten programs.
const REPAIR_LEASES: u32 = 10;
const TIMEOUT: Duration = Duration::from_secs(10);
/// A VXLAN network identifier has 24 bits, and 0 is avoided.
const VNI_COUNT: u32 = (1 << 24) - 1;

/// The desired network configuration of all nodes. It is empty if the cluster manages no network and filters no NIC.
#[derive(PartialEq, Default)]
pub struct Desired {
    pub overlays: Vec<(v1::Overlay, Overlay)>,
    pub filters: Vec<v1::NicFilter>,
    pub nodes: BTreeMap<NodeId, String>,
    pub controllers: Vec<String>,
}

/// The configuration that a node last accepted.
struct Sent {
    desired: Arc<Desired>,
    boot: Option<BootId>,
    at: Instant,
    status: v1::NetworkStatus,
}

/// Avoids computing and sending the same configuration twice, as in a failover of many VMs.
#[derive(Default)]
pub struct NetworkCache {
    computed: Mutex<Computed>,
    /// The configuration last sent to each node. A node's entry is locked during a call to that node.
    sent: Mutex<BTreeMap<NodeId, Arc<tokio::sync::Mutex<Option<Sent>>>>>,
}

impl NetworkCache {
    /// The configuration, with the term and the index of the log entry that it is based on.
    fn desired(&self, view: &StateView, freshness: Freshness) -> (Arc<Desired>, LogPosition) {
        let at = match view.last_applied {
            Some(last) => LogPosition { term: last.term, index: last.index },
            None => LogPosition::default(),
        };
        let mut computed = self.computed.lock();
        computed.refresh(&view.state, at, freshness);
        (Arc::clone(&computed.desired), computed.at)
    }

    /// Recomputes the configuration, and returns whether the nodes have anything to set up.
    fn refresh(&self, view: &StateView) -> bool {
        !self.desired(view, Freshness::Current).0.nodes.is_empty()
    }

    /// Forces the next [`configure`] of each node to call that node.
    pub fn forget_sent(&self) {
        self.sent.lock().clear();
    }
}

pub async fn reconcile_networks(controller: Arc<Controller>) {
    controller.part::<NetworkCache>().forget_sent();
    let mut jobs = BackgroundJobs::default();
    let mut changes = Changes::of(&controller);
    loop {
        let nodes: Vec<NodeId> = managers(&controller.state()).map(|node| node.id).collect();
        let is_in_use =
            !nodes.is_empty() && controller.part::<NetworkCache>().refresh(&controller.raft.view());
        jobs.run(nodes, |node| {
            let controller = Arc::clone(&controller);
            async move {
                if !configure(&controller, node, Freshness::Cached).await.problem.is_empty() {
                    // Asking a busy node again at once would keep it busy.
                    tokio::time::sleep(lease(&controller)).await;
                }
            }
        });
        // If no networks are in use, this loop needs to run again only after a state change or a failed call to a node.
        let limit = if is_in_use { Duration::ZERO } else { lease(&controller) };
        changes.wait(limit, POLL_INTERVAL).await;
    }
}

fn lease(controller: &Controller) -> Duration {
    Duration::from_millis(controller.timing.lease_ms)
}

impl Sent {
    fn is_current(&self, node: &Node, desired: &Arc<Desired>, lease: Duration) -> bool {
        let leases = if self.status.problem.is_empty() { REPAIR_LEASES } else { 1 };
        let is_fresh = desired.nodes.is_empty() || self.at.elapsed() < lease * leases;
        is_fresh && self.boot == node.boot_id && Arc::ptr_eq(&self.desired, desired)
    }
}

/// The online nodes that manage networks.
pub fn managers(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes.values().filter(|node| node.is_online() && node.capabilities.contains(NETWORKS))
}

/// Sends a node its network configuration, unless the node already has that version. Returns the node's status.
async fn configure(controller: &Controller, id: NodeId, freshness: Freshness) -> v1::NetworkStatus {
    let status = send(controller, id, freshness).await.unwrap_or_else(|error| v1::NetworkStatus {
        problem: format!("cannot configure its networks: {}", error.message()),
        unfiltered: true,
        ..Default::default()
    });
    let before = controller.inventory.lock().networks.insert(id, status.clone());
    if !status.problem.is_empty() && before.is_none_or(|it| it.problem != status.problem) {
        tracing::warn!(
            node_id = id.0,
            problem = status.problem,
            "a node's networks are incomplete"
        );
    }
    status
}

async fn send(
    controller: &Controller,
    id: NodeId,
    freshness: Freshness,
) -> Result<v1::NetworkStatus, Error> {
    let turn = Arc::clone(controller.part::<NetworkCache>().sent.lock().entry(id).or_default());
    let mut sent = turn.lock().await;
    let (channel, config, desired, boot) = {
        let view = controller.raft.view();
        let node =
            view.state.nodes.get(&id).ok_or_else(|| Error::not_found("the node was removed"))?;
        let (desired, LogPosition { term, index }) =
            controller.part::<NetworkCache>().desired(&view, freshness);
        if let Some(sent) =
            sent.as_ref().filter(|sent| sent.is_current(node, &desired, lease(controller)))
        {
            return Ok(sent.status.clone());
        }
        let channel = controller.links.host(node, Use::Commands).map_err(Error::unavailable)?;
        (
            channel,
            v1::NetworkConfig { term, index, ..desired.for_node(node) },
            desired,
            node.boot_id,
        )
    };
    *sent = None;
    let status = HostNetworksClient::new(channel)
        .configure_networks(within(TIMEOUT, config))
        .await?
        .into_inner();
    *sent = Some(Sent { desired, boot, at: Instant::now(), status: status.clone() });
    Ok(status)
}

/// Configures all nodes now. A failure is recorded in the node's network status, and retried later.
pub async fn configure_all(controller: &Controller) {
    let nodes: Vec<NodeId> = managers(&controller.state()).map(|node| node.id).collect();
    controller.part::<NetworkCache>().refresh(&controller.raft.view());
    let all = nodes.into_iter().map(|node| configure(controller, node, Freshness::Cached));
    futures::future::join_all(all).await;
}

/// The node would run a VM without the VM's firewall rules.
#[derive(Debug, thiserror::Error)]
#[error("cannot apply the VM's firewall rules: {problem}")]
pub struct Unfiltered {
    /// The problem that the node has reported.
    problem: String,
}

/// Sets a node up for a VM that is about to get NICs there. Fails if the VM would run without its firewall.
pub async fn prepare_for(controller: &Controller, node: NodeId, vm: &Vm) -> Result<(), Unfiltered> {
    if !controller.state().needs_networks(vm) {
        return Ok(());
    }
    let status = configure(controller, node, Freshness::For(vm.id, node)).await;
    check_filtered(&controller.state(), vm, &status)
}

/// Like [`prepare_for`], for a VM's standby. The outer error means that the node has not replied.
pub async fn confirm_for(
    controller: &Controller,
    node: NodeId,
    vm: &Vm,
) -> Result<Result<(), Unfiltered>, Error> {
    if filters(&controller.state(), vm).is_empty() {
        return Ok(Ok(()));
    }
    let status = send(controller, node, Freshness::For(vm.id, node)).await?;
    Ok(check_filtered(&controller.state(), vm, &status))
}

/// Checks whether a node could set up a VM's networks ([`prepare_for`]), judging by the node's last reported status.
pub fn check_last_status(
    controller: &Controller,
    state: &State,
    node: NodeId,
    vm: &Vm,
) -> Result<(), Unfiltered> {
    let known = controller.inventory.lock();
    let Some(status) = known.networks.get(&node) else { return Ok(()) };
    check_filtered(state, vm, status)
}

fn check_filtered(state: &State, vm: &Vm, status: &v1::NetworkStatus) -> Result<(), Unfiltered> {
    if status.unfiltered && !filters(state, vm).is_empty() {
        return Err(Unfiltered { problem: status.problem.clone() });
    }
    Ok(())
}

impl Desired {
    pub fn of(state: &State, filters: Vec<v1::NicFilter>) -> Self {
        let networks = state.catalog.networks.iter();
        let overlays = networks.filter_map(|(name, it)| Some((name, it.overlay.as_ref()?)));
        let overlays: Vec<_> =
            overlays.map(|(name, it)| (overlay(state, name, it), it.clone())).collect();
        if overlays.is_empty() && filters.is_empty() {
            return Self::default();
        }
        let nodes = state.nodes.values().map(|node| (node.id, node.address.clone())).collect();
        let controllers = state.controllers.values().map(|it| it.address.clone()).collect();
        Self { overlays, filters, nodes, controllers }
    }

    fn for_node(&self, node: &Node) -> v1::NetworkConfig {
        let own = |(shared, overlay): &(v1::Overlay, Overlay)| {
            let is_gateway = overlay.gateway == Some(node.id);
            let node_address =
                overlay.node_address(node.id).map(|it| it.to_string()).unwrap_or_default();
            let hosts = if is_gateway { shared.hosts.clone() } else { Vec::new() };
            v1::Overlay { is_gateway, node_address, hosts, ..shared.clone() }
        };
        let others = self.nodes.iter().filter(|(id, _)| **id != node.id);
        v1::NetworkConfig {
            address: node.address.clone(),
            peers: others.map(|(_, address)| address.clone()).collect(),
            overlays: self.overlays.iter().map(own).collect(),
            filters: self.filters.clone(),
            protected: self.nodes.values().chain(&self.controllers).cloned().collect(),
            ..Default::default()
        }
    }
}

/// A VM's NICs on one network.
pub fn attachments<'a>(vm: &'a Vm, network: &'a str) -> impl Iterator<Item = &'a Attachment> {
    vm.profile.attachments.iter().filter(move |attachment| attachment.network == network)
}

/// The part of an overlay's configuration that is the same on every node.
fn overlay(state: &State, name: &str, overlay: &Overlay) -> v1::Overlay {
    let mut hosts = Vec::new();
    for vm in state.vms.values() {
        let leases = attachments(vm, name).filter_map(|it| Some((it.mac, it.address?)));
        hosts.extend(leases.enumerate().map(|(index, (mac, address))| v1::DhcpHost {
            mac: mac.to_string(),
            address: address.to_string(),
            name: if index == 0 { vm.spec.name.clone() } else { String::new() },
        }));
    }
    let forwards = overlay.forwards.iter().filter_map(|forward| {
        let address = attachments(state.vms.get(&forward.vm)?, name).find_map(|it| it.address)?;
        Some(v1::Forward {
            protocol: forward.protocol().into(),
            port: forward.port.into(),
            address: address.to_string(),
            to_port: forward.to_port.into(),
        })
    });
    // Offset the VXLAN identifiers by the cluster's ID, so that two clusters on one LAN are unlikely to use the same
    // one.
    let offset = state.cluster.as_ref().map_or(0, |it| it.id.uuid().as_u128() as u32 % VNI_COUNT);
    v1::Overlay {
        name: name.to_owned(),
        id: overlay.id,
        vni: (offset + overlay.id % VNI_COUNT) % VNI_COUNT + 1,
        nat: overlay.nat,
        subnet: overlay.subnet.to_string(),
        gateway_address: overlay.gateway_address().to_string(),
        mtu: overlay.mtu,
        hosts,
        forwards: forwards.collect(),
        ..Default::default()
    }
}

/// The packet filters of a VM's NICs. NICs without a filter are left out.
pub fn filters(state: &State, vm: &Vm) -> Vec<v1::NicFilter> {
    if !vm.profile.uses_networks() {
        return Vec::new();
    }
    let quarantine = vm.profile.quarantine.as_ref();
    let filter = |mac| {
        let network = vm.profile.attachment(mac).and_then(|it| state.network(&it.network).ok());
        let rules =
            vm.profile.firewall(mac).iter().chain(network.into_iter().flat_map(|it| &it.firewall));
        let (mut filtered_subnet, mut sources) = (String::new(), Vec::new());
        if let Some(allowed) = state.allowed_sources(vm, mac) {
            filtered_subnet = allowed.subnet.to_string();
            sources.extend(allowed.lease.map(|address| address.to_string()));
            sources.extend(allowed.exceptions.iter().map(ToString::to_string));
        }
        v1::NicFilter {
            mac: mac.to_string(),
            filtered_subnet,
            sources,
            rules: rules.map(ToString::to_string).collect(),
            quarantined: quarantine.is_some(),
            allow: quarantine.iter().flat_map(|it| &it.allow).map(ToString::to_string).collect(),
        }
    };
    let macs = BTreeMap::from_iter(all_nics(vm)).into_keys();
    let restricts = |it: &v1::NicFilter| {
        it.quarantined || !it.rules.is_empty() || !it.filtered_subnet.is_empty()
    };
    macs.map(filter).filter(restricts).collect()
}
