//! Chooses the address on which this node receives migrations over the network.

use std::fs;
use std::net::{IpAddr, Ipv6Addr};

use bellwether_broker::tcp::Ports;
use bellwether_types::network::Cidr;
use tonic::Status;

use crate::node::Node;

/// Where a VMM of this node listens. An empty `network` selects the node's own address.
pub fn ports(node: &Node, network: &str) -> Result<Ports, Status> {
    let [first, last] = node.migration_ports;
    if network.is_empty() {
        return Ok(Ports { ip: node.address, first, last });
    }
    let network: Cidr = network.parse().map_err(Status::invalid_argument)?;
    let mut candidates = std::iter::once(node.address).chain(host_addresses(network)?);
    let ip = candidates.find(|ip| contains(network, *ip)).ok_or_else(|| {
        Status::failed_precondition(format!(
            "node {} has no address in the migration network {network}; give it one, change the network with \
             `bell cluster set --migration-network`, or migrate with --via storage",
            node.name
        ))
    })?;
    Ok(Ports { ip, first, last })
}

/// This host's addresses of the network's family.
fn host_addresses(network: Cidr) -> Result<Vec<IpAddr>, Status> {
    let (path, parse): (_, fn(&str) -> Vec<IpAddr>) = match network.address() {
        IpAddr::V4(_) => ("/proc/net/fib_trie", ipv4_addresses),
        IpAddr::V6(_) => ("/proc/net/if_inet6", ipv6_addresses),
    };
    fs::read_to_string(path).map(|text| parse(&text)).map_err(|error| {
        Status::failed_precondition(format!(
            "cannot list this node's addresses for the migration network {network}: read {path}: {error}"
        ))
    })
}

/// Each leaf of the trie is a line with an address, followed by one line for each of its routes.
fn ipv4_addresses(trie: &str) -> Vec<IpAddr> {
    let (mut leaf, mut addresses) = (None, Vec::new());
    for line in trie.lines().map(str::trim) {
        match line.strip_prefix("|-- ") {
            Some(address) => leaf = address.parse::<IpAddr>().ok(),
            None if line == "/32 host LOCAL" => addresses.extend(leaf),
            None => {}
        }
    }
    addresses
}

/// The columns are the address, interface index, prefix length, scope and flags, all in hexadecimal.
fn ipv6_addresses(table: &str) -> Vec<IpAddr> {
    /// `IFA_F_TEMPORARY`, `IFA_F_DADFAILED`, `IFA_F_DEPRECATED` and `IFA_F_TENTATIVE`.
    const UNUSABLE: u128 = 0x01 | 0x08 | 0x20 | 0x40;
    let address = |line: &str| {
        let column = |n| u128::from_str_radix(line.split_whitespace().nth(n)?, 16).ok();
        let address = Ipv6Addr::from_bits(column(0)?);
        (column(4)? & UNUSABLE == 0 && !address.is_unicast_link_local()).then_some(address.into())
    };
    table.lines().filter_map(address).collect()
}

fn contains(network: Cidr, address: IpAddr) -> bool {
    let common_bits = match (network.address(), address) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    common_bits >= network.prefix().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn only_usable_addresses_of_this_host_are_listed() {
        let trie = "Local:\n  +-- 10.1.0.0/24 2 0 2\n     |-- 10.1.0.0\n        /24 link UNICAST\n     \
                    |-- 10.1.0.7\n        /32 host LOCAL\n     |-- 10.1.0.255\n        /32 link BROADCAST\n";
        assert_eq!(ipv4_addresses(trie), [ip("10.1.0.7")]);
        let table = "fe800000000000000000000000000001 02 40 20 80     eth0\n\
                     fd000000000000000000000000000099 02 40 00 01     eth0\n\
                     fd000000000000000000000000000007 02 40 00 80     eth0\n";
        assert_eq!(ipv6_addresses(table), [ip("fd00::7")]);
    }

    #[test]
    fn a_network_contains_the_addresses_with_its_prefix() {
        for (network, address, expected) in [
            ("10.1.0.0/23", "10.1.1.255", true),
            ("10.1.0.0/23", "10.1.2.0", false),
            ("fd00::/64", "fd00::7", true),
            ("fd00::/64", "fd00:0:0:1::7", false),
            ("0.0.0.0/0", "fd00::7", false),
        ] {
            assert_eq!(contains(network.parse().unwrap(), ip(address)), expected, "{address}");
        }
    }
}
