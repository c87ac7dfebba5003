//! RPCs that list and follow tasks and events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::state::Event;
use bellwether_core::tasks::cluster_task::AnyTask;
use bellwether_core::tasks::task::Measures;
use bellwether_proto::v1;
use bellwether_proto::v1::tasks_server::Tasks;
use bellwether_raft::StateView;
use bellwether_types::{TaskId, VmId};
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Running;
use super::cancel::of_cluster_task;
use crate::base::commit::confirm;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::base::rpc::Replies;
use crate::base::view;
use crate::scope::handler::serve_scoped;
use crate::scope::{Requester, Scope};

/// After a stream has been idle for this long, the leadership is confirmed with a quorum again.
const SILENCE_MAX: Duration = Duration::from_secs(5);

serve_scoped! {
    service Tasks {
        type AwaitTaskStream = Replies<v1::TaskProgress>;

        fn await_task(v1::TaskRequest) -> Replies<v1::TaskProgress> = await_task;
    }
}

pub async fn list_tasks(
    controller: &Controller,
    requester: &Requester,
    v1::ListTasksRequest { all }: v1::ListTasksRequest,
) -> Result<v1::ListTasksReply, Error> {
    let state = controller.state();
    let wanted =
        |task: &AnyTask<'_>| (all || !task.has_ended()) && requester.scope.sees(task.pool());
    let tasks = state.all_tasks().filter(wanted);
    let tasks = tasks.map(|task| describe(controller, &state, task));
    let censor = requester.scope.censoring(&state);
    let mut tasks: Vec<v1::Task> = tasks.map(|task| censor.task(task)).collect();
    tasks.sort_by_key(|task| task.id);
    Ok(v1::ListTasksReply { tasks })
}

pub async fn get_task(
    controller: &Controller,
    requester: &Requester,
    request: v1::TaskRequest,
) -> Result<v1::Task, Error> {
    Ok(censor_task(
        controller,
        &requester.scope,
        task_by_id(controller, &requester.scope, request.id)?,
    ))
}

pub fn censor_task(controller: &Controller, scope: &Scope, task: v1::Task) -> v1::Task {
    scope.censoring(&controller.state()).task(task)
}

/// Finds a task that the caller may see. Details that the caller may not know have not been removed from it yet.
pub fn task_by_id(controller: &Controller, scope: &Scope, id: u64) -> Result<v1::Task, Error> {
    let state = controller.state();
    let task = scope.find_task(&state, id)?;
    Ok(describe(controller, &state, task))
}

/// Streams the task's current state, and its state after each change, until the task has ended.
pub async fn watch_task(
    controller: &Arc<Controller>,
    requester: &Requester,
    v1::TaskRequest { id }: v1::TaskRequest,
) -> Result<BoxStream<v1::Task>, Error> {
    let first = task_by_id(controller, &requester.scope, id)?;
    let start = (
        first.clone(),
        Arc::clone(controller),
        controller.raft.watch_state(),
        controller.watch_progress(),
    );
    let rest = stream::unfold(start, |(last, controller, mut states, mut progress)| async move {
        if last.outcome != "running" {
            return None;
        }
        let next = next_of(&controller, &mut states, &mut progress, &last).await?;
        Some((next.clone(), (next, controller, states, progress)))
    });
    let all = stream::iter([first]).chain(rest);
    let (own, scope) = (Arc::clone(controller), requester.scope.clone());
    let censored = all.map(move |task| Ok(censor_task(&own, &scope, task)));
    Ok(while_leading(controller, Box::pin(censored)))
}

/// Like [`watch_task`], but streams the progress messages that the task's original request would get.
pub async fn await_task(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::TaskRequest,
) -> Result<BoxStream<v1::TaskProgress>, Error> {
    if let AnyTask::Cluster(task) = requester.scope.find_task(&controller.state(), request.id)?
        && task.work.is_some()
    {
        requester.scope.require(
            of_cluster_task(task),
            &task.pool,
            "seeing the result of this task",
        )?;
    }
    let tasks = watch_task(controller, requester, request).await?;
    let controller = Arc::clone(controller);
    let scope = requester.scope.clone();
    Ok(Box::pin(tasks.map_ok(move |task| {
        let message = message_of(&controller, &scope, TaskId(task.id))
            .filter(|(has_ended, _)| *has_ended == (task.outcome != "running"));
        v1::TaskProgress { task: Some(task), ..message.unwrap_or_default().1 }
    })))
}

/// Returns whether a task has ended, together with its result if it has, or else its current progress.
fn message_of(
    controller: &Controller,
    scope: &Scope,
    id: TaskId,
) -> Option<(bool, v1::TaskProgress)> {
    let state = controller.state();
    let task = state.cluster_tasks.get(&id)?;
    let work = task.work.as_ref()?;
    if task.outcome.is_some() {
        let result = v1::TaskProgress::decode(work.result.as_slice()).ok()?;
        return Some((true, with_present_names(controller, scope, result)));
    }
    let running = Running::of(controller).find(|it| it.key == work.key)?;
    Some((false, running.progress.latest().message(work.operation, false)))
}

/// Updates a result with the current names of its VMs and its volume, if the caller may still see them.
pub(super) fn with_present_names(
    controller: &Controller,
    scope: &Scope,
    mut result: v1::TaskProgress,
) -> v1::TaskProgress {
    let state = controller.state();
    let rename = |id: &str, name: &mut String| {
        let vm = id.parse::<VmId>().ok().and_then(|id| state.vms.get(&id));
        if let Some(vm) = vm.filter(|vm| scope.sees(&vm.profile.pool)) {
            name.clone_from(&vm.spec.name);
        }
    };
    if let Some(it) = &mut result.backup {
        rename(&it.vm_id, &mut it.vm_name);
        it.backups.iter_mut().for_each(|it| rename(&it.vm_id, &mut it.vm_name));
    }
    if let Some(it) = result.work.as_mut().and_then(|it| it.volume.as_mut())
        && let Some(now) = state.catalog.volumes.get(&it.path)
        && scope.sees_volume(&state, now)
    {
        it.name.clone_from(&now.name);
    }
    result
}

pub async fn list_events(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::EventsRequest,
) -> Result<BoxStream<v1::Event>, Error> {
    let states = controller.raft.watch_state();
    let start = (requester.scope.clone(), request.after, states, Vec::new().into_iter());
    let follow = request.follow;
    let next = move |(scope, mut after, mut states, mut batch): Cursor| async move {
        loop {
            if let Some(event) = batch.next() {
                let event: v1::Event = event;
                after = event.seq;
                return Some((Ok(event), (scope, after, states, batch)));
            }
            let newer = {
                // Clone the `Arc` and release the borrow at once, because a borrowed watch channel blocks new
                // states.
                let state = Arc::clone(&states.borrow_and_update().state);
                seen_events(&scope, &state, state.events.iter().filter(|it| it.seq > after))
            };
            let empty = newer.is_empty();
            batch = newer.into_iter();
            if !empty {
                continue;
            }
            if !follow || states.changed().await.is_err() {
                return None;
            }
        }
    };
    Ok(while_leading(controller, Box::pin(stream::unfold(start, next))))
}

/// Ends the stream if this leader is partitioned. A partitioned leader gets no more updates, so the client must
/// continue at another controller.
fn while_leading<T: Send + 'static>(
    controller: &Arc<Controller>,
    updates: BoxStream<T>,
) -> BoxStream<T> {
    let controller = Arc::clone(controller);
    while_confirmed(updates, SILENCE_MAX, move || {
        let controller = Arc::clone(&controller);
        async move { confirm(&controller).await.map(drop) }
    })
}

/// Passes `updates` through, and calls `confirm` after each idle period. If that fails, its error ends the stream.
fn while_confirmed<T, F, C>(
    updates: BoxStream<T>,
    silence_max: Duration,
    confirm: F,
) -> BoxStream<T>
where
    T: Send + 'static,
    F: FnMut() -> C + Send + 'static,
    C: Future<Output = Result<(), Error>> + Send + 'static,
{
    let next = move |(updates, mut confirm): (Option<BoxStream<T>>, F)| async move {
        let mut updates = updates?;
        loop {
            match timeout(silence_max, updates.next()).await {
                Ok(item) => return Some((item?, (Some(updates), confirm))),
                Err(_silent) => {
                    if let Err(error) = confirm().await {
                        return Some((Err(error), (None, confirm)));
                    }
                }
            }
        }
    };
    Box::pin(stream::unfold((Some(updates), confirm), next))
}

type States = watch::Receiver<StateView>;
type Progress = watch::Receiver<BTreeMap<TaskId, Measures>>;
/// The reader's scope, the last event sent, the source of new states, and the events still to be sent.
type Cursor = (Scope, u64, States, std::vec::IntoIter<v1::Event>);

/// Waits until the task changes, and returns it. Returns `None` if it is no longer in the state.
async fn next_of(
    controller: &Controller,
    states: &mut States,
    progress: &mut Progress,
    last: &v1::Task,
) -> Option<v1::Task> {
    loop {
        states.mark_unchanged();
        progress.mark_unchanged();
        let task = {
            let state = controller.state();
            describe(controller, &state, state.any_task(TaskId(last.id))?)
        };
        if task != *last {
            return Some(task);
        }
        tokio::select! {
            changed = states.changed() => changed.ok()?,
            changed = progress.changed() => changed.ok()?,
        }
    }
}

/// Describes a task with its progress within the current step. Details that the user may not see have not been removed
/// from the result yet.
pub fn describe(controller: &Controller, state: &State, task: AnyTask<'_>) -> v1::Task {
    let mut described = view::any_task(state, task);
    if !task.has_ended() {
        let measures = controller.watch_progress().borrow().get(&task.id()).cloned();
        described.measures.extend(measures.unwrap_or_default());
        Running::of(controller).describe(&mut described);
    }
    described
}

/// Filters and censors events for the caller.
pub fn seen_events<'a>(
    scope: &Scope,
    state: &State,
    events: impl Iterator<Item = &'a Event>,
) -> Vec<v1::Event> {
    let (censor, seen) = (scope.censoring(state), events.filter(|event| scope.sees(&event.pool)));
    seen.map(|event| censor.event(view::event(event))).collect()
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use super::*;

    #[tokio::test]
    async fn a_stream_from_a_partitioned_leader_ends_with_an_error() {
        let updates = stream::iter([Ok("sealed")]).chain(stream::pending());
        let mut confirmed = 0;
        let confirm = move || {
            confirmed += 1;
            ready(if confirmed < 3 { Ok(()) } else { Err(Error::unavailable("cut off")) })
        };
        let received = while_confirmed(Box::pin(updates), Duration::from_millis(1), confirm);
        let received: Vec<_> =
            received.map(|item| item.map_err(|error| error.message().to_owned())).collect().await;
        assert_eq!(received, [Ok("sealed"), Err("cut off".to_owned())]);
    }
}
