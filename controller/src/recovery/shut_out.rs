//! Detects that this controller was removed while it was down, or replaced by a recovery. Its own log never records
//! that.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_proto::v1::RaftEnvelope;
use bellwether_proto::v1::raft_client::RaftClient;
use bellwether_proto::{RECOVERY_TERM_KEY, recovery_term};
use bellwether_raft::ControllerNode;
use futures::future::join_all;
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::base::controller::Controller;
use crate::base::legacy;
use crate::dr::link::has_working_leader;

/// The gRPC metadata key that identifies the error for a removed controller; see [`refusal`].
const REMOVED_HEADER: &str = "bellwether-removed";
const INTERVAL: Duration = Duration::from_secs(1);
const DAY_MS: u64 = 86_400_000;

/// The error for Raft calls from a removed controller.
pub fn refusal() -> Status {
    let mut status = Status::permission_denied(legacy::REMOVED);
    status.metadata_mut().insert(REMOVED_HEADER, MetadataValue::from_static("true"));
    status
}

fn is_refusal(status: &Status) -> bool {
    status.code() == Code::PermissionDenied
        && (status.metadata().contains_key(REMOVED_HEADER) || status.message() == legacy::REMOVED)
}

fn marker(data_dir: &Path) -> PathBuf {
    data_dir.join("raft.removed")
}

/// Whether this controller already knows that it was removed. If so it must not vote again, or two removed controllers
/// could form a quorum.
pub fn is_marked(data_dir: &Path) -> bool {
    marker(data_dir).exists()
}

/// Waits until another controller refuses a call because this controller was removed from the cluster.
pub async fn watch(controller: &Controller) {
    let mut peers = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        let status = controller.raft.status();
        peers.retain(|id, (node, _)| status.voters.get(id) == Some(&*node));
        for (id, node) in status.voters.iter().filter(|(id, _)| **id != status.node_id) {
            if !peers.contains_key(id)
                && let Ok(channel) = controller.links.raft(*id, node)
            {
                peers.insert(*id, (node.clone(), RaftClient::new(channel)));
            }
        }
        // A removed controller gets no heartbeats from a leader, and no replies to its own heartbeats.
        let is_in_touch = |id: &u64| {
            if status.is_leader() {
                status.last_seen_ago.get(id).is_some_and(|ago| *ago < INTERVAL)
            } else {
                status.leader.is_some() && has_working_leader(controller)
            }
        };
        // Probe the silent peers with an empty pre-vote. A peer that knows of this controller's removal refuses the
        // call, and on any other peer it has no effect.
        let mut calls = Vec::new();
        for (id, (_, peer)) in &mut peers {
            if !is_in_touch(id) {
                calls.push(timeout(INTERVAL, peer.pre_vote(RaftEnvelope::default())));
            }
        }
        for reply in join_all(calls).await {
            if let Ok(Err(status)) = reply
                && is_refusal(&status)
            {
                return mark(&controller.data_dir);
            }
        }
        if is_marked(&controller.data_dir) {
            return;
        }
    }
}

fn mark(data_dir: &Path) {
    if let Err(error) = bellwether_member::write_atomic(&marker(data_dir), b"", 0o600) {
        tracing::error!(%error, "cannot record the removal; do not start this controller again");
    }
}

/// Checks another controller's Raft call for notice of a recovery that has replaced this controller.
pub fn check_for_notice(controller: &Controller, request: &Request<()>) {
    if recovery_term(request).is_some_and(|term| term > controller.raft.status().term) {
        mark(&controller.data_dir);
    }
}

/// Tells the lost controllers about the recovery when they come back. This controller must call them: if it was
/// restored from a backup, they do not know it and would never call it. Without this notice, they would consider all
/// nodes dead and fence them.
pub async fn notify_lost(controller: Arc<Controller>) {
    loop {
        let (term, pause, lost) = {
            let state = controller.state();
            let age_ms = controller.clock.now_ms().saturating_sub(state.recovery.began_at);
            let Some(pause) = pause_between_calls(age_ms) else { break };
            (state.recovery.term, pause, channels_to_lost(&controller, &state))
        };
        let tell = |channel| async move {
            let request = with_term(Request::new(RaftEnvelope::default()), term);
            timeout(INTERVAL, RaftClient::new(channel).pre_vote(request)).await.is_ok()
        };
        join_all(lost.into_iter().map(tell).collect::<Vec<_>>()).await;
        sleep(pause).await;
    }
    std::future::pending().await
}

/// Connections to the lost controllers, except those whose address and port a present controller uses.
fn channels_to_lost(controller: &Controller, state: &State) -> Vec<Channel> {
    let mut channels = Vec::new();
    for (id, address) in &state.recovery.lost {
        let Ok(address) = address.parse::<SocketAddr>() else { continue };
        let node = ControllerNode {
            address: address.ip().to_string(),
            raft_port: address.port(),
            ..ControllerNode::default()
        };
        let is_reused = state
            .controllers
            .values()
            .any(|member| member.address == node.address && member.ports.raft == node.raft_port);
        if !is_reused && let Ok(channel) = controller.links.raft(*id, &node) {
            channels.push(channel);
        }
    }
    channels
}

/// The pause between calls to the lost controllers. It grows with the time since the recovery. After a long time the
/// result is `None` and the calls stop, because the addresses may belong to other hosts by that time.
fn pause_between_calls(age_ms: u64) -> Option<Duration> {
    match age_ms / DAY_MS {
        0 => Some(INTERVAL),
        1..30 => Some(5 * INTERVAL),
        _ => None,
    }
}

pub(super) fn with_term<T>(mut request: Request<T>, term: u64) -> Request<T> {
    request.metadata_mut().insert(RECOVERY_TERM_KEY, term.into());
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_controllers_are_contacted_less_often_after_a_day_and_never_after_a_month() {
        let pauses = [0, DAY_MS, 30 * DAY_MS - 1, 30 * DAY_MS].map(pause_between_calls);
        assert_eq!(pauses.map(|it| it.map(|it| it.as_secs())), [Some(1), Some(5), Some(5), None]);
    }
}
