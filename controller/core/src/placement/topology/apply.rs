//! Commands about the sites and racks of hosts.

use bellwether_types::ClusterPatch;
use bellwether_types::spec::NAME_LEN_MAX;

use super::{DomainKind, Labels, TopologyChange, positions};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State};

impl State {
    pub(crate) fn change_topology(&mut self, at: u64, change: TopologyChange) -> Applied {
        match change {
            TopologyChange::Label { host, site, rack } => {
                let old = self.topology.of(&host).clone();
                let (site, rack) = (site.unwrap_or(old.site), rack.unwrap_or(old.rack));
                self.label(at, &host, Labels { site, rack })
            }
            TopologyChange::Reserve { kind, patch } => self.reserve_domain(at, kind, patch),
        }
    }

    fn label(&mut self, at: u64, host: &str, labels: Labels) -> Applied {
        if !self.host_names().contains(host) {
            return Err(Rejection::not_found(format!(
                "there is no node or controller `{host}`; see `bell node list` and `bell cluster status`"
            )));
        }
        check_label(DomainKind::Site, &labels.site)?;
        check_label(DomainKind::Rack, &labels.rack)?;
        if *self.topology.of(host) == labels {
            return Ok(Outcome::Unchanged);
        }
        self.event(at, Level::Info, EventSubject::node(host), format!("{host} is now in {labels}"));
        if labels.is_empty() {
            self.topology.hosts.remove(host)
        } else {
            self.topology.hosts.insert(host.to_owned(), labels)
        };
        self.index.positions = positions(self);
        Ok(Outcome::Done)
    }

    fn reserve_domain(
        &mut self,
        at: u64,
        kind: Option<DomainKind>,
        patch: ClusterPatch,
    ) -> Applied {
        if let Some(kind) = kind.filter(|kind| self.topology.domains(*kind).is_empty()) {
            return Err(Rejection::conflict(format!(
                "cannot reserve capacity for the loss of a {0}: no host has a {0} label; set the labels first \
                 with `bell node set NAME --{0} LABEL`",
                kind.as_str()
            )));
        }
        let outcome = self.set_cluster(at, patch)?;
        if self.topology.reserve == kind {
            return Ok(outcome);
        }
        self.topology.reserve = kind;
        let text = match kind {
            Some(kind) => format!("capacity is now reserved for the loss of a {}", kind.as_str()),
            None => "capacity is no longer reserved for the loss of a site or rack".to_owned(),
        };
        self.event(at, Level::Info, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    /// Drops a host's labels once it is neither a controller nor a node.
    pub(crate) fn forget_labels(&mut self, host: &str) {
        if !self.host_names().contains(host) {
            self.topology.hosts.remove(host);
        }
    }
}

fn check_label(kind: DomainKind, label: &str) -> Result<(), Rejection> {
    let is_valid = label.len() <= NAME_LEN_MAX
        && label.starts_with(|c: char| c.is_ascii_alphanumeric())
        && label.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if is_valid || label.is_empty() {
        Ok(())
    } else {
        Err(Rejection::invalid(format!(
            "the {} label is not valid: use at most {NAME_LEN_MAX} letters, digits, hyphens, underscores and \
             dots, and begin with a letter or a digit",
            kind.as_str()
        )))
    }
}
