//! Counts migrations and failovers as they end, and marks them in the history.

use std::collections::BTreeSet;
use std::time::Duration;

use bellwether_core::{State, Task, TaskKind};
use bellwether_types::TaskId;
use prometheus_client::metrics::histogram::Histogram;

use crate::base::controller::Controller;
use crate::base::pace::Changes;
use crate::monitor::Usage;
use crate::monitor::history::{self, Mark};

/// The polling interval. The state keeps the last 500 ended tasks, and fewer than that end in one interval, so none is
/// missed.
const INTERVAL: Duration = Duration::from_millis(200);
const DOWNTIME_BUCKETS_S: [f64; 10] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0];
const FAILOVER_BUCKETS_S: [f64; 10] = [0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0, 300.0];

/// The tasks of one kind that have ended under this leader.
#[derive(Clone)]
pub struct Outcomes {
    pub done: u64,
    pub failed: u64,
    /// The durations of the tasks that succeeded.
    pub seconds: Histogram,
}

impl Outcomes {
    fn new(buckets: [f64; 10]) -> Self {
        Self { done: 0, failed: 0, seconds: Histogram::new(buckets) }
    }

    fn add(&mut self, task: &Task, seconds: Option<f64>) {
        if let Some(Err(_)) = &task.outcome {
            self.failed += u64::from(!task.is_cancelled);
            return;
        }
        self.done += 1;
        if let Some(seconds) = seconds {
            self.seconds.observe(seconds);
        }
    }
}

pub struct Tally {
    pub migrations: Outcomes,
    pub failovers: Outcomes,
    /// The tasks that have not been counted yet are those with this ID or a higher one, and those in `running`.
    next_task: u64,
    running: BTreeSet<TaskId>,
}

impl Default for Tally {
    fn default() -> Self {
        Self::new(&State::default())
    }
}

impl Tally {
    pub fn new(state: &State) -> Self {
        Self {
            migrations: Outcomes::new(DOWNTIME_BUCKETS_S),
            failovers: Outcomes::new(FAILOVER_BUCKETS_S),
            next_task: state.next_task,
            running: state.active_tasks().map(|task| task.id).collect(),
        }
    }

    /// Returns the tasks that have ended since the last call.
    fn update<'a>(&mut self, state: &'a State) -> Vec<&'a Task> {
        let mut ended = Vec::new();
        let running = std::mem::take(&mut self.running);
        let known = running.iter().filter_map(|id| state.tasks.get(id));
        let new = state.tasks.range(TaskId(self.next_task)..).map(|(_, task)| task);
        self.next_task = state.next_task;
        for task in known.chain(new) {
            if task.outcome.is_none() {
                self.running.insert(task.id);
                continue;
            }
            ended.push(task);
            match task.kind {
                TaskKind::Migrate => {
                    let downtime_us = task.measures.get("outage_us");
                    self.migrations.add(task, downtime_us.map(|us| *us as f64 / 1e6));
                }
                TaskKind::Failover => {
                    let duration_ms = task.ended_at.saturating_sub(task.created_at);
                    self.failovers.add(task, Some(duration_ms as f64 / 1e3));
                }
                _ => {}
            }
        }
        ended
    }
}

pub async fn count_ended_tasks(controller: &Controller) {
    let mut changes = Changes::of(controller);
    loop {
        changes.rest(true, INTERVAL).await;
        note_ended_tasks(controller);
    }
}

fn note_ended_tasks(controller: &Controller) {
    let (usage, state) = (controller.part::<Usage>(), controller.state());
    let ended = usage.tally.lock().update(&state);
    for task in ended {
        if let Some(mark) = Mark::of(task) {
            history::add_mark(controller, mark);
        }
        if has_started_vm(task) {
            usage.counters.lock().note_start(task.vm, task.ended_at);
        }
    }
}

/// Whether a task has booted or restored its VM.
pub fn has_started_vm(task: &Task) -> bool {
    matches!(task.kind, TaskKind::Start | TaskKind::Restore | TaskKind::Failover)
        && task.outcome == Some(Ok(()))
        && task.destination.is_some()
        && !task.continues_guest
}
