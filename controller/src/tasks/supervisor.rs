//! Fails the copy tasks that no request serves any more: its client went away, or it ran on an earlier leader.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::tasks::cluster_task::{ClusterTask, CopyChange};

use crate::base::commit::commit;
use crate::base::controller::Controller;

const INTERVAL: Duration = Duration::from_secs(1);
const INTERRUPTED: &str = "the request was interrupted, because its client disconnected or the leader changed; check \
                           whether its result exists, and otherwise run the command again";

pub async fn fail_abandoned(controller: Arc<Controller>) {
    loop {
        for change in abandoned(&controller) {
            if let Err(status) = commit(&controller, change).await {
                tracing::warn!(error = status.message(), "cannot end an abandoned copy task");
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// A request holds its key until it has ended its task, and ending a task twice changes nothing.
fn abandoned(controller: &Controller) -> Vec<Change> {
    let is_abandoned = |task: &&ClusterTask| {
        task.copy.as_ref().is_some_and(|copy| !controller.inventory.is_held(&copy.key))
    };
    let fail = |task: &ClusterTask| {
        Change::Copy(CopyChange::End { task: task.id, outcome: Err(INTERRUPTED.into()) })
    };
    let state = controller.state();
    if state.is_recovering() {
        return Vec::new();
    }
    state.active_cluster_tasks().filter(is_abandoned).map(fail).collect()
}
