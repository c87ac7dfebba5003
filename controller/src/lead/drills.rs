//! The fire drill of a node that has registered: another one tries the storage with it, as `bell cluster
//! validate` does when a person asks.
//!
//! ```text
//! a boot registers --> tried with one online node after the other, those that have passed first
//!                        one storage with any of them: an event, done for this boot
//!                        two storages, or locks that do not hold between hosts, with each that
//!                        answered: an event, and no VM is placed there; tried again after a pause
//!                        nobody answered: nothing is said; tried again after a pause, and after the others
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::access::AccessNews;
use bellwether_core::command::Change;
use bellwether_core::state::{Node, State};
use bellwether_types::{BootId, NodeId};
use tokio::task::{AbortHandle, JoinSet};

use super::orders::storage;
use crate::controller::Controller;
use crate::trial::{self, Fault};

/// Between two trials of one node, milliseconds.
const AGAIN_MS: u64 = 30_000;
/// The most nodes that one is tried with.
const LOOKERS_MAX: usize = 16;

pub struct Drills {
    controller: Arc<Controller>,
    /// When each boot was tried last.
    tried: BTreeMap<(NodeId, BootId), u64>,
    running: Option<AbortHandle>,
    /// Ends with the leadership.
    trials: JoinSet<()>,
}

impl Drills {
    pub fn new(controller: &Arc<Controller>) -> Self {
        let (controller, tried) = (Arc::clone(controller), BTreeMap::new());
        Self { controller, tried, running: None, trials: JoinSet::new() }
    }

    /// Begins a trial if one is due and none runs; waits for nothing.
    pub fn look(&mut self) {
        while self.trials.try_join_next().is_some() {}
        if self.running.as_ref().is_some_and(|trial| !trial.is_finished()) {
            return;
        }
        let now = self.controller.clock.now_ms();
        let state = self.controller.state();
        let Some((boot_id, holder, lookers)) = due(&state, &self.tried, now) else { return };
        self.tried.retain(|(node, _), _| *node != holder.id);
        self.tried.insert((holder.id, boot_id), now);
        let (holder, storage) = (holder.clone(), storage(&state));
        let lookers: Vec<Node> = lookers.into_iter().cloned().collect();
        let controller = Arc::clone(&self.controller);
        let trial = async move { drill(&controller, &storage, boot_id, &holder, &lookers).await };
        self.running = Some(self.trials.spawn(trial));
    }
}

/// A node whose boot has not passed yet, and those to try it with.
fn due<'a>(
    state: &'a State,
    tried: &BTreeMap<(NodeId, BootId), u64>,
    now: u64,
) -> Option<(BootId, &'a Node, Vec<&'a Node>)> {
    let has_passed = |node: &Node| {
        let access = node.access.as_ref();
        access.and_then(|access| access.trial.as_ref()).is_some_and(Result::is_ok)
    };
    let online = || state.nodes.values().filter(|node| node.is_online());
    let last = |node: &Node| tried.get(&(node.id, node.boot_id?)).copied();
    let is_due = |node: &Node| {
        !has_passed(node) && last(node).is_none_or(|at| now >= at.saturating_add(AGAIN_MS))
    };
    // Whoever has waited longest: one that does not answer is soon due again.
    let holder = online().filter(|node| is_due(node)).min_by_key(|node| last(node))?;
    let mut lookers: Vec<&Node> = online().filter(|node| node.id != holder.id).collect();
    lookers.sort_by_key(|node| !has_passed(node));
    lookers.truncate(LOOKERS_MAX);
    (!lookers.is_empty()).then_some((holder.boot_id?, holder, lookers))
}

async fn drill(
    controller: &Controller,
    storage: &str,
    boot_id: BootId,
    holder: &Node,
    lookers: &[Node],
) {
    let mut found = None;
    for looker in lookers {
        match trial::run(controller, storage, holder, looker).await {
            Ok(tried) => {
                found = Some(Ok(tried.text));
                break;
            }
            Err(Fault::Apart(text)) => found = found.or(Some(Err(text))),
            Err(Fault::Unfinished(reason)) => {
                tracing::info!(node = holder.name, reason, "its storage could not be tried");
            }
        }
    }
    let Some(found) = found else { return };
    let news = AccessNews::Tried(found);
    if let Err(error) =
        controller.propose(Change::NoteAccess { node: holder.id, boot_id, news }).await
    {
        tracing::debug!(node = holder.name, %error, "the trial of its storage was not committed");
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

    /// As one whose port a firewall closes: its trial takes longer than the pause until the next one.
    #[test]
    fn a_node_that_cannot_be_tried_keeps_no_other_waiting() {
        let mut state = State::default();
        state.nodes.extend((1..=3).map(|id| (NodeId(id), online(id))));
        let mut tried = BTreeMap::new();
        let mut now = 1_000_000;
        let mut next = || {
            now += AGAIN_MS + 1_000;
            let (boot_id, node, _) = due(&state, &tried, now).unwrap();
            tried.insert((node.id, boot_id), now);
            node.id.0
        };
        assert_eq!([next(), next(), next(), next()], [1, 2, 3, 1]);
    }
}
