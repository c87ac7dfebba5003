//! Keeps Raft's voters in sync with the cluster state: adds controllers that have joined, and drops removed ones.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Member;
use bellwether_raft::RaftHandle;
use bellwether_types::MemberRole;

use crate::base::controller::Controller;
use crate::base::leadership::controller_node;

/// The pause between two rounds when somebody is not up.
const PAUSE: Duration = Duration::from_millis(500);
/// How long one controller may hold up the others.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// A difference between Raft's membership and the cluster state.
enum PendingChange {
    Joined(Member),
    Removed(u64),
}

/// Makes the Raft group consist of the controllers that the state knows, one change after the other. A
/// newcomer is a learner until it has the log, so that the quorum never waits for one that has nothing.
pub async fn keep(controller: Arc<Controller>) {
    let mut states = controller.raft.watch_state();
    let mut last = 0;
    loop {
        match pending_change(&controller, last) {
            None => {
                if states.changed().await.is_err() {
                    return;
                }
                continue;
            }
            Some(PendingChange::Joined(member)) => {
                last = member.id;
                admit(controller.raft.clone(), member).await;
            }
            Some(PendingChange::Removed(id)) => dismiss(&controller.raft, id).await,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// A removed one first: newcomers need a quorum. Among these the next one after `last`, in a circle: one that
/// never comes up must not keep the others waiting.
fn pending_change(controller: &Controller, last: u64) -> Option<PendingChange> {
    let status = controller.raft.status();
    let state = controller.state();
    let mut members = status.voters.keys().chain(status.learners.keys());
    if let Some(id) = members.find(|id| state.removed.contains(&(MemberRole::Controller, **id))) {
        return Some(PendingChange::Removed(*id));
    }
    let after = state.controllers.range(last + 1..).chain(state.controllers.range(..=last));
    let mut members = after.map(|(_, member)| member);
    let newcomer = members.find(|member| !status.voters.contains_key(&member.id));
    newcomer.cloned().map(PendingChange::Joined)
}

async fn admit(raft: RaftHandle, member: Member) {
    let node = controller_node(&member);
    // A learner that is not up yet would hold up the wait, and with it every other newcomer.
    match tokio::time::timeout(MEMBER_TIMEOUT, raft.add_voter(member.id, node)).await {
        Ok(Ok(())) => {
            tracing::info!(node_id = member.id, name = member.name, "controller added as a voter")
        }
        Ok(Err(error)) => {
            tracing::debug!(node_id = member.id, %error, "cannot add the controller as a voter yet")
        }
        Err(_) => tracing::debug!(
            node_id = member.id,
            "cannot add the controller as a voter yet: timed out"
        ),
    }
}

/// A controller that is up learns from the log that it was removed, and ends; afterwards nobody tells it
/// anything. So it is waited for, but not for long: most that are removed never come back.
async fn dismiss(raft: &RaftHandle, id: u64) {
    let known = raft.status().last_applied;
    let mut watch = raft.watch_status();
    let told = watch.wait_for(|status| status.replicated.get(&id).copied().flatten() >= known);
    let _told = tokio::time::timeout(MEMBER_TIMEOUT, told).await;
    match raft.remove_member(id).await {
        Ok(()) => tracing::info!(node_id = id, "controller removed from Raft"),
        Err(error) => {
            tracing::warn!(node_id = id, %error, "cannot drop the removed controller from Raft")
        }
    }
}
