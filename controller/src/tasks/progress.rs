//! Progress.

use std::sync::Arc;

use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use futures::stream;
use tokio::sync::mpsc;
use tonic::{Response, Status, Streaming};

use super::copy_task::CopyTask;
use crate::base::files::Worker;
use crate::base::rpc::BoxStream;

pub type Work = BoxStream<v1::WorkProgress>;

/// Where work reports how far it is. Reports that the client is too slow for are dropped.
pub struct Progress {
    reports: mpsc::Sender<v1::WorkProgress>,
    task: Option<Arc<CopyTask>>,
}

/// Runs `work` while the stream is read, so that a client that goes away cancels it.
pub fn run<F>(work: impl FnOnce(Progress) -> F) -> Work
where
    F: Future<Output = Result<v1::WorkProgress, Status>> + Send + 'static,
{
    let (sender, reports) = mpsc::channel(8);
    let running = Some((Box::pin(work(Progress { reports: sender, task: None })), reports));
    Box::pin(stream::unfold(running, |running| async move {
        let (mut work, mut reports) = running?;
        tokio::select! {
            Some(report) = reports.recv() => Some((Ok(report), Some((work, reports)))),
            result = &mut work => Some((result.map(|last| v1::WorkProgress { done: true, ..last }), None)),
        }
    }))
}

impl Progress {
    /// For short work within a request that has no stream.
    pub fn unread() -> Self {
        Self { reports: mpsc::channel(1).0, task: None }
    }

    pub fn report(&self, step: &str, bytes: u64, total_bytes: u64) {
        let mut report =
            v1::WorkProgress { step: step.into(), bytes, total_bytes, ..Default::default() };
        if let Some(task) = &self.task {
            task.note_progress(bytes, total_bytes);
            report.task = task.id.0;
        }
        let _dropped_if_full = self.reports.try_send(report);
    }

    pub fn of_task(self, task: Arc<CopyTask>) -> Self {
        Self { task: Some(task), ..self }
    }

    /// Waits until the request's task is cancelled, and returns who did that.
    pub async fn cancellation(&self) -> String {
        match &self.task {
            Some(task) => task.cancellation().await,
            None => std::future::pending().await,
        }
    }

    /// Passes a node's copy on as `step`, and returns the size of the result. Cancelling the task ends the copy.
    pub async fn follow(
        &self,
        step: &str,
        worker: &Worker,
        started: Result<Response<Streaming<v1::FileProgress>>, Status>,
    ) -> Result<u64, Status> {
        let copy = self.relay(step, worker, started);
        match &self.task {
            Some(task) => task.unless_cancelled(copy).await,
            None => copy.await,
        }
    }

    pub async fn relay(
        &self,
        step: &str,
        worker: &Worker,
        started: Result<Response<Streaming<v1::FileProgress>>, Status>,
    ) -> Result<u64, Status> {
        failpoint::hold("copy.begun").await;
        let mut copy = started.map_err(|status| worker.failed(&status))?.into_inner();
        while let Some(report) = copy.message().await.map_err(|status| worker.failed(&status))? {
            if report.done {
                return Ok(report.total_bytes);
            }
            self.report(step, report.bytes, report.total_bytes);
        }
        Err(worker.failed(&Status::aborted("the copy ended early")))
    }
}
