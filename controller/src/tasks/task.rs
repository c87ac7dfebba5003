//! One piece of long work on this leader: its record, its steps and its cancellation.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::tasks::cancel::cancelled_by;
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::work::{Operation, StoredRequest, Target, Work, WorkStep};
use bellwether_core::{Outcome, State};
use bellwether_failpoint as failpoint;
use bellwether_types::{TaskId, VmId};
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};
use uuid::Uuid;

use super::attend::Ended;
use super::{Progress, Reply};
use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::lock;
use crate::base::parts::Parts;
use crate::scope::handler::AdminApi;

/// The step whose value is the result of the work.
pub(super) const RESULT: &str = "result";
const DISCONNECTED: &str = "its client, which disconnected";
/// A node keeps the files of the last leader's calls locked until it notices that the leader is gone.
const LAST_WRITER_WAIT_MAX: Duration = Duration::from_secs(45);
/// After this, what a user has asked for may no longer be what they want.
const RECENT_MS_MAX: u64 = 10 * 60_000;
/// The bits of a version 7 UUID that are random.
const RANDOM_BITS: u128 = (1 << 62) - 1;

pub struct Task {
    pub controller: Arc<Controller>,
    pub progress: Progress,
    /// What its job shares with later requests.
    pub parts: Parts,
    /// An earlier leader has begun it, so its own volumes and steps exist already.
    pub is_resumed: bool,
    pub by: String,
    /// Whether it is to outlive its client and its leader.
    pub(super) keeps_running: bool,
    key: Uuid,
    /// As in the replicated state, which at cluster version 2 has less of it, or nothing.
    pub(super) record: Mutex<Record>,
    /// Who has cancelled it without a commit.
    pub(super) stopped_by: watch::Sender<Option<String>>,
    has_given_up: AtomicBool,
    pub(super) is_reported: AtomicBool,
    pub(super) ended: watch::Sender<Option<Ended>>,
}

pub(super) struct Record {
    pub id: TaskId,
    pub subject: String,
    pub work: Work,
}

/// Something that work does only once, whichever leader runs it.
pub struct Step(WorkStep);

impl Step {
    pub fn new(name: impl Into<String>, value: &impl Message) -> Self {
        Self(WorkStep { name: name.into(), value: value.encode_to_vec(), ..WorkStep::default() })
    }

    /// The last step. A leader that finds it ends the task with this result.
    pub fn result(reply: impl Reply) -> Self {
        Self::result_so_far(reply).cannot_be_undone()
    }

    /// The same for a result that a cancellation does not prevent.
    pub fn result_so_far(reply: impl Reply) -> Self {
        Self::new(RESULT, &reply.into_result())
    }

    pub fn cannot_be_undone(self) -> Self {
        Self(WorkStep { is_final: true, ..self.0 })
    }

    pub fn using(mut self, target: Target) -> Self {
        self.0.targets.insert(target);
        self
    }
}

impl Task {
    /// Work for the caller of `api`. Nobody knows of it until it runs.
    pub fn new(api: &AdminApi, operation: Operation, keeps_running: bool) -> Arc<Self> {
        let work = Work {
            key: Uuid::now_v7().to_string(),
            permission: api.scope.permission().name().into(),
            operation,
            is_automatic: api.is_automatic,
            request: Some(StoredRequest {
                message: Vec::new(),
                rights: api.scope.rights().clone(),
            }),
            ..Work::default()
        };
        Arc::new(Self {
            keeps_running,
            ..Self::with(api, Record { id: TaskId(0), subject: String::new(), work })
        })
    }

    pub(super) fn resumed(api: &AdminApi, task: &ClusterTask, work: &Work) -> Arc<Self> {
        let record = Record { id: task.id, subject: task.subject.clone(), work: work.clone() };
        let resumed = Self { is_resumed: true, ..Self::with(api, record) };
        resumed.progress.update(|it| it.task = Some(task.id.0));
        Arc::new(resumed)
    }

    fn with(api: &AdminApi, record: Record) -> Self {
        Self {
            controller: Arc::clone(&api.controller),
            progress: Progress::default(),
            parts: Parts::default(),
            is_resumed: false,
            by: api.by.clone(),
            keeps_running: true,
            key: record.work.key.parse().unwrap_or_default(),
            record: Mutex::new(record),
            stopped_by: watch::Sender::default(),
            has_given_up: AtomicBool::default(),
            is_reported: AtomicBool::default(),
            ended: watch::Sender::default(),
        }
    }

    /// 0 until it has begun, and if the cluster's version does not record it.
    pub fn id(&self) -> TaskId {
        lock(&self.record).id
    }

    /// Whether it has begun as a task that outlives its client.
    pub fn keeps_running(&self) -> bool {
        self.keeps_running && self.id().0 != 0
    }

    pub fn has_begun(&self) -> bool {
        self.progress.latest().task.is_some()
    }

    pub fn read<T>(&self, read: impl FnOnce(&Work) -> T) -> T {
        read(&lock(&self.record).work)
    }

    /// The ID of a VM that it creates, which is the same on every leader. `seed` tells several VMs apart.
    pub fn new_vm_id(&self, seed: u128) -> VmId {
        VmId::from_uuid(Uuid::from_u128(self.key.as_u128() ^ (seed & RANDOM_BITS)))
    }

    /// Eight random hexadecimal digits, which are the same on every leader.
    pub fn suffix(&self) -> String {
        format!("{:08x}", self.key.as_u128() as u32)
    }

    /// The value of a step that was taken.
    pub fn recall<T: Message + Default>(&self, name: &str) -> Option<T> {
        self.read(|work| T::decode(work.steps.get(name)?.as_slice()).ok())
    }

    /// The value that was first given under this name. Before the task has begun, it is recorded with the beginning.
    pub async fn once<T: Message + Default>(&self, name: &str, value: T) -> Result<T, Status> {
        match self.recall(name) {
            Some(first) => Ok(first),
            None => self.take(Step::new(name, &value), None).await.map(|_| value),
        }
    }

    /// Commits a change and records the step, or does neither.
    pub async fn commit(&self, step: Step, change: Change) -> Result<Outcome, Status> {
        self.take(step, Some(change)).await
    }

    /// Records a step that has no command.
    pub async fn note(&self, step: Step) -> Result<(), Status> {
        self.take(step, None).await.map(drop)
    }

    async fn take(&self, Step(step): Step, change: Option<Change>) -> Result<Outcome, Status> {
        let cancelled = || {
            self.canceller(&self.controller.state())
                .filter(|_| step.is_final)
                .map(|who| self.give_up(&who))
        };
        if let Some(status) = cancelled() {
            return Err(status);
        }
        // Work that ends with its leader needs no record of its steps, but a cancellation must meet the final one.
        let is_recorded = self.is_recorded() && (self.keeps_running || step.is_final);
        let change = match is_recorded {
            true => Some(Change::WorkStep {
                task: self.id(),
                step: step.clone(),
                change: change.map(Box::new),
            }),
            false => change,
        };
        let outcome = match change {
            Some(change) => commit(&self.controller, change).await.map_err(|status| {
                // A commit whose outcome is unknown may have come before the cancellation.
                (status.code() == Code::FailedPrecondition)
                    .then(cancelled)
                    .flatten()
                    .unwrap_or(status)
            })?,
            None => Outcome::Done,
        };
        let point = if step.is_final { "task.committed" } else { "task.step" };
        lock(&self.record).work.record(step);
        if self.has_begun() {
            failpoint::hold(point).await;
        }
        Ok(outcome)
    }

    /// Whether the replicated state has all of it, and not only what cluster version 2 knows.
    pub(super) fn is_recorded(&self) -> bool {
        let (state, id) = (self.controller.state(), self.id());
        let work = state.cluster_tasks.get(&id).and_then(|task| task.work.as_ref());
        work.is_some_and(|work| work.operation != Operation::Copy)
    }

    /// Who has cancelled it, unless that was too late.
    pub fn canceller(&self, state: &State) -> Option<String> {
        let asked = || state.cluster_tasks.get(&self.id())?.work.as_ref()?.cancelled_by.clone();
        let stopped = self.stopped_by.borrow().clone();
        asked().or(stopped).filter(|_| !self.read(|work| work.is_committed))
    }

    /// Cancels it without a commit.
    pub fn stop(&self, by: &str) {
        self.stopped_by
            .send_if_modified(|first| first.is_none() && first.replace(by.into()).is_none());
    }

    /// Its client has gone, which cancels it unless it is to keep running.
    pub fn lose_client(&self) {
        if !self.keeps_running() {
            self.stop(DISCONNECTED);
        }
    }

    /// Waits until it is cancelled, and returns who did that.
    pub async fn cancellation(&self) -> String {
        let (mut states, mut stops) =
            (self.controller.raft.watch_state(), self.stopped_by.subscribe());
        loop {
            if let Some(who) = self.canceller(&self.controller.state()) {
                return who;
            }
            tokio::select! {
                changed = states.changed() => if changed.is_err() { std::future::pending::<()>().await },
                _ = stops.changed() => {}
            }
        }
    }

    /// The error with which work ends that heeds a cancellation.
    pub fn give_up(&self, who: &str) -> Status {
        self.has_given_up.store(true, Ordering::Relaxed);
        Status::failed_precondition(cancelled_by(who))
    }

    /// Whether it has heeded a cancellation.
    pub fn has_given_up(&self) -> bool {
        self.has_given_up.load(Ordering::Relaxed)
    }

    /// The same as [`Self::give_up`] for work that needs its client, and has lost it.
    pub fn disconnected(&self) -> Status {
        self.give_up(DISCONNECTED)
    }

    /// Drops `work` and fails when the task is cancelled.
    pub fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = Result<T, Status>>,
    ) -> impl Future<Output = Result<T, Status>> {
        // Jobs nest these, and each level would otherwise hold two copies of the one within.
        let work = Box::pin(work);
        async move {
            tokio::select! {
                biased;
                who = self.cancellation() => Err(self.give_up(&who)),
                result = work => result,
            }
        }
    }

    /// Repeats a write that a node refuses because the last leader may still hold the file.
    pub async fn despite_last_leader<T, F>(&self, write: impl Fn() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let deadline = Instant::now() + LAST_WRITER_WAIT_MAX;
        loop {
            match write().await {
                Err(status)
                    if self.is_resumed
                        && status.code() == Code::FailedPrecondition
                        && Instant::now() < deadline
                        && !self.has_given_up() =>
                {
                    sleep(Duration::from_secs(1)).await
                }
                written => return written,
            }
        }
    }

    /// When the leader before this one began it.
    pub fn first_begun_ms(&self) -> Option<u64> {
        let begun_ms =
            self.controller.state().cluster_tasks.get(&self.id()).map(|it| it.created_at);
        begun_ms.filter(|_| self.is_resumed)
    }

    /// Keeps a resumed task from moving VMs between sites long after it was asked to, such as after an outage.
    pub fn check_recent(&self) -> Result<(), Status> {
        let now_ms = self.controller.clock.now_ms();
        match self.first_begun_ms().filter(|at| now_ms.abs_diff(*at) > RECENT_MS_MAX) {
            None => Ok(()),
            Some(_) => Err(Status::aborted(
                "the leader changed, and the request is too old to move more VMs unattended; see `bell replication \
                 status`, and repeat it if it is still wanted",
            )),
        }
    }

    /// The work has raised its own event about its failure.
    pub fn mark_reported(&self) {
        self.is_reported.store(true, Ordering::Relaxed);
    }
}
