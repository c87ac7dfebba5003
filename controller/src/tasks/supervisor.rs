//! Takes over the work that nobody attends to: it resumes what has a stored request, and fails the rest.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Node;
use bellwether_core::access::auth::Permission;
use bellwether_core::command::Change;
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::work::WorkChange;
use tokio::time::{sleep, timeout};

use super::task::RESULT;
use super::{Job, Running, Task};
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::scope::Scope;
use crate::scope::handler::AdminApi;

/// Keeps a burst of commits from causing as many rounds.
const PAUSE: Duration = Duration::from_millis(100);
/// Work can also be dropped without a commit.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const NODES_WAIT_MAX: Duration = Duration::from_secs(15);
const INTERRUPTED: &str = "the request was interrupted, because its client disconnected or the leader changed; check \
                           whether its result exists, and otherwise run the command again";

/// Runs while this controller leads.
pub async fn keep(controller: Arc<Controller>, jobs: &'static [&'static Job]) {
    let mut states = controller.raft.watch_state();
    if controller.state().running_work().any(|work| work.request.is_some()) {
        let _resumed_all_the_same = timeout(NODES_WAIT_MAX, await_nodes(&controller)).await;
    }
    loop {
        states.mark_unchanged();
        for task in unattended(&controller) {
            if resume(&controller, jobs, &task).is_none() {
                end(&controller, &task).await;
            }
        }
        sleep(PAUSE).await;
        let has_work = controller.state().running_work().next().is_some();
        let patience = if has_work { RECHECK_INTERVAL } else { Duration::MAX };
        if let Ok(Err(_stopped)) = timeout(patience, states.changed()).await {
            return;
        }
    }
}

/// The last leader's host may have been a node too. No work must be given to it while it still counts as online.
async fn await_nodes(controller: &Controller) {
    let is_unheard =
        |node: &Node| node.is_online() && !controller.observed().nodes.contains_key(&node.id);
    let (mut states, mut reports) = (controller.raft.watch_state(), controller.watch_reports());
    while controller.state().nodes.values().any(is_unheard) {
        tokio::select! {
            changed = states.changed() => if changed.is_err() { return },
            _ = reports.changed() => {}
        }
    }
}

fn unattended(controller: &Controller) -> Vec<ClusterTask> {
    let is_attended = |task: &ClusterTask| {
        task.work
            .as_ref()
            .is_none_or(|work| Running::of(controller).find(|it| it.key == work.key).is_some())
    };
    let ids = Vec::from_iter(
        controller.state().active_cluster_tasks().filter(|it| !is_attended(it)).map(|it| it.id),
    );
    // Read again: work is attended to until after the commit that ends it.
    let state = controller.state();
    let is_left = |task: &&ClusterTask| ids.contains(&task.id) && !state.is_recovering();
    state.active_cluster_tasks().filter(is_left).cloned().collect()
}

fn resume(controller: &Arc<Controller>, jobs: &[&'static Job], task: &ClusterTask) -> Option<()> {
    let work = task.work.as_ref()?;
    let (request, job) =
        (work.request.clone()?, jobs.iter().find(|it| it.operation == work.operation)?);
    let scope = Scope::with_rights(request.rights, Permission::from_name(&work.permission)?);
    let api = AdminApi { scope, by: task.by.clone(), ..AdminApi::new(Arc::clone(controller)) };
    tracing::info!(task = task.id.0, operation = work.operation.as_str(), "resuming a task");
    api.spawn_job(job, request.message, &Task::resumed(&api, task, work));
    Some(())
}

/// It has succeeded if it has committed its result.
async fn end(controller: &Controller, task: &ClusterTask) {
    let result =
        task.work.as_ref().and_then(|work| work.steps.get(RESULT).filter(|_| work.is_committed));
    let outcome = result.map(|_| ()).ok_or_else(|| INTERRUPTED.into());
    let (task, result) = (task.id, result.cloned().unwrap_or_default());
    let end = WorkChange::End { task, outcome, is_cancelled: false, is_reported: false, result };
    if let Err(status) = commit(controller, Change::Work(end)).await {
        tracing::warn!(task = task.0, error = status.message(), "cannot end an interrupted task");
    }
}
