//! The desired configuration of a node's networks.

use std::net::{IpAddr, Ipv4Addr};

use bellwether_types::Mac;
use bellwether_types::network::{Cidr, FirewallRule, Protocol, Verdict, overlay_bridge};

/// The UDP port that IANA has assigned to VXLAN.
pub(crate) const VXLAN_PORT: u16 = 4789;
/// The IPv4 and TCP headers, without options.
const TCP_HEADERS_BYTES: u16 = 40;

/// The networks and firewall rules of one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Config {
    /// This node's end of the tunnels.
    pub address: IpAddr,
    /// The other nodes.
    pub peers: Vec<IpAddr>,
    pub overlays: Vec<Overlay>,
    pub filters: Vec<NicFilter>,
    /// The addresses that guests must not reach through a gateway.
    pub protected: Vec<IpAddr>,
}

impl Config {
    pub(crate) fn is_empty(&self) -> bool {
        self.overlays.is_empty() && self.filters.is_empty()
    }

    /// The peers that a tunnel from this node's address can reach.
    pub(crate) fn tunnel_peers(&self) -> impl Iterator<Item = IpAddr> {
        let is_reachable =
            |peer: &IpAddr| peer.is_ipv4() == self.address.is_ipv4() && *peer != self.address;
        self.peers.iter().copied().filter(is_reachable)
    }
}

/// A `nat` or `isolated` network.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Overlay {
    /// The network's name, which is also its DNS domain if it is valid as one.
    pub name: String,
    pub id: u32,
    /// The VXLAN network identifier, of 24 bits.
    pub vni: u32,
    pub nat: bool,
    /// An IPv4 subnet.
    pub subnet: Cidr,
    pub gateway_address: Ipv4Addr,
    pub is_gateway: bool,
    /// The address from which this node reaches the VMs.
    pub node_address: Option<Ipv4Addr>,
    pub mtu: u16,
    pub leases: Vec<Lease>,
    pub forwards: Vec<Forward>,
}

impl Overlay {
    pub(crate) fn bridge(&self) -> String {
        overlay_bridge(self.id)
    }

    /// The addresses of the bridge. The node's own address comes first, so that the host's connections use it as their
    /// source. Those connections then survive when another node becomes the gateway.
    pub(crate) fn addresses(&self) -> Vec<Ipv4Addr> {
        self.node_address
            .into_iter()
            .chain(self.is_gateway.then_some(self.gateway_address))
            .collect()
    }

    /// The port forwards that this node can serve. It serves none unless it has an address on the network.
    pub(crate) fn served_forwards(&self) -> &[Forward] {
        if self.nat && !self.addresses().is_empty() { &self.forwards } else { &[] }
    }

    pub(crate) fn is_routed_here(&self) -> bool {
        (self.nat && self.is_gateway) || !self.served_forwards().is_empty()
    }

    /// The nftables statement that clamps the TCP MSS of a SYN to the network's MTU.
    pub(crate) fn clamp_mss(&self) -> String {
        let mss = self.mtu.saturating_sub(TCP_HEADERS_BYTES);
        format!(
            "tcp flags & syn == syn tcp option maxseg size > {mss} tcp option maxseg size set {mss}"
        )
    }
}

/// A fixed DHCP lease.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Lease {
    pub mac: Mac,
    pub address: Ipv4Addr,
    /// The VM's name, which DNS serves if it is a valid host name.
    pub name: String,
}

/// A port forward from the node to a VM.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Forward {
    /// TCP or UDP.
    pub protocol: Protocol,
    pub port: u16,
    pub address: Ipv4Addr,
    pub to_port: u16,
}

/// The firewall of one NIC.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NicFilter {
    pub mac: Mac,
    pub policy: Policy,
    /// `None` if the NIC may send from any address.
    pub sources: Option<Sources>,
}

/// The IPv4 addresses from which a NIC may send.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Sources {
    /// The subnet of the NIC's network.
    pub subnet: Cidr,
    /// An entry that is larger than `subnet` allows only its addresses outside `subnet`.
    pub allowed: Vec<Cidr>,
}

/// The traffic that a NIC may send and receive, besides ARP, neighbour discovery and DHCP.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Policy {
    /// The first rule that matches decides; other traffic is accepted.
    Rules(Vec<FirewallRule>),
    /// Only traffic to or from these addresses is allowed.
    Quarantine(Vec<Cidr>),
}

impl Policy {
    /// Whether a rule could drop a UDP or ICMP reply. Such replies can be recognised only with connection tracking.
    pub(crate) fn needs_conntrack(&self) -> bool {
        let may_drop_reply = |rule: &FirewallRule| {
            rule.verdict == Verdict::Drop && rule.protocol != Some(Protocol::Tcp)
        };
        matches!(self, Self::Rules(rules) if rules.iter().any(may_drop_reply))
    }
}
