//! Reads and changes the host's network settings without running a program.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use bellwether_types::network::Cidr;
use rustix::thread::{CapabilitySet, capabilities};

use super::Error;
use super::program::{BRIDGE, DNSMASQ, IP, NFT};

/// A route with a shorter prefix counts as a default route. VPN clients install such routes, for example 0.0.0.0/1.
const ROUTE_PREFIX_MIN: u32 = 8;

/// Whether this process has the privilege and the programs to manage networks.
pub fn is_supported() -> bool {
    capabilities(None).is_ok_and(|sets| sets.effective.contains(CapabilitySet::NET_ADMIN))
        && [IP, BRIDGE, NFT, DNSMASQ].iter().all(|program| program.find().is_some())
}

/// The MTU of the interface that has this address, unless that is the loopback interface.
pub fn link_mtu(address: IpAddr) -> Option<u32> {
    let interfaces = if_addrs::get_if_addrs().ok()?;
    let label = &interfaces.iter().find(|interface| interface.ip() == address)?.name;
    // An address may have a label such as `eth0:1`.
    let name = label.split(':').next()?;
    if name == "lo" {
        return None;
    }
    fs::read_to_string(format!("/sys/class/net/{name}/mtu")).ok()?.trim().parse().ok()
}

/// The IPv4 subnets in the main routing table, except default routes and the routes of `nat` and `isolated` networks.
pub fn routes() -> Vec<Cidr> {
    let table = fs::read_to_string("/proc/thread-self/net/route").unwrap_or_default();
    table.lines().filter_map(route).collect()
}

/// Parses a line of the routing table, in which the kernel prints each address as a number in the host's byte order.
fn route(line: &str) -> Option<Cidr> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let number = |index: usize| u32::from_str_radix(fields.get(index)?, 16).ok();
    let base = Ipv4Addr::from(number(1)?.to_ne_bytes());
    let prefix = number(7)?.count_ones();
    if prefix < ROUTE_PREFIX_MIN || bellwether_types::network::is_overlay_bridge(fields[0]) {
        return None;
    }
    format!("{base}/{prefix}").parse().ok()
}

/// Whether a sysctl below `/proc/sys/net` exists and is on.
pub(crate) fn is_sysctl_on(name: &str) -> bool {
    fs::read_to_string(Path::new("/proc/sys/net").join(name)).is_ok_and(|value| value.trim() != "0")
}

/// Sets a sysctl below `/proc/sys/net`, unless it already has this value. A missing sysctl is ignored: it belongs to a
/// protocol that the kernel lacks.
pub(crate) fn ensure_sysctl(name: &str, value: &str) -> Result<(), Error> {
    let path = Path::new("/proc/sys/net").join(name);
    match fs::read_to_string(&path) {
        Ok(current) if current.trim() == value => Ok(()),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        _ => fs::write(&path, value).map_err(Error::file("write", &path)),
    }
}
