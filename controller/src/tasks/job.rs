//! Serves a request for long work: starts its job, and streams the progress and the result.

use std::sync::Arc;

use bellwether_core::tasks::work::Operation;
use bellwether_proto::v1;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;
use tokio::sync::watch;

use super::{Reply, Report, Task};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::scope::Requester;
use crate::scope::censor::censored;
use crate::tasks::service::with_present_names;

/// One kind of long work, and the function that decodes a request of that kind and carries it out.
pub struct Job {
    pub operation: Operation,
    pub run: Run,
}

type Run = for<'a> fn(
    &'a Arc<Controller>,
    &'a Requester,
    &'a [u8],
    &'a Arc<Task>,
) -> BoxFuture<'a, Result<v1::TaskProgress, Error>>;

/// Builds a [`Job`] from an `async fn(&Arc<Controller>, &Requester, Request, &Arc<Task>)` that returns a
/// `Result<impl Reply, Error>`.
macro_rules! job {
    ($operation:ident, $run:path) => {
        $crate::tasks::Job {
            operation: bellwether_core::tasks::work::Operation::$operation,
            run: |controller, requester, request, task| {
                Box::pin(async move {
                    let request = prost::Message::decode(request);
                    let request = request
                        .map_err(|it| $crate::base::error::Error::internal(it.to_string()))?;
                    let reply = $run(controller, requester, request, task).await?;
                    Ok($crate::tasks::Reply::into_result(reply))
                })
            },
        }
    };
}

pub(crate) use job;

/// How a task is tied to its request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// The task is cancelled when the client disconnects, and fails when the leadership ends.
    Bound,
    KeepRunning,
    /// The task keeps running without its client, and the reply is sent as soon as the task has begun.
    Detach,
    /// Like `Detach`, for a client of release 0.2, whose reply has no task ID.
    DetachBackup,
}

pub trait LongRequest: Message {
    fn mode(&self) -> Mode;
}

macro_rules! long_requests {
    ($($request:ident),*) => {$(
        impl LongRequest for v1::$request {
            fn mode(&self) -> Mode {
                match (self.detach, self.keep_running) {
                    (true, _) => Mode::Detach,
                    (false, true) => Mode::KeepRunning,
                    (false, false) => Mode::Bound,
                }
            }
        }
    )*};
}

long_requests!(
    ProvisionRequest,
    CloneRequest,
    MoveDiskRequest,
    CheckpointRequest,
    NewDisk,
    MoveStorageRequest
);
long_requests!(VerifyBackupsRequest, PruneBackupsRequest, BackupChoice, RestoreBackupRequest);
long_requests!(CopyBackupsRequest, ImportRequest, ExportRequest);
long_requests!(SwitchoverRequest, FailoverRequest, RecoveryTestRequest, RunRecoveryPlanRequest);

/// Work that always outlives its leader, because it must be finished or cleaned up.
macro_rules! lasting_requests {
    ($($request:ident),*) => {$(
        impl LongRequest for v1::$request {
            fn mode(&self) -> Mode {
                if self.detach { Mode::Detach } else { Mode::KeepRunning }
            }
        }
    )*};
}
lasting_requests!(
    TestRestoreRequest,
    ValidateLiveRequest,
    AddLunRequest,
    AddCephDiskRequest,
    RemoveCephDiskRequest
);

impl LongRequest for v1::CreateBackupRequest {
    fn mode(&self) -> Mode {
        match (self.detach, self.keep_running) {
            (true, true) => Mode::Detach,
            (true, false) => Mode::DetachBackup,
            (false, true) => Mode::KeepRunning,
            (false, false) => Mode::Bound,
        }
    }
}

pub async fn run_task<R: Reply>(
    controller: &Arc<Controller>,
    requester: &Requester,
    job: &'static Job,
    request: &impl LongRequest,
) -> Result<BoxStream<R>, Error> {
    let messages =
        follow_job(controller, requester, job, request.encode_to_vec(), request.mode()).await?;
    Ok(Box::pin(messages.map_ok(R::from_message)))
}

/// Spawns a job as its own Tokio task, so that a client that reads its progress slowly cannot block the job.
pub fn spawn_job(
    controller: &Arc<Controller>,
    requester: &Requester,
    job: &'static Job,
    request: Vec<u8>,
    task: &Arc<Task>,
) {
    let own = Arc::clone(task);
    let controller = Arc::clone(controller);
    let requester = requester.clone();
    // The spawned task ends when the leadership ends, at the latest.
    tokio::spawn(
        task.run(Box::pin(async move { (job.run)(&controller, &requester, &request, &own).await })),
    );
}

async fn follow_job(
    controller: &Arc<Controller>,
    requester: &Requester,
    job: &'static Job,
    request: Vec<u8>,
    mode: Mode,
) -> Result<BoxStream<v1::TaskProgress>, Error> {
    let task = Task::new(controller, requester, job.operation, mode != Mode::Bound);
    let mut client = Client { reports: task.progress.watch(), task, mode };
    spawn_job(controller, requester, job, request, &client.task);
    // Wait for the first message, so that a request that is refused at once gets an error instead of a stream.
    let (first, is_last) = client.next().await?;
    let rest = stream::try_unfold((client, is_last), |(mut client, is_over)| async move {
        if is_over {
            return Ok(None);
        }
        let (message, is_last) = client.next().await?;
        Ok(Some((message, (client, is_last))))
    });
    let controller = Arc::clone(controller);
    let scope = requester.scope.clone();
    let finish = move |next: Result<v1::TaskProgress, Error>| {
        next.map(|it| with_present_names(&controller, &scope, it))
            .map_err(|error| censored(&controller, &scope, error))
    };
    Ok(Box::pin(stream::iter([Ok(first)]).chain(rest.map(finish))))
}

/// The client whose request began a task. This value exists as long as the client is connected.
struct Client {
    task: Arc<Task>,
    reports: watch::Receiver<Report>,
    mode: Mode,
}

impl Client {
    /// The next message, and whether it is the last.
    async fn next(&mut self) -> Result<(v1::TaskProgress, bool), Error> {
        tokio::select! {
            biased;
            _ = self.reports.changed() => {}
            result = self.task.ended() => return result.map(|last| (last, true)),
        }
        let mut report = self.reports.borrow_and_update().clone();
        let is_last = match self.mode {
            Mode::Bound | Mode::KeepRunning => false,
            Mode::Detach => report.task.is_some_and(|id| id != 0),
            Mode::DetachBackup => report.task.take().is_some(),
        };
        Ok((report.message(self.task.read(|work| work.operation), is_last), is_last))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        if !(self.mode == Mode::DetachBackup && self.task.has_begun()) {
            self.task.lose_client();
        }
    }
}
