//! The table `bridge bellwether`: the firewall rules, quarantines and address filters of NICs, on any bridge.
//!
//! A VM's outgoing traffic is filtered before the bridge forwards it, and its incoming traffic afterwards. So the rules
//! also cover traffic between the VM and the host. For TCP, only the first SYN is filtered. A connection therefore
//! needs no tracking state, and survives a migration.

use std::collections::BTreeMap;

use bellwether_types::Mac;
use bellwether_types::network::{Cidr, Direction, FirewallRule, Protocol, tap_prefix};

use super::nft::{chain, header_of, set};
use super::{Config, NicFilter, Policy, sources};

/// How the rules match one direction of a NIC's traffic.
struct Side {
    direction: Direction,
    hook: &'static str,
    /// `iif` or `oif`: the prefix of the nft keys, such as `iifname`, that match the NIC's bridge port.
    port: &'static str,
    /// The nft names of the address fields (`saddr` or `daddr`) that hold the VM's address and its peer's.
    own: &'static str,
    other: &'static str,
    /// The match for the VM's DHCP traffic. The VM may be a client, never a server.
    dhcp: &'static str,
    router_discovery: &'static str,
}

const SIDES: [Side; 2] = [
    Side {
        direction: Direction::Out,
        hook: "prerouting",
        port: "iif",
        own: "saddr",
        other: "daddr",
        dhcp: "68 . 67, 546 . 547",
        router_discovery: "nd-router-solicit, mld-listener-report, mld2-listener-report",
    },
    Side {
        direction: Direction::In,
        hook: "postrouting",
        port: "oif",
        own: "daddr",
        other: "saddr",
        dhcp: "67 . 68, 547 . 546",
        router_discovery: "nd-router-advert, mld-listener-query",
    },
];

/// The EtherType of RARP, with which a VMM announces a migrated NIC.
const RARP: &str = "0x8035";

/// The contents of the table; `None` if the node needs none.
pub fn chains(config: &Config, has_conntrack: bool) -> Option<String> {
    if config.is_empty() {
        return None;
    }
    let mut chains = overlay_chains(config);
    chains.extend(sources::chain_of(&config.filters));
    if !config.filters.is_empty() {
        chains.extend(SIDES.iter().map(|side| side.chains(config, has_conntrack)));
    }
    Some(chains.concat())
}

fn overlay_chains(config: &Config) -> Vec<String> {
    if config.overlays.is_empty() {
        return Vec::new();
    }
    // Clamp the TCP MSS, for guests that ignore the MTU that DHCP gives them.
    let clamps = config.overlays.iter().map(|overlay| {
        format!("ip saddr {0} ip daddr {0} {1}", overlay.subnet, overlay.clamp_mss())
    });
    // Avoid priority 0, because br_netfilter may skip a chain with the same priority as its own hook.
    let forward = ["type filter hook forward priority -100;".to_owned()].into_iter().chain(clamps);
    // When a bridge passes a frame for one of these link-local MAC addresses to the host, the frame's input interface
    // is the bridge port, not the bridge. The routing rules match on the bridge and would miss such frames, so drop
    // those that carry IP.
    let link_local = "ether daddr & ff:ff:ff:ff:ff:f0 == 01:80:c2:00:00:00";
    let drop = format!("{link_local} meta protocol {{ ip, ip6 }} drop");
    vec![
        chain("forward", forward),
        chain("input", ["type filter hook input priority -100;", &drop]),
    ]
}

impl Side {
    fn chains(&self, config: &Config, has_conntrack: bool) -> String {
        let Self { direction, hook, port, own, .. } = self;
        // The NICs of a network mostly have the same rules, and share a chain.
        let mut numbers = BTreeMap::<Vec<String>, usize>::new();
        let mut targets = BTreeMap::<Mac, String>::new();
        for filter in &config.filters {
            let next = numbers.len();
            let number = numbers.entry(self.rules(filter, has_conntrack)).or_insert(next);
            targets.insert(filter.mac, format!("goto {direction}_{number}"));
        }
        // List each tap name in full, because nft 1.0.6 prints adjacent wildcards in a form that it cannot read again.
        let names = targets.iter().flat_map(|(mac, target)| {
            let prefix = tap_prefix(*mac);
            (0..10).map(move |digit| format!("\"{prefix}{digit}\" : {target}"))
        });
        let by_name = set(names).unwrap_or_default();
        let macs = targets.iter().map(|(mac, target)| format!("{mac} : {target}"));
        let by_mac = format!("ether {own} vmap {}", set(macs).unwrap_or_default());
        let base = [
            // This priority runs after connection tracking, and before br_netfilter translates addresses.
            format!("type filter hook {hook} priority -100;"),
            format!("{port}name vmap {by_name}"),
            // If a tap's name is not in the map above, match the tap by MAC address. Older VMMs name their taps `bwN`,
            // and operators may give their own taps any name.
            format!("{port}name \"bw*\" goto {direction}_by_mac"),
            format!("meta {port}kind \"tun\" goto {direction}_by_mac"),
        ];
        let mut chains = vec![self.essentials()];
        chains.extend(numbers.iter().map(|(rules, it)| chain(&format!("{direction}_{it}"), rules)));
        chains.extend([chain(&format!("{direction}_by_mac"), [by_mac]), chain(hook, base)]);
        chains.concat()
    }

    fn essentials(&self) -> String {
        let Self { direction, dhcp, router_discovery, .. } = self;
        let rules = [
            format!("meta protocol {{ arp, {RARP} }} accept"),
            format!("udp sport . udp dport {{ {dhcp} }} accept"),
            format!(
                "icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert, {router_discovery} }} accept"
            ),
            // The kernel looks past one VLAN tag. A second one would hide the packet from the rules.
            "meta protocol { 8021q, 8021ad } drop".to_owned(),
        ];
        chain(&format!("{direction}_essentials"), rules)
    }

    fn rules(&self, filter: &NicFilter, has_conntrack: bool) -> Vec<String> {
        let (policy, mut lines) = (&filter.policy, Vec::new());
        if self.direction == Direction::Out && filter.sources.is_some() {
            lines.push(format!("jump {}", sources::CHAIN));
        }
        lines.push(format!("jump {}_essentials", self.direction));
        match policy {
            Policy::Quarantine(allow) => {
                lines.extend(allow.iter().map(|cidr| format!("{} accept", self.address(*cidr))));
                lines.push("drop".into());
            }
            Policy::Rules(rules) => {
                lines.push("tcp flags & (syn | ack) != syn accept".into());
                // Accept later fragments: only the first one has ports to filter on, and the others are useless without
                // it.
                lines.push("ip frag-off & 0x1fff != 0 accept".into());
                lines.push("frag frag-off != 0 accept".into());
                if has_conntrack && policy.needs_conntrack() {
                    lines.push("meta l4proto != tcp ct state established,related accept".into());
                }
                let ours = rules.iter().filter(|rule| rule.direction == self.direction);
                lines.extend(ours.map(|rule| self.rule(rule)));
            }
        }
        lines
    }

    fn rule(&self, rule: &FirewallRule) -> String {
        let protocol = rule.protocol.map(|protocol| match (protocol, rule.ports) {
            (Protocol::Icmp, _) => "meta l4proto { icmp, ipv6-icmp }".to_owned(),
            (_, None) => format!("meta l4proto {protocol}"),
            (_, Some((first, last))) if first == last => format!("{protocol} dport {first}"),
            (_, Some((first, last))) => format!("{protocol} dport {first}-{last}"),
        });
        let parts =
            [rule.address.map(|it| self.address(it)), protocol, Some(rule.verdict.to_string())];
        parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }

    fn address(&self, cidr: Cidr) -> String {
        format!("{} {} {cidr}", header_of(cidr.address()), self.other)
    }
}
