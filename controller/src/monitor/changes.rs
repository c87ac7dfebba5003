//! `WatchCluster`: one stream that tells a client when to fetch again, with the new events and the current tasks.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::tasks::cluster_task::AnyTask;
use bellwether_proto::v1;
use futures::stream;
use tokio::time::{Instant, sleep};

use crate::base::caller::Caller;
use crate::base::commit::confirm;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::base::view;
use crate::scope::{self, Scope};
use crate::tasks::service;

const INTERVAL: Duration = Duration::from_millis(500);
const SILENCE_MAX: Duration = Duration::from_secs(5);
const FIRST_EVENTS: usize = 50;
const TASKS_MAX: usize = 50;

struct Watcher {
    controller: Arc<Controller>,
    caller: Caller,
    /// The sequence number of the newest event that this stream has processed, if any.
    after: Option<u64>,
    /// The last message's revision and time.
    sent: Option<(u64, Instant)>,
    /// Whether the last message listed a running task. If so, the next message is sent even if the revision is
    /// unchanged, because a task's progress does not change the revision.
    has_running: bool,
    confirmed_at: Instant,
}

/// Opens a `WatchCluster` stream. It ends with an error when this controller no longer leads, so that the client
/// connects again.
pub fn watch(
    controller: Arc<Controller>,
    caller: Caller,
    after: u64,
) -> BoxStream<v1::ClusterChange> {
    // Ignore an event number that this cluster has not issued yet. The client got it from an earlier installation of
    // the cluster.
    let is_issued = (1..controller.state().next_event).contains(&after);
    let after = if is_issued { Some(after) } else { None };
    let confirmed_at = Instant::now();
    let watcher =
        Watcher { controller, caller, after, sent: None, has_running: false, confirmed_at };
    Box::pin(stream::try_unfold(watcher, |mut watcher| async move {
        let change = watcher.next().await?;
        Ok::<_, Error>(Some((change, watcher)))
    }))
}

impl Watcher {
    async fn next(&mut self) -> Result<v1::ClusterChange, Error> {
        while let Some((sent, sent_at)) = self.sent {
            sleep(INTERVAL).await;
            // Confirm the leadership regularly. A partitioned leader does not know that it is partitioned, and would
            // keep telling the client that nothing has changed.
            if !self.controller.raft.status().is_leader()
                || self.confirmed_at.elapsed() >= SILENCE_MAX
            {
                confirm(&self.controller).await?;
                self.confirmed_at = Instant::now();
            }
            let is_due = self.has_running || sent_at.elapsed() >= SILENCE_MAX;
            if is_due || self.controller.revision() != sent {
                break;
            }
        }
        Ok(self.message())
    }

    fn message(&mut self) -> v1::ClusterChange {
        // Read the revision first, so that a concurrent change causes another message.
        let revision = self.controller.revision();
        let state = self.controller.state();
        let (tasks, tasks_running) = self.tasks(&state);
        let events = self.events(&state);
        self.after = Some(state.next_event.saturating_sub(1));
        self.sent = Some((revision, Instant::now()));
        let waiting = state.running_work().filter(|work| work.awaits_cutover()).count();
        self.has_running = tasks_running > waiting as u64;
        v1::ClusterChange {
            revision: format!("{revision:016x}"),
            events,
            tasks,
            tasks_running,
            leader: self.controller.member.name.clone(),
            now_ms: self.controller.clock.now_ms(),
        }
    }

    fn events(&self, state: &State) -> Vec<v1::Event> {
        let count_max = if self.after.is_some() { usize::MAX } else { FIRST_EVENTS };
        let viewer = Scope::viewing(&self.caller);
        let censor = viewer.censoring(state);
        let mut events = Vec::new();
        for event in state.events.iter().rev() {
            let is_old = self.after.is_some_and(|after| event.seq <= after);
            if is_old || events.len() == count_max {
                break;
            }
            if scope::sees_event(&self.caller, state, event) {
                events.push(censor.event(view::event(event)));
            }
        }
        events.reverse();
        events
    }

    /// The tasks to show, and how many are running. If there are too many to show, finished tasks and waiting warm
    /// imports are dropped first.
    fn tasks(&self, state: &State) -> (Vec<v1::Task>, u64) {
        let sees = |task: &AnyTask<'_>| scope::sees_task(&self.caller, state, *task);
        let mut shown: Vec<AnyTask<'_>> = state.all_tasks().filter(sees).collect();
        let running = shown.iter().filter(|task| !task.has_ended()).count();
        let waits = |task: &AnyTask<'_>| match task {
            AnyTask::Cluster(task) => task.work.as_ref().is_some_and(|it| it.awaits_cutover()),
            AnyTask::Vm(_) => false,
        };
        shown.sort_by_key(|task| (waits(task) || task.has_ended(), std::cmp::Reverse(task.id())));
        shown.truncate(TASKS_MAX);
        shown.sort_by_key(|task| std::cmp::Reverse(task.id()));
        let viewer = Scope::viewing(&self.caller);
        let censor = viewer.censoring(state);
        let mut tasks = Vec::new();
        for task in shown {
            let described = service::describe(&self.controller, state, task);
            tasks.push(censor.task(v1::Task { log: Vec::new(), ..described }));
        }
        (tasks, running as u64)
    }
}
