//! Keeps Raft's voters in sync with the cluster state: adds controllers that have joined, and drops removed ones.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Member;
use bellwether_raft::RaftHandle;
use bellwether_types::MemberRole;

use crate::base::controller::Controller;
use crate::base::leadership::controller_node;

/// The pause after each attempt to change Raft's membership. While a new controller is down, this is the delay between
/// retries.
const PAUSE: Duration = Duration::from_millis(500);
/// How long adding one controller may delay adding the others.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// A difference between Raft's membership and the cluster state.
enum PendingChange {
    Joined(Member),
    Removed(u64),
}

/// Makes Raft's membership match the controllers in the state, one change at a time. A new controller is a learner
/// until it has caught up, so that the quorum never waits for one with an empty log.
pub async fn reconcile_voters(controller: Arc<Controller>) {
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

/// The next membership change. Removals come first, because an addition needs a quorum, and a removed controller counts
/// as a voter until Raft drops it. Additions go round-robin, starting after the ID `last`, so that a controller that
/// never comes up does not block the others.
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
    // Use a timeout, because waiting for a learner that is not up yet would block all other new controllers.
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

/// Removes a controller from Raft. A running controller exits when it reads its own removal in the log. But it gets no
/// more entries once it has left Raft's membership, so this first waits for it to receive the log. The wait is short,
/// because most removed controllers never return.
async fn dismiss(raft: &RaftHandle, id: u64) {
    let known = raft.status().last_applied;
    let mut watch = raft.watch_status();
    let caught_up = watch.wait_for(|status| status.replicated.get(&id).copied().flatten() >= known);
    let _replicated = tokio::time::timeout(MEMBER_TIMEOUT, caught_up).await;
    match raft.remove_member(id).await {
        Ok(()) => tracing::info!(node_id = id, "controller removed from Raft"),
        Err(error) => {
            tracing::warn!(node_id = id, %error, "cannot drop the removed controller from Raft")
        }
    }
}
