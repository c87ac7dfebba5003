//! Named networks: their addresses, and where their gateways run.
//!
//! A NIC is on a network if it has the network's bridge and VLAN, so a VM's specification names no network. The
//! cluster assigns each NIC on a `nat` or `isolated` network a fixed address, which any gateway then serves by DHCP.
//!
//! ```text
//!   subnet:  .0 | .1 gateway | range: VMs, from the bottom | nodes, from the top | broadcast
//! ```

pub mod address_filter;
pub(crate) mod apply;
pub mod containment;
mod trunks;

use core::net::Ipv4Addr;

use bellwether_types::capability::NETWORKS;
use bellwether_types::network::{Cidr, FirewallRule};
use bellwether_types::vm::NicSpec;
use bellwether_types::{NodeId, VmId};

use self::address_filter::AddressException;
use crate::command::{Change, Rejection};
use crate::state::{Liveness, Node, State, Vm};
use crate::storage::catalog::CatalogChange;

/// How long a gateway's node must be unreachable before the gateway moves to another node. Moving it breaks the
/// connections that pass through it, so this is longer than the wait for a failover.
const GATEWAY_GRACE_MS: u64 = 5_000;
/// The most addresses at the top of a subnet that are kept for nodes.
const NODE_ADDRESSES_MAX: u32 = 32;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Network {
    /// The name of the bridge. For a network with an overlay, `apply` chooses it.
    pub bridge: String,
    pub vlan: u16,
    /// `None` for an existing bridge.
    pub overlay: Option<Overlay>,
    pub firewall: Vec<FirewallRule>,
}

impl Network {
    pub fn has(&self, nic: &NicSpec) -> bool {
        nic.bridge == self.bridge && nic.options.vlan == self.vlan
    }

    pub fn kind(&self) -> &'static str {
        match &self.overlay {
            None => "bridge",
            Some(overlay) if overlay.nat => "nat",
            Some(_) => "isolated",
        }
    }
}

/// A VXLAN network between the nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Overlay {
    pub id: u32,
    pub nat: bool,
    pub subnet: Cidr,
    /// The range of addresses for VMs.
    pub first: Ipv4Addr,
    pub last: Ipv4Addr,
    pub mtu: u32,
    pub gateway: Option<NodeId>,
    /// The addresses from which nodes reach the VMs of a `nat` network.
    pub nodes: Vec<(NodeId, Ipv4Addr)>,
    pub forwards: Vec<PortForward>,
    /// Whether NICs may send only from their own addresses; see [`address_filter`].
    pub filters_addresses: bool,
    pub address_exceptions: Vec<AddressException>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PortForward {
    pub is_udp: bool,
    pub port: u16,
    pub vm: VmId,
    pub to_port: u16,
}

impl PortForward {
    pub const fn protocol(&self) -> &'static str {
        if self.is_udp { "udp" } else { "tcp" }
    }
}

impl Overlay {
    /// Checks the addresses and the MTU. Without a range, VMs get all addresses that are not reserved for nodes.
    pub fn new(
        nat: bool,
        subnet: Cidr,
        range: Option<(Ipv4Addr, Ipv4Addr)>,
        mtu: u32,
    ) -> Result<Self, Rejection> {
        let is_usable = |(base, _): &(Ipv4Addr, Ipv4Addr)| {
            let is_special = base.is_loopback() || base.is_link_local() || base.octets()[0] >= 224;
            let is_base = subnet.address() == *base && base.octets()[0] != 0;
            is_base && !is_special && (16..=29).contains(&subnet.prefix())
        };
        let (base, top) = subnet.ipv4_bounds().filter(is_usable).ok_or_else(|| {
            Rejection::invalid(format!(
                "{subnet} is not a usable subnet; give an IPv4 network from /16 to /29, such as 10.88.0.0/24"
            ))
        })?;
        let (base, top) = (base.to_bits(), top.to_bits());
        let for_nodes = if nat { (top - base).div_ceil(2).min(NODE_ADDRESSES_MAX) - 1 } else { 0 };
        let lowest = Ipv4Addr::from(base + 2);
        let highest = Ipv4Addr::from(top - 1);
        let (first, last) = range.unwrap_or((lowest, (top - 1 - for_nodes).into()));
        if first < lowest || last < first || highest < last {
            return Err(Rejection::invalid(format!(
                "the range {first}-{last} does not fit {subnet}; give addresses from {lowest} to {highest}"
            )));
        }
        if !(1280..=9000).contains(&mtu) {
            return Err(Rejection::invalid(format!("the MTU is {mtu}; give 1280 to 9000")));
        }
        Ok(Self {
            id: 0,
            nat,
            subnet,
            first,
            last,
            mtu,
            gateway: None,
            nodes: Vec::new(),
            forwards: Vec::new(),
            filters_addresses: false,
            address_exceptions: Vec::new(),
        })
    }

    fn bounds(&self) -> (u32, u32) {
        let (base, top) = self.subnet.ipv4_bounds().unwrap_or((self.first, self.last));
        (base.to_bits(), top.to_bits())
    }

    /// Whether the address is in the range for VMs.
    pub fn is_for_vms(&self, address: Ipv4Addr) -> bool {
        (self.first..=self.last).contains(&address)
    }

    pub fn gateway_address(&self) -> Ipv4Addr {
        (self.bounds().0 + 1).into()
    }

    pub fn node_address(&self, node: NodeId) -> Option<Ipv4Addr> {
        self.nodes.iter().find(|(id, _)| *id == node).map(|(_, address)| *address)
    }

    /// Gives each node an address outside the VMs' range, until those addresses run out.
    pub(crate) fn assign_nodes(&mut self, nodes: &[NodeId]) {
        self.nodes.retain(|(id, _)| nodes.contains(id));
        self.gateway = self.gateway.filter(|id| nodes.contains(id));
        let ((base, top), used) = (self.bounds(), self.nodes.clone());
        let free = (base + 2..top).rev().map(Ipv4Addr::from).filter(|address| {
            !(self.first..=self.last).contains(address) && used.iter().all(|it| it.1 != *address)
        });
        let new = nodes.iter().copied().filter(|id| self.nat && self.node_address(*id).is_none());
        let assigned: Vec<_> = new.zip(free).collect();
        self.nodes.extend(assigned);
    }
}

impl State {
    /// Whether the VM may run only on a node that manages networks. A `bridge` network without firewall rules does not
    /// require that.
    pub fn needs_networks(&self, vm: &Vm) -> bool {
        let mut networks =
            vm.profile.attachments.iter().filter_map(|it| self.catalog.networks.get(&it.network));
        networks.any(|it| it.overlay.is_some() || !it.firewall.is_empty())
            || !vm.profile.firewalls.is_empty()
            || vm.profile.quarantine.is_some()
    }

    pub fn network(&self, name: &str) -> Result<&Network, Rejection> {
        self.catalog.networks.get(name).ok_or_else(|| no_network(name))
    }
}

pub fn no_network(name: &str) -> Rejection {
    Rejection::not_found(format!("there is no network `{name}`; see `bell network list`"))
}

/// The commands that give a gateway to each network that has none, or whose gateway is lost or being drained.
pub fn gateway_moves(state: &State, now: u64) -> Vec<Change> {
    let overlays = || {
        state.catalog.networks.iter().filter_map(|(name, it)| Some((name, it.overlay.as_ref()?)))
    };
    let can_serve = |node: &Node| node.is_online() && node.capabilities.contains(NETWORKS);
    let load = |node: &Node| overlays().filter(|(_, it)| it.gateway == Some(node.id)).count();
    let needs_move = |from: &Node, to: &Node| match from.liveness {
        Liveness::Unknown { since } => now.abs_diff(since) >= GATEWAY_GRACE_MS,
        _ => !can_serve(from) || (from.cordoned && !to.cordoned),
    };
    let mut changes = Vec::new();
    for (name, overlay) in overlays() {
        let candidates = state.nodes.values().filter(|node| can_serve(node));
        let Some(to) = candidates.min_by_key(|node| (node.cordoned, load(node), node.id)) else {
            continue;
        };
        let from = overlay.gateway.and_then(|id| state.nodes.get(&id));
        if from.is_none_or(|from| needs_move(from, to)) {
            let change = CatalogChange::SetGateway { name: name.clone(), node: to.id };
            changes.push(Change::Catalog(change));
        }
    }
    changes
}
