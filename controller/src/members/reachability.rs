//! Raises an event when a controller becomes unreachable, and when it is back.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::incidents::CONTROLLER_LOST_MS;
use bellwether_core::members::voters::controller_on;
use bellwether_core::notifications::NotificationChange;
use bellwether_core::{Node, version};
use tokio::time::{Instant, sleep};

use crate::base::controller::Controller;

const INTERVAL: Duration = Duration::from_secs(1);
const LOST_AFTER: Duration = Duration::from_millis(CONTROLLER_LOST_MS);

pub async fn watch(controller: Arc<Controller>) {
    let leading_since = Instant::now();
    loop {
        sleep(INTERVAL).await;
        for change in reachability_changes(&controller, leading_since) {
            if let Err(error) = controller.propose(Change::Notification(change)).await {
                tracing::debug!(%error, "cannot record whether a controller is reachable");
            }
        }
    }
}

fn reachability_changes(
    controller: &Controller,
    leading_since: Instant,
) -> Vec<NotificationChange> {
    let status = controller.raft.status();
    let state = controller.state();
    if state.version < version::ACCESS {
        return Vec::new();
    }
    let mut changes = Vec::new();
    for &id in state.controllers.keys() {
        let is_reachable = match status.last_seen_ago.get(&id) {
            _ if id == status.node_id => true,
            Some(ago) => *ago < LOST_AFTER,
            None if leading_since.elapsed() < LOST_AFTER => continue,
            None => false,
        };
        let was_reachable = !state.notifications.lost_controllers.contains(&id);
        if is_reachable != was_reachable {
            changes.push(NotificationChange::NoteController { id, is_reachable });
        }
    }
    changes
}

/// The node on the previous leader's host.
fn predecessor_node(controller: &Controller) -> Option<Node> {
    let predecessor = controller.raft.predecessor()?;
    let state = controller.state();
    for node in state.nodes.values() {
        if controller_on(&state, node.id).is_some_and(|member| member.id == predecessor) {
            return Some(node.clone());
        }
    }
    None
}

/// Finds out whether the previous leader's node has gone with it. Other nodes get the full time to find this leader.
pub async fn probe_predecessor(controller: Arc<Controller>) {
    let Some(node) = predecessor_node(&controller) else { return };
    let connect = tokio::net::TcpStream::connect((node.address.as_str(), node.agent_port));
    let limit = Duration::from_millis(controller.timing.suspect_after_ms / 6);
    // A host that refuses the connection is up, and its agent may only be restarting.
    let is_up = match tokio::time::timeout(limit, connect).await {
        Ok(Ok(_)) => true,
        Ok(Err(error)) => error.kind() == std::io::ErrorKind::ConnectionRefused,
        Err(_timed_out) => false,
    };
    if !is_up {
        controller.note(|observed| observed.lost_with_leader = Some(node.id));
    }
}
