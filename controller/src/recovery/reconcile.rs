//! The leader's part in a recovery: shuts the lost controllers out, surveys the cluster, and commits the result.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Node;
use bellwether_core::command::Change;
use bellwether_core::recovery::{self, RecoveryChange, nodes_to_survey};
use bellwether_proto::v1;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};

use super::shut_out::with_term;
use super::survey;
use crate::base::agents::{storage, within};
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::pace::Changes;
use crate::base::view;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_DELAY: Duration = Duration::from_secs(2);
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);
const CALLS_AT_ONCE: usize = 64;

/// Completes a recovery that is in progress. Returns once the cluster is no longer recovering.
pub async fn finish(controller: &Controller) {
    let mut shut_out_at = None;
    while controller.state().is_recovering() {
        // A cluster without nodes and VMs has nothing to survey.
        let is_empty = {
            let state = controller.state();
            state.vms.is_empty() && state.nodes.is_empty()
        };
        let is_recorded = announce(controller).await;
        if is_recorded || is_empty {
            shut_out_at.get_or_insert_with(Instant::now);
        }
        let waited_ms =
            shut_out_at.map(|at| at.elapsed().as_millis().try_into().unwrap_or(u64::MAX));
        let is_ready = |ms: &u64| recovery::is_ready(&controller.state(), &controller.timing, *ms);
        let Some(waited_ms) = waited_ms.filter(is_ready) else {
            sleep(POLL_INTERVAL).await;
            continue;
        };
        let may_skip = recovery::is_overdue(&controller.timing, waited_ms);
        if let Err(error) = settle(controller, may_skip).await {
            tracing::warn!(reason = error.message(), "cannot finish the recovery yet");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Surveys each node that was unreachable during the recovery, once that node is back. Runs for as long as the
/// leadership.
pub async fn survey_late_nodes(controller: Arc<Controller>) {
    let mut changes = Changes::of(&controller);
    loop {
        let is_due = !nodes_to_survey(&controller.state()).is_empty();
        if is_due {
            announce(&controller).await;
        }
        if is_due && let Err(error) = settle(&controller, true).await {
            tracing::warn!(reason = error.message(), "cannot compare a node with the state yet");
            sleep(RETRY_DELAY).await;
        }
        changes.rest(!is_due, POLL_INTERVAL).await;
    }
}

/// Announces the recovery to every node, including those that do not know this controller. Returns true if any node
/// wrote the announcement to the shared storage.
async fn announce(controller: &Controller) -> bool {
    let (nodes, announcement): (Vec<Node>, _) = {
        let state = controller.state();
        let controllers = state.controllers.values().map(view::member).collect();
        let (term, storage) = (state.recovery.term, storage(&state));
        let members_below = state.recovery.members_below;
        let announcement = v1::RecoveryAnnouncement { term, controllers, storage, members_below };
        (state.nodes.values().cloned().collect(), announcement)
    };
    let tell = |node: Node| {
        let agent = crate::base::agents::recovery_client(controller, &node);
        let request = with_term(within(ANNOUNCE_TIMEOUT, announcement.clone()), announcement.term);
        async move {
            let reply = async { agent?.announce_recovery(request).await };
            let Ok(reply) = tokio::time::timeout(ANNOUNCE_TIMEOUT, reply).await else {
                return false;
            };
            if let (Err(error), true) = (&reply, node.is_online()) {
                tracing::warn!(
                    node = node.name,
                    reason = error.message(),
                    "cannot announce the recovery"
                );
            }
            reply.is_ok()
        }
    };
    let calls: Vec<_> = nodes.into_iter().map(tell).collect();
    stream::iter(calls).buffer_unordered(CALLS_AT_ONCE).collect::<Vec<_>>().await.contains(&true)
}

async fn settle(controller: &Controller, may_skip: bool) -> Result<(), Error> {
    let survey = survey::collect(controller, may_skip).await?;
    let changes = recovery::reconcile(&controller.state(), &survey);
    let mut verdicts = Vec::new();
    for change in changes {
        if matches!(change, Change::Recovery(RecoveryChange::Settle(_))) {
            verdicts.push(commit(controller, change));
            continue;
        }
        let earlier = stream::iter(std::mem::take(&mut verdicts));
        earlier.buffered(CALLS_AT_ONCE).try_collect::<Vec<_>>().await?;
        commit(controller, change).await?;
    }
    Ok(())
}
