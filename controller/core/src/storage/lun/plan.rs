//! Decides which node serves a LUN.
//!
//! The nodes' probes of the server decide whether it has failed, not its agent's renewals. So a server stays while its
//! agent restarts, or while only the controllers cannot reach it.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::lun::LunTimes;
use bellwether_types::{BootId, NodeId};

use super::{Lun, LunChange, LunHealth};
use crate::config::Timing;
use crate::state::{Node, State};

/// How many leases a server may need to replay its file system's log, or to format the LUN.
const START_LEASES: u64 = 40;
/// After so many leases on the host of the leader, or of a controller that the quorum needs, a server moves away. One
/// failure then cannot delay or prevent its replacement.
const BESIDE_LEADER_LEASES: u64 = 100;
/// If a server could not leave a drained node, it stays for so many leases, because each attempt stalls the VMs.
const RETRY_LEASES: u64 = 20;
/// For so many leases, a node whose server did not start counts as no successor, unless it reboots.
const DOUBT_LEASES: u64 = 200;
/// The wait before another attempt doubles at most this often.
const DOUBLINGS_MAX: u32 = 5;

/// One node's report on one LUN.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LunReport {
    pub boot_id: BootId,
    pub paths_up: usize,
    /// Whether the node has what it needs to serve the LUN.
    pub is_able: bool,
    pub is_mounted: bool,
    /// Whether its interface in the storage network is down. It then cannot even reach a server of its own.
    pub lacks_link: bool,
    /// The server and epoch that last answered the node's probes.
    pub heard: Option<(NodeId, u32)>,
    /// For how long the probes have had no answer.
    pub silent_ms: u64,
    /// The epoch of a server on the node that has registered its key, and does not serve yet.
    pub starting: Option<u32>,
    /// The highest epoch that the node knows of.
    pub highest_epoch: u32,
    pub problems: Vec<String>,
}

impl LunReport {
    fn can_serve(&self) -> bool {
        self.is_able && !self.lacks_link
    }
}

/// The recent reports of the online nodes.
pub type Reports = BTreeMap<NodeId, LunReport>;

/// The inputs of a round.
pub struct Round<'a> {
    pub state: &'a State,
    pub lun: &'a Lun,
    pub reports: &'a Reports,
    /// The node on the leader's host.
    pub leader: Option<NodeId>,
    pub timing: &'a Timing,
    pub now: u64,
}

/// The leader's memory of one LUN.
#[derive(Clone, Default, Debug)]
pub struct Watch {
    /// The epoch that this leader saw last, and since when.
    seen: Option<(u32, u64)>,
    /// The server has until then to answer.
    awaited_until: u64,
    /// The servers that have failed since the LUN was last served, the latest last.
    failed: Vec<NodeId>,
    beside_leader_since: Option<u64>,
    no_planned_move_until: u64,
    /// The nodes that looked able, but whose server did not start: in which boot, and until when that counts.
    doubted: BTreeMap<NodeId, (BootId, u64)>,
    /// The nodes that did not hear the server when the others last did. They count as no successors.
    cut_off: BTreeSet<NodeId>,
    /// The online nodes without a recent report. Such a node holds a decision up only for a while.
    unreported_since: BTreeMap<NodeId, u64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Answers,
    Silent,
    Undecided,
}

impl Watch {
    pub fn round(&mut self, round: &Round<'_>) -> Option<LunChange> {
        let Round { lun, reports, .. } = round;
        if lun.is_removed {
            let is_unmounted = !reports.is_empty() && reports.values().all(|it| !it.is_mounted);
            match (lun.server, is_unmounted) {
                (None, _) => return None,
                (Some(_), true) => return Some(round.appoint(None, "it was removed".into())),
                (Some(_), false) => {}
            }
        }
        // This state is older than the LUN's, as after a recovery.
        if let Some((node, epoch)) = round.later_server() {
            let why = "that node has taken it over since this state was saved".into();
            return Some(LunChange::Appoint {
                wwid: lun.wwid.clone(),
                server: Some(node),
                epoch,
                why,
            });
        }
        let verdict = self.verdict(round);
        self.follow_start(round, verdict);
        let Some(server) = lun.server else {
            let first = self.choose(round, |_| true);
            return first.map(|it| round.appoint(Some(it), "it is new".into()));
        };
        let is_served = match verdict {
            Verdict::Answers => true,
            Verdict::Silent if round.now >= self.awaited_until => {
                if let Some(change) = self.replace(round, server) {
                    return Some(change);
                }
                false
            }
            Verdict::Silent => lun.health.is_served,
            Verdict::Undecided => return None,
        };
        self.doubted.retain(|node, (boot_id, until)| {
            let has_rebooted = reports.get(node).is_some_and(|it| it.boot_id != *boot_id);
            let serves = *node == server && verdict == Verdict::Answers;
            round.now < *until && !has_rebooted && !serves
        });
        let mut health = round.health(is_served);
        if verdict == Verdict::Answers {
            self.cut_off = reports.keys().copied().filter(|it| round.is_cut_off(*it)).collect();
        }
        health.able.retain(|node| !self.cut_off.contains(node));
        for node in self.doubted.keys() {
            health.able.remove(node);
            let name = round.state.node_name(*node);
            health
                .problems
                .push(format!("the server did not start on {name}; see that host's journal"));
        }
        if health != lun.health {
            return Some(LunChange::Note { wwid: lun.wwid.clone(), epoch: lun.epoch, health });
        }
        if verdict == Verdict::Answers {
            if !std::mem::take(&mut self.failed).is_empty()
                && round.state.is_leaving_service(server)
            {
                self.no_planned_move_until = round.now + RETRY_LEASES * round.timing.lease_ms;
            }
            return self.planned_move(round, server);
        }
        None
    }

    /// A tie is in the server's favour, because a successor would do no better. A node without a link knows that it is
    /// the one that is cut off, so it has no vote.
    fn verdict(&mut self, round: &Round<'_>) -> Verdict {
        let Round { state, reports, timing, now, .. } = *round;
        let (mut hearing, mut silent, mut unknown) = (0, 0, 0);
        let unreported = std::mem::take(&mut self.unreported_since);
        for node in state.compute_nodes().filter(|it| it.is_online()) {
            match reports.get(&node.id) {
                Some(it) if it.lacks_link => {}
                Some(_) if round.hears(node.id) => hearing += 1,
                // Its agent has just started.
                Some(it) if it.heard.is_none() && !round.is_silent(it) => unknown += 1,
                Some(_) => silent += 1,
                None => {
                    let since = unreported.get(&node.id).copied().unwrap_or(now);
                    self.unreported_since.insert(node.id, since);
                    if now.saturating_sub(since) < 2 * timing.lease_ms {
                        unknown += 1;
                    }
                }
            }
        }
        let has_no_voter = hearing + silent + unknown == 0;
        if silent > hearing + unknown || (has_no_voter && !reports.is_empty()) {
            Verdict::Silent
        } else if hearing > 0 && hearing >= silent {
            Verdict::Answers
        } else {
            Verdict::Undecided
        }
    }

    /// Gives a new server time to start.
    fn follow_start(&mut self, round: &Round<'_>, verdict: Verdict) {
        let Round { lun, timing, now, .. } = *round;
        let since = match self.seen {
            Some((epoch, since)) if epoch == lun.epoch => since,
            _ => {
                let doublings = (self.failed.len().saturating_sub(1) as u32).min(DOUBLINGS_MAX);
                let wait_ms = (2 * timing.lease_ms) << doublings;
                self.awaited_until = if lun.health.is_served { 0 } else { now + wait_ms };
                self.beside_leader_since = None;
                now
            }
        };
        // A server can also restart in its epoch, long after its appointment.
        let since = if verdict == Verdict::Answers { now } else { since };
        self.seen = Some((lun.epoch, since));
        let report = lun.server.and_then(|it| round.reports.get(&it));
        if report.is_some_and(|it| it.starting == Some(lun.epoch) && it.can_serve())
            && now.saturating_sub(since) < START_LEASES * timing.lease_ms
        {
            self.awaited_until = now + timing.lease_ms;
        } else if verdict == Verdict::Answers {
            self.awaited_until = 0;
        } else if !lun.server.and_then(|it| round.state.nodes.get(&it)).is_some_and(Node::is_online)
        {
            self.awaited_until = self.awaited_until.min(now + 2 * timing.lease_ms);
        }
    }

    fn replace(&mut self, round: &Round<'_>, server: NodeId) -> Option<LunChange> {
        // A server restarts by itself, unless the LUN has seen a later epoch.
        let is_superseded = round.highest_epoch() > round.lun.epoch;
        let next = self.choose(round, |it| it != server);
        let next = next.or_else(|| self.choose(round, |_| is_superseded))?;
        if self.failed.len() > round.state.nodes.len() + DOUBLINGS_MAX as usize {
            self.failed.remove(0);
        }
        self.failed.push(server);
        if let Some(report) = round.reports.get(&server).filter(|it| it.can_serve())
            && round.lun.previous.is_some_and(|it| it != server)
        {
            self.doubted
                .insert(server, (report.boot_id, round.now + DOUBT_LEASES * round.timing.lease_ms));
        }
        let why = format!("the nodes cannot reach it on {}", round.state.node_name(server));
        Some(round.appoint(Some(next), why))
    }

    fn planned_move(&mut self, round: &Round<'_>, server: NodeId) -> Option<LunChange> {
        let Round { state, lun, timing, now, .. } = *round;
        if state.is_shut_down() || state.is_recovering() || now < self.no_planned_move_until {
            return None;
        }
        let successors = state.successors(lun);
        let is_fit = |node: NodeId| {
            successors.contains(&node) && !state.is_leaving_service(node) && round.hears(node)
        };
        let name = state.node_name(server);
        if state.is_leaving_service(server) {
            let next = self.choose(round, is_fit)?;
            return Some(round.appoint(Some(next), format!("{name} is drained")));
        }
        if !round.has_needed_controller(server) || state.maintenance.is_some() {
            self.beside_leader_since = None;
            return None;
        }
        let since = *self.beside_leader_since.get_or_insert(now);
        if now.saturating_sub(since) < BESIDE_LEADER_LEASES * timing.lease_ms {
            return None;
        }
        let paths = |node| round.reports.get(&node).map_or(0, |it| it.paths_up);
        let next = self.choose(round, |it| {
            is_fit(it) && !round.has_needed_controller(it) && paths(it) >= paths(server)
        })?;
        let why = format!("{name} also has a controller that would have to replace it");
        Some(round.appoint(Some(next), why))
    }

    fn choose(&self, round: &Round<'_>, allows: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        let Round { state, reports, .. } = *round;
        let able = reports.iter().filter(|(node, report)| report.can_serve() && allows(**node));
        let best = able.min_by_key(|&(&node, report)| {
            (
                self.failed.iter().rposition(|it| *it == node),
                self.doubted.contains_key(&node) || self.cut_off.contains(&node),
                state.is_leaving_service(node),
                std::cmp::Reverse(report.paths_up.min(2)),
                round.has_needed_controller(node),
                state.luns_served_by(node).count(),
            )
        });
        best.map(|(node, _)| *node)
    }
}

impl Round<'_> {
    fn is_silent(&self, report: &LunReport) -> bool {
        report.silent_ms >= LunTimes::of(self.timing.lease_ms).silent_after_ms
    }

    fn hears(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|it| {
            it.heard == self.lun.server.map(|server| (server, self.lun.epoch))
                && !self.is_silent(it)
        })
    }

    /// Whether a node has had no answer for so long that it must lack the storage network.
    fn is_cut_off(&self, node: NodeId) -> bool {
        self.reports.get(&node).is_some_and(|it| it.silent_ms > 2 * self.timing.lease_ms)
    }

    fn has_needed_controller(&self, node: NodeId) -> bool {
        self.leader == Some(node) || self.state.is_needed_for_quorum(node)
    }

    fn later_server(&self) -> Option<(NodeId, u32)> {
        let recent = self.reports.values().filter(|it| !self.is_silent(it));
        let latest = recent.filter_map(|it| it.heard).max_by_key(|(_, epoch)| *epoch);
        latest
            .filter(|(node, epoch)| *epoch > self.lun.epoch && self.state.nodes.contains_key(node))
    }

    fn highest_epoch(&self) -> u32 {
        self.reports.values().map(|it| it.highest_epoch).fold(self.lun.epoch, u32::max)
    }

    fn appoint(&self, server: Option<NodeId>, why: String) -> LunChange {
        let epoch = self.highest_epoch().saturating_add(1);
        let why = format!("{why}; its VMs wait meanwhile");
        LunChange::Appoint { wwid: self.lun.wwid.clone(), server, epoch, why }
    }

    fn health(&self, is_served: bool) -> LunHealth {
        let mut health = LunHealth { is_served, ..LunHealth::default() };
        for node in self.state.compute_nodes().filter(|it| it.is_online()) {
            let (id, old) = (node.id, &self.lun.health);
            let Some(report) = self.reports.get(&id) else {
                // A new leader has no report yet.
                health.mounted.extend(old.mounted.iter().filter(|it| it.0 == id));
                health.able.extend(old.able.get(&id));
                let prefix = format!("on {}, ", node.name);
                health
                    .problems
                    .extend(old.problems.iter().filter(|it| it.starts_with(&prefix)).cloned());
                continue;
            };
            if report.is_mounted {
                health.mounted.push((id, report.boot_id));
            }
            if report.can_serve() {
                health.able.insert(id);
            }
            let mut problems = report.problems.clone();
            if report.lacks_link {
                problems.push("the storage network has no link, or no address".into());
            } else if old.is_served && self.is_cut_off(id) {
                problems.push("the server does not answer; check the storage network".into());
            }
            health.problems.extend(problems.iter().map(|it| format!("on {}, {it}", node.name)));
        }
        health
    }
}
