//! This controller's view of the Raft group: leader, members and replication progress.

use std::collections::BTreeMap;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, RaftMetrics, ServerState};

use crate::error::LeaderHint;
use crate::types::{ControllerNode, TypeConfig};

/// A controller's current role, as it sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Receives the log and does not vote: it is joining, or was removed.
    Learner,
    Follower,
    Candidate,
    /// The controller believes that it leads, but may be wrong; see [`crate::RaftHandle::confirm_leadership`].
    Leader,
    Stopped,
}

/// One controller's view of the Raft group. It may be stale, so it does not prove who is the leader now.
#[derive(Clone, Debug, PartialEq)]
pub struct RaftStatus {
    pub node_id: u64,
    pub term: u64,
    pub role: Role,
    pub leader: LeaderHint,
    /// The index of the last entry in the local log.
    pub last_log: Option<u64>,
    /// The index of the last entry applied locally.
    pub last_applied: Option<u64>,
    /// The last index that the local snapshot covers.
    pub snapshot: Option<u64>,
    /// The last index that was purged from the local log.
    pub purged: Option<u64>,
    /// The voters. During a change of voters (joint consensus) this is the old set, because a quorum still needs a
    /// majority of the old set. So an interrupted change looks as if it was never made, and the caller repeats it.
    pub voters: BTreeMap<u64, ControllerNode>,
    pub learners: BTreeMap<u64, ControllerNode>,
    /// On the leader: the last index that each other controller is known to have.
    pub replicated: BTreeMap<u64, Option<u64>>,
    /// On the leader: for each other controller, how long ago the last request that it answered was sent. A controller
    /// that has not answered this leader yet is absent.
    pub last_seen_ago: BTreeMap<u64, Duration>,
    /// Why Raft has stopped, if it has.
    pub stopped: Option<String>,
}

impl RaftStatus {
    pub(crate) fn new(metrics: &RaftMetrics<TypeConfig>) -> Self {
        let membership = metrics.membership_config.membership();
        let old_voters = membership.get_joint_config().first();
        let mut voters = BTreeMap::new();
        let mut learners = BTreeMap::new();
        for (id, node) in membership.nodes() {
            if old_voters.is_some_and(|ids| ids.contains(id)) {
                voters.insert(*id, node.clone());
            } else {
                learners.insert(*id, node.clone());
            }
        }
        let stopped = metrics.running_state.as_ref().err().map(ToString::to_string);
        Self {
            node_id: metrics.id,
            term: metrics.current_term,
            role: if stopped.is_some() { Role::Stopped } else { role(metrics.state) },
            leader: leader(metrics),
            last_log: metrics.last_log_index,
            last_applied: metrics.last_applied.map(|id| id.index),
            snapshot: metrics.snapshot.map(|id| id.index),
            purged: metrics.purged.map(|id| id.index),
            voters,
            learners,
            replicated: replicated(metrics),
            last_seen_ago: last_seen_ago(metrics),
            stopped,
        }
    }

    /// Whether this controller thinks that it leads.
    pub fn is_leader(&self) -> bool {
        self.role == Role::Leader
    }
}

fn leader(metrics: &RaftMetrics<TypeConfig>) -> LeaderHint {
    let id = metrics.current_leader?;
    let node = metrics.membership_config.membership().get_node(&id)?;
    Some((id, node.clone()))
}

fn replicated(metrics: &RaftMetrics<TypeConfig>) -> BTreeMap<u64, Option<u64>> {
    let mut indexes = BTreeMap::new();
    for (id, matched) in metrics.replication.iter().flatten() {
        indexes.insert(*id, matched.map(|log_id| log_id.index));
    }
    indexes
}

fn last_seen_ago(metrics: &RaftMetrics<TypeConfig>) -> BTreeMap<u64, Duration> {
    let mut ages = BTreeMap::new();
    for (id, sent_at) in metrics.heartbeat.iter().flatten() {
        if *id != metrics.id
            && let Some(sent_at) = sent_at
        {
            ages.insert(*id, sent_at.elapsed());
        }
    }
    ages
}

fn role(state: ServerState) -> Role {
    match state {
        ServerState::Learner => Role::Learner,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Leader => Role::Leader,
        ServerState::Shutdown => Role::Stopped,
    }
}

pub(crate) type MetricsReceiver =
    openraft::alias::WatchReceiverOf<TypeConfig, RaftMetrics<TypeConfig>>;

/// Raft has stopped, so nothing will change any more.
#[derive(Debug, thiserror::Error)]
#[error("raft has stopped")]
pub struct Stopped;

/// Lets one task follow the status.
#[derive(Clone)]
pub struct StatusWatch {
    metrics: MetricsReceiver,
}

impl StatusWatch {
    pub(crate) fn new(metrics: MetricsReceiver) -> Self {
        Self { metrics }
    }

    pub fn current(&self) -> RaftStatus {
        RaftStatus::new(&self.metrics.borrow_watched())
    }

    /// Waits until the status has changed since the last call, and returns the new status.
    pub async fn changed(&mut self) -> Result<RaftStatus, Stopped> {
        self.metrics.changed().await.map_err(|_| Stopped)?;
        Ok(self.current())
    }

    /// Waits until the status satisfies a condition. Returns at once if it already does.
    pub async fn wait_for(
        &mut self,
        mut condition: impl FnMut(&RaftStatus) -> bool,
    ) -> Result<RaftStatus, Stopped> {
        loop {
            let status = self.current();
            if condition(&status) {
                return Ok(status);
            }
            self.metrics.changed().await.map_err(|_| Stopped)?;
        }
    }
}
