//! Releases strays: VMMs that the replicated state does not know.

use std::time::Duration;

use bellwether_core::Node;
use bellwether_core::reconcile::Stray;

use crate::Leader;

/// The pause before a release is tried again.
const RELEASE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of attempts to remove a stray's state files. Retries are needed because a node can come back
/// before its storage does.
const REMOVAL_ATTEMPTS: u32 = 20;
const REMOVAL_RETRY_DELAY: Duration = Duration::from_secs(15);

/// Tries once to release a stray. The leader calls this again for as long as the stray is reported.
pub async fn release_stray(leader: &impl Leader, stray: Stray) {
    let is_online = leader.state().nodes.get(&stray.node).is_some_and(Node::is_online);
    if !is_online {
        return leader.sleep(RELEASE_RETRY_DELAY).await;
    }
    let (node_id, vm, epoch) = (stray.node.0, stray.vm, stray.epoch.0);
    if let Err(status) = leader.release_stray(stray).await {
        tracing::warn!(node_id, vm_id = %vm, epoch, %status, "cannot release a stray VMM");
        return leader.sleep(RELEASE_RETRY_DELAY).await;
    }
    tracing::info!(node_id, vm_id = %vm, epoch, "released a stray VMM");
    // Remove the VMM from the node's last report, which may predate the release and would list it as a stray again.
    leader.note(|observed| {
        if let Some(report) = observed.nodes.get_mut(&stray.node) {
            report.vms.retain(|seen| seen.vm != vm || seen.epoch != stray.epoch);
        }
    });
    let is_deleted = !leader.state().vms.contains_key(&vm);
    if is_deleted {
        remove_state_files(leader, stray).await;
    }
}

/// Removes a stray's state files. A VMM that was cut off can finish a save after its VM has been deleted, and no later
/// start would remove that file.
async fn remove_state_files(leader: &impl Leader, stray: Stray) {
    for _ in 0..REMOVAL_ATTEMPTS {
        let Err(status) = leader.remove_stray_state(stray).await else { return };
        tracing::warn!(vm_id = %stray.vm, %status, "cannot remove the state files of a deleted VM");
        leader.sleep(REMOVAL_RETRY_DELAY).await;
    }
}
