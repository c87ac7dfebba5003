//! Failure domains: the sites and racks of one cluster's hosts. A paired cluster is a different kind of site.

pub(crate) mod apply;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bellwether_types::{ClusterPatch, NodeId};

use crate::command::Rejection;
use crate::state::State;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Topology {
    /// The labels of each host, by the name that the host's controller and node share. A host without labels has no
    /// entry.
    pub hosts: BTreeMap<String, Labels>,
    /// The kind of failure domain, site or rack, whose loss the cluster reserves failover capacity for.
    pub reserve: Option<DomainKind>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum TopologyChange {
    /// `None` keeps a label, and an empty value clears it.
    Label { host: String, site: Option<String>, rack: Option<String> },
    /// Sets the kind of failure domain for which failover capacity is reserved, and atomically applies `patch` as
    /// `Change::SetCluster` would.
    Reserve { kind: Option<DomainKind>, patch: ClusterPatch },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DomainKind {
    Site,
    Rack,
}

impl DomainKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Site => "site",
            Self::Rack => "rack",
        }
    }
}

/// A host's site and rack; an empty string means that the label is not set. The type also names a failure domain: a
/// rack, or a whole site if `rack` is empty. Racks of the same name at two sites are different racks.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Labels {
    pub site: String,
    pub rack: String,
}

static UNLABELLED: Labels = Labels { site: String::new(), rack: String::new() };

impl Labels {
    pub fn is_empty(&self) -> bool {
        self.site.is_empty() && self.rack.is_empty()
    }

    /// The site or the rack of a host with these labels.
    pub fn domain(&self, kind: DomainKind) -> Option<Self> {
        match kind {
            DomainKind::Site if !self.site.is_empty() => {
                Some(Self { site: self.site.clone(), rack: String::new() })
            }
            DomainKind::Rack if !self.rack.is_empty() => Some(self.clone()),
            DomainKind::Site | DomainKind::Rack => None,
        }
    }

    fn contains(&self, host: &Self) -> bool {
        self.site == host.site && (self.rack.is_empty() || self.rack == host.rack)
    }
}

impl fmt::Display for Labels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.site.as_str(), self.rack.as_str()) {
            ("", "") => f.write_str("no site or rack"),
            (site, "") => write!(f, "site {site}"),
            ("", rack) => write!(f, "rack {rack}"),
            (site, rack) => write!(f, "rack {rack} of site {site}"),
        }
    }
}

impl Topology {
    pub fn of(&self, host: &str) -> &Labels {
        self.hosts.get(host).unwrap_or(&UNLABELLED)
    }

    /// All sites, or all racks.
    pub fn domains(&self, kind: DomainKind) -> BTreeSet<Labels> {
        self.hosts.values().filter_map(|labels| labels.domain(kind)).collect()
    }

    /// Looks up a failure domain: a site if `rack` is empty, and otherwise a rack. For a rack, `site` is needed only if
    /// several sites have a rack of that name.
    pub fn find(&self, site: &str, rack: &str) -> Result<Labels, Rejection> {
        let kind = if rack.is_empty() { DomainKind::Site } else { DomainKind::Rack };
        let is_meant = |it: &Labels| it.rack == rack && (site.is_empty() || it.site == site);
        let mut found = self.domains(kind).into_iter().filter(is_meant);
        match (found.next(), found.next()) {
            (Some(domain), None) => Ok(domain),
            (Some(_), Some(_)) => Err(Rejection::invalid(format!(
                "several sites have a rack {rack}; name the site with --site"
            ))),
            (None, _) => Err(Rejection::not_found(format!(
                "no host is in {}; `bell node list` shows the labels, and `bell node set` changes them",
                Labels { site: site.to_owned(), rack: rack.to_owned() }
            ))),
        }
    }
}

impl State {
    pub fn nodes_in(&self, domain: &Labels) -> BTreeSet<NodeId> {
        let inside = self.nodes.values().filter(|it| domain.contains(self.topology.of(&it.name)));
        inside.map(|node| node.id).collect()
    }

    pub fn controllers_in(&self, domain: &Labels) -> BTreeSet<u64> {
        let members = self.controllers.values();
        members.filter(|it| domain.contains(self.topology.of(&it.name))).map(|it| it.id).collect()
    }

    /// The names of all controllers and nodes.
    pub fn host_names(&self) -> BTreeSet<&str> {
        let controllers = self.controllers.values().map(|member| member.name.as_str());
        controllers.chain(self.nodes.values().map(|node| node.name.as_str())).collect()
    }
}

/// A node's site and rack as small numbers, so that the planner compares no names. Nodes without a site label share
/// site 0, and the nodes of a site that have no rack label share one rack.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Position {
    pub site: usize,
    pub rack: usize,
}

/// The site and rack numbers of each node that has topology labels. Other nodes have the default [`Position`].
pub(crate) fn positions(state: &State) -> BTreeMap<NodeId, Position> {
    let mut sites = BTreeMap::from([("", 0)]);
    let mut racks = BTreeMap::new();
    let mut positions = BTreeMap::new();
    for node in state.nodes.values() {
        let Some(labels) = state.topology.hosts.get(&node.name) else { continue };
        let (next_site, next_rack) = (sites.len(), racks.len() + 1);
        let site = *sites.entry(labels.site.as_str()).or_insert(next_site);
        let rack = *racks.entry(labels).or_insert(next_rack);
        positions.insert(node.id, Position { site, rack });
    }
    positions
}
