//! Checks, with the help of a second node, that each newly registered node mounts the shared storage correctly. `bell
//! cluster validate` runs the same probe on request.
//!
//! The check starts over whenever a node registers with a new boot ID. One node is probed at a time, the one whose last
//! probe is the oldest first. The probe has three possible results:
//!
//! ```text
//! a boot registers --> probed from each online node in turn, first from those that have passed
//!                        same storage as any of them: an event; done for this boot
//!                        different storage, or locks not enforced across hosts, for every node that
//!                        answered: an event, and the node is excluded from placement; retried after a delay
//!                        no node answered: no event; retried after a delay, and after the other nodes
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::fencing::storage_access::AccessUpdate;
use bellwether_core::state::{Node, State};
use bellwether_types::{BootId, NodeId};
use tokio::task::{AbortHandle, JoinSet};

use super::probe::{self, Fault};
use crate::base::agents::storage;
use crate::base::controller::Controller;

/// The interval between two probes of one node.
const RETRY_INTERVAL_MS: u64 = 30_000;
/// The most nodes from which one node is probed.
const READERS_MAX: usize = 16;

pub struct StorageChecks {
    controller: Arc<Controller>,
    /// When each node was last probed, by node and boot id.
    tried: BTreeMap<(NodeId, BootId), u64>,
    running: Option<AbortHandle>,
    /// The probe tasks. They are dropped, and so aborted, when the leadership ends.
    probes: JoinSet<()>,
}

impl StorageChecks {
    pub fn new(controller: &Arc<Controller>) -> Self {
        Self {
            controller: Arc::clone(controller),
            tried: BTreeMap::new(),
            running: None,
            probes: JoinSet::new(),
        }
    }

    /// Starts probing a node's mount of the shared storage, if a probe is due and none is running. Does not block.
    pub fn poll(&mut self) {
        while self.probes.try_join_next().is_some() {}
        if self.running.as_ref().is_some_and(|probe| !probe.is_finished()) {
            return;
        }
        let now = self.controller.clock.now_ms();
        let state = self.controller.state();
        let Some(DueProbe { boot_id, holder, readers }) = due(&state, &self.tried, now) else {
            return;
        };
        self.tried.retain(|(node, _), _| *node != holder.id);
        self.tried.insert((holder.id, boot_id), now);
        let holder = holder.clone();
        let storage = storage(&state);
        let readers: Vec<Node> = readers.into_iter().cloned().collect();
        let controller = Arc::clone(&self.controller);
        let probe =
            async move { check_node(&controller, &storage, boot_id, &holder, &readers).await };
        self.running = Some(self.probes.spawn(probe));
    }
}

struct DueProbe<'a> {
    boot_id: BootId,
    /// The node whose mount is probed.
    holder: &'a Node,
    /// The other nodes to probe it from.
    readers: Vec<&'a Node>,
}

fn has_passed(node: &Node) -> bool {
    let Some(access) = &node.access else { return false };
    matches!(access.trial, Some(Ok(_)))
}

/// Picks a node whose mount of the shared storage has not passed the probe since the node booted.
fn due<'a>(
    state: &'a State,
    tried: &BTreeMap<(NodeId, BootId), u64>,
    now: u64,
) -> Option<DueProbe<'a>> {
    // An agent mounts managed Ceph or a LUN only after it has registered.
    let is_mounted = |node: &Node| {
        (!state.is_default_on_ceph() || state.has_ceph(node.id))
            && !state.awaits_default_lun(node.id)
    };
    let online = || state.nodes.values().filter(|node| node.is_online() && is_mounted(node));
    let last = |node: &Node| tried.get(&(node.id, node.boot_id?)).copied();
    let is_due = |node: &Node| {
        !has_passed(node) && last(node).is_none_or(|at| now >= at.saturating_add(RETRY_INTERVAL_MS))
    };
    // Pick the node whose last probe is the oldest. Otherwise an unresponsive node, which is soon due again, could
    // starve the others.
    let holder = online().filter(|node| is_due(node)).min_by_key(|node| last(node))?;
    let mut readers: Vec<&Node> = online().filter(|node| node.id != holder.id).collect();
    readers.sort_by_key(|node| !has_passed(node));
    readers.truncate(READERS_MAX);
    if readers.is_empty() {
        return None;
    }
    Some(DueProbe { boot_id: holder.boot_id?, holder, readers })
}

async fn check_node(
    controller: &Controller,
    storage: &str,
    boot_id: BootId,
    holder: &Node,
    readers: &[Node],
) {
    let mut found = None;
    for reader in readers {
        match probe::run(controller, storage, holder, reader).await {
            Ok(tried) => {
                found = Some(Ok(tried.text));
                break;
            }
            Err(Fault::Apart(text)) => found = found.or(Some(Err(text))),
            Err(Fault::Unfinished(reason)) => {
                tracing::info!(node = holder.name, reason, "shared-storage probe did not complete");
            }
        }
    }
    let Some(found) = found else { return };
    let news = AccessUpdate::Tried(found);
    if let Err(error) =
        controller.propose(Change::NoteAccess { node: holder.id, boot_id, news }).await
    {
        tracing::debug!(node = holder.name, %error, "cannot commit the result of the shared-storage probe");
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::Liveness;
    use uuid::Uuid;

    use super::*;

    fn online(id: u64) -> Node {
        let joining = Node::joining(NodeId(id), format!("n{id}"), "127.0.0.1".into(), 7410);
        Node { liveness: Liveness::Online, boot_id: Some(boot(id)), ..joining }
    }

    fn boot(id: u64) -> BootId {
        BootId::from_uuid(Uuid::from_u128(id.into()))
    }

    /// A probe can take longer than the retry interval, for example if the node is behind a firewall.
    #[test]
    fn an_unreachable_node_does_not_starve_the_other_probes() {
        let mut state = State::default();
        state.nodes.extend((1..=3).map(|id| (NodeId(id), online(id))));
        let mut tried = BTreeMap::new();
        let mut now = 1_000_000;
        let mut next = || {
            now += RETRY_INTERVAL_MS + 1_000;
            let DueProbe { boot_id, holder: node, .. } = due(&state, &tried, now).unwrap();
            tried.insert((node.id, boot_id), now);
            node.id.0
        };
        assert_eq!([next(), next(), next(), next()], [1, 2, 3, 1]);
    }
}
