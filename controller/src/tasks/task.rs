//! One piece of long work on this leader: its beginning, its steps, its cancellation and its end.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::tasks::cancel::cancelled_by;
use bellwether_core::tasks::cluster_task::{ClusterTask, ClusterTaskKind};
use bellwether_core::tasks::exclusion::{Obstacle, Rule};
use bellwether_core::tasks::task::Measures;
use bellwether_core::tasks::work::{Operation, StoredRequest, Target, Work, WorkChange, WorkStep};
use bellwether_core::{Outcome, State, version};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::{TaskId, VmId};
use futures::future::BoxFuture;
use prost::Message;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};
use uuid::Uuid;

use super::{Progress, Reply, Running};
use crate::base::commit::{commit, until};
use crate::base::controller::Controller;
use crate::base::leadership::while_leading;
use crate::base::lock;
use crate::base::parts::Parts;
use crate::scope::handler::AdminApi;

/// The step whose value is the result of the work.
pub(super) const RESULT: &str = "result";
const RESULT_BYTES_MAX: usize = 64 << 10;
const DISCONNECTED: &str = "its client, which disconnected";
/// How long new work waits for work in its way that is already ending.
const ENDING_WAIT_MAX: Duration = Duration::from_secs(10);
/// A node keeps the files of the last leader's calls locked until it notices that the leader is gone.
const LAST_WRITER_WAIT_MAX: Duration = Duration::from_secs(45);
/// After this, what a user has asked for may no longer be what they want.
const RECENT_MS_MAX: u64 = 10 * 60_000;
/// The bits of a version 7 UUID that are random.
const RANDOM_BITS: u128 = (1 << 62) - 1;

type Ended = Result<v1::TaskProgress, Status>;

pub struct Task {
    pub controller: Arc<Controller>,
    pub progress: Progress,
    /// What its job shares with later requests.
    pub parts: Parts,
    /// An earlier leader has begun it, so its own volumes and steps exist already.
    pub is_resumed: bool,
    pub by: String,
    /// Whether it is to outlive its client and its leader.
    keeps_running: bool,
    key: Uuid,
    /// As in the replicated state, which at cluster version 2 has less of it, or nothing.
    record: Mutex<Record>,
    /// Who has cancelled it without a commit.
    stopped_by: watch::Sender<Option<String>>,
    has_given_up: AtomicBool,
    is_reported: AtomicBool,
    ended: watch::Sender<Option<Ended>>,
}

struct Record {
    id: TaskId,
    subject: String,
    work: Work,
}

/// What a task is about.
#[derive(Default)]
pub struct Begin {
    /// A noun phrase, such as "clone of VM a as b".
    pub subject: String,
    /// The pool whose users may see it; empty for none.
    pub pool: String,
    pub targets: Vec<Target>,
    /// The encoded request for the next leader, with IDs in place of names.
    pub request: Vec<u8>,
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

    /// What the table of exclusions needs of it.
    pub(super) fn outline(&self) -> ClusterTask {
        let Record { id, subject, work } = &*lock(&self.record);
        let Work { operation, is_committed, .. } = *work;
        let (key, targets) = (work.key.clone(), work.targets.clone());
        let work = Some(Work { key, operation, targets, is_committed, ..Work::default() });
        ClusterTask {
            work,
            ..ClusterTask::new(*id, ClusterTaskKind::Work, subject.clone(), String::new(), 0)
        }
    }

    /// The ID of a VM that it creates, which is the same on every leader. `seed` tells several VMs apart.
    pub fn new_vm_id(&self, seed: u128) -> VmId {
        VmId::from_uuid(Uuid::from_u128(self.key.as_u128() ^ (seed & RANDOM_BITS)))
    }

    /// Eight random hexadecimal digits, which are the same on every leader.
    pub fn suffix(&self) -> String {
        format!("{:08x}", self.key.as_u128() as u32)
    }

    /// Makes the work a task, unless other work excludes it. It does nothing for resumed work.
    pub async fn begin(&self, begin: Begin) -> Result<(), Status> {
        self.begin_with_step(begin, String::new()).await
    }

    /// The same, with the step that the first report names.
    pub async fn begin_with_step(
        &self,
        Begin { subject, pool, targets, request }: Begin,
        step: String,
    ) -> Result<(), Status> {
        if self.is_resumed {
            return Ok(());
        }
        let mut work = Work { targets: targets.into_iter().collect(), ..self.read(Work::clone) };
        work.request.iter_mut().for_each(|stored| stored.message.clone_from(&request));
        if let Err(obstacle) = self.admit(&subject, &work) {
            self.await_ending(&obstacle).await;
            self.admit(&subject, &work).map_err(|it| refused(&it))?;
        }
        work.request.take_if(|_| !self.keeps_running);
        let recorded = match self.controller.state().version {
            version::TASKS.. => Some(work),
            _ => work.operation.is_copy().then(|| work.for_version_2()),
        };
        if let Some(work) = recorded {
            let begin = WorkChange::Begin { subject, by: self.by.clone(), pool, work };
            let Outcome::Task(id) = commit(&self.controller, Change::Work(begin)).await? else {
                return Err(Status::internal("no task was begun"));
            };
            lock(&self.record).id = id;
        }
        let id = self.id();
        self.progress.update(|it| (it.task, it.step) = (Some(id.0), step));
        failpoint::hold("task.begun").await;
        Ok(())
    }

    /// Whether other work excludes it now.
    pub fn would_be_refused(&self, begin: &Begin) -> bool {
        let work =
            Work { targets: begin.targets.iter().cloned().collect(), ..self.read(Work::clone) };
        Running::of(&self.controller)
            .obstacle(&self.controller.state(), &work, Rule::Refused)
            .is_some()
    }

    fn admit(&self, subject: &str, work: &Work) -> Result<(), Obstacle> {
        let running = Running::of(&self.controller);
        let _turn = lock(&running.admission);
        if let Some(obstacle) = running.obstacle(&self.controller.state(), work, Rule::Refused) {
            return Err(obstacle);
        }
        *lock(&self.record) = Record { id: TaskId(0), subject: subject.into(), work: work.clone() };
        Ok(())
    }

    /// Lets a command be repeated at once after it was interrupted.
    async fn await_ending(&self, Obstacle { task, key, .. }: &Obstacle) {
        let is_over =
            |state: &State| state.any_task(*task).is_none_or(|it| it.has_ended()).then_some(());
        let ended = async {
            match Running::of(&self.controller).find(|work| work.key == *key) {
                Some(other) if other.canceller(&self.controller.state()).is_some() => {
                    drop(other.ended().await)
                }
                Some(_) => {}
                None => drop(until(&self.controller, is_over).await),
            }
        };
        let _refused_then = timeout(ENDING_WAIT_MAX, ended).await;
    }

    /// What the table of exclusions has this work wait for now.
    pub fn awaited(&self) -> Option<Obstacle> {
        let work = self.outline().work?;
        Running::of(&self.controller).obstacle(&self.controller.state(), &work, Rule::Waits)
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
    fn is_recorded(&self) -> bool {
        let (state, id) = (self.controller.state(), self.id());
        let work = state.cluster_tasks.get(&id).and_then(|task| task.work.as_ref());
        work.is_some_and(|work| work.operation != Operation::Copy)
    }

    fn canceller(&self, state: &State) -> Option<String> {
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

    /// The same for work that needs its client, and has lost it.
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
                        && !self.has_given_up.load(Ordering::Relaxed) =>
                {
                    sleep(Duration::from_secs(1)).await
                }
                written => return written,
            }
        }
    }

    /// Keeps a resumed task from moving VMs between sites long after it was asked to, such as after an outage.
    pub fn check_recent(&self) -> Result<(), Status> {
        let now_ms = self.controller.clock.now_ms();
        let begun_ms =
            self.controller.state().cluster_tasks.get(&self.id()).map(|it| it.created_at);
        match begun_ms.filter(|at| self.is_resumed && now_ms.abs_diff(*at) > RECENT_MS_MAX) {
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

    pub async fn ended(&self) -> Ended {
        let mut ended = self.ended.subscribe();
        let result = ended.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
        result.unwrap_or_else(|| Err(Status::internal("the task has no result")))
    }

    /// Carries out `work` while this controller leads, and records its result. It counts as running from this call on.
    pub fn run<'a>(self: &Arc<Self>, work: BoxFuture<'a, Ended>) -> BoxFuture<'a, Ended> {
        Running::of(&self.controller).add(self);
        let attended = Attended(Arc::clone(self));
        Box::pin(async move {
            let task = &attended.0;
            let attended =
                while_leading(&task.controller, async { Ok(task.attend(work).await) }).await;
            // Without the leadership, the task is the next leader's.
            if let Ok(result) = &attended {
                let ended = async {
                    task.end(result).await;
                    Ok(())
                };
                let _else_ended_by_the_next_leader = while_leading(&task.controller, ended).await;
            }
            let result = attended.and_then(|result| result);
            task.ended.send_replace(Some(result.clone()));
            result
        })
    }

    /// Begins and runs work within the caller's own future.
    pub async fn run_inline<R: Reply>(
        self: &Arc<Self>,
        begin: Begin,
        work: impl Future<Output = Result<R, Status>> + Send,
    ) -> Result<R, Status> {
        let ended = self.run(Box::pin(async {
            self.begin(begin).await?;
            work.await.map(R::into_result)
        }));
        ended.await.map(R::from_message)
    }

    async fn attend(&self, work: BoxFuture<'_, Ended>) -> Ended {
        if let Some(result) = self.recall(RESULT) {
            return Ok(result);
        }
        let (mut reports, mut work) = (self.progress.watch(), work);
        let mut stops = self.stopped_by.subscribe();
        stops.mark_changed();
        loop {
            tokio::select! {
                result = &mut work => return result,
                _ = reports.changed() => self.publish_progress(),
                // Work that has not begun has nothing to clean up that the leader would not find.
                _ = stops.changed() => if stops.borrow().is_some() && !self.has_begun() {
                    return Err(self.disconnected());
                },
            }
        }
    }

    fn publish_progress(&self) {
        let (id, report) = (self.id(), self.progress.latest());
        let measures =
            [("disk_bytes".into(), report.bytes), ("disk_total_bytes".into(), report.total_bytes)];
        if id.0 != 0 {
            self.controller.note_progress(id, Measures::from(measures));
        }
    }

    async fn end(&self, result: &Ended) {
        let task = self.id();
        if task.0 == 0 {
            return;
        }
        let (outcome, stored) = match result {
            Ok(message) => {
                let report = message.recovery.as_ref().and_then(|it| it.report.as_ref());
                let error = report.map(|it| it.error.clone()).filter(|it| !it.is_empty());
                (error.map_or(Ok(()), Err), shortened(message.clone()))
            }
            Err(status) => {
                let error_code = status.code() as u32;
                (
                    Err(status.message().to_owned()),
                    v1::TaskProgress { error_code, ..Default::default() },
                )
            }
        };
        let is_recorded = self.is_recorded();
        let is_cancelled =
            is_recorded && outcome.is_err() && self.has_given_up.load(Ordering::Relaxed);
        let is_reported = is_recorded && self.is_reported.load(Ordering::Relaxed);
        let result = if is_recorded { stored.encode_to_vec() } else { Vec::new() };
        let end = WorkChange::End { task, outcome, is_cancelled, is_reported, result };
        if let Err(status) = commit(&self.controller, Change::Work(end)).await {
            tracing::warn!(task = task.0, error = status.message(), "cannot end a task");
        }
    }
}

/// While this exists, the supervisor leaves the task alone.
struct Attended(Arc<Task>);

impl Drop for Attended {
    fn drop(&mut self) {
        let task = &self.0;
        Running::of(&task.controller).remove(task);
        task.controller.forget_progress(task.id());
        let interrupted = || Err(Status::aborted("the work was interrupted"));
        task.ended.send_modify(|ended| _ = ended.get_or_insert_with(interrupted));
    }
}

pub(super) fn refused(Obstacle { task, text, .. }: &Obstacle) -> Status {
    Status::failed_precondition(match task.0 {
        0 => format!("{text}; wait for that"),
        id => format!(
            "{text}; wait for that with `bell task wait {id}`, or run `bell task cancel {id}`"
        ),
    })
}

/// A result that is small enough for the replicated state. The counts stay, and damage is never left out altogether.
fn shortened(mut message: v1::TaskProgress) -> v1::TaskProgress {
    while message.encoded_len() > RESULT_BYTES_MAX {
        let report = message.recovery.as_mut().and_then(|it| it.report.as_mut());
        let is_shorter = match (&mut message.backup, report) {
            (Some(it), _) => {
                halve(&mut it.backups) || halve(&mut it.damaged) || halve(&mut it.notes)
            }
            (_, Some(it)) => halve(&mut it.notes) || halve(&mut it.vms),
            _ => false,
        };
        if !is_shorter {
            break;
        }
    }
    message
}

fn halve<T>(items: &mut Vec<T>) -> bool {
    let before = items.len();
    items.truncate(before.div_ceil(2));
    items.len() < before
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_result_is_bounded_and_keeps_its_counts_and_some_damage() {
        let backups = vec![v1::Backup { id: "x".repeat(500), ..Default::default() }; 1_000];
        let damaged = vec![v1::BackupDamage { id: "x".repeat(500), ..Default::default() }; 1_000];
        let all =
            v1::BackupProgress { backups, damaged, backup_count: 1_000, ..Default::default() };
        let stored = shortened(all.into_result());
        assert!(stored.encoded_len() <= RESULT_BYTES_MAX);
        let stored = v1::BackupProgress::from_message(stored);
        assert!(stored.backup_count == 1_000 && stored.damaged.len() > 100);
    }
}
