//! Follows long work in the cluster until it has a result.
//!
//! The progress comes from the request's own stream, or from `AwaitTask` if that stream fails. Work with a task
//! outlives its stream, so it is cancelled with `CancelTask`. Work without a task is cancelled by dropping the stream.

use std::pin::Pin;
use std::time::Duration;

use bellwether_proto::{ProgressReply as Reply, v1};
use serde_json::json;
use tokio::time::timeout;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Status, Streaming};

use super::{Interrupt, Meter, cancelled, of_task, stream_failure};
use crate::client::Cluster;
use crate::command_line::cluster_options;
use crate::commands::{Session, task};
use crate::exit::{Exit, Failure, Subject};
use crate::legacy::was_cancelled;
use crate::output::disk_progress;
use crate::watch::{Rpc, Watcher, has_ended};

/// How long a cancelled task gets to clean up before the command ends without it.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the command waits for a task that is too far along to be cancelled.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(2);

pub type Updates = Pin<Box<dyn Stream<Item = Result<v1::TaskProgress, Status>>>>;

macro_rules! positions {
    ($($reply:ident),*) => {$(
        impl<'a> From<&'a v1::$reply> for Position<'a> {
            fn from(reply: &'a v1::$reply) -> Self {
                let v1::$reply { task, ref step, bytes, total_bytes, done, .. } = *reply;
                let task = if task == 0 { None } else { Some(task) };
                Self { task, step, bytes, total_bytes, done }
            }
        }
    )*};
}

positions!(WorkProgress, BackupProgress, RecoveryProgress);

pub fn updates<R: Reply>(replies: impl Stream<Item = Result<R, Status>> + 'static) -> Updates {
    Box::pin(replies.map(|reply| reply.map(R::into_update)))
}

/// The fields that all kinds of progress have.
#[derive(Default, PartialEq, Eq, Debug)]
struct Position<'a> {
    task: Option<u64>,
    step: &'a str,
    bytes: u64,
    total_bytes: u64,
    done: bool,
}

impl<'a> Position<'a> {
    fn of(update: &'a v1::TaskProgress) -> Self {
        let v1::TaskProgress { task, work, backup, recovery, .. } = update;
        let reply = (work.as_ref().map(Self::from))
            .or(backup.as_ref().map(Self::from))
            .or(recovery.as_ref().map(Self::from));
        let Some(task) = task else { return reply.unwrap_or_default() };
        let (bytes, total_bytes) = disk_progress(task);
        let own = Self { step: &task.activity, bytes, total_bytes, ..Self::default() };
        Self { task: Some(task.id), done: has_ended(task), ..reply.unwrap_or(own) }
    }
}

/// The effect of a signal or `--timeout` on the work.
pub enum OnInterrupt {
    Cancel,
    /// The work continues, and the command ends with this failure.
    Leave(Failure),
    /// For a dry run that is followed by a prompt. No signal handlers are installed: they cannot be removed again, and
    /// would keep Ctrl-C from ending the prompt.
    EndDryRun,
}

/// Shows the progress of a request, and returns its result. `what` names the operation in errors, after "cannot".
pub async fn follow<R: Reply>(
    session: &Session<'_>,
    cluster: &Cluster,
    what: &str,
    subject: &Subject,
    stream: Streaming<R>,
) -> Result<R, Failure> {
    let mut follower = Follower::new(session, Some(cluster), what, subject, updates(stream));
    follower.result(OnInterrupt::Cancel).await
}

pub struct Follower<'a> {
    session: &'a Session<'a>,
    /// The cluster that does the work, or `None` for work on this machine.
    cluster: Option<&'a Cluster>,
    what: &'a str,
    subject: &'a Subject,
    /// Describes the errors of the work, in place of [`stream_failure`].
    pub describe_error: Option<&'a dyn Fn(&Status) -> Failure>,
    /// Stops following at the first update for which this returns true.
    pub is_enough: fn(&v1::TaskProgress) -> bool,
    source: Source,
    /// The task's number, once the work has a task.
    task: Option<u64>,
    warned: Vec<String>,
}

enum Source {
    Request(Updates),
    /// Updates come from `AwaitTask`. If they first came from the request that began the task, the `Failure` is why
    /// that stream broke.
    Task(Box<Watcher>, Option<Failure>),
}

impl<'a> Follower<'a> {
    pub fn new(
        session: &'a Session<'a>,
        cluster: Option<&'a Cluster>,
        what: &'a str,
        subject: &'a Subject,
        updates: Updates,
    ) -> Self {
        Self {
            session,
            cluster,
            what,
            subject,
            describe_error: None,
            is_enough: |_| false,
            source: Source::Request(updates),
            task: None,
            warned: Vec::new(),
        }
    }

    /// Follows a task that another command has begun.
    pub fn of_task(session: &'a Session<'a>, cluster: &'a Cluster, task: u64) -> Self {
        let source = Source::Task(Box::new(Watcher::new(cluster, task, Rpc::AwaitTask)), None);
        let none = Box::pin(tokio_stream::empty());
        Self {
            source,
            task: Some(task),
            ..Self::new(session, Some(cluster), "", &Subject::Cluster, none)
        }
    }

    /// The last reply of the request, or the failure of the work.
    pub async fn result<R: Reply>(&mut self, on_interrupt: OnInterrupt) -> Result<R, Failure> {
        let last = self.last(on_interrupt).await?;
        let exit = last.task.as_ref().and_then(exit_if_cancelled);
        result_of(last).map_err(|status| {
            let failure = self.failure(&status);
            Failure { exit: exit.unwrap_or(failure.exit), ..failure }
        })
    }

    /// Shows the progress, and returns the last update, even if the task has failed.
    pub async fn last(&mut self, on_interrupt: OnInterrupt) -> Result<v1::TaskProgress, Failure> {
        let session = self.session;
        let mut interrupt = match on_interrupt {
            OnInterrupt::EndDryRun => Interrupt::without_signals(session),
            _ => Interrupt::new(session)?,
        };
        let followed = tokio::select! {
            // Read pending updates first, because one of them may carry the task number that a cancellation needs.
            biased;
            last = self.show_progress() => Ok(last),
            exit = interrupt.wait() => Err(exit),
        };
        if followed.is_err() {
            session.signals.note_interrupt();
        }
        let last = match (followed, on_interrupt) {
            (Ok(last), _) => last,
            (Err(exit), OnInterrupt::Cancel) => self.cancel(exit, &mut interrupt).await,
            (Err(_), OnInterrupt::Leave(failure)) => Err(failure),
            (Err(_), OnInterrupt::EndDryRun) => {
                Err(Failure::new(Exit::Unknown, "the dry run timed out; nothing was changed"))
            }
        };
        session.signals.keep(interrupt);
        last
    }

    async fn show_progress(&mut self) -> Result<v1::TaskProgress, Failure> {
        let mut meter = Meter::new(self.session.output);
        loop {
            let update = self.next().await?;
            let Position { task, step, bytes, total_bytes, done } = Position::of(&update);
            if task.is_some() {
                self.task = task;
            }
            if let Some(id) = task
                && done
                && update.task.is_none()
                && self.session.global.detach
            {
                drop(meter);
                return Err(self.detached(id));
            }
            if done || (self.is_enough)(&update) {
                return Ok(update);
            }
            for warning in update.recovery.iter().flat_map(|it| &it.warnings) {
                if !self.warned.contains(warning) {
                    self.session.output.warning(warning);
                    self.warned.push(warning.clone());
                }
            }
            meter.show(&of_task(self.task, step), bytes, total_bytes);
        }
    }

    async fn next(&mut self) -> Result<v1::TaskProgress, Failure> {
        loop {
            let status = match &mut self.source {
                Source::Request(updates) => match updates.next().await {
                    Some(Ok(update)) => return Ok(update),
                    Some(Err(status)) => status,
                    None => Status::unknown("the call ended early"),
                },
                // `AwaitTask` is used after the request's own stream has failed. If the cluster refuses `AwaitTask`,
                // report that earlier failure instead.
                Source::Task(watcher, original) => {
                    return watcher.next().await.map_err(|failure| match original.take() {
                        Some(original) if failure.exit != Exit::Unknown => original,
                        _ => failure,
                    });
                }
            };
            let failure = self.failure(&status);
            let (Some(cluster), Some(id)) = (self.cluster, self.task) else {
                return Err(failure);
            };
            let watcher = Watcher::new(cluster, id, Rpc::AwaitTask);
            self.source = Source::Task(Box::new(watcher), Some(failure));
        }
    }

    fn failure(&self, status: &Status) -> Failure {
        match self.describe_error {
            Some(describe) => describe(status),
            None => stream_failure(self.what, self.subject, status),
        }
    }

    /// Cancels the work, and waits for it to end. If the work ends before it can be cancelled, returns its last update.
    /// A signal such as another Ctrl-C ends the wait.
    async fn cancel(
        &mut self,
        exit: Exit,
        interrupt: &mut Interrupt,
    ) -> Result<v1::TaskProgress, Failure> {
        let mut stopped = cancelled(self.what, exit);
        // If the cancelled work is a disaster recovery, part of it may have been done. So `bell` exits with "outcome
        // unknown", as earlier releases did.
        let is_recovery = *self.subject == Subject::Recovery;
        if is_recovery {
            stopped.exit = Exit::Unknown;
        }
        let (Some(cluster), Some(id)) = (self.cluster, self.task) else {
            let reason = Status::unknown("stopped waiting, which cancels it unless it is too late");
            return Err(if is_recovery { self.failure(&reason) } else { stopped });
        };
        let ended = async {
            if was_cancelled(&cancel_task(cluster, id).await?) {
                return Err(stopped);
            }
            self.session.output.note(&format!("task {id} ended before it could be cancelled"));
            self.is_enough = |_| false;
            self.show_progress().await
        };
        tokio::select! {
            last = ended => last,
            () = interrupt.signal() => Err(unfinished(id, "stopped waiting", "may still complete")),
        }
    }

    /// For `--detach`: prints the task's number, and returns the `Failure` that ends the command early.
    fn detached(&self, id: u64) -> Failure {
        let Session { global, output, .. } = self.session;
        let shown = output.result(&json!({ "task_id": id }), || id.to_string());
        if !output.is_json() {
            let bell = format!("bell {}task", cluster_options(global));
            output.note(&format!(
                "task {id} continues in the cluster; follow it with `{bell} wait {id}`, or cancel it with \
                 `{bell} cancel {id}`"
            ));
        }
        shown.err().unwrap_or_else(Failure::finished_early)
    }
}

/// The exit code of a command whose task was cancelled by someone else. For compatibility with earlier releases, copies
/// and backups exit with `Conflict` instead of `Refused`.
fn exit_if_cancelled(task: &v1::Task) -> Option<Exit> {
    if !task.cancelled {
        return None;
    }
    match task.kind.as_str() {
        "copy" | "backup" => Some(Exit::Conflict),
        _ => Some(Exit::Refused),
    }
}

/// Extracts the reply to a long-running request from an update of its task. If there is none, returns the gRPC error
/// that the request itself would have ended with.
pub fn result_of<R: Reply>(mut update: v1::TaskProgress) -> Result<R, Status> {
    let code = i32::try_from(update.error_code).map_or(Code::Unknown, Code::from_i32);
    let task = update.task.take().unwrap_or_default();
    match (code, R::from_update(update)) {
        (Code::Ok, Some(reply)) => Ok(reply),
        // Cluster version 2 records neither a task's result nor its status code.
        (Code::Ok, None) if task.outcome == "done" => {
            Err(Status::unknown(format!("task {} is done, but its result was lost", task.id)))
        }
        (Code::Ok, None) if was_cancelled(&task) => Err(Status::failed_precondition(task.error)),
        (Code::Ok, None) => Err(Status::aborted(task.error)),
        (code, _) => Err(Status::new(code, task.error)),
    }
}

/// Cancels a task, even after `--timeout` has run out. Returns the task if it ends soon, for whatever reason.
pub async fn cancel_task(cluster: &Cluster, id: u64) -> Result<v1::Task, Failure> {
    let cluster = cluster.without_deadline();
    let refusal = task::request_cancel(&cluster, id).await.err();
    let limit = if refusal.is_some() { COMPLETION_TIMEOUT } else { CANCEL_TIMEOUT };
    match (timeout(limit, Watcher::new(&cluster, id, Rpc::WatchTask).last()).await, refusal) {
        (Ok(Ok(last)), _) => Ok(last.task.unwrap_or_default()),
        (_, None) => Err(unfinished(id, "asked to cancel", "has not ended yet")),
        (_, Some(refusal)) => {
            Err(unfinished(id, "stopped waiting", "continues").details([refusal.message]))
        }
    }
}

pub fn unfinished(id: u64, done: &str, state: &str) -> Failure {
    Failure::new(Exit::Unknown, format!("{done}; task {id} {state}"))
        .remedy(format!("follow it with `bell task wait {id}`"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(outcome: &str, error_code: Code) -> v1::TaskProgress {
        let task =
            v1::Task { id: 7, outcome: outcome.into(), error: "why".into(), ..Default::default() };
        v1::TaskProgress { task: Some(task), error_code: error_code as u32, ..Default::default() }
    }

    #[test]
    fn a_failed_task_is_converted_to_its_recorded_grpc_status() {
        let error = |update| result_of::<v1::WorkProgress>(update).unwrap_err();
        let status = error(ended("failed", Code::NotFound));
        assert_eq!((status.code(), status.message()), (Code::NotFound, "why"));
        assert_eq!(error(ended("failed", Code::Ok)).code(), Code::Aborted);
        assert_eq!(error(ended("done", Code::Ok)).code(), Code::Unknown);
    }

    #[test]
    fn cancelled_task_exits_with_1_unless_a_released_code_differs() {
        let exit = |kind: &str, cancelled| {
            exit_if_cancelled(&v1::Task { kind: kind.into(), cancelled, ..Default::default() })
        };
        assert_eq!(exit("verify", true), Some(Exit::Refused));
        assert_eq!(exit("copy", true), Some(Exit::Conflict));
        assert_eq!(exit("verify", false), None);
    }

    #[test]
    fn a_failed_plan_has_a_report_as_its_result() {
        let recovery = Some(v1::RecoveryProgress { done: true, ..Default::default() });
        let update = v1::TaskProgress { recovery, ..ended("failed", Code::Ok) };
        assert!(result_of::<v1::RecoveryProgress>(update).is_ok());
    }

    #[test]
    fn progress_is_read_from_the_task_if_an_update_has_no_reply() {
        let mut update = ended("running", Code::Ok);
        let task = update.task.as_mut().unwrap();
        task.activity = "copying".into();
        task.measures = [("disk_bytes".into(), 1), ("disk_total_bytes".into(), 2)].into();
        let expected =
            Position { task: Some(7), step: "copying", bytes: 1, total_bytes: 2, done: false };
        assert_eq!(Position::of(&update), expected);
        assert!(Position::of(&ended("failed", Code::Internal)).done);
    }
}
