//! Chooses the address on which this node receives migrations over the network.

use std::io;
use std::net::{IpAddr, UdpSocket};

use bellwether_broker::tcp::Ports;
use bellwether_types::network::Cidr;
use tonic::Status;

use crate::node::Node;

/// The address and port range on which a VMM of this node listens for a migration. An empty `network` selects the
/// node's own address.
pub fn ports(node: &Node, network: &str) -> Result<Ports, Status> {
    let [first, last] = node.migration_ports;
    if network.is_empty() {
        return Ok(Ports { ip: node.address, first, last });
    }
    let network: Cidr = network.parse().map_err(Status::invalid_argument)?;
    let unlisted = |error| {
        Status::failed_precondition(format!(
            "cannot list the addresses of node {} for the migration network {network}: {error}",
            node.name
        ))
    };
    let others = host_addresses(network).map_err(unlisted)?;
    let own = Some(node.address).filter(|ip| contains(network, *ip));
    let ip = own.into_iter().chain(others).next().ok_or_else(|| {
        Status::failed_precondition(format!(
            "node {} has no address in the migration network {network}; give it one, change the network with \
             `bell cluster set --migration-network`, or migrate with --via storage",
            node.name
        ))
    })?;
    Ok(Ports { ip, first, last })
}

/// This host's addresses in a network. An address that has not passed duplicate address detection is left out, because
/// it cannot be bound.
fn host_addresses(network: Cidr) -> io::Result<impl Iterator<Item = IpAddr>> {
    let addresses = if_addrs::get_if_addrs()?.into_iter().map(|interface| interface.ip());
    Ok(addresses.filter(move |ip| contains(network, *ip) && UdpSocket::bind((*ip, 0)).is_ok()))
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
    fn the_addresses_of_this_host_are_listed() {
        let within =
            |network: &str| Vec::from_iter(host_addresses(network.parse().unwrap()).unwrap());
        assert_eq!(within("127.0.0.0/30"), [ip("127.0.0.1")]);
        assert!(within("127.1.0.0/24").is_empty());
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
