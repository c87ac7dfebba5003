//! Validates a stretched cluster: whether the controllers survive the loss of each site, and whether any host lacks a
//! site or rack label. Also warns of paired sites that may use any network.

use std::collections::BTreeSet;

use bellwether_core::State;
use bellwether_core::members::voters::{Quorum, Voters};
use bellwether_core::placement::topology::{DomainKind, Labels};

use super::{CheckResult, Fault, Validation};

impl Validation {
    pub(super) async fn check_sites(&self) {
        // Count all voters as up, because a controller that is down gets a separate finding.
        let status = self.controller.raft.status();
        let voters = Voters(status.voters.keys().map(|id| (*id, true)).collect());
        let verdicts = verdicts(&self.controller.state(), &voters);
        for verdict in verdicts {
            self.report("", "site", verdict).await;
        }
        let warnings = open_pairings(&self.controller.state());
        for text in warnings {
            self.report("", "pairing", Err(Fault::Warning(text))).await;
        }
    }
}

fn open_pairings(state: &State) -> Vec<String> {
    let mut warnings = Vec::new();
    for site in state.dr.sites.values().filter(|site| !site.only_mapped_networks) {
        warnings.push(format!(
            "site {0} may attach its VMs to any network of this cluster; map the networks that it needs, and run \
             `bell site set {0} --only-mapped-networks`",
            site.name
        ));
    }
    warnings
}

fn verdicts(state: &State, voters: &Voters) -> Vec<CheckResult> {
    let sites = state.topology.domains(DomainKind::Site);
    let nodes = state.nodes.values().map(|node| node.name.as_str()).collect();
    let missing = [
        unlabelled(state, DomainKind::Site, state.host_names()),
        unlabelled(state, DomainKind::Rack, nodes),
    ];
    let mut verdicts = Vec::new();
    for site in &sites {
        verdicts.push(loss(state, voters, site));
    }
    for text in missing.into_iter().flatten() {
        verdicts.push(Err(Fault::Warning(text)));
    }
    verdicts
}

fn loss(state: &State, voters: &Voters, site: &Labels) -> CheckResult {
    let mut lost = state.controllers_in(site);
    let quorum = voters.without(&lost);
    let Quorum { left, voters: all } = quorum;
    let count = format!("without {site}, {left} of {all} controllers remain");
    if !quorum.is_kept() {
        let text = format!(
            "{count}: quorum is lost, and no VM fails over. Run a controller at a third site, and \
             keep fewer than half of the controllers at each site"
        );
        let site_of = |name: &str| state.topology.of(name).domain(DomainKind::Site);
        let mut sites = state.nodes.values().filter_map(|node| site_of(&node.name));
        // If all nodes are at one site, this is only a warning: the VMs could not survive the loss of that site anyway.
        let is_stretched = sites.any(|other| other != *site);
        return Err(if is_stretched { Fault::Failed(text) } else { Fault::Warning(text) });
    }
    for member in state.controllers.values() {
        if state.topology.of(&member.name).site.is_empty() {
            lost.insert(member.id);
        }
    }
    if voters.without(&lost).is_kept() {
        Ok(format!("{count}: quorum is kept"))
    } else {
        Err(Fault::Warning(format!(
            "{count}, but quorum depends on controllers without a site label, which may be there too"
        )))
    }
}

/// Lists the hosts that lack a label of this `kind` (site or rack), if other hosts have one.
fn unlabelled(state: &State, kind: DomainKind, hosts: BTreeSet<&str>) -> Option<String> {
    let lacks = |host: &&str| state.topology.of(host).domain(kind).is_none();
    let (missing, labelled): (Vec<&str>, Vec<&str>) = hosts.into_iter().partition(lacks);
    if missing.is_empty() || labelled.is_empty() {
        return None;
    }
    Some(format!(
        "other hosts have a {0} label, but these have none: {1}. Set it with `bell node set NAME \
             --{0} LABEL`",
        kind.as_str(),
        missing.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use bellwether_core::{Member, Node};
    use bellwether_types::{NodeId, Ports};

    use super::*;

    /// Three hosts at these sites, each a controller and a node.
    fn check(sites: [&str; 3]) -> Vec<CheckResult> {
        let mut state = State::default();
        for (id, site) in (1..).zip(sites) {
            let name = format!("n{id}");
            if !site.is_empty() {
                let labels = Labels { site: site.to_owned(), rack: String::new() };
                state.topology.hosts.insert(name.clone(), labels);
            }
            let node = Node::joining(NodeId(id), name.clone(), String::new(), 0);
            state.nodes.insert(node.id, node);
            let member = Member { id, name, address: String::new(), ports: Ports::default() };
            state.controllers.insert(id, member);
        }
        verdicts(&state, &Voters((1..=3).map(|id| (id, true)).collect()))
    }

    #[test]
    fn validation_fails_if_the_controllers_span_only_two_sites() {
        assert!(check(["", "", ""]).is_empty());
        assert!(matches!(check(["a", "b", "c"])[..], [Ok(_), Ok(_), Ok(_)]));
        assert!(matches!(check(["a", "a", "a"])[..], [Err(Fault::Warning(_))]));
        let two = check(["a", "a", "b"]);
        let [Err(Fault::Failed(text)), Ok(_)] = &two[..] else { panic!("{two:?}") };
        assert!(text.contains("without site a, 1 of 3") && text.contains("third site"), "{text}");
    }

    #[test]
    fn an_unlabelled_controller_is_reported_and_not_relied_on() {
        let found = check(["a", "b", ""]);
        let [Err(Fault::Warning(_)), Err(Fault::Warning(_)), Err(Fault::Warning(text))] =
            &found[..]
        else {
            panic!("{found:?}")
        };
        assert!(text.contains("these have none: n3"), "{text}");
    }
}
