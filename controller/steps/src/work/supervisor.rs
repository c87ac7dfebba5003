//! Takes over orphaned tasks, which are active in the replicated state but which this leader is not carrying out. Also
//! finds the volumes that such tasks have left behind.

use std::ops::Deref;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::storage::catalog::VolumeState;
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::work::{Operation, Target, WorkChange};
use futures::future::Either;

use super::{Run, Running};
use crate::log::{Log, commit, first};

/// The pause between checks for orphaned tasks, so that a burst of commits does not cause one check per commit.
const PAUSE: Duration = Duration::from_millis(100);
/// How often to check for orphaned tasks while nothing is committed. A task becomes orphaned when its job is dropped,
/// and that can happen without a commit.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The error of an orphaned task that cannot be resumed.
pub fn interrupted(task: &ClusterTask) -> String {
    let remedy = match task.work.as_ref().map(|work| work.operation) {
        Some(Operation::Download) => "if its client has not reconnected, run the command again",
        _ => "check whether its result exists, and otherwise run the command again",
    };
    format!(
        "the request was interrupted, because its client disconnected or the leader changed; {remedy}"
    )
}

/// Looks after orphaned tasks, which are active in the replicated state but have no job in `running`. Resumes them, or
/// ends those that cannot be resumed, for as long as this controller leads. `resume` adds a task to `running` and
/// starts its job, or returns false if the task cannot be resumed.
pub async fn supervise<L: Log, T: Deref<Target = Run<L>>>(
    log: &L,
    running: &Running<T>,
    resume: impl Fn(&ClusterTask) -> bool,
) {
    loop {
        let changed = log.changed();
        for task in unattended(log, running) {
            if !resume(&task) {
                end(log, &task).await;
            }
        }
        log.sleep(PAUSE).await;
        let has_work = log.state().running_work().next().is_some();
        let recheck = async {
            if has_work { log.sleep(RECHECK_INTERVAL).await } else { std::future::pending().await }
        };
        if let Either::Left(Err(_stopped)) = first(changed, recheck).await {
            return;
        }
    }
}

fn unattended<L: Log, T: Deref<Target = Run<L>>>(
    log: &L,
    running: &Running<T>,
) -> Vec<ClusterTask> {
    let is_attended = |task: &ClusterTask| {
        task.work.as_ref().is_none_or(|work| running.find(|it| it.key == work.key).is_some())
    };
    let ids = Vec::from_iter(
        log.state().active_cluster_tasks().filter(|it| !is_attended(it)).map(|it| it.id),
    );
    // Read the state again, because a task may have ended and been removed from `running` since the first read. A task
    // is removed only after its end is committed. So the new state shows it as ended, and it is not mistaken for an
    // active task that nothing runs.
    let state = log.state();
    if state.is_recovering() {
        return Vec::new();
    }
    state.active_cluster_tasks().filter(|task| ids.contains(&task.id)).cloned().collect()
}

/// Ends a task that has no running job and cannot be resumed. The task fails as interrupted, unless it has already
/// committed its result; in that case `apply` records it as successful.
async fn end<L: Log>(log: &L, task: &ClusterTask) {
    let end = WorkChange::End {
        task: task.id,
        outcome: Err(interrupted(task)),
        is_cancelled: false,
        is_reported: false,
        result: Vec::new(),
    };
    if let Err(error) = commit(log, Change::Work(end)).await {
        tracing::warn!(task = task.id.0, error = L::text(&error), "cannot end an interrupted task");
    }
}

/// The volumes that are not complete, and that no task or request is working on. `is_held` says whether a request holds
/// a volume.
pub fn abandoned_volumes(
    log: &impl Log,
    is_held: impl Fn(&str) -> bool,
) -> Vec<(String, VolumeState)> {
    let mut paths = Vec::new();
    for (path, volume) in &log.state().catalog.volumes {
        if volume.state != VolumeState::Ready && !is_held(path) {
            paths.push(path.clone());
        }
    }
    // Read the state again, because a request may have completed a volume and stopped holding it since the first read.
    // A request holds its volume until the completion is committed, so the new state shows such a volume as complete.
    let state = log.state();
    let mut abandoned = Vec::new();
    for path in paths {
        let Some(volume) = state.catalog.volumes.get(&path) else { continue };
        if state.is_being_moved(&path) {
            continue;
        }
        let is_abandoned = match volume.state {
            VolumeState::Ready => false,
            // A volume that is being deleted counts as abandoned even if a task uses it. Only one that is being created
            // is left to its task.
            VolumeState::Deleting => true,
            VolumeState::Creating => {
                state.tasks_using(Target::Volume(path.clone())).next().is_none()
            }
        };
        if is_abandoned {
            abandoned.push((path, volume.state));
        }
    }
    abandoned
}
