//! One piece of long work on this leader, as its job sees it.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::work::{RESULT, Run, StepError};
use bellwether_core::Outcome;
use bellwether_core::command::Change;
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::exclusion::{Obstacle, Rule};
use bellwether_core::tasks::work::{Operation, StoredRequest, Target, Work, WorkStep};
use bellwether_failpoint as failpoint;
use bellwether_types::VmId;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::attend::Ended;
use super::{Begin, Progress, Reply, Running};
use crate::base::commit::Leading;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::files::can_resume;
use crate::base::parts::Parts;
use crate::scope::Requester;

/// How long a write is retried while its file is locked. A file that a node was writing for the previous leader stays
/// locked until the node notices that this leader is gone.
const LAST_WRITER_WAIT_MAX: Duration = Duration::from_secs(45);
/// The step which records that an attempt has rewritten the task's files without updating their resume offsets.
const STALE_OFFSETS: &str = "stale offsets";
/// The bits of a version 7 UUID that are random.
const RANDOM_BITS: u128 = (1 << 62) - 1;

pub struct Task {
    pub controller: Arc<Controller>,
    pub progress: Progress,
    /// In-memory state that the job shares with later requests for the same task, such as a resumed upload.
    pub parts: Parts,
    run: Run<Leading>,
    key: Uuid,
    pub(super) ended: watch::Sender<Option<Ended>>,
}

impl Deref for Task {
    type Target = Run<Leading>;

    fn deref(&self) -> &Run<Leading> {
        &self.run
    }
}

/// An action that a task performs only once, even across leader changes.
pub struct Step(WorkStep);

impl Step {
    pub fn new(name: impl Into<String>, value: &impl Message) -> Self {
        Self(WorkStep { name: name.into(), value: value.encode_to_vec(), ..WorkStep::default() })
    }

    /// The task's last step, which records its result. A new leader that finds this step ends the task with that
    /// result.
    pub fn result(reply: impl Reply) -> Self {
        Self::result_so_far(reply).cannot_be_undone()
    }

    /// A step that records the task's result. Unlike with `result`, the task can still be cancelled afterwards.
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
    /// Creates a task on behalf of `requester`. The cluster does not know of the task until it runs.
    pub fn new(
        controller: &Arc<Controller>,
        requester: &Requester,
        operation: Operation,
        keeps_running: bool,
    ) -> Arc<Self> {
        let work = Work {
            key: Uuid::now_v7().to_string(),
            permission: requester.scope.permission().name().into(),
            operation,
            is_automatic: requester.is_automatic,
            request: Some(StoredRequest {
                message: Vec::new(),
                rights: requester.scope.rights().clone(),
            }),
            ..Work::default()
        };
        Self::with(
            controller,
            Run::new(Leading::of(controller), requester.by.clone(), work, keeps_running),
        )
    }

    pub(super) fn resumed(
        controller: &Arc<Controller>,
        task: &ClusterTask,
        work: &Work,
    ) -> Arc<Self> {
        let resumed = Self::with(controller, Run::resumed(Leading::of(controller), task, work));
        resumed.progress.update(|it| it.task = Some(task.id.0));
        resumed
    }

    fn with(controller: &Arc<Controller>, run: Run<Leading>) -> Arc<Self> {
        Arc::new(Self {
            controller: Arc::clone(controller),
            progress: Progress::default(),
            parts: Parts::default(),
            key: run.read(|work| work.key.parse().unwrap_or_default()),
            run,
            ended: watch::Sender::default(),
        })
    }

    /// Registers the work as a task, unless it conflicts with other work. Does nothing for resumed work.
    pub async fn begin(&self, begin: Begin) -> Result<(), Error> {
        self.begin_with_step(begin, String::new()).await
    }

    /// Registers the task like `begin`, and sets the step name that its first progress report shows.
    pub async fn begin_with_step(&self, begin: Begin, step: String) -> Result<(), Error> {
        if self.is_resumed {
            return Ok(());
        }
        Running::of(&self.controller).begin(&self.run, begin).await?;
        let id = self.id_in_api();
        self.progress.update(|it| {
            it.task = Some(id);
            it.step = step;
        });
        failpoint::hold("task.begun").await;
        Ok(())
    }

    /// The task's ID as the API gives it, where 0 stands for none.
    pub fn id_in_api(&self) -> u64 {
        self.id().map_or(0, |id| id.0)
    }

    /// Whether beginning this task now would be refused because of conflicting work.
    pub fn would_be_refused(&self, begin: &Begin) -> bool {
        let work =
            Work { targets: begin.targets.iter().cloned().collect(), ..self.read(Work::clone) };
        let log = Leading::of(&self.controller);
        Running::of(&self.controller).obstacle(&log, &work, Rule::Refused).is_some()
    }

    /// The other work that this work must wait for now, if any, according to the table of conflicting operations.
    pub fn awaited(&self) -> Option<Obstacle> {
        Running::of(&self.controller).awaited(&self.run)
    }

    /// The ID of a VM that this task creates. It is the same on every leader. `seed` distinguishes several VMs of one
    /// task.
    pub fn new_vm_id(&self, seed: u128) -> VmId {
        VmId::from_uuid(Uuid::from_u128(self.key.as_u128() ^ (seed & RANDOM_BITS)))
    }

    /// Eight random hexadecimal digits for a name that this task creates. They come from the task's replicated key, so
    /// they are the same on every leader.
    pub fn suffix(&self) -> String {
        format!("{:08x}", self.key.as_u128() as u32)
    }

    /// The recorded value of a completed step.
    pub fn recall<T: Message + Default>(&self, name: &str) -> Option<T> {
        T::decode(self.value(name)?.as_slice()).ok()
    }

    /// Records `value` under this name and returns it. If a value is already recorded, that one is returned instead. If
    /// the task has not begun yet, the value is committed later, together with the task's start.
    pub async fn once<T: Message + Default>(&self, name: &str, value: T) -> Result<T, Error> {
        match self.recall(name) {
            Some(first) => Ok(first),
            None => self.take(Step::new(name, &value).0, None).await.map(|_| value),
        }
    }

    /// Atomically commits a change and records the step as done.
    pub async fn commit(&self, step: Step, change: Change) -> Result<Outcome, Error> {
        self.take(step.0, Some(change)).await
    }

    /// Like [`Self::commit`], with an error that says whether the change may still take effect.
    pub async fn try_commit(
        &self,
        step: Step,
        change: Change,
    ) -> Result<Outcome, StepError<Error>> {
        self.try_take(step.0, Some(change)).await
    }

    /// Records the step as done, without committing any other change.
    pub async fn note(&self, step: Step) -> Result<(), Error> {
        self.take(step.0, None).await.map(drop)
    }

    /// Whether the resume offsets that earlier attempts have saved beside their files are valid.
    pub fn trusts_offsets(&self) -> bool {
        can_resume(&self.controller.state()) && self.value(STALE_OFFSETS).is_none()
    }

    /// Decides whether the next file is written so that a later attempt can continue it. A write that is not can leave an
    /// earlier attempt's offset behind, so after it this task trusts no offset again.
    pub async fn writes_resumably(&self) -> Result<bool, Error> {
        let is_resumable = self.keeps_running() && self.trusts_offsets();
        if !is_resumable && self.is_resumed {
            self.once(STALE_OFFSETS, ()).await?;
        }
        Ok(is_resumable)
    }

    /// Runs `write`, and retries it while the node refuses because a call from the previous leader may still have the
    /// file locked.
    pub async fn retry_while_locked<T, F>(&self, write: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let deadline = Instant::now() + LAST_WRITER_WAIT_MAX;
        loop {
            match write().await {
                Err(error)
                    if self.is_resumed
                        && error.kind() == ErrorKind::Refused
                        && Instant::now() < deadline
                        && !self.has_given_up() =>
                {
                    sleep(Duration::from_secs(1)).await
                }
                written => return written,
            }
        }
    }
}
