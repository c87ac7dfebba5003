//! The interfaces of an overlay (a `nat` or `isolated` network): its bridge, the bridge's addresses, and its VXLAN
//! port.

use std::collections::BTreeSet;
use std::net::IpAddr;

use bellwether_types::Mac;
use bellwether_types::network::{overlay_bridge, tap_prefix};
use serde::Deserialize;
use serde_json::Value;

use super::config::VXLAN_PORT;
use super::host::ensure_sysctl;
use super::program::{BRIDGE, IP};
use super::{Config, Error, Overlay};

/// The FDB entries with this MAC address list the peers to which a VXLAN port floods.
const FLOOD_MAC: &str = "00:00:00:00:00:00";

/// The host's interfaces at one moment.
pub struct Links(Vec<Link>);

/// An interface, as `ip` prints it.
#[derive(Deserialize, Default, Clone)]
#[serde(default)]
struct Link {
    ifindex: u32,
    ifname: String,
    flags: Vec<String>,
    mtu: u32,
    master: String,
    ifalias: String,
    address: String,
    linkinfo: Value,
    addr_info: Vec<Address>,
}

#[derive(Deserialize, Clone, PartialEq)]
struct Address {
    local: Option<IpAddr>,
    #[serde(default)]
    prefixlen: u8,
}

#[derive(Deserialize)]
struct ForwardingEntry {
    mac: String,
    dst: Option<IpAddr>,
}

/// The name of an overlay's VXLAN interface. It must not begin with `bw`, which is how the NIC filters recognise taps.
fn tunnel_name(id: u32) -> String {
    format!("vxbw{id}")
}

/// The MAC address of this node's bridges. It is locally administered, differs between nodes, and never equals the
/// default address of a NIC.
fn bridge_mac(node: IpAddr) -> Mac {
    let [a, b, c, d] = match node {
        IpAddr::V4(address) => address.octets(),
        IpAddr::V6(address) => {
            let mix = |hash: u32, byte: u8| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193);
            address.octets().into_iter().fold(0x811c_9dc5, mix).to_be_bytes() // FNV-1a
        }
    };
    Mac([0x06, 0x62, a, b, c, d])
}

impl Links {
    pub fn read() -> Result<Self, Error> {
        IP.query("list the interfaces", "-details address show").map(Self)
    }

    fn get(&self, name: &str) -> Option<&Link> {
        self.0.iter().find(|link| link.ifname == name)
    }

    pub fn contains(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    /// The ports of a bridge that are not taps.
    pub fn uplinks(&self, bridge: &str) -> Vec<&str> {
        let is_uplink = |link: &&Link| link.master == bridge && link.linkinfo["info_kind"] != "tun";
        self.0.iter().filter(is_uplink).map(|link| link.ifname.as_str()).collect()
    }

    pub fn remove(&self, id: u32) -> Result<(), Error> {
        let names = [tunnel_name(id), overlay_bridge(id)];
        let present = names.iter().filter(|name| self.get(name).is_some());
        let commands: Vec<_> = present.map(|name| format!("link delete {name}")).collect();
        IP.batch("remove a network's interfaces", &commands)
    }

    /// Creates or repairs an overlay's interfaces, and returns the index of its bridge.
    pub fn ensure(&self, config: &Config, overlay: &Overlay) -> Result<u32, Error> {
        let (name, mac) = (overlay.bridge(), bridge_mac(config.address));
        let bridge = match self.get(&name) {
            Some(bridge) => bridge.clone(),
            None => self.create_bridge(overlay)?,
        };
        let tunnel = self.ensure_tunnel(config, overlay)?;
        for link in [&bridge, &tunnel] {
            ensure_sysctl(&format!("ipv6/conf/{}/disable_ipv6", link.ifname), "1")?;
        }
        ensure_sysctl(&format!("ipv4/conf/{name}/arp_notify"), "1")?;
        ensure_sysctl(&format!("ipv4/conf/{name}/promote_secondaries"), "1")?;
        ensure_peers(config, &tunnel.ifname)?;

        let (mut commands, mtu) = (Vec::new(), overlay.mtu);
        if !tunnel.is_up_with(mtu) || tunnel.master != name {
            commands.push(format!("link set {} mtu {mtu} master {name} up", tunnel.ifname));
        }
        if bridge.linkinfo["info_data"]["stp_state"] != 0 {
            commands.push(format!("link set {name} type bridge stp_state 0"));
        }
        commands.extend(address_changes(&bridge, overlay));
        if !commands.is_empty() || !bridge.is_up_with(mtu) || bridge.address != mac.to_string() {
            commands.push(format!("link set {name} mtu {mtu} up"));
            // With `arp_notify`, setting the MAC address sends a gratuitous ARP for each IP address, even if the MAC
            // address is unchanged. That is how guests learn of a new gateway.
            commands.push(format!("link set {name} address {mac}"));
        }
        IP.batch("configure its bridge", &commands)?;
        Ok(bridge.ifindex)
    }

    /// Creates an overlay's bridge. If the bridge was deleted while VMs ran, their taps must be attached again. This
    /// function reattaches only the taps of earlier releases, which have no interface alias. The agent reattaches the
    /// other taps, because their alias also records their port isolation.
    fn create_bridge(&self, overlay: &Overlay) -> Result<Link, Error> {
        let name = overlay.bridge();
        let prefixes: Vec<String> = overlay.leases.iter().map(|it| tap_prefix(it.mac)).collect();
        let is_orphan = |link: &&Link| {
            let prefix = link.ifname.strip_suffix(|last: char| last.is_ascii_digit());
            link.master.is_empty()
                && link.ifalias.is_empty()
                && prefixes.iter().any(|ours| Some(ours.as_str()) == prefix)
        };
        // Disable multicast snooping. The network has no IGMP querier, so snooping would make multicast between nodes
        // unreliable.
        let mut commands =
            vec![format!("link add {name} type bridge stp_state 0 mcast_snooping 0")];
        let orphans = self.0.iter().filter(is_orphan);
        commands.extend(orphans.map(|tap| format!("link set {} master {name}", tap.ifname)));
        IP.batch("create its bridge", &commands)?;
        tracing::info!(network = overlay.name, bridge = name, "created a network's bridge");
        Link::read(&name)
    }

    fn ensure_tunnel(&self, config: &Config, overlay: &Overlay) -> Result<Link, Error> {
        let (name, vni, local) = (tunnel_name(overlay.id), overlay.vni, config.address);
        let mut commands = Vec::new();
        match self.get(&name) {
            Some(tunnel) if tunnel.is_tunnel(vni, local) => return Ok(tunnel.clone()),
            Some(_) => commands.push(format!("link delete {name}")),
            None => {}
        }
        commands.push(format!(
            "link add {name} type vxlan id {vni} local {local} dstport {VXLAN_PORT} learning"
        ));
        IP.batch("create its VXLAN port, which needs the kernel module vxlan", &commands)?;
        Link::read(&name)
    }
}

impl Link {
    fn read(name: &str) -> Result<Self, Error> {
        let [link] = IP.query("read an interface", &format!("-details address show dev {name}"))?;
        Ok(link)
    }

    fn is_up_with(&self, mtu: u16) -> bool {
        self.mtu == u32::from(mtu) && self.flags.iter().any(|flag| flag == "UP")
    }

    fn is_tunnel(&self, vni: u32, local: IpAddr) -> bool {
        let data = &self.linkinfo["info_data"];
        let address = data[if local.is_ipv4() { "local" } else { "local6" }].as_str();
        data["id"] == vni && address.and_then(|text| text.parse().ok()) == Some(local)
    }
}

/// The commands that give the bridge the wanted addresses. Order matters, because the first address of a subnet is the
/// primary one. So the first address that differs, and all after it, are removed and added again.
fn address_changes(bridge: &Link, overlay: &Overlay) -> Vec<String> {
    let prefix = overlay.subnet.prefix();
    let wanted: Vec<_> =
        overlay.addresses().into_iter().map(|it| (IpAddr::V4(it), prefix)).collect();
    let present = bridge.addr_info.iter().filter_map(|it| Some((it.local?, it.prefixlen)));
    let present: Vec<_> = present.filter(|(address, _)| address.is_ipv4()).collect();
    let kept = present.iter().zip(&wanted).take_while(|(has, wants)| has == wants).count();
    let command = |verb: &str, (address, prefix): &(IpAddr, u8)| {
        format!("address {verb} {address}/{prefix} dev {}", bridge.ifname)
    };
    let removed = present[kept..].iter().map(|address| command("delete", address));
    removed.chain(wanted[kept..].iter().map(|address| command("add", address))).collect()
}

fn ensure_peers(config: &Config, tunnel: &str) -> Result<(), Error> {
    let entries: Vec<ForwardingEntry> =
        BRIDGE.query("list its VXLAN peers", &format!("fdb show dev {tunnel}"))?;
    let floods = entries.iter().filter(|entry| entry.mac == FLOOD_MAC);
    let present: BTreeSet<IpAddr> = floods.filter_map(|entry| entry.dst).collect();
    let wanted: BTreeSet<IpAddr> = config.tunnel_peers().collect();
    let command = |verb: &str, peer| format!("fdb {verb} {FLOOD_MAC} dev {tunnel} dst {peer}");
    let added = wanted.difference(&present).map(|peer| command("append", peer));
    let removed = present.difference(&wanted).map(|peer| command("delete", peer));
    BRIDGE.batch("set its VXLAN peers", &added.chain(removed).collect::<Vec<_>>())
}
