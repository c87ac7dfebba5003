//! Begins, records and ends the tasks that are not about one VM.

use bellwether_types::TaskId;

use super::{COPIES_MAX, ClusterTask, ClusterTaskKind, CopyChange, ENDED_MAX};
use crate::apply::{About, Applied};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State};
use crate::tasks::cancel::cancelled_by;
use crate::tasks::task::append_to_log;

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

    /// The same for a task that ends because it was cancelled.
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
        let Some(task) = self.active_cluster_task(id) else { return };
        let (level, text) = match &outcome {
            Ok(()) => (Level::Info, "is done".to_owned()),
            Err(error) if is_cancelled => (Level::Info, format!("was {error}")),
            Err(error) => (Level::Error, format!("failed: {error}")),
        };
        (task.outcome, task.ended_at) = (Some(outcome), at);
        let is_copy = task.kind == ClusterTaskKind::Copy;
        self.announce(at, id, level, |_| text);
        self.trim_cluster_tasks(is_copy);
    }

    /// Resumes a task that has ended.
    pub(crate) fn reopen_cluster_task(&mut self, at: u64, id: TaskId) {
        let Some(task) = self.cluster_tasks.get_mut(&id) else { return };
        if task.outcome.take().is_some() {
            task.ended_at = 0;
            self.announce(at, id, Level::Info, |_| "is resumed".into());
        }
    }

    pub(crate) fn change_copies(&mut self, at: u64, change: CopyChange) -> Applied {
        match change {
            CopyChange::Begin { subject, by, pool, copy } => {
                if self.active_cluster_tasks().filter(|it| it.copy.is_some()).count() >= COPIES_MAX
                {
                    return Err(Rejection::conflict(format!(
                        "{COPIES_MAX} copies are under way, which is the limit; try again when one has ended"
                    )));
                }
                let id = self.insert_cluster_task(at, ClusterTaskKind::Copy, subject, by);
                if let Some(task) = self.active_cluster_task(id) {
                    (task.step, task.pool, task.copy) = ("copy".into(), pool, Some(copy));
                }
                self.announce(at, id, Level::Info, |it| format!("begins, requested by {}", it.by));
                Ok(Outcome::Task(id))
            }
            CopyChange::End { task, outcome } => {
                let Some(copy) = self.active_cluster_task(task).and_then(|it| it.copy.as_ref())
                else {
                    return Ok(Outcome::Unchanged);
                };
                // The request may have failed before it noticed the cancellation.
                let asked = copy.cancelled_by.as_deref().map(cancelled_by);
                let is_cancelled = asked.is_some_and(|error| outcome == Err(error));
                self.close_cluster_task(at, task, outcome, is_cancelled);
                Ok(Outcome::Done)
            }
        }
    }

    /// Asks the request to stop. It ends its task itself, because it may complete first.
    pub(crate) fn cancel_copy(&mut self, at: u64, id: TaskId, by: &str) -> Applied {
        let Some(task) = self.cluster_tasks.get_mut(&id) else { return Ok(Outcome::Unchanged) };
        let Some(copy) = task.copy.as_mut().filter(|copy| copy.cancelled_by.is_none()) else {
            return Ok(Outcome::Unchanged);
        };
        if task.outcome.is_some() {
            return Err(crate::tasks::cancel::apply::refused(
                id,
                crate::tasks::cancel::apply::ENDED,
            ));
        }
        copy.cancelled_by = Some(by.to_owned());
        self.note_cluster_task(at, id, "cancel", format!("{by} asked to cancel the task"));
        Ok(Outcome::Done)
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
        let task = ClusterTask {
            id,
            kind,
            subject,
            by,
            step: "begin".into(),
            log: Vec::new(),
            outcome: None,
            created_at: at,
            ended_at: 0,
            pool: String::new(),
            copy: None,
        };
        self.cluster_tasks.insert(id, task);
        id
    }

    fn active_cluster_task(&mut self, id: TaskId) -> Option<&mut ClusterTask> {
        self.cluster_tasks.get_mut(&id).filter(|task| task.outcome.is_none())
    }

    /// Logs a sentence about the task. It is an event too, except for a copy, whose result has its own events.
    fn announce(
        &mut self,
        at: u64,
        id: TaskId,
        level: Level,
        predicate: impl FnOnce(&ClusterTask) -> String,
    ) {
        let Some(task) = self.cluster_tasks.get_mut(&id) else { return };
        let is_copy = task.kind == ClusterTaskKind::Copy;
        let name = if is_copy { &task.subject } else { task.kind.noun() };
        let text = format!("{name} {}", predicate(task));
        append_to_log(&mut task.log, at, text.clone());
        if !is_copy {
            self.event(at, level, About { task: Some(id), ..About::default() }, text);
        }
    }

    /// Forgets the oldest ended copies, or the oldest other tasks, beyond the bound.
    fn trim_cluster_tasks(&mut self, of_copies: bool) {
        let counts = |task: &&ClusterTask| {
            task.outcome.is_some() && (task.kind == ClusterTaskKind::Copy) == of_copies
        };
        let surplus = self.cluster_tasks.values().rev().filter(counts).skip(ENDED_MAX);
        for id in surplus.map(|task| task.id).collect::<Vec<_>>() {
            self.cluster_tasks.remove(&id);
        }
    }
}
