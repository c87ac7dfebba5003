//! Fencing on CephFS: whose Ceph clients are evicted, and by which node.
//!
//! ```text
//!   a lease renewal reports a client --> Mounted
//!   the client's node is unreachable --> an online node watches that node's heartbeat and claims
//!                                          one of them changes, or Ceph stalls: the next node retries later
//!                                          none changes: the client is blocklisted --> Evicted
//!   the node has lost the storage -----> the same, because its VMMs cannot exit while their I/O hangs
//!   the node's heartbeat advances -----> no eviction, so that the node can hand its VMs over
//!   managed Ceph waits for the client -> it is blocklisted if its host stays off the storage network
//!   the node has rebooted -------------> the client is blocklisted at once ----------> Evicted
//!   Ceph has no session for the client ----------------------------------------------> Gone
//! ```
//!
//! An eviction is not a fence proof. It only frees the locks, and the takeover that follows is the proof. A node
//! without VMs is evicted too, because its Ceph client can block other nodes from any file that the client has used.

pub(crate) mod apply;

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Arbiter, BootId, NodeId, VmId};

use super::shut_out::pause_ms;
use crate::command::Change;
use crate::config::Timing;
use crate::state::{Node, Place, State, Vm};
use crate::version;

/// The most Ceph clients that the replicated state records for one node.
pub const CLIENTS_MAX: usize = 16;
/// The most Ceph clients that one renewal may report. It is below `CLIENTS_MAX`, to leave space for the clients of
/// earlier boots and mounts.
pub const REPORTED_MAX: usize = 8;
/// The shortest time for which a node must be seen to write nothing before it is evicted: two storage heartbeats.
const QUIET_MIN_MS: u64 = 2_000;
/// The same for a node that is online. A shorter outage of its storage network restarts none of its VMs.
const QUIET_ONLINE_MS: u64 = 10_000;
/// The delay between eviction attempts grows by this much with each attempt, up to the maximum below.
const RETRY_STEP_MS: u64 = 500;
const RETRY_MAX_MS: u64 = 5_000;

/// A mount of CephFS, as Ceph knows it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CephClient {
    pub node: NodeId,
    pub boot_id: BootId,
    /// The ID of the Ceph cluster.
    pub fsid: String,
    pub id: u64,
}

impl CephClient {
    pub(crate) fn is_same_mount(&self, other: &Self) -> bool {
        self.id == other.id && self.fsid == other.fsid
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CephChange {
    Mounted(CephClient),
    Evicted(CephClient),
    /// The client was unmounted, or Ceph evicted it without being asked to.
    Gone(CephClient),
}

/// The Ceph clients that a node reports in a renewal.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CephReport {
    pub boot_id: BootId,
    pub fsid: String,
    pub clients: Vec<u64>,
    pub can_evict: bool,
}

/// A command to evict the Ceph clients of one boot of a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Eviction {
    pub node: NodeId,
    pub boot_id: BootId,
    pub fsid: String,
    pub clients: Vec<u64>,
    /// The node that performs the eviction.
    pub by: NodeId,
    /// The check that the host is silent, made before the eviction; `None` if the host has rebooted.
    pub watch: Option<Watch>,
}

/// The check that precedes an eviction: the node's storage heartbeat and the claims of `vms` must stay unchanged for
/// `quiet_ms`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Watch {
    pub quiet_ms: u64,
    pub vms: Vec<VmId>,
    /// The node is online and has not lost the storage yet, so only its absence from the storage network counts,
    /// and only while an MDS waits.
    pub is_online: bool,
}

impl Eviction {
    /// The commands that record the result of this eviction. `evicted` lists the clients that were blocklisted. Ceph
    /// had no session for the others.
    pub fn changes(&self, evicted: &[u64]) -> Vec<Change> {
        let change = |id: &u64| {
            let (node, boot_id, fsid) = (self.node, self.boot_id, self.fsid.clone());
            let client = CephClient { node, boot_id, fsid, id: *id };
            Change::Ceph(if evicted.contains(id) {
                CephChange::Evicted(client)
            } else {
                CephChange::Gone(client)
            })
        };
        self.clients.iter().map(change).collect()
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Attempts {
    ended: u64,
    is_running: bool,
    not_before: u64,
}

/// The eviction state that the leader keeps in memory. It is not replicated.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Evictions {
    reports: BTreeMap<NodeId, CephReport>,
    attempts: BTreeMap<(NodeId, BootId), Attempts>,
    /// The nodes for whose clients managed Ceph may be waiting, while it serves no others.
    pub awaited: BTreeSet<NodeId>,
}

impl Evictions {
    /// Records the Ceph report of a renewal. `report` is `None` for a node without CephFS.
    pub fn record_report(&mut self, node: NodeId, report: Option<CephReport>) {
        let Some(mut report) = report else {
            self.reports.remove(&node);
            return;
        };
        report.clients.truncate(REPORTED_MAX);
        self.reports.insert(node, report);
    }

    /// The commands that add to the replicated state the new Ceph clients that online nodes have reported.
    pub fn client_updates(&self, state: &State) -> Vec<Change> {
        if state.version < version::STORAGE_FENCING {
            return Vec::new();
        }
        let clients = self.of_working(state).flat_map(|(node, report)| {
            let (boot_id, fsid) = (report.boot_id, &report.fsid);
            let client = move |id: &u64| CephClient { node, boot_id, fsid: fsid.clone(), id: *id };
            report.clients.iter().map(client)
        });
        // An awaited node still reports its client after the eviction, which must not be repeated.
        let new = clients
            .filter(|it| !state.ceph_clients.contains(it) && !self.awaited.contains(&it.node));
        new.map(|client| Change::Ceph(CephChange::Mounted(client))).collect()
    }

    /// The evictions to carry out now. An eviction is not returned again until [`Self::end`] has been called for it.
    pub fn begin(&mut self, state: &State, timing: &Timing, now: u64) -> Vec<Eviction> {
        let mut lost: BTreeMap<(NodeId, BootId, &str), Vec<u64>> = BTreeMap::new();
        let is_awaited = |it: &CephClient| {
            self.awaited.contains(&it.node)
                && state.is_default_on_ceph()
                && works_in(state, it.node, it.boot_id)
                && !state.withholds_eviction(it.node, now)
        };
        for client in
            state.ceph_clients.iter().filter(|it| is_lost(state, it, now) || is_awaited(it))
        {
            let key = (client.node, client.boot_id, client.fsid.as_str());
            lost.entry(key).or_default().push(client.id);
        }
        self.attempts.retain(|(node, boot_id), it| {
            it.is_running || self.awaited.contains(node) || !works_in(state, *node, *boot_id)
        });
        let mut due = Vec::new();
        for ((node, boot_id, fsid), clients) in lost {
            let attempts = self.attempts.get(&(node, boot_id)).copied().unwrap_or_default();
            if attempts.is_running || now < attempts.not_before {
                continue;
            }
            let Some(by) = self.evictor(state, node, fsid, attempts.ended) else { continue };
            self.attempts.insert((node, boot_id), Attempts { is_running: true, ..attempts });
            let watch = watch(state, timing, node, boot_id);
            due.push(Eviction { node, boot_id, fsid: fsid.to_owned(), clients, by, watch });
        }
        due
    }

    /// Records that an attempt has ended, with any result, and schedules the next one.
    pub fn end(&mut self, eviction: &Eviction, now: u64) {
        let attempts = self.attempts.entry((eviction.node, eviction.boot_id)).or_default();
        let delay_ms = attempts.ended.saturating_mul(RETRY_STEP_MS).min(RETRY_MAX_MS);
        let not_before = now.saturating_add(delay_ms);
        *attempts = Attempts { ended: attempts.ended + 1, is_running: false, not_before };
    }

    pub(crate) fn is_running(&self, node: NodeId, boot_id: BootId) -> bool {
        self.attempts.get(&(node, boot_id)).is_some_and(|it| it.is_running)
    }

    /// Whether a node without the storage has lost its Ceph clients, and with them its locks.
    pub(crate) fn has_freed(&self, state: &State, node: &Node) -> bool {
        is_without_storage(state, node)
            && self.reports.contains_key(&node.id)
            && !state.ceph_clients.iter().any(|it| it.node == node.id)
    }

    fn of_working(&self, state: &State) -> impl Iterator<Item = (NodeId, &CephReport)> {
        let reports = self.reports.iter().map(|(node, report)| (*node, report));
        reports.filter(move |(node, report)| works_in(state, *node, report.boot_id))
    }

    /// Chooses the node that evicts. The nodes take turns, starting after the lost one, so that the work for several
    /// lost nodes is spread over the cluster.
    fn evictor(&self, state: &State, lost: NodeId, fsid: &str, turn: u64) -> Option<NodeId> {
        let able = self.of_working(state).filter(|(_, it)| it.can_evict && it.fsid == fsid);
        let mut able: Vec<NodeId> = able.map(|(node, _)| node).collect();
        able.sort_by_key(|node| (*node <= lost, *node));
        let index = turn.checked_rem(able.len() as u64)?;
        able.get(index as usize).copied()
    }
}

fn is_without_storage(state: &State, node: &Node) -> bool {
    state.version >= version::MANAGED_CEPH && node.is_online() && node.has_lost_storage()
}

/// Whether a node is online in this boot, and has the storage.
fn works_in(state: &State, node: NodeId, boot_id: BootId) -> bool {
    state.nodes.get(&node).is_some_and(|node| {
        node.is_online() && node.boot_id == Some(boot_id) && !is_without_storage(state, node)
    })
}

/// Whether a Ceph client is lost, and so should be evicted. Nodes on one kernel can share a client. A shared client is
/// lost only when none of those nodes works.
fn is_lost(state: &State, client: &CephClient, now: u64) -> bool {
    let works = |it: &CephClient| works_in(state, it.node, it.boot_id);
    let is_suspended = |node: &Node| {
        (node.is_silent() || is_without_storage(state, node))
            && state.withholds_eviction(node.id, now)
    };
    let is_spared = |node: &Node| {
        node.boot_id == Some(client.boot_id) && (node.is_cut_off() || is_suspended(node))
    };
    state.nodes.get(&client.node).is_some_and(|node| !is_spared(node))
        && !works(client)
        && !state.ceph_clients.iter().any(|other| other.is_same_mount(client) && works(other))
}

fn watch(state: &State, timing: &Timing, node: NodeId, boot_id: BootId) -> Option<Watch> {
    let is_current = |node: &&Node| node.boot_id == Some(boot_id);
    state.nodes.get(&node).filter(is_current)?;
    let holds_claim = |vm: &&Vm| match &vm.place {
        Place::Runner(it) | Place::Revoked(it) | Place::Sealed { sealer: Some(it), .. } => {
            it.node == node
        }
        Place::Stopped | Place::Sealed { sealer: None, .. } => false,
    };
    let vms: Vec<&Vm> = state.vms.values().filter(holds_claim).collect();
    // If all of the node's VMs are under the lease arbiter, require a longer time without writes before the eviction.
    // Such VMs write nothing while their agent is down, so a short silence says little. The longer wait does not delay
    // their failover.
    let are_leased = !vms.is_empty() && vms.iter().all(|vm| vm.arbiter() == Arbiter::Lease);
    let quiet_ms = if are_leased { timing.switch_off_after_ms() } else { pause_ms(timing).into() };
    let is_online = works_in(state, node, boot_id);
    let min_ms = if is_online { QUIET_ONLINE_MS } else { QUIET_MIN_MS };
    Some(Watch {
        is_online,
        quiet_ms: quiet_ms.max(min_ms),
        vms: vms.iter().map(|vm| vm.id).collect(),
    })
}
