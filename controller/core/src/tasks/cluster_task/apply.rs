//! Begins, records and ends the tasks that are not about one VM.

use std::collections::BTreeMap;

use bellwether_types::TaskId;

use super::{ClusterTask, ClusterTaskKind, ENDED_MAX};
use crate::apply::{Applied, EventSubject};
use crate::command::{Change, Command, Outcome, Rejection};
use crate::state::{Level, State};
use crate::tasks::cancel::apply::{ENDED, refused};
use crate::tasks::cancel::cancelled_by;
use crate::tasks::exclusion::Rule;
use crate::tasks::task::append_to_log;
use crate::tasks::work::{Operation, RESULT, RUNNING_MAX, Target, Work, WorkChange, WorkStep};
use crate::version::TASKS;

impl State {
    /// Begins a task, with a line in its log and an event.
    pub(crate) fn begin_cluster_task(
        &mut self,
        at: u64,
        kind: ClusterTaskKind,
        subject: impl Into<String>,
        by: impl Into<String>,
    ) -> TaskId {
        let id = self.insert_cluster_task(at, kind, subject.into(), by.into());
        self.announce(at, id, Level::Info, |task| format!("begins, requested by {}", task.by));
        id
    }

    /// Sets the step of a task under way, and adds `text` to its log unless it is empty.
    pub(crate) fn note_cluster_task(
        &mut self,
        at: u64,
        id: TaskId,
        step: impl Into<String>,
        text: impl Into<String>,
    ) {
        let Some(task) = self.active_cluster_task(id) else { return };
        task.step = step.into();
        let text = text.into();
        if !text.is_empty() {
            append_to_log(&mut task.log, at, text);
        }
    }

    /// Ends a task under way, with a line in its log and an event.
    pub(crate) fn end_cluster_task(&mut self, at: u64, id: TaskId, outcome: Result<(), String>) {
        self.close_cluster_task(at, id, outcome, false);
    }

    /// Like [`Self::end_cluster_task`], for a task that was cancelled.
    pub(crate) fn end_as_cancelled(&mut self, at: u64, id: TaskId, by: &str) {
        self.close_cluster_task(at, id, Err(cancelled_by(by)), true);
    }

    fn close_cluster_task(
        &mut self,
        at: u64,
        id: TaskId,
        outcome: Result<(), String>,
        is_cancelled: bool,
    ) {
        let is_recorded = self.version >= TASKS;
        let Some(task) = self.active_cluster_task(id) else { return };
        task.is_cancelled = is_cancelled && is_recorded;
        let (level, text) = match &outcome {
            Ok(()) => (Level::Info, "is done".to_owned()),
            Err(error) if is_cancelled => (Level::Info, format!("was {error}")),
            Err(error) => (Level::Error, format!("failed: {error}")),
        };
        (task.outcome, task.ended_at) = (Some(outcome), at);
        if let Some(work) = &mut task.work {
            (work.request, work.steps) = (None, BTreeMap::new());
            work.targets.retain(|it| matches!(it, Target::Vm(_)));
        }
        let class = class(task);
        self.announce(at, id, level, |_| text);
        self.trim_cluster_tasks(class);
    }

    /// Resumes a task that has ended.
    pub(crate) fn reopen_cluster_task(&mut self, at: u64, id: TaskId) {
        let Some(task) = self.cluster_tasks.get_mut(&id) else { return };
        if task.outcome.take().is_some() {
            (task.ended_at, task.is_cancelled) = (0, false);
            self.announce(at, id, Level::Info, |_| "is resumed".into());
        }
    }

    pub(crate) fn change_work(&mut self, at: u64, change: WorkChange) -> Applied {
        match change {
            WorkChange::Begin { subject, by, pool, work } => {
                if self.running_work().count() >= RUNNING_MAX && !work.operation.moves_vms() {
                    return Err(Rejection::conflict(format!(
                        "{RUNNING_MAX} long operations are under way, which is the limit; try again when one has ended"
                    )));
                }
                // The leader has checked both, but it does not see a change that is still being committed if that
                // request's client has gone.
                if self.version >= TASKS {
                    if let Some(obstacle) = self.obstacle(&work, Rule::Refused, []) {
                        return Err(Rejection::conflict(obstacle.message()));
                    }
                    self.check_targets(&work)?;
                }
                let id = self.insert_cluster_task(at, ClusterTaskKind::Work, subject, by);
                if let Some(task) = self.active_cluster_task(id) {
                    (task.pool, task.work) = (pool, Some(work));
                    task.step = task.kind_name().into();
                }
                self.announce(at, id, Level::Info, |it| format!("begins, requested by {}", it.by));
                Ok(Outcome::Task(id))
            }
            WorkChange::Resume { task } => {
                if self.active_work(task).is_none() {
                    return Ok(Outcome::Unchanged);
                }
                self.announce(at, task, Level::Info, |_| "is resumed by a new leader".into());
                Ok(Outcome::Done)
            }
            WorkChange::End { task, outcome, is_cancelled, is_reported, result } => {
                let Some(work) = self.active_work(task) else { return Ok(Outcome::Unchanged) };
                // If the work's result is committed, the work has succeeded, even if the leader never learned that the
                // commit went through.
                let committed = if work.is_committed && outcome.is_err() {
                    work.steps.get(RESULT)
                } else {
                    None
                };
                let is_cancelled = is_cancelled && committed.is_none();
                let (outcome, result) =
                    committed.map_or((outcome, result), |it| (Ok(()), it.clone()));
                work.result = result;
                // Cluster version 2 records no `is_cancelled` flag, so recognise a cancellation by the error text.
                let asked = work.cancelled_by.as_deref().map(cancelled_by);
                let is_cancelled = is_cancelled || asked.is_some_and(|error| outcome == Err(error));
                if let Err(error) = &outcome
                    && !is_cancelled
                    && !is_reported
                {
                    self.report_failure(at, task, error);
                }
                self.close_cluster_task(at, task, outcome, is_cancelled);
                Ok(Outcome::Done)
            }
        }
    }

    /// Applies the command of a work step, and records the step unless that command is rejected.
    pub(crate) fn take_work_step(
        &mut self,
        at: u64,
        id: TaskId,
        step: WorkStep,
        change: Option<Box<Change>>,
    ) -> Applied {
        let Some(work) = self.active_work(id) else {
            return Err(Rejection::conflict(format!("task {id} has ended")));
        };
        if work.steps.contains_key(&step.name) {
            return Err(Rejection::conflict(format!("task {id} has already taken this step")));
        }
        if let Some(who) = work.cancelled_by.as_deref()
            && step.is_final
        {
            return Err(Rejection::conflict(cancelled_by(who)));
        }
        let outcome = change.map_or(Outcome::Done, |it| self.apply(Command { at, change: *it }));
        if !matches!(outcome, Outcome::Rejected(_))
            && let Some(work) = self.active_work(id)
        {
            work.record(step);
        }
        Ok(outcome)
    }

    /// Asks running work to stop. The task stays open until the work ends it, because the work may still complete.
    pub(crate) fn cancel_work(&mut self, at: u64, id: TaskId, by: &str) -> Applied {
        let Some(task) = self.cluster_tasks.get_mut(&id) else { return Ok(Outcome::Unchanged) };
        let Some(work) = task.work.as_mut().filter(|work| work.cancelled_by.is_none()) else {
            return Ok(Outcome::Unchanged);
        };
        if task.outcome.is_some() {
            return Err(refused(id, ENDED));
        }
        // A site failover cannot be undone either, but its wait for the VMs can be ended.
        let ends_wait = work.operation == Operation::SiteFailover
            && self.version >= crate::version::SITE_SAFEGUARDS;
        if work.is_committed && !ends_wait {
            return Err(refused(
                id,
                &format!(
                    "its changes can no longer be undone; follow it with `bell task wait {id}`"
                ),
            ));
        }
        work.cancelled_by = Some(by.to_owned());
        self.note_cluster_task(at, id, "cancel", format!("{by} asked to cancel the task"));
        Ok(Outcome::Done)
    }

    fn active_work(&mut self, id: TaskId) -> Option<&mut Work> {
        self.active_cluster_task(id)?.work.as_mut()
    }

    fn report_failure(&mut self, at: u64, id: TaskId, error: &str) {
        if self.version < TASKS {
            return;
        }
        let Some(task) = self.cluster_tasks.get(&id) else {
            return;
        };
        let (text, pool) = (format!("{} failed: {error}", task.subject), task.pool.clone());
        let vm = task.work.as_ref().and_then(|work| work.vms().next());
        self.event(
            at,
            Level::Error,
            EventSubject { vm, task: Some(id), ..EventSubject::default() },
            text,
        );
        if let Some(event) = self.events.back_mut() {
            event.pool = pool;
        }
    }

    fn insert_cluster_task(
        &mut self,
        at: u64,
        kind: ClusterTaskKind,
        subject: String,
        by: String,
    ) -> TaskId {
        let id = TaskId(self.next_task);
        self.next_task += 1;
        self.cluster_tasks.insert(id, ClusterTask::new(id, kind, subject, by, at));
        id
    }

    fn active_cluster_task(&mut self, id: TaskId) -> Option<&mut ClusterTask> {
        self.cluster_tasks.get_mut(&id).filter(|task| task.outcome.is_none())
    }

    /// Adds a sentence to the task's log, and raises it as an event. A task of the kind `Work` gets no event here,
    /// because its result raises its own events. A change of Ceph's disks has no result in the state, and so gets them.
    fn announce(
        &mut self,
        at: u64,
        id: TaskId,
        level: Level,
        predicate: impl FnOnce(&ClusterTask) -> String,
    ) {
        let Some(task) = self.cluster_tasks.get_mut(&id) else { return };
        let is_work = task.work.is_some();
        let name = if is_work { &task.subject } else { task.kind.noun() };
        let text = format!("{name} {}", predicate(task));
        append_to_log(&mut task.log, at, text.clone());
        let changes_ceph = task.work.as_ref().is_some_and(|it| {
            matches!(it.operation, Operation::AddCephDisk | Operation::RemoveCephDisk)
        });
        if !is_work || (changes_ceph && level == Level::Info) {
            self.event(at, level, EventSubject { task: Some(id), ..EventSubject::default() }, text);
        }
    }

    /// Drops the oldest ended tasks of one class until the class is within its limit. The function [`class`] defines
    /// the classes.
    fn trim_cluster_tasks(&mut self, of: Option<bool>) {
        let counts = |task: &&ClusterTask| task.outcome.is_some() && class(task) == of;
        let surplus = self.cluster_tasks.values().rev().filter(counts).skip(ENDED_MAX);
        for id in surplus.map(|task| task.id).collect::<Vec<_>>() {
            self.cluster_tasks.remove(&id);
        }
    }
}

/// The class of a task; the number of ended tasks is limited per class. It is `Some(true)` for automatic long work,
/// `Some(false)` for other long work, and `None` for all other tasks.
fn class(task: &ClusterTask) -> Option<bool> {
    task.work.as_ref().map(|work| work.is_automatic)
}
