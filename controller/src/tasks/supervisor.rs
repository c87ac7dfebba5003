//! Takes over the work that nobody attends to: it resumes what has a stored request, and fails the rest.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::Permission;
use bellwether_core::command::Change;
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::work::WorkChange;
use bellwether_types::TaskId;
use tokio::time::{sleep, timeout};

use super::{Job, Running, Task};
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::scope::Scope;
use crate::scope::handler::AdminApi;

/// Keeps a burst of commits from causing as many rounds.
const PAUSE: Duration = Duration::from_millis(100);
/// Work can also be dropped without a commit.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
const INTERRUPTED: &str = "the request was interrupted, because its client disconnected or the leader changed; check \
                           whether its result exists, and otherwise run the command again";

/// Runs while this controller leads.
pub async fn keep(controller: Arc<Controller>, jobs: &'static [&'static Job]) {
    let mut states = controller.raft.watch_state();
    loop {
        states.mark_unchanged();
        for task in unattended(&controller) {
            if resume(&controller, jobs, &task).is_none() {
                fail(&controller, task.id).await;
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

async fn fail(controller: &Controller, task: TaskId) {
    let outcome = Err(INTERRUPTED.into());
    let end = WorkChange::End {
        task,
        outcome,
        is_cancelled: false,
        is_reported: false,
        result: Vec::new(),
    };
    if let Err(status) = commit(controller, Change::Work(end)).await {
        tracing::warn!(task = task.0, error = status.message(), "cannot end an interrupted task");
    }
}
