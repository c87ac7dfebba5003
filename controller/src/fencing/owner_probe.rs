//! Tests between two nodes whether a storage supports fencing by ownership
//! ([ADR 0046](../../../docs/dev/adr/0046-fencing-by-ownership.md)). The *holder* is the node whose mount is tested.
//!
//! ```text
//! holder: BeginOwnerProbe --> another node: ChangeProbeOwner --> holder: EndOwnerProbe
//! ```
//!
//! The holder's agent keeps the result. Nothing is replicated, so each new leader repeats the probe, once for each boot
//! of a node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::storage::catalog::Storage;
use bellwether_core::{Node, Observed, State};
use bellwether_proto::v1;
use bellwether_types::capability::OWNER_FENCING;
use bellwether_types::{BootId, FencingMethod, NodeId};
use uuid::Uuid;

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::pace::Changes;
use crate::storage::probe::within;

const PERIOD: Duration = Duration::from_millis(250);
/// The longest wait for a state change. The wait is limited, because a probe can also become due without any commit:
/// when its retry interval ends, or when a mount changes.
const IDLE_MAX: Duration = Duration::from_secs(3);
/// The interval between two probes of one node and storage. A new leader may have failovers to do first, so it also
/// waits this long before repeating a probe that already has a result.
const RETRY_INTERVAL_MS: u64 = 30_000;
/// The most nodes that are asked to change the owner in one probe.
const OTHERS_MAX: usize = 3;

/// One node's mount of one storage.
pub struct Subject {
    pub holder: Node,
    pub storage_name: String,
    storage: Storage,
    /// The nodes besides `holder` that can be asked to change the owner of the probe's test file. Empty if no other
    /// node can take part.
    others: Vec<Node>,
}

/// A boot of a node, and the name of a storage.
type Key = (NodeId, Option<BootId>, String);

#[derive(Clone, Copy)]
struct LastProbe {
    at_ms: u64,
    has_result: bool,
}

/// Runs the ownership probe on each node's mount of a storage whenever one is due. Runs while this controller leads.
pub async fn run_probes(controller: Arc<Controller>) {
    let since = controller.clock.now_ms();
    let mut tried = BTreeMap::new();
    let mut changes = Changes::of(&controller);
    loop {
        let now = controller.clock.now_ms();
        let repeats = now >= since.saturating_add(RETRY_INTERVAL_MS);
        let next = due(&controller.state(), &controller.observed(), &tried, repeats, now);
        let Some(subject) = next else {
            changes.wait(IDLE_MAX, PERIOD).await;
            continue;
        };
        let found = run(&controller, &subject).await;
        let Subject { holder, storage_name, .. } = subject;
        if let Err(error) = &found {
            let (node, storage, reason) = (&holder.name, &storage_name, error.message());
            tracing::debug!(node, storage, reason, "the ownership probe did not complete");
        }
        tried.retain(|(node, boot_id, _), _| *node != holder.id || *boot_id == holder.boot_id);
        let outcome = LastProbe { at_ms: controller.clock.now_ms(), has_result: found.is_ok() };
        tried.insert((holder.id, holder.boot_id, storage_name), outcome);
    }
}

fn takers(state: &State) -> impl Iterator<Item = &Node> {
    state.nodes.values().filter(|it| it.is_online() && it.capabilities.contains(OWNER_FENCING))
}

fn method(observed: &Observed, node: &Node, storage: &Storage) -> Option<FencingMethod> {
    observed.fencing.of_storage(node.id, storage.path.to_str()?)?.method
}

/// The mount that has waited longest for a probe.
fn due(
    state: &State,
    observed: &Observed,
    tried: &BTreeMap<Key, LastProbe>,
    repeats: bool,
    now: u64,
) -> Option<Subject> {
    takers(state).nth(1)?;
    let storages = state.storages();
    let mounts = takers(state).flat_map(|node| storages.iter().map(move |it| (node, it)));
    let waiting = mounts.filter_map(|(node, (name, storage))| {
        let is_tested = method(observed, node, storage).is_some();
        let last = tried.get(&(node.id, node.boot_id, name.clone()));
        let is_due = match last {
            None => repeats || !is_tested,
            // Probe again if the last probe gave no result, or if the agent no longer reports one. The agent discards
            // its result when the mount's options change.
            Some(last) => {
                !(last.has_result && is_tested)
                    && now >= last.at_ms.saturating_add(RETRY_INTERVAL_MS)
            }
        };
        if is_due {
            Some(((last.map(|last| last.at_ms), is_tested), node, name, storage))
        } else {
            None
        }
    });
    let (_, holder, name, storage) = waiting.min_by_key(|(rank, ..)| *rank)?;
    Some(subject(state, observed, holder, name, storage))
}

/// Every mount that can be probed now.
pub fn subjects(state: &State, observed: &Observed) -> Vec<Subject> {
    let mut all = Vec::new();
    for (name, storage) in &state.storages() {
        all.extend(takers(state).map(|holder| subject(state, observed, holder, name, storage)));
    }
    all
}

fn subject(
    state: &State,
    observed: &Observed,
    holder: &Node,
    name: &str,
    storage: &Storage,
) -> Subject {
    let mut others: Vec<&Node> = takers(state).filter(|node| node.id != holder.id).collect();
    others.sort_by_key(|node| method(observed, node, storage) != Some(FencingMethod::Ownership));
    Subject {
        holder: holder.clone(),
        storage_name: name.to_owned(),
        storage: storage.clone(),
        others: others.into_iter().take(OTHERS_MAX).cloned().collect(),
    }
}

/// Probes a mount, and returns the fencing method that the mount supports according to the probe. `None` if no other
/// node can take part.
pub async fn run(
    controller: &Controller,
    subject: &Subject,
) -> Result<Option<v1::StorageFencing>, Error> {
    if subject.others.is_empty() {
        return Ok(None);
    }
    let probe = v1::OwnerProbeRequest {
        storage: subject.storage.path.display().to_string(),
        marker: subject.storage.marker.clone(),
        probe: Uuid::new_v4().to_string(),
    };
    let mut holder = controller.links.agent(&subject.holder).map_err(Error::unavailable)?;
    within(holder.begin_owner_probe(probe.clone())).await?;
    let changed = change_owner(controller, &subject.others, &probe).await;
    let end = v1::EndOwnerProbeRequest { probe: Some(probe), changed: changed.clone().ok() };
    let found = within(holder.end_owner_probe(end)).await;
    changed?;
    Ok(Some(found?.into_inner()))
}

/// Asks another node to change the probe file's owner. A failure may be due to that node's own export or mount, so the
/// next node is asked after a failure. If all fail, a node's reply is preferred to a failed call.
async fn change_owner(
    controller: &Controller,
    others: &[Node],
    probe: &v1::OwnerProbeRequest,
) -> Result<v1::ChangeProbeOwnerReply, Error> {
    let mut best = Err(Error::unavailable("no other node is online"));
    for other in others {
        let mut agent = controller.links.agent(other).map_err(Error::unavailable)?;
        match within(agent.change_probe_owner(probe.clone())).await.map(|it| it.into_inner()) {
            Ok(reply) if reply.problem.is_empty() => return Ok(reply),
            Ok(_) | Err(_) if best.is_ok() => {}
            Ok(reply) => best = Ok(reply),
            Err(error) => {
                best =
                    Err(Error::new(error.kind(), format!("{}: {}", other.name, error.message())));
            }
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use bellwether_core::Liveness;
    use bellwether_core::fencing::shut_out::StorageMethod;

    use super::*;

    fn cluster(nodes: u64) -> State {
        let mut state = State::default();
        let storage = Storage { path: "/nfs".into(), marker: "m".into() };
        state.catalog.storages.insert("nfs".into(), storage);
        for id in (1..=nodes).map(NodeId) {
            let mut node = Node::joining(id, format!("n{id}"), "127.0.0.1".into(), 7410);
            node.liveness = Liveness::Online;
            node.capabilities.insert(OWNER_FENCING.into());
            state.nodes.insert(id, node);
        }
        state
    }

    #[test]
    fn untested_mounts_come_first_and_need_a_second_node() {
        let (mut observed, mut tried) = (Observed::default(), BTreeMap::new());
        assert!(due(&cluster(1), &observed, &tried, true, 0).is_none());

        let (state, method) = (cluster(2), Some(FencingMethod::Ownership));
        let passed = StorageMethod { path: "/nfs".into(), method, reason: String::new() };
        observed.fencing.record_report(NodeId(1), vec![passed], BTreeMap::new());
        let mut next = |repeats, now| {
            let holder = due(&state, &observed, &tried, repeats, now)?.holder.id;
            let outcome = LastProbe { at_ms: now, has_result: holder == NodeId(1) };
            tried.insert((holder, None, "nfs".to_owned()), outcome);
            Some(holder.0)
        };
        assert_eq!([next(false, 0), next(false, 0)], [Some(2), None]);
        let later = RETRY_INTERVAL_MS;
        assert_eq!([next(true, later), next(true, later)], [Some(1), Some(2)]);
        assert_eq!([next(true, 2 * later), next(true, 2 * later)], [Some(2), None]);
    }
}
