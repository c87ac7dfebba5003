//! Gives a request that copies disks a cluster task, so that it is listed and can be cancelled by another client.
//!
//! The request notices a cancellation only while it waits for a copy, and then fails like after any other error. So
//! it cleans up, and it is never interrupted once it has begun to commit its result.

use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::tasks::cancel::cancelled_by;
use bellwether_core::tasks::cluster_task::{CopyChange, Copying};
use bellwether_core::tasks::task::Measures;
use bellwether_core::{Outcome, State};
use bellwether_proto::v1;
use bellwether_types::TaskId;
use futures::TryStreamExt;
use tonic::Status;
use uuid::Uuid;

use super::progress::{Progress, Work};
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::inventory::Hold;
use crate::scope::handler::AdminApi;

/// If this is dropped before [`Self::end`], the leader fails the task.
pub struct CopyTask {
    controller: Arc<Controller>,
    pub id: TaskId,
    _hold: Option<Hold>,
}

impl AdminApi {
    /// [`Self::work`] with a task. Without a `subject` the request copies nothing, and gets none.
    pub fn copying<F>(
        &self,
        subject: Option<String>,
        pool: String,
        work: impl FnOnce(Self, Progress) -> F + Send + 'static,
    ) -> Work
    where
        F: Future<Output = Result<v1::WorkProgress, Status>> + Send + 'static,
    {
        self.work(|api, progress| async move {
            let Some(subject) = subject else { return work(api, progress).await };
            let task = Arc::new(api.begin_copy(subject, pool).await?);
            let result = work(api, progress.of_task(Arc::clone(&task))).await;
            // The last message names no task: REST would answer 202, as if the work were still under way.
            task.end(result).await
        })
    }

    /// `subject` is a noun phrase, such as "clone of VM a as b".
    pub async fn begin_copy(&self, subject: String, pool: String) -> Result<CopyTask, Status> {
        let key = Uuid::new_v4().to_string();
        let hold = self.controller.inventory.hold(&key);
        let permission = self.scope.permission().name().to_owned();
        let copy = Copying { key, permission, cancelled_by: None };
        let begin = CopyChange::Begin { subject, by: self.by.clone(), pool, copy };
        match commit(&self.controller, Change::Copy(begin)).await? {
            Outcome::Task(id) => {
                Ok(CopyTask { controller: Arc::clone(&self.controller), id, _hold: hold })
            }
            _ => Err(Status::internal("no task was begun for the copy")),
        }
    }
}

impl CopyTask {
    /// Shows how far the copy is to those who look at the task.
    pub fn note_progress(&self, bytes: u64, total_bytes: u64) {
        let measures = [("disk_bytes".into(), bytes), ("disk_total_bytes".into(), total_bytes)];
        self.controller.note_progress(self.id, Measures::from(measures));
    }

    /// Waits until the task is cancelled, and returns who did that.
    pub async fn cancellation(&self) -> String {
        let asker =
            |state: &State| state.cluster_tasks.get(&self.id)?.copy.as_ref()?.cancelled_by.clone();
        let mut states = self.controller.raft.watch_state();
        loop {
            let found = asker(&states.borrow_and_update().state);
            if let Some(who) = found {
                return who;
            }
            if states.changed().await.is_err() {
                return std::future::pending().await;
            }
        }
    }

    /// Drops `work` and fails when the task is cancelled.
    pub async fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            who = self.cancellation() => Err(cancelled(&who)),
            result = work => result,
        }
    }

    /// Records the request's result, and passes it on.
    pub async fn end<T>(&self, result: Result<T, Status>) -> Result<T, Status> {
        let outcome = result.as_ref().map(|_| ()).map_err(|status| status.message().to_owned());
        let end = Change::Copy(CopyChange::End { task: self.id, outcome });
        if let Err(status) = commit(&self.controller, end).await {
            tracing::warn!(task = self.id.0, error = status.message(), "cannot end a copy task");
        }
        result
    }
}

impl Drop for CopyTask {
    fn drop(&mut self) {
        self.controller.forget_progress(self.id);
    }
}

/// The error of a request whose task was cancelled.
pub fn cancelled(who: &str) -> Status {
    Status::failed_precondition(cancelled_by(who))
}

impl AdminApi {
    /// [`progress::run`], for work whose failure the caller reads.
    pub fn work<F>(&self, work: impl FnOnce(Self, Progress) -> F) -> Work
    where
        F: Future<Output = Result<v1::WorkProgress, Status>> + Send + 'static,
    {
        let api = self.clone();
        let reports = super::progress::run(|progress| work(self.clone(), progress));
        Box::pin(reports.map_err(move |status| api.censor(status)))
    }
}
