//! Tracks one long-running task while this leader carries it out, and commits the task's steps, cancellation and end.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};

use bellwether_core::command::Change;
use bellwether_core::tasks::cancel::cancelled_by;
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::work::{Operation, RESULT, Work, WorkChange, WorkStep};
use bellwether_core::{Outcome, RejectionKind, State};
use bellwether_types::TaskId;
use futures::future::Either;
use parking_lot::Mutex;

use crate::log::Cause::{Aborted, Refused};
use crate::log::{Log, commit, first, until};
use crate::watch::Watch;

const DISCONNECTED: &str = "its client, which disconnected";
/// The age after which a user's request counts as stale, because it may no longer reflect what they want.
const RECENT_MS_MAX: u64 = 10 * 60_000;

pub struct Run<L> {
    pub(super) log: L,
    /// Whether an earlier leader began this task, in which case its volumes and steps may already exist.
    pub is_resumed: bool,
    pub by: String,
    /// Whether the task should keep running after its client disconnects or the leader changes.
    pub(super) keeps_running: bool,
    pub(super) record: Mutex<Record>,
    /// Who cancelled the task, if the cancellation is only in this leader's memory and was not committed.
    stopped_by: Watch<Option<String>>,
    has_given_up: AtomicBool,
    is_reported: AtomicBool,
    /// Set when this leader has stopped carrying out the task.
    pub(super) is_over: Watch<bool>,
}

/// A local copy of the task's record. At cluster version 2, the replicated state holds only part of it, or nothing.
pub(super) struct Record {
    pub begun: Begun,
    pub subject: String,
    pub work: Work,
}

/// Whether the work has begun, and as which task.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Begun {
    NotYet,
    /// The cluster version does not record such a task, so it has no ID.
    Unrecorded,
    As(TaskId),
}

impl Begun {
    pub fn id(self) -> Option<TaskId> {
        match self {
            Self::As(id) => Some(id),
            Self::NotYet | Self::Unrecorded => None,
        }
    }
}

/// Why a step is not known to be committed.
pub enum StepError<E> {
    /// The state machine rejected the step, or the task was cancelled before it. It can never take effect.
    Rejected(E),
    /// The proposal failed. The step may have taken effect, or may still do so.
    OutcomeUnknown(E),
}

impl<L: Log> Run<L> {
    pub fn new(log: L, by: String, work: Work, keeps_running: bool) -> Self {
        Self {
            log,
            is_resumed: false,
            by,
            keeps_running,
            record: Mutex::new(Record { begun: Begun::NotYet, subject: String::new(), work }),
            stopped_by: Watch::default(),
            has_given_up: AtomicBool::default(),
            is_reported: AtomicBool::default(),
            is_over: Watch::default(),
        }
    }

    pub fn resumed(log: L, task: &ClusterTask, work: &Work) -> Self {
        let record = Mutex::new(Record {
            begun: Begun::As(task.id),
            subject: task.subject.clone(),
            work: work.clone(),
        });
        Self { is_resumed: true, record, ..Self::new(log, task.by.clone(), Work::default(), true) }
    }

    /// The task's ID. It is `None` until the task has begun, and also if the cluster version does not record the task.
    pub fn id(&self) -> Option<TaskId> {
        self.record.lock().begun.id()
    }

    /// The task's record in the replicated state, if it has one.
    pub fn in_state<'a>(&self, state: &'a State) -> Option<&'a ClusterTask> {
        state.cluster_tasks.get(&self.id()?)
    }

    pub fn has_begun(&self) -> bool {
        self.record.lock().begun != Begun::NotYet
    }

    /// Whether the work has begun as a recorded task that outlives its client.
    pub fn keeps_running(&self) -> bool {
        self.keeps_running && self.id().is_some()
    }

    pub fn read<T>(&self, read: impl FnOnce(&Work) -> T) -> T {
        read(&self.record.lock().work)
    }

    /// The recorded value of a completed step.
    pub fn value(&self, step: &str) -> Option<Vec<u8>> {
        self.read(|work| work.steps.get(step).cloned())
    }

    /// Atomically commits a change and records the step as done.
    pub async fn take(&self, step: WorkStep, change: Option<Change>) -> Result<Outcome, L::Error> {
        let taken = self.try_take(step, change).await;
        taken.map_err(|(StepError::Rejected(error) | StepError::OutcomeUnknown(error))| error)
    }

    /// Like [`Self::take`], for a caller that undoes its work if the step is rejected.
    pub async fn try_take(
        &self,
        step: WorkStep,
        change: Option<Change>,
    ) -> Result<Outcome, StepError<L::Error>> {
        let cancelled = || {
            let who = self.canceller(&self.log.state())?;
            if step.is_final { Some(self.give_up(&who)) } else { None }
        };
        if let Some(error) = cancelled() {
            return Err(StepError::Rejected(error));
        }
        // A task that does not survive a leader change needs no record of its steps. Its final step is still recorded,
        // so that the order in the Raft log decides whether that step or a cancellation came first.
        let change = if let Some(task) = self.id()
            && self.is_recorded()
            && (self.keeps_running || step.is_final)
        {
            let change = change.map(Box::new);
            Some(Change::WorkStep { task, step: step.clone(), change })
        } else {
            change
        };
        // If the outcome of the commit is unknown, return that error even if the task was cancelled. The commit may
        // have taken effect before the cancellation.
        let outcome = match change {
            Some(change) => self.log.propose(change).await.map_err(StepError::OutcomeUnknown)?,
            None => Outcome::Done,
        };
        if let Outcome::Rejected(rejection) = outcome {
            let is_conflict = rejection.kind == RejectionKind::Conflict;
            let cancellation = if is_conflict { cancelled() } else { None };
            let error = cancellation.unwrap_or(L::rejected(rejection));
            return Err(StepError::Rejected(error));
        }
        let point = if step.is_final { "task.committed" } else { "task.step" };
        self.record.lock().work.record(step);
        if self.has_begun() {
            self.log.failpoint(point).await;
        }
        Ok(outcome)
    }

    /// Whether the replicated state has the task's full record, and not only the part that cluster version 2 knows.
    fn is_recorded(&self) -> bool {
        let state = self.log.state();
        let work = self.in_state(&state).and_then(|task| task.work.as_ref());
        work.is_some_and(|work| work.operation != Operation::Copy)
    }

    /// The user who cancelled the task; `None` if nobody has, or if the cancellation came too late.
    pub fn canceller(&self, state: &State) -> Option<String> {
        let asked = || self.in_state(state)?.work.as_ref()?.cancelled_by.clone();
        let stopped = self.stopped_by.read(Clone::clone);
        let who = asked().or(stopped)?;
        if self.read(|work| work.is_committed) { None } else { Some(who) }
    }

    /// Cancels the task locally, without a commit.
    pub fn stop(&self, by: &str) {
        self.stopped_by.update(|first| _ = first.get_or_insert_with(|| by.into()));
    }

    /// Handles a client's disconnection, which cancels the task unless it is meant to keep running.
    pub fn lose_client(&self) {
        if !self.keeps_running() {
            self.stop(DISCONNECTED);
        }
    }

    async fn stopped(&self) {
        self.stopped_by.until_true(Option::is_some).await;
    }

    /// Waits until the task is cancelled, and returns who cancelled it.
    pub async fn cancellation(&self) -> String {
        first(until(&self.log, |state| self.canceller(state)), self.stopped()).await;
        // The wait above can end although the task is not cancelled: the cancellation came too late, or the controller
        // is stopping. In both cases, never return.
        let Some(who) = self.canceller(&self.log.state()) else { return pending().await };
        who
    }

    /// Marks the cancellation as honoured, and returns the error with which the work ends.
    pub fn give_up(&self, who: &str) -> L::Error {
        self.has_given_up.store(true, Ordering::Relaxed);
        Refused.of::<L>(cancelled_by(who))
    }

    /// Whether the work has honoured a cancellation.
    pub fn has_given_up(&self) -> bool {
        self.has_given_up.load(Ordering::Relaxed)
    }

    /// Marks the work as cancelled because its client has disconnected, and returns the error with which the work ends.
    pub fn disconnected(&self) -> L::Error {
        self.give_up(DISCONNECTED)
    }

    /// Runs `work`. If the task is cancelled first, this drops `work` and returns an error.
    pub fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = Result<T, L::Error>>,
    ) -> impl Future<Output = Result<T, L::Error>> {
        // Box the future, because jobs nest these calls, and each level would otherwise hold several copies of the
        // inner one.
        let work = Box::pin(work);
        async move {
            match first(self.cancellation(), work).await {
                Either::Left(who) => Err(self.give_up(&who)),
                Either::Right(result) => result,
            }
        }
    }

    /// The time at which an earlier leader began this task; `None` unless the task was resumed.
    pub fn first_begun_ms(&self) -> Option<u64> {
        let begun_ms = self.in_state(&self.log.state()).map(|it| it.created_at);
        if self.is_resumed { begun_ms } else { None }
    }

    /// Fails if this task was resumed and its request is too old. That keeps the task from moving VMs between sites
    /// long after the request, for example after an outage.
    pub fn check_recent(&self) -> Result<(), L::Error> {
        let now_ms = self.log.now_ms();
        match self.first_begun_ms().filter(|at| now_ms.abs_diff(*at) > RECENT_MS_MAX) {
            None => Ok(()),
            Some(_) => Err(Aborted.of::<L>(
                "the leader changed, and the request is too old to move more VMs unattended; see `bell replication \
                 status`, and repeat it if it is still wanted",
            )),
        }
    }

    /// Records that the work has already raised its own event about its failure.
    pub fn mark_reported(&self) {
        self.is_reported.store(true, Ordering::Relaxed);
    }

    /// Runs `job`, unless an earlier leader has committed a result that `decode` can read.
    pub async fn attend<T>(
        &self,
        job: impl Future<Output = Result<T, L::Error>>,
        decode: fn(Vec<u8>) -> Option<T>,
    ) -> Result<T, L::Error> {
        if self.is_resumed
            && let Some(task) = self.id()
        {
            let resume = Change::Work(WorkChange::Resume { task });
            let _only_a_line_in_its_log = commit(&self.log, resume).await;
        }
        if let Some(result) = self.value(RESULT).and_then(decode) {
            return Ok(result);
        }
        // If the client disconnects before the task has begun, just drop the job. The leader finds and cleans up
        // anything that it leaves.
        let dropped = async {
            self.stopped().await;
            if self.has_begun() { pending().await } else { Err(self.disconnected()) }
        };
        first(job, dropped).await.into_inner()
    }

    /// Commits the end of the task. If that fails, `supervise` later finds the task orphaned, on this leader or the
    /// next.
    pub async fn end(&self, outcome: Result<(), String>, result: Vec<u8>) {
        let Some(task) = self.id() else { return };
        let is_recorded = self.is_recorded();
        let is_cancelled = is_recorded && outcome.is_err() && self.has_given_up();
        let is_reported = is_recorded && self.is_reported.load(Ordering::Relaxed);
        let result = if is_recorded { result } else { Vec::new() };
        let end = WorkChange::End { task, outcome, is_cancelled, is_reported, result };
        if let Err(error) = commit(&self.log, Change::Work(end)).await {
            tracing::warn!(task = task.0, error = L::text(&error), "cannot end a task");
        }
    }
}
