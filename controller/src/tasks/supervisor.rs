//! Takes over orphaned work: unfinished long work that this leader is not running, such as an earlier leader's. The
//! work is resumed if its request is stored in the replicated state, and fails otherwise.

use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::work::supervise;
use bellwether_core::Node;
use bellwether_core::access::auth::Permission;
use bellwether_core::tasks::cluster_task::ClusterTask;
use tokio::time::timeout;

use super::{Job, Running, Task};
use crate::base::commit::Leading;
use crate::base::controller::Controller;
use crate::scope::{Requester, Scope};
use crate::tasks::job::spawn_job;

const NODES_WAIT_MAX: Duration = Duration::from_secs(15);

/// Resumes or fails each long-running task that nothing is carrying out, such as one that an earlier leader began. Runs
/// while this controller leads.
pub async fn adopt_orphans(controller: Arc<Controller>, jobs: &'static [&'static Job]) {
    if controller.state().running_work().any(|work| work.request.is_some()) {
        let _resumed_all_the_same = timeout(NODES_WAIT_MAX, await_nodes(&controller)).await;
    }
    let resume = |task: &ClusterTask| resume(&controller, jobs, task).is_some();
    supervise(&Leading::of(&controller), &**Running::of(&controller), resume).await;
}

/// Waits until every online node has reported to this leader. If the previous leader's host has failed and was also a
/// node, that node still counts as online for a while, and must get no work.
async fn await_nodes(controller: &Controller) {
    let has_not_reported =
        |node: &Node| node.is_online() && !controller.observed().nodes.contains_key(&node.id);
    let (mut states, mut reports) = (controller.raft.watch_state(), controller.watch_reports());
    while controller.state().nodes.values().any(has_not_reported) {
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            _ = reports.changed() => {}
        }
    }
}

fn resume(controller: &Arc<Controller>, jobs: &[&'static Job], task: &ClusterTask) -> Option<()> {
    let work = task.work.as_ref()?;
    let (request, job) =
        (work.request.clone()?, jobs.iter().find(|it| it.operation == work.operation)?);
    let scope = Scope::with_rights(request.rights, Permission::from_name(&work.permission)?);
    let requester = Requester { scope, by: task.by.clone(), is_automatic: false };
    tracing::info!(task = task.id.0, operation = work.operation.as_str(), "resuming a task");
    spawn_job(controller, &requester, job, request.message, &Task::resumed(controller, task, work));
    Some(())
}
