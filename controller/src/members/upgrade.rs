//! The leader's part in a rolling upgrade: it raises the cluster version once all controllers support a higher one,
//! and records the capabilities that nodes report.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::version;
use tokio::time::Instant;

use crate::base::controller::Controller;

const PERIOD: Duration = Duration::from_millis(250);
/// The cluster version is raised only if all controllers confirm their support for it within one window of this length.
const ANSWERS_MAX: Duration = Duration::from_secs(5);

/// Raises the cluster version whenever all controllers support a higher one. Runs while this controller leads.
pub async fn raise_cluster_version(controller: Arc<Controller>) {
    let mut tick = tokio::time::interval(PERIOD);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut ready_since: Option<Instant> = None;
    loop {
        if controller.state().version >= version::LATEST {
            controller.await_capability_updates().await;
        }
        tick.tick().await;
        for change in controller.take_capability_updates() {
            commit(&controller, change).await;
        }
        let _no_join_meanwhile = controller.version_turn.lock().await;
        if raise(&controller, None).is_none() {
            ready_since = None;
            continue;
        }
        // A controller may have been downgraded since it last reported its version. So once all seem to support the new
        // version, wait until all have reported it again.
        let since =
            ready_since.filter(|at| at.elapsed() < ANSWERS_MAX).unwrap_or_else(Instant::now);
        ready_since = Some(since);
        if let Some(change) = raise(&controller, ready_since) {
            commit(&controller, change).await;
        }
    }
}

fn raise(controller: &Controller, since: Option<Instant>) -> Option<Change> {
    let state = controller.state();
    let change = version::raise(&state, &controller.support(since))?;
    // Wait until Raft has no removed controller left as a member. Such a controller still votes, and may be too old to
    // read the command that raises the version.
    let status = controller.raft.status();
    let mut members = status.voters.keys().chain(status.learners.keys());
    let are_all_recorded = members.all(|id| state.controllers.contains_key(id));
    if are_all_recorded { Some(change) } else { None }
}

/// Commits a change. If the commit fails, the change is computed and proposed again later.
async fn commit(controller: &Controller, change: Change) {
    tracing::info!(?change, "committing an upgrade change");
    if let Err(error) = controller.propose(change).await {
        tracing::warn!(%error, "cannot commit the upgrade change");
    }
}
