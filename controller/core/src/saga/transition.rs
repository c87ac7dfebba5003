//! Applies one event to a task. A [`Transition`] changes copies of the task and its VM, which are then written back.

use std::time::Duration;

use bellwether_types::backoff::Backoff;
use bellwether_types::{TaskId, VmId};

use crate::apply::{Applied, EventSubject};
use crate::command::Outcome;
use crate::state::{Desired, Level, Place, State, Vm};
use crate::tasks::task::{Step, StepEvent, Task, TaskKind};

// These times are constants and not configuration: every controller must come to the same state.

/// The first delay before a retry.
const RETRY_MS: u64 = 1_000;
/// The longest delay before a retry.
pub(crate) const BACKOFF_MS_MAX: u64 = 60_000;
/// The first delay before a failed automatic migration is retried.
const DRAIN_PAUSE_MS: u64 = 5_000;

/// The result of a transition.
pub(crate) enum Next {
    Step(Step),
    /// Retry after a delay, for this reason; the delay grows with every failed attempt.
    ///
    /// An event is emitted only if the reason differs from the stored `Vm::pending`. So rewording a reason that
    /// `apply` itself builds needs a new cluster version: replicas of two releases would emit different events.
    Later(String),
    Done(String),
    Failed(String),
    /// The task has deleted its VM, which is removed from the state.
    Deleted,
    /// The event does not match the step, because it arrived late.
    Ignore,
}

/// The data that a saga's transition works on: it reads the cluster state, and changes the task and its VM.
pub(crate) struct Transition<'a> {
    /// The state before the event.
    pub state: &'a State,
    /// The command's time.
    pub at: u64,
    pub task: Task,
    pub vm: Vm,
}

impl Transition<'_> {
    /// Adds a line to the task's log.
    pub fn say(&mut self, text: impl Into<String>) {
        self.task.say(self.at, text);
    }

    /// Records a failed step that does not make the task fail.
    pub fn warn(&mut self, text: impl Into<String>) {
        if self.state.version >= crate::version::INCIDENTS {
            self.task.warning = text.into();
        }
    }

    /// Adds a line that records a fence proof.
    pub fn say_proof(&mut self, text: impl std::fmt::Display) {
        self.say(format!("{}{text}", crate::legacy::PROOF));
        if let Some(line) = self.task.log.last_mut() {
            line.is_proof = self.state.version >= crate::version::FACTS;
        }
    }
}

impl State {
    pub(crate) fn advance(&mut self, at: u64, id: TaskId, no: u32, event: StepEvent) -> Applied {
        let current =
            self.tasks.get(&id).filter(|task| task.outcome.is_none() && task.step_no == no);
        let Some(task) = current.cloned() else {
            return Ok(Outcome::Unchanged);
        };
        let Some(vm) = self.vms.get(&task.vm).cloned() else {
            return Ok(Outcome::Unchanged);
        };
        if task.kind == TaskKind::MoveDisk && !matches!(event, StepEvent::RunnerLost { .. }) {
            return self.advance_disk_move(at, task, vm, event);
        }
        let reverted = if event == StepEvent::BroughtBack { vm.coming_back() } else { None };
        let sizes = reverted.and_then(|it| Some(it.taken.as_ref()?.reverted_sizes()));
        let mut transition = Transition { state: self, at, task, vm };
        let is_to_stop = transition.is_to_stop();
        let next = transition.take(event);
        let next = transition.return_direct_state(next);
        let next = if is_to_stop { transition.stop_afterwards(next) } else { next };
        let next = transition.query_devices(next);
        let Transition { task, mut vm, .. } = transition;
        if matches!(next, Next::Ignore) {
            // Copy `untouched` into the stored VM even if the event is otherwise ignored. The event can still show that
            // a checkpoint restore has written to a disk, after which the restore can no longer be undone.
            self.vms.entry(vm.id).and_modify(|kept| kept.untouched = vm.untouched);
            return Ok(Outcome::Unchanged);
        }
        if let Some(sizes) = sizes
            && vm.coming_back().is_none()
        {
            self.finish_volumes(&sizes);
        }
        vm.changed_at = at;
        let stays_halted =
            self.version >= crate::version::SITE_SAFEGUARDS && self.is_stopped_by_recovery(&vm);
        if vm.place.runner().is_some() && self.is_halted_by_recovery(&vm) && !stays_halted {
            vm.halted = None;
        }
        let gives_up = |old: &Vm| old.halted.is_none() && vm.halted.is_some();
        let halted = if self.vms.get(&vm.id).is_some_and(gives_up) { Some(vm.id) } else { None };
        self.settle(at, task, vm, next);
        if let Some(vm) = halted {
            self.report_halt(at, vm, id);
        }
        Ok(Outcome::Done)
    }

    /// Applies a transition's decision `next` to the task and its VM, and stores both in the state.
    pub(crate) fn settle(&mut self, at: u64, mut task: Task, mut vm: Vm, next: Next) {
        let (id, vm_id) = (task.id, vm.id);
        task.step_no += 1;
        task.retry_at = 0;
        let mut event = None;
        match next {
            Next::Ignore => return,
            Next::Step(step) => task.step = step,
            Next::Later(reason) => {
                task.retry_at = at + backoff_ms(task.failures.max(1));
                event = if vm.pending.as_ref() == Some(&reason) {
                    None
                } else {
                    Some((Level::Warn, reason.clone()))
                };
                task.say(at, &reason);
                let wait = super::suspended::wait_of(self, &task, &vm);
                vm.set_pending(self.version, wait, reason);
            }
            Next::Done(text) => {
                event = Some((Level::Info, text.clone()));
                end(at, &mut task, &mut vm, Ok(()), text);
            }
            Next::Failed(text) if task.is_cancelled => {
                let what = format!("{} of VM {} was {text}", task.kind.noun(), vm.spec.name);
                event = Some((Level::Info, what.clone()));
                end(at, &mut task, &mut vm, Err(text), what);
            }
            Next::Failed(text) => {
                event = Some((Level::Error, text.clone()));
                end(at, &mut task, &mut vm, Err(text.clone()), text);
                if task.kind == TaskKind::Migrate {
                    // A drain or a failback retries, but only after a delay.
                    vm.retry_at = at + self.move_pause_ms(vm_id);
                }
            }
            Next::Deleted => {
                let text = format!("VM {} was deleted", vm.spec.name);
                end(at, &mut task, &mut vm, Ok(()), text.clone());
                self.event(at, Level::Info, EventSubject::task(vm_id, id), text);
                self.remember_deleted(&vm);
                self.vms.remove(&vm_id);
                self.tasks.insert(id, task);
                return self.trim_tasks();
            }
        }
        let ended = task.outcome.is_some();
        self.tasks.insert(id, task);
        self.vms.insert(vm_id, vm);
        if let Some((level, text)) = event {
            self.event(at, level, EventSubject::task(vm_id, id), text);
        }
        if ended {
            self.trim_tasks();
        }
    }

    /// The delay after a failed migration. It grows with consecutive failures, because each attempt may write all of
    /// the VM's memory.
    fn move_pause_ms(&self, vm: VmId) -> u64 {
        let ended = self.tasks.values().rev().filter(|task| task.vm == vm);
        let ended = ended.filter_map(|task| Some((task.kind, task.outcome.as_ref()?)));
        let failed =
            ended.take_while(|(kind, outcome)| *kind == TaskKind::Migrate && outcome.is_err());
        pause_ms(DRAIN_PAUSE_MS, failed.take(4).count() as u32)
    }
}

fn end(at: u64, task: &mut Task, vm: &mut Vm, outcome: Result<(), String>, text: String) {
    task.say(at, text);
    if vm.place == Place::Stopped && vm.desired != Desired::Running {
        vm.pending = None;
    }
    task.outcome = Some(outcome);
    task.ended_at = at;
    vm.task = None;
}

/// Whether it is time to retry. Another leader's clock may have written `retry_at`, so a delay that appears longer than
/// the maximum counts as over.
pub(crate) fn is_due(retry_at: u64, now: u64) -> bool {
    retry_at <= now || is_from_another_clock(retry_at, now)
}

/// Whether a stored time lies further in the future than any that this leader could have written.
pub(crate) fn is_from_another_clock(at: u64, now: u64) -> bool {
    at.saturating_sub(now) > BACKOFF_MS_MAX
}

/// The delay for 0, 1, 2, 3 … failures: 0, 1, 2, 4 … seconds, up to a minute. A crash is counted only after its delay
/// is computed, so a VM is restarted at once after its first crash.
pub(crate) fn backoff_ms(failures: u32) -> u64 {
    failures.checked_sub(1).map_or(0, |retries| pause_ms(RETRY_MS, retries))
}

fn pause_ms(first_ms: u64, retries: u32) -> u64 {
    let [first, max] = [first_ms, BACKOFF_MS_MAX].map(Duration::from_millis);
    Backoff::new(first, max).after(retries).as_millis() as u64
}
