//! The `HostNetworks` service: applies the leader's network configurations, one at a time and in order. Also keeps
//! the taps of VMs on their bridges.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bellwether_proto::v1;
use bellwether_proto::v1::host_networks_server::HostNetworks;
use bellwether_types::network::{Cidr, Protocol};
use bellwether_types::text::excerpt;
use tokio::sync::Mutex;
use tonic::{Request, Response, Status};

use super::{Config, Forward, Lease, Networks, NicFilter, Overlay, Policy, Sources};
use crate::node::Node;

/// The most problems that are reported, because one cause, such as a missing kernel module, may fail every network.
const PROBLEMS_MAX: usize = 5;
const REATTACH_INTERVAL: Duration = Duration::from_secs(2);

/// Puts taps back on their bridges after a restart of the host's networking. Never returns.
pub async fn reattach_taps() {
    let mut failing = BTreeSet::new();
    loop {
        let outcomes = tokio::task::spawn_blocking(bellwether_tap::reattach).await;
        let reported = std::mem::take(&mut failing);
        for (tap, outcome) in outcomes.unwrap_or_default() {
            let Err(error) = outcome else {
                tracing::warn!(tap, "a VM's tap had lost its bridge, and was attached again");
                continue;
            };
            if !reported.contains(&tap) {
                tracing::error!(tap, %error, "a VM's tap has lost its bridge");
            }
            failing.insert(tap);
        }
        tokio::time::sleep(REATTACH_INTERVAL).await;
    }
}

pub struct NetworksService {
    node: Arc<Node>,
    applier: Arc<Mutex<Applier>>,
}

impl NetworksService {
    pub fn new(node: Arc<Node>) -> Self {
        let applier = Applier::new(Networks::new(node.runtime.root().join("networks")));
        Self { node, applier: Arc::new(Mutex::new(applier)) }
    }
}

#[tonic::async_trait]
impl HostNetworks for NetworksService {
    async fn configure_networks(
        &self,
        request: Request<v1::NetworkConfig>,
    ) -> Result<Response<v1::NetworkStatus>, Status> {
        let request = request.into_inner();
        let config =
            config(&request).map_err(|error| Status::invalid_argument(error.to_string()))?;
        let mut applier = Arc::clone(&self.applier).lock_owned().await;
        let (term, index) = (request.term, request.index);
        let seen = self.node.terms.record_term(term);
        let seen =
            seen.map_err(|error| Status::unavailable(format!("{error}; nothing was done")))?;
        if term < seen {
            let text = format!("the request is of term {term}, but this node has seen term {seen}");
            return Err(Status::failed_precondition(text));
        }
        // The blocking task runs to its end even if the caller stops waiting.
        let work =
            tokio::task::spawn_blocking(move || applier.apply(Version { term, index }, &config));
        work.await.map(Response::new).map_err(|error| Status::internal(error.to_string()))
    }
}

/// The position in the Raft log at which a configuration was made. The order of the fields makes the term count first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Version {
    term: u64,
    index: u64,
}

struct Applier {
    networks: Networks,
    /// The version of the newest configuration.
    version: Version,
    /// Describes the parts of that configuration that could not be applied.
    problem: Option<String>,
}

impl Applier {
    fn new(networks: Networks) -> Self {
        Self { networks, version: Version::default(), problem: None }
    }

    fn apply(&mut self, version: Version, config: &Config) -> v1::NetworkStatus {
        if version >= self.version {
            let problems = self.networks.apply(config);
            let texts: Vec<_> =
                problems.iter().take(PROBLEMS_MAX).map(ToString::to_string).collect();
            let problem = if texts.is_empty() { None } else { Some(texts.join("; ")) };
            if let Some(text) = &problem
                && problem != self.problem
            {
                tracing::error!(problem = text, "cannot set up all networks and firewall rules");
            }
            self.version = version;
            self.problem = problem;
        }
        v1::NetworkStatus {
            problem: self.problem.clone().unwrap_or_default(),
            unfiltered: self.networks.is_unfiltered(),
            link_mtu: super::link_mtu(config.address).unwrap_or(0),
            routes: super::routes().iter().map(ToString::to_string).collect(),
        }
    }
}

/// Why a configuration from the leader is refused. The texts are excerpts.
#[derive(Debug, thiserror::Error)]
enum InvalidConfig {
    #[error("network `{name}` needs an IPv4 subnet and a VNI of 24 bits")]
    Overlay { name: String },
    #[error("`{0}` is not tcp or udp")]
    Protocol(String),
    #[error("the sources of NIC {mac} must be IPv4 addresses")]
    Sources { mac: String },
    #[error("`{text}` in the network configuration: {reason}")]
    Unparsable { text: String, reason: String },
    #[error("the {what} {value} is not from 1 to 65535")]
    OutOfRange { what: &'static str, value: u32 },
}

fn config(wire: &v1::NetworkConfig) -> Result<Config, InvalidConfig> {
    Ok(Config {
        address: parse(&wire.address)?,
        peers: parse_all(&wire.peers)?,
        overlays: wire.overlays.iter().map(overlay).collect::<Result<_, _>>()?,
        filters: wire.filters.iter().map(filter).collect::<Result<_, _>>()?,
        protected: parse_all(&wire.protected)?,
    })
}

fn overlay(wire: &v1::Overlay) -> Result<Overlay, InvalidConfig> {
    let subnet: Cidr = parse(&wire.subnet)?;
    if !subnet.address().is_ipv4() || wire.vni >= 1 << 24 {
        return Err(InvalidConfig::Overlay { name: excerpt(&wire.name) });
    }
    let lease = |host: &v1::DhcpHost| -> Result<Lease, InvalidConfig> {
        Ok(Lease {
            mac: parse(&host.mac)?,
            address: parse(&host.address)?,
            name: host.name.clone(),
        })
    };

    Ok(Overlay {
        name: wire.name.clone(),
        id: wire.id,
        vni: wire.vni,
        nat: wire.nat,
        subnet,
        gateway_address: parse(&wire.gateway_address)?,
        is_gateway: wire.is_gateway,
        node_address: match wire.node_address.as_str() {
            "" => None,
            text => Some(parse(text)?),
        },
        mtu: short("MTU", wire.mtu)?,
        leases: wire.hosts.iter().map(lease).collect::<Result<_, _>>()?,
        forwards: wire.forwards.iter().map(forward).collect::<Result<_, _>>()?,
    })
}

fn forward(wire: &v1::Forward) -> Result<Forward, InvalidConfig> {
    let protocol = match Protocol::from_word(&wire.protocol) {
        None | Some(Protocol::Icmp) => {
            return Err(InvalidConfig::Protocol(excerpt(&wire.protocol)));
        }
        Some(protocol) => protocol,
    };
    Ok(Forward {
        protocol,
        port: short("port", wire.port)?,
        address: parse(&wire.address)?,
        to_port: short("port", wire.to_port)?,
    })
}

fn filter(wire: &v1::NicFilter) -> Result<NicFilter, InvalidConfig> {
    let policy = if wire.quarantined {
        Policy::Quarantine(parse_all(&wire.allow)?)
    } else {
        Policy::Rules(parse_all(&wire.rules)?)
    };
    let mut sources = None;
    if !wire.filtered_subnet.is_empty() {
        let subnet: Cidr = parse(&wire.filtered_subnet)?;
        let allowed: Vec<Cidr> = parse_all(&wire.sources)?;
        if !allowed.iter().chain([&subnet]).all(|it| it.address().is_ipv4()) {
            return Err(InvalidConfig::Sources { mac: excerpt(&wire.mac) });
        }
        sources = Some(Sources { subnet, allowed });
    }
    Ok(NicFilter { mac: parse(&wire.mac)?, policy, sources })
}

fn parse<T: FromStr<Err: Display>>(text: &str) -> Result<T, InvalidConfig> {
    text.parse().map_err(|error: T::Err| InvalidConfig::Unparsable {
        text: excerpt(text),
        reason: error.to_string(),
    })
}

fn parse_all<T: FromStr<Err: Display>>(texts: &[String]) -> Result<Vec<T>, InvalidConfig> {
    texts.iter().map(|text| parse(text)).collect()
}

fn short(what: &'static str, value: u32) -> Result<u16, InvalidConfig> {
    match u16::try_from(value) {
        Ok(0) | Err(_) => Err(InvalidConfig::OutOfRange { what, value }),
        Ok(short) => Ok(short),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wire() -> v1::NetworkConfig {
        let forward = v1::Forward {
            protocol: "tcp".into(),
            port: 8080,
            address: "10.88.0.2".into(),
            to_port: 80,
        };
        let overlay = v1::Overlay {
            subnet: "10.88.0.0/24".into(),
            gateway_address: "10.88.0.1".into(),
            mtu: 1450,
            forwards: vec![forward],
            ..Default::default()
        };
        let (mac, rules) = ("02:00:00:00:00:01".into(), vec!["in,drop".into()]);
        v1::NetworkConfig {
            address: "192.0.2.1".into(),
            overlays: vec![overlay],
            filters: vec![v1::NicFilter { mac, rules, ..Default::default() }],
            ..Default::default()
        }
    }

    #[test]
    fn one_bad_value_refuses_the_whole_network_configuration() {
        assert_eq!(config(&wire()).unwrap().overlays[0].node_address, None);
        let damages: [fn(&mut v1::NetworkConfig); 6] = [
            |it| it.filters[0].filtered_subnet = "fd00::/64".into(),
            |it| it.peers.push("192.0.2.2 dev eth0".into()),
            |it| it.overlays[0].subnet = "fd00::/64".into(),
            |it| it.overlays[0].forwards[0].port = 65_536,
            |it| it.overlays[0].forwards[0].protocol = "icmp".into(),
            |it| it.filters[0].rules.push("in,drop; flush ruleset".into()),
        ];
        for damage in damages {
            let mut wire = wire();
            damage(&mut wire);
            assert!(config(&wire).is_err(), "{wire:?}");
        }
    }

    #[test]
    fn an_older_network_configuration_changes_nothing() {
        // The path is below a regular file. So applying a network fails when its record is written, before any external
        // program runs.
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut applier = Applier::new(Networks::new(file.path().join("networks")));
        let full = config(&wire()).unwrap();
        let empty = Config { overlays: Vec::new(), filters: Vec::new(), ..full.clone() };
        assert_eq!(applier.apply(Version { term: 2, index: 10 }, &empty).problem, "");
        assert_eq!(applier.apply(Version { term: 2, index: 9 }, &full).problem, "");
        assert!(
            applier.apply(Version { term: 2, index: 10 }, &full).problem.contains("cannot create")
        );
    }
}
