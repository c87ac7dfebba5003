//! Waits for tasks to finish, following each one across leader changes.

use std::time::Duration;

use bellwether_member::CallFailure;
use bellwether_pki::ChannelTimes;
use bellwether_proto::v1;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_stream::StreamExt;
use tonic::codegen::BoxStream;
use tonic::{Code, Status};

use crate::client::{Client, Cluster, Connection, RETRY_INTERVAL, Service, Tasks};
use crate::exit::{Exit, Failure, Subject, reason_of};
use crate::output::Progress;

/// How long all controllers may be unreachable before the command gives up. The task keeps running.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of updates that are queued while the terminal is slow.
const UPDATES_MAX: usize = 64;

/// Repeats a query while no controller replies. If that lasts, `stopped_waiting` words the failure from its cause.
pub async fn across_outage<T, F: Future<Output = Result<T, Failure>>>(
    query: impl Fn() -> F,
    stopped_waiting: impl Fn(&str) -> Failure,
) -> Result<T, Failure> {
    let since = Instant::now();
    loop {
        match query().await {
            Err(failure) if matches!(failure.exit, Exit::Unreachable | Exit::Unknown) => {
                if since.elapsed() > RECONNECT_TIMEOUT {
                    let cause = failure.message.trim_end_matches(':');
                    return Err(stopped_waiting(cause).details(failure.details));
                }
                sleep(RETRY_INTERVAL).await;
            }
            outcome => return outcome,
        }
    }
}

/// Whether a task has ended.
pub fn has_ended(task: &v1::Task) -> bool {
    task.outcome != "running"
}

/// Shows the tasks' steps until all have ended. Returns the ended tasks in order of their IDs.
pub async fn wait_for_tasks(
    cluster: &Cluster,
    ids: &[u64],
    progress: &mut Progress,
) -> Result<Vec<v1::Task>, Failure> {
    let (updates, mut updated_tasks) = mpsc::channel(UPDATES_MAX);
    let mut watchers = JoinSet::new();
    for &id in ids {
        watchers.spawn(watch(
            Watcher::new(cluster, id, Rpc::WatchTask),
            cluster.deadline(),
            updates.clone(),
        ));
    }
    drop(updates);
    let interrupt = tokio::signal::ctrl_c();
    tokio::pin!(interrupt);
    loop {
        tokio::select! {
            update = updated_tasks.recv() => match update {
                Some(task) => progress.show(&task),
                None => break,
            },
            _ = &mut interrupt => return Err(left(ids)),
        }
    }
    progress.finish();
    let mut ended = Vec::new();
    while let Some(watched) = watchers.join_next().await {
        let watched = watched.map_err(|error| {
            Failure::new(Exit::Unknown, format!("cannot watch the task: {error}"))
        })?;
        ended.push(watched?);
    }
    ended.sort_by_key(|task| task.id);
    Ok(ended)
}

fn left(ids: &[u64]) -> Failure {
    let noun = if ids.len() == 1 { "task" } else { "tasks" };
    let list = join(ids);
    Failure::new(
        Exit::Unknown,
        format!("stopped waiting; {noun} {list} will continue in the background"),
    )
    .remedy("check the progress with `bell task list`")
}

fn join(ids: &[u64]) -> String {
    ids.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

/// Sends each update of one task to `updates`, and returns the last one.
async fn watch(
    mut watcher: Watcher,
    deadline: Option<Instant>,
    updates: mpsc::Sender<v1::Task>,
) -> Result<v1::Task, Failure> {
    loop {
        let update = before(deadline, watcher.next()).await;
        let task =
            update.ok_or_else(|| cannot_follow(watcher.id, "timed out"))??.task.unwrap_or_default();
        // The receiver is gone only when the command is ending.
        let _ = updates.send(task.clone()).await;
        if has_ended(&task) {
            return Ok(task);
        }
    }
}

/// Returns the result, or `None` if the deadline passes first.
pub async fn before<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match deadline {
        Some(deadline) => timeout_at(deadline, work).await.ok(),
        None => Some(work.await),
    }
}

#[derive(Clone, Copy)]
pub enum Rpc {
    /// Every release has this RPC, but it returns only the task.
    WatchTask,
    /// Returns the task and, unlike `WatchTask`, also the progress and the result of the task's request.
    AwaitTask,
}

/// Follows one task, and switches to another controller when a connection fails.
pub struct Watcher {
    id: u64,
    rpc: Rpc,
    connections: Vec<Connection>,
    /// How many connections have failed in the current pass over `connections`. It is also the index of the one to try
    /// next.
    failed: usize,
    /// The error from a controller that is too old for the RPC. During an upgrade, another controller may support it.
    too_old: Option<Failure>,
    /// Set only once the stream has delivered a message.
    stream: Option<BoxStream<v1::TaskProgress>>,
    last_contact: Instant,
}

impl Watcher {
    pub fn new(cluster: &Cluster, id: u64, rpc: Rpc) -> Self {
        let connect = |&endpoint| cluster.connection(endpoint, ChannelTimes::default());
        let connections = cluster.endpoints().iter().map(connect).collect();
        Self {
            id,
            rpc,
            connections,
            failed: 0,
            too_old: None,
            stream: None,
            last_contact: Instant::now(),
        }
    }

    /// Waits for the next update. A failure has the code `Exit::Unknown`, unless the cluster refused the request.
    pub async fn next(&mut self) -> Result<v1::TaskProgress, Failure> {
        loop {
            let reason = match self.read().await {
                Ok(Some(update)) => return Ok(update),
                Ok(None) => "the controller closed the stream".into(),
                Err(status) => self.retry_reason(&status)?,
            };
            // A stream may be silent for as long as a step takes, so start the reconnect timeout when the stream ends.
            if self.stream.take().is_some() {
                self.last_contact = Instant::now();
            }
            self.failed += 1;
            if self.failed >= self.connections.len() {
                self.failed = 0;
                if let Some(failure) = self.too_old.take() {
                    return Err(failure);
                }
                if self.last_contact.elapsed() > RECONNECT_TIMEOUT {
                    return Err(cannot_follow(self.id, &reason));
                }
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// The update with which the task ends.
    pub async fn last(mut self) -> Result<v1::TaskProgress, Failure> {
        loop {
            let update = self.next().await?;
            if update.task.as_ref().is_none_or(has_ended) {
                return Ok(update);
            }
        }
    }

    async fn read(&mut self) -> Result<Option<v1::TaskProgress>, Status> {
        if let Some(stream) = &mut self.stream {
            return stream.next().await.transpose();
        }
        let Some(connection) = self.connections.get(self.failed).cloned() else { return Ok(None) };
        let request = v1::TaskRequest { id: self.id };
        let mut stream: BoxStream<v1::TaskProgress> = match self.rpc {
            Rpc::AwaitTask => {
                Box::pin(Tasks::over(connection).await_task(request).await?.into_inner())
            }
            Rpc::WatchTask => {
                let tasks = Client::over(connection).watch_task(request).await?.into_inner();
                let update = |task| v1::TaskProgress { task: Some(task), ..Default::default() };
                Box::pin(tasks.map(move |task| task.map(update)))
            }
        };
        let Some(first) = stream.next().await.transpose()? else { return Ok(None) };
        self.stream = Some(stream);
        self.too_old = None;
        Ok(Some(first))
    }

    /// Returns the reason to retry, or the failure if a retry cannot help.
    fn retry_reason(&mut self, status: &Status) -> Result<String, Failure> {
        let id = self.id;
        let refusal =
            || Failure::from_status(&format!("watch task {id}"), &Subject::Task(id), status);
        match (CallFailure::of(status), status.code()) {
            (CallFailure::ClientRefused(reason), _) => {
                return Err(Failure::new(Exit::Forbidden, reason));
            }
            (
                CallFailure::Answered,
                Code::NotFound | Code::PermissionDenied | Code::Unauthenticated,
            ) => {
                return Err(refusal());
            }
            (CallFailure::Answered, Code::Unimplemented) => self.too_old = Some(refusal()),
            _ => {}
        }
        Ok(reason_of(status))
    }
}

fn cannot_follow(id: u64, reason: &str) -> Failure {
    Failure::new(
        Exit::Unknown,
        format!("cannot follow task {id}, which continues in the background: {reason}"),
    )
    .remedy(format!("check its outcome with `bell task show {id}`"))
}
