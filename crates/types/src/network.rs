//! Subnets and firewall rules, with the text form in which operators write them and the cluster stores them.

use core::net::{IpAddr, Ipv4Addr};
use std::fmt;
use std::str::FromStr;

use crate::nic::Mac;
use crate::states::lowercase_names;
use crate::text::excerpt;

/// The most firewall rules of one NIC or network, and the most entries in a quarantine's allow list.
pub const RULES_MAX: usize = 128;

/// The bridge of the `nat` or `isolated` network with this number.
pub fn overlay_bridge(id: u32) -> String {
    format!("bwbr{id}")
}

/// Whether this is the name of an [`overlay_bridge`].
pub fn is_overlay_bridge(name: &str) -> bool {
    name.strip_prefix("bwbr").is_some_and(|id| id.parse::<u32>().is_ok())
}

/// The prefix of the name of a NIC's tap device. The full name has one more digit, so that two VMMs of the same VM can
/// each have a tap on one host.
pub fn tap_prefix(mac: Mac) -> String {
    format!("bw{}", mac.to_string().replace(':', ""))
}

/// An IP address with a prefix length. An address alone stands for that one host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Cidr {
    address: IpAddr,
    prefix: u8,
}

impl Cidr {
    pub const fn address(self) -> IpAddr {
        self.address
    }

    pub const fn prefix(self) -> u8 {
        self.prefix
    }

    /// The first and last address of an IPv4 subnet; `None` for IPv6.
    pub fn ipv4_bounds(self) -> Option<(Ipv4Addr, Ipv4Addr)> {
        let IpAddr::V4(address) = self.address else { return None };
        let hosts = u32::MAX.checked_shr(self.prefix.into()).unwrap_or(0);
        Some(((address.to_bits() & !hosts).into(), (address.to_bits() | hosts).into()))
    }

    /// Whether an address lies in this subnet.
    pub fn contains(self, address: IpAddr) -> bool {
        let common_bits = match (self.address, address) {
            (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix.into()
    }

    /// Whether both are IPv4 subnets with an address in common.
    pub fn overlaps(self, other: Self) -> bool {
        let both = self.ipv4_bounds().zip(other.ipv4_bounds());
        both.is_some_and(|(ours, theirs)| ours.0 <= theirs.1 && theirs.0 <= ours.1)
    }
}

impl FromStr for Cidr {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad =
            || format!("`{}` is not an IP address or subnet, such as 10.0.0.0/24", excerpt(text));
        let (address, prefix) = text.split_once('/').map_or((text, None), |(a, p)| (a, Some(p)));
        let address: IpAddr = address.parse().map_err(|_| bad())?;
        let bits = if address.is_ipv4() { 32 } else { 128 };
        let prefix = prefix.map_or(Ok(bits), str::parse).ok().filter(|prefix| *prefix <= bits);
        Ok(Self { address, prefix: prefix.ok_or_else(bad)? })
    }
}

impl fmt::Display for Cidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix)
    }
}

/// The direction of traffic, as the VM sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Direction {
    In,
    Out,
}

/// The action for traffic that matches a rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    Accept,
    Drop,
}

/// An IP protocol. `Icmp` includes ICMPv6.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    Tcp,
    Udp,
    Icmp,
}

lowercase_names!(Direction { In => "in", Out => "out" });
lowercase_names!(Verdict { Accept => "accept", Drop => "drop" });
lowercase_names!(Protocol { Tcp => "tcp", Udp => "udp", Icmp => "icmp" });

/// One firewall rule. It applies to new connections; replies to accepted ones always pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FirewallRule {
    pub direction: Direction,
    pub verdict: Verdict,
    /// `None` matches all traffic.
    pub protocol: Option<Protocol>,
    /// The first and last destination port, with TCP or UDP.
    pub ports: Option<(u16, u16)>,
    /// The other end: the source of incoming traffic, or the destination of outgoing traffic.
    pub address: Option<Cidr>,
}

const RULE_FORM: &str = "write in|out,accept|drop[,tcp|udp|icmp][,port=N[-M]][,address=SUBNET], \
    such as in,accept,tcp,port=22";

impl FromStr for FirewallRule {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bad = |why: &str| format!("firewall rule `{}`: {why}; {RULE_FORM}", excerpt(text));
        let mut parts = text.split(',').map(str::trim);
        let direction = parts.next().and_then(Direction::from_word);
        let verdict = parts.next().and_then(Verdict::from_word);
        let (direction, verdict) =
            direction.zip(verdict).ok_or_else(|| bad("the direction or action is missing"))?;
        let mut rule = Self { direction, verdict, protocol: None, ports: None, address: None };
        for part in parts {
            let is_repeated = match (part.split_once('='), Protocol::from_word(part)) {
                (_, Some(protocol)) => rule.protocol.replace(protocol).is_some(),
                (Some(("port", ports)), _) => {
                    let ports = port_range(ports).ok_or_else(|| bad("ports are 1 to 65535"))?;
                    rule.ports.replace(ports).is_some()
                }
                (Some(("address", cidr)), _) => rule.address.replace(cidr.parse()?).is_some(),
                _ => return Err(bad(&format!("`{}` is unknown", excerpt(part)))),
            };
            if is_repeated {
                return Err(bad(&format!("`{}` repeats an earlier part", excerpt(part))));
            }
        }
        match (rule.ports, rule.protocol) {
            (Some(_), None | Some(Protocol::Icmp)) => Err(bad("a port needs tcp or udp")),
            _ => Ok(rule),
        }
    }
}

fn port_range(text: &str) -> Option<(u16, u16)> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (0 < first && first <= last).then_some((first, last))
}

impl fmt::Display for FirewallRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{},{}", self.direction, self.verdict)?;
        self.protocol.iter().try_for_each(|protocol| write!(f, ",{protocol}"))?;
        match self.ports {
            Some((first, last)) if first == last => write!(f, ",port={first}")?,
            Some((first, last)) => write!(f, ",port={first}-{last}")?,
            None => {}
        }
        self.address.iter().try_for_each(|address| write!(f, ",address={address}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_reads_back_as_it_is_written() {
        for text in
            ["in,drop", "out,accept,udp,port=53-54", "in,accept,tcp,port=22,address=fd00::/8"]
        {
            assert_eq!(text.parse::<FirewallRule>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn a_bad_rule_is_refused_with_its_cause() {
        for (text, cause) in [
            ("accept,in", "direction or action"),
            ("in,drop,port=22", "needs tcp or udp"),
            ("in,drop,tcp,port=9-8", "1 to 65535"),
            ("in,drop,tcp,udp", "repeats"),
            ("in,drop,address=10.0.0.0/33", "not an IP address"),
            ("in,drop,tcp; flush ruleset", "is unknown"),
        ] {
            let error = text.parse::<FirewallRule>().unwrap_err();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn subnets_overlap_when_they_share_an_address() {
        let overlap = |a: &str, b: &str| a.parse::<Cidr>().unwrap().overlaps(b.parse().unwrap());
        assert!(overlap("10.0.0.0/8", "10.9.8.7") && overlap("10.1.0.9/24", "0.0.0.0/0"));
        assert!(!overlap("10.0.0.0/24", "10.0.1.0/24") && !overlap("::/0", "10.0.0.1"));
    }
}
