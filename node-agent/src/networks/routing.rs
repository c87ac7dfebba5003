//! The table `inet bellwether`: filtering and address translation between the host, the outside and the overlays (`nat`
//! and `isolated` networks).
//!
//! Traffic that does not touch an overlay is left to the host's own rules, unless the host routes it only because we
//! turned forwarding on.

use super::config::VXLAN_PORT;
use super::nft::{chain, header_of, set};
use super::{Config, Forward, Overlay};

/// The destination ports that guests cannot reach through a gateway. rpcbind, NFS, iSCSI, VXLAN and NFS's mountd trust
/// the host's address, and masquerading makes guest traffic come from that address. DHCP (67) is blocked because the
/// NIC filters always let it pass, so a guest could otherwise use that port to bypass its firewall.
const BLOCKED_PORTS: [u16; 6] = [67, 111, 2049, 3260, VXLAN_PORT, 20048];
/// The link-local subnet, which guests cannot reach. Routers never forward to it, and cloud providers serve the host's
/// credentials there.
const LINK_LOCAL: &str = "169.254.0.0/16";
/// The source ports for masquerading. NFS servers take a lower source port as proof that root sent the request.
const UNPRIVILEGED_PORTS: &str = "1024-65535";

/// The rule that accepts frames that are only bridged, not routed. With br_netfilter loaded, they pass the forward
/// chain too. Such a frame has the same input and output interface, but nft cannot compare two fields of a packet. So
/// the rule adds the pair (input, input) to a set, and then looks up the pair (input, output), which is found only if
/// the two are equal.
const ACCEPT_BRIDGED: &str =
    "meta iifkind \"bridge\" update @bridged { iif . iif } iif . oif @bridged accept";
const BRIDGED_SET: &str = "  set bridged { type iface_index . iface_index; flags dynamic, timeout; timeout 1m; size 4096; }\n";

/// The contents of the nftables table; `None` if the node has no overlay. `owns_forwarding` is true if IP forwarding
/// was off on this host until we turned it on.
pub fn chains(config: &Config, owns_forwarding: bool) -> Option<String> {
    let overlays = &config.overlays;
    let bridges = set(overlays.iter().map(|it| format!("\"{}\"", it.bridge())))?;
    let subnets = set(overlays.iter().map(|it| it.subnet))?;
    let mut chains = vec![BRIDGED_SET.to_owned(), outbound(config, &bridges)];
    for overlay in overlays {
        chains.extend([to_host(overlay), from_network(overlay), to_network(overlay)]);
    }
    chains.extend([input(config, &subnets), forward(overlays, owns_forwarding)]);
    if overlays.iter().any(|overlay| overlay.nat) {
        chains.extend([port_forwards(overlays, &bridges, &subnets), source_nat(overlays)]);
    }
    Some(chains.concat())
}

/// The rule that finds a packet's overlay by its bridge, and jumps to that overlay's chain `PREFIX_ID`. `key` is the
/// nft expression for the interface to match.
fn dispatch(overlays: &[Overlay], key: &str, prefix: &str) -> String {
    let targets =
        overlays.iter().map(|it| format!("\"{}\" : goto {prefix}_{}", it.bridge(), it.id));
    set(targets).map(|targets| format!("{key} vmap {targets}")).unwrap_or_default()
}

/// The rule that drops packets whose source address is in an overlay's subnet but that did not arrive on that overlay's
/// bridge. Overlays on which this node has no address are skipped, because the host may reach a real network with the
/// same subnet through its router.
fn drop_spoofed(overlays: &[Overlay]) -> String {
    let attached = overlays.iter().filter(|overlay| !overlay.addresses().is_empty());
    let subnets = set(attached.map(|overlay| overlay.subnet));
    subnets.map(|subnets| format!("iifname != \"lo\" ip saddr {subnets} drop")).unwrap_or_default()
}

fn forward(overlays: &[Overlay], owns_forwarding: bool) -> String {
    let mut rules = vec![
        "type filter hook forward priority filter;".to_owned(),
        dispatch(overlays, "iifname", "from"),
        ACCEPT_BRIDGED.to_owned(),
        drop_spoofed(overlays),
        dispatch(overlays, "oifname", "to"),
    ];
    if owns_forwarding {
        rules.push("meta nfproto ipv4 drop".to_owned());
    }
    chain("forward", rules)
}

fn input(config: &Config, subnets: &str) -> String {
    let vnis = set(config.overlays.iter().map(|overlay| overlay.vni)).unwrap_or_default();
    // The VNI follows the 8 bytes of the UDP header and 4 bytes of flags.
    let tunnel = format!("udp dport {VXLAN_PORT} @th,96,24 {vnis}");
    let header = header_of(config.address);
    let mut rules = vec![
        "type filter hook input priority filter;".to_owned(),
        dispatch(&config.overlays, "iifname", "host"),
        // Without this rule, Linux would accept packets for the bridges' addresses on every interface.
        format!("iifname != \"lo\" ip daddr {subnets} drop"),
        drop_spoofed(&config.overlays),
    ];
    let peers = set(config.tunnel_peers());
    rules.extend(peers.map(|peers| format!("{header} saddr {peers} {tunnel} accept")));
    rules.push(format!("{tunnel} drop"));
    chain("input", rules)
}

fn to_host(Overlay { id, subnet, gateway_address, .. }: &Overlay) -> String {
    let rules = [
        "meta nfproto ipv4 udp dport 67 accept",
        &format!("ip saddr != {subnet} drop"),
        "ct state established,related accept",
        &format!("ip daddr {gateway_address} meta l4proto {{ tcp, udp }} th dport 53 accept"),
        "icmp type echo-request accept",
        "drop",
    ];
    chain(&format!("host_{id}"), rules)
}

fn from_network(overlay: &Overlay) -> String {
    // Accept frames that stay on the network's bridge. With br_netfilter loaded, they pass through this chain too,
    // although they are not routed.
    let mut rules = vec![format!("oifname \"{}\" accept", overlay.bridge())];
    if overlay.nat {
        rules.extend([overlay.clamp_mss(), format!("ip saddr {} goto outbound", overlay.subnet)]);
    }
    rules.push("drop".into());
    chain(&format!("from_{}", overlay.id), rules)
}

fn outbound(config: &Config, bridges: &str) -> String {
    let protected = set(config.protected.iter().filter(|address| address.is_ipv4()));
    let ports = set(BLOCKED_PORTS).unwrap_or_default();
    let mut rules = vec![
        format!("oifname {bridges} drop"),
        "ct state established,related accept".into(),
        // Invalid and untracked packets would leave without address translation.
        "ct state invalid,untracked drop".into(),
        format!("ip daddr {LINK_LOCAL} drop"),
        format!("meta l4proto {{ tcp, udp }} th dport {ports} drop"),
    ];
    // Match the original destination address, because the host's own rules may have translated it.
    rules.extend(protected.map(|protected| format!("ct original ip daddr {protected} drop")));
    rules.push("accept".into());
    chain("outbound", rules)
}

fn to_network(overlay: &Overlay) -> String {
    let mut rules = Vec::new();
    if overlay.nat {
        rules.push(overlay.clamp_mss());
        rules.extend(
            ["ct state established,related accept", "ct status dnat accept"].map(String::from),
        );
    }
    rules.push("drop".into());
    chain(&format!("to_{}", overlay.id), rules)
}

fn port_forwards(overlays: &[Overlay], bridges: &str, subnets: &str) -> String {
    let translate = |Forward { protocol, port, address, to_port }: &Forward| {
        format!("{protocol} dport {port} dnat ip to {address}:{to_port}")
    };
    let to_node =
        format!("ip daddr != 127.0.0.0/8 ip daddr != {subnets} fib daddr type local goto forwards");
    let from_outside = format!("iifname != {bridges} {to_node}");
    [
        chain("forwards", overlays.iter().flat_map(Overlay::served_forwards).map(translate)),
        chain("prerouting", ["type nat hook prerouting priority -100;", &from_outside]),
        chain("output", ["type nat hook output priority -100;", &to_node]),
    ]
    .concat()
}

fn source_nat(overlays: &[Overlay]) -> String {
    let mut rules = vec!["type nat hook postrouting priority 100;".to_owned()];
    for overlay in overlays.iter().filter(|overlay| overlay.nat) {
        let (bridge, subnet) = (overlay.bridge(), overlay.subnet);
        let leaving = format!(
            "iifname \"{bridge}\" ip saddr {subnet} ip daddr != {subnet} oifname != \"{bridge}\""
        );
        rules.push(format!(
            "{leaving} meta l4proto {{ tcp, udp }} masquerade to :{UNPRIVILEGED_PORTS}"
        ));
        rules.push(format!("{leaving} masquerade"));
        // Rewrite the source of forwarded connections to this node's address. Otherwise the VM would send its replies
        // to the gateway, which knows nothing of the connection.
        if !overlay.is_gateway
            && let Some(own) = overlay.node_address
        {
            rules.push(format!("oifname \"{bridge}\" ct status dnat snat ip to {own}"));
        }
    }
    chain("postrouting", rules)
}
