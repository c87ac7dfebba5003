//! RPCs that list and follow tasks and events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::state::Event;
use bellwether_core::tasks::cluster_task::AnyTask;
use bellwether_core::tasks::task::Measures;
use bellwether_proto::v1;
use bellwether_raft::StateView;
use bellwether_types::TaskId;
use futures::{StreamExt, stream};
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use crate::base::commit::confirm;
use crate::base::rpc::BoxStream;
use crate::base::view;
use crate::scope::Scope;
use crate::scope::handler::AdminApi;

/// For so long a stream brings no news before a quorum is asked again whether this controller leads.
const SILENCE_MAX: Duration = Duration::from_secs(5);

impl AdminApi {
    pub async fn list_tasks(
        &self,
        v1::ListTasksRequest { all }: v1::ListTasksRequest,
    ) -> Result<v1::ListTasksReply, Status> {
        let state = self.controller.state();
        let wanted =
            |task: &AnyTask<'_>| (all || !task.has_ended()) && self.scope.sees(task.pool());
        let tasks = state.all_tasks().filter(wanted).map(|task| view::any_task(&state, task));
        let censor = self.scope.censoring(&state);
        let mut tasks: Vec<v1::Task> = tasks.map(|task| censor.task(task)).collect();
        tasks.sort_by_key(|task| task.id);
        Ok(v1::ListTasksReply { tasks })
    }

    pub async fn get_task(&self, request: v1::TaskRequest) -> Result<v1::Task, Status> {
        Ok(self.censor_task(self.task(request.id)?))
    }

    pub fn censor_task(&self, task: v1::Task) -> v1::Task {
        self.scope.censoring(&self.controller.state()).task(task)
    }

    /// A task that the caller sees. It is not censored yet.
    pub fn task(&self, id: u64) -> Result<v1::Task, Status> {
        let state = self.controller.state();
        let task = self.scope.find_task(&state, id)?;
        Ok(with_progress(view::any_task(&state, task), &self.controller.watch_progress().borrow()))
    }

    /// The task now and after each change, until it has ended.
    pub async fn watch_task(
        &self,
        v1::TaskRequest { id }: v1::TaskRequest,
    ) -> Result<BoxStream<v1::Task>, Status> {
        let first = self.task(id)?;
        let rest = stream::unfold(
            (first.clone(), self.controller.raft.watch_state(), self.controller.watch_progress()),
            move |(last, mut states, mut progress)| async move {
                if last.outcome != "running" {
                    return None;
                }
                let next = next_of(&mut states, &mut progress, id, &last).await?;
                Some((next.clone(), (next, states, progress)))
            },
        );
        let (api, all) = (self.clone(), stream::iter([first]).chain(rest));
        Ok(self.while_leading(Box::pin(all.map(move |task| Ok(api.censor_task(task))))))
    }

    pub async fn list_events(
        &self,
        request: v1::EventsRequest,
    ) -> Result<BoxStream<v1::Event>, Status> {
        let states = self.controller.raft.watch_state();
        let start = (self.scope.clone(), request.after, states, Vec::new().into_iter());
        let follow = request.follow;
        let next = move |(scope, mut after, mut states, mut batch): Cursor| async move {
            loop {
                if let Some(event) = batch.next() {
                    let event: v1::Event = event;
                    after = event.seq;
                    return Some((Ok(event), (scope, after, states, batch)));
                }
                let newer = {
                    // No new state can be published while the watch is borrowed.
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
        Ok(self.while_leading(Box::pin(stream::unfold(start, next))))
    }

    /// A leader that is cut off from the others hears of nothing: whoever follows it is to go on at another one.
    fn while_leading<T: Send + 'static>(&self, news: BoxStream<T>) -> BoxStream<T> {
        let controller = Arc::clone(&self.controller);
        while_confirmed(news, SILENCE_MAX, move || {
            let controller = Arc::clone(&controller);
            async move { confirm(&controller).await.map(drop) }
        })
    }
}

/// The news, until after a silence something is not confirmed any more: that is then the last word.
fn while_confirmed<T, F, C>(news: BoxStream<T>, silence_max: Duration, confirm: F) -> BoxStream<T>
where
    T: Send + 'static,
    F: FnMut() -> C + Send + 'static,
    C: Future<Output = Result<(), Status>> + Send + 'static,
{
    let next = move |(news, mut confirm): (Option<BoxStream<T>>, F)| async move {
        let mut news = news?;
        loop {
            match timeout(silence_max, news.next()).await {
                Ok(item) => return Some((item?, (Some(news), confirm))),
                Err(_silent) => {
                    if let Err(status) = confirm().await {
                        return Some((Err(status), (None, confirm)));
                    }
                }
            }
        }
    };
    Box::pin(stream::unfold((Some(news), confirm), next))
}

type States = watch::Receiver<StateView>;
type Progress = watch::Receiver<BTreeMap<TaskId, Measures>>;
/// Who reads, the last event that was sent, where news come from, and what is still to be sent.
type Cursor = (Scope, u64, States, std::vec::IntoIter<v1::Event>);

/// The task when it no longer is what it was; none when it is forgotten.
async fn next_of(
    states: &mut States,
    progress: &mut Progress,
    id: u64,
    last: &v1::Task,
) -> Option<v1::Task> {
    loop {
        let task = {
            let state = &states.borrow_and_update().state;
            let task = view::any_task(state, state.any_task(TaskId(id))?);
            with_progress(task, &progress.borrow_and_update())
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

/// A task that is under way, with how far it is within its step.
fn with_progress(mut task: v1::Task, all: &BTreeMap<TaskId, Measures>) -> v1::Task {
    if let Some(progress) = all.get(&TaskId(task.id)).filter(|_| task.outcome == "running") {
        task.measures.extend(progress.clone());
    }
    task
}

/// Those of the events that the caller sees, as they see them.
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
    async fn who_follows_a_leader_that_is_cut_off_is_sent_on() {
        let news = stream::iter([Ok("sealed")]).chain(stream::pending());
        let mut confirmed = 0;
        let confirm = move || {
            confirmed += 1;
            ready(if confirmed < 3 { Ok(()) } else { Err(Status::unavailable("cut off")) })
        };
        let told = while_confirmed(Box::pin(news), Duration::from_millis(1), confirm);
        let told: Vec<_> =
            told.map(|item| item.map_err(|status| status.message().to_owned())).collect().await;
        assert_eq!(told, [Ok("sealed"), Err("cut off".to_owned())]);
    }
}
