//! Transfers the leadership, and cancels work when the leadership ends.

use bellwether_core::Member;
use bellwether_raft::{ControllerNode, RaftHandle};

use super::controller::Controller;
use crate::base::error::Error;

/// Transfers the leadership to the voter with the most complete log, so that the cluster need not wait for an election
/// timeout when the leader stops or leaves. The leader stops or leaves even if the transfer fails.
pub async fn hand_over(raft: &RaftHandle) {
    hand_over_to(raft, |_| true).await;
}

/// Transfers the leadership like `hand_over`, but only to a controller that `is_eligible` accepts.
pub async fn hand_over_to(raft: &RaftHandle, is_eligible: impl Fn(u64) -> bool) {
    let status = raft.status();
    if !status.is_leader() {
        return;
    }
    let others = status.replicated.iter().filter(|(id, _)| status.voters.contains_key(id));
    let others = others.filter(|(id, _)| is_eligible(**id));
    let next = others.filter(|(id, _)| **id != status.node_id).max_by_key(|(id, at)| (**at, **id));
    let Some((to, _)) = next else { return };
    match raft.transfer_leadership(*to).await {
        Ok(()) => tracing::info!(to, "leadership transferred"),
        Err(error) => tracing::warn!(%error, "cannot transfer the leadership"),
    }
}

/// Converts a member into its entry in the Raft membership.
pub fn controller_node(member: &Member) -> ControllerNode {
    ControllerNode {
        name: member.name.clone(),
        address: member.address.clone(),
        api_port: member.ports.api,
        raft_port: member.ports.raft,
        join_port: member.ports.join,
    }
}

/// Cancels `work` when the leadership ends, because the next leader does not know about that work and may start the
/// same work.
pub async fn while_leading<T>(
    controller: &Controller,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let mut status = controller.raft.watch_status();
    let term = status.current().term;
    tokio::select! {
        result = work => result,
        _ = status.wait_for(|now| !now.is_leader() || now.term != term) => Err(Error::aborted(
            "the work was interrupted by a change of leader; check what it has done, and repeat the command",
        )),
    }
}
