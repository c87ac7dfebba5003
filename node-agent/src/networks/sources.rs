//! The chain that drops IPv4 and ARP from a source address that is not the NIC's own, and the messages with which a guest
//! could become its neighbours' router. It drops all IPv6: the cluster assigns no IPv6 addresses, so none is a
//! NIC's own.
//!
//! All NICs share the chain, and are told apart by their MAC address, which their VMM enforces. A frame with a VLAN tag
//! may match no allowed address, and is then dropped.

use super::NicFilter;
use super::nft::{chain, set};

pub const CHAIN: &str = "sources";

/// The chain; `None` if no NIC needs it. It returns the frames that may pass, so that the NIC's rules still apply.
pub fn chain_of(filters: &[NicFilter]) -> Option<String> {
    if filters.iter().all(|filter| filter.sources.is_none()) {
        return None;
    }
    // These come first, because a guest could send them from its own address.
    let mut rules = vec!["meta protocol ip6 drop".to_owned(), "udp dport 68 drop".to_owned()];
    for field in ["ip saddr", "arp saddr ip"] {
        rules.extend(allowed(filters, field));
    }
    // A guest asks for its lease, and probes it, before it has an address. It may also still have an old one.
    rules.push("udp sport 68 udp dport 67 return".to_owned());
    rules.push("arp saddr ip 0.0.0.0 return".to_owned());
    rules.push("meta protocol { ip, arp } drop".to_owned());
    Some(chain(CHAIN, rules))
}

/// The rules that let each NIC's addresses pass in `field`. Single addresses take one lookup, however many there are.
fn allowed(filters: &[NicFilter], field: &str) -> Vec<String> {
    let (mut single, mut subnets) = (Vec::new(), Vec::new());
    for NicFilter { mac, sources, .. } in filters {
        let Some(sources) = sources else { continue };
        for cidr in &sources.allowed {
            let matches = format!("ether saddr {mac} {field} {cidr}");
            if cidr.prefix() == 32 {
                single.push(format!("{mac} . {}", cidr.address()));
            } else if cidr.prefix() < sources.subnet.prefix() {
                subnets.push(format!("{matches} {field} != {} return", sources.subnet));
            } else {
                subnets.push(format!("{matches} return"));
            }
        }
    }
    let lookup = set(single).map(|pairs| format!("ether saddr . {field} {pairs} return"));
    lookup.into_iter().chain(subnets).collect()
}
