//! Records each node's Ceph clients, and evicts the clients of lost nodes. `bellwether_core::fencing::eviction` makes
//! the decisions.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::fencing::eviction::{Eviction, Watch};
use bellwether_proto::v1;
use bellwether_proto::v1::host_ceph_client::HostCephClient;
use tokio::task::JoinSet;

use crate::base::agents::within;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::jobs::BackgroundJobs;
use crate::base::links::Use;

/// The timeout of an `Evict` call. If the agent must first check for `quiet_ms` that the lost node's heartbeat and
/// claims stay unchanged, the call gets that much more time. The agent's own timeouts are shorter than this.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the leader's Ceph evictions. Dropping it cancels the evictions that are still being watched.
#[derive(Default)]
pub struct Evictor {
    recording: BackgroundJobs<()>,
    running: JoinSet<()>,
}

impl Evictor {
    /// Starts the evictions that are due, and commits any Ceph clients that nodes have newly reported. Does not wait
    /// for either.
    pub fn poll(&mut self, controller: &Arc<Controller>) {
        while self.running.try_join_next().is_some() {}
        let (state, now) = (controller.state(), controller.clock.now_ms());
        let updates = controller.observed().evictions.client_updates(&state);
        let wanted = if updates.is_empty() { None } else { Some(()) };
        self.recording.run(wanted, |()| {
            let (controller, updates) = (Arc::clone(controller), updates.clone());
            async move { commit(&controller, updates).await }
        });
        let due = controller.observed().evictions.begin(&state, &controller.timing, now);
        for eviction in due {
            self.running.spawn(attempt(Arc::clone(controller), eviction));
        }
    }
}

async fn attempt(controller: Arc<Controller>, eviction: Eviction) {
    let (node_id, by) = (eviction.node.0, eviction.by.0);
    match order(&controller, &eviction).await {
        Ok(reply) if reply.alive => {
            tracing::debug!(node_id, by, "not evicted from Ceph: the node writes to the storage");
        }
        Ok(reply) => commit(&controller, eviction.changes(&reply.evicted)).await,
        Err(error) => {
            tracing::warn!(node_id, by, reason = error.message(), "cannot evict from Ceph yet");
        }
    }
    controller.observed().evictions.end(&eviction, controller.clock.now_ms());
}

async fn order(controller: &Controller, eviction: &Eviction) -> Result<v1::EvictReply, Error> {
    // Confirm the leadership first: a partitioned leader sees nodes as lost although its successor can reach them.
    let confirmed = controller.raft.confirm_leadership().await;
    confirmed.map_err(|error| Error::unavailable(error.to_string()))?;
    let by = controller.state().nodes.get(&eviction.by).cloned();
    let by = by.ok_or_else(|| Error::not_found("the evicting node was removed"))?;
    let channel = controller.links.host(&by, Use::Commands).map_err(Error::unavailable)?;
    let watch =
        eviction.watch.as_ref().map(|Watch { quiet_ms, vms, is_online }| v1::EvictionWatch {
            node: eviction.node.0,
            vm_ids: vms.iter().map(ToString::to_string).collect(),
            quiet_ms: *quiet_ms,
            is_online: *is_online,
        });
    let timeout = TIMEOUT + Duration::from_millis(watch.as_ref().map_or(0, |it| it.quiet_ms));
    let (fsid, clients) = (eviction.fsid.clone(), eviction.clients.clone());
    let request = within(timeout, v1::EvictRequest { fsid, clients, watch });
    Ok(HostCephClient::new(channel).evict(request).await?.into_inner())
}

/// Commits changes. A change whose commit fails is computed and proposed again later.
async fn commit(controller: &Controller, changes: Vec<Change>) {
    for change in changes {
        if let Err(error) = controller.propose(change).await {
            tracing::debug!(%error, "cannot record a Ceph client");
        }
    }
}
