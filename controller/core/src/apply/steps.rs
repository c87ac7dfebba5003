//! The transitions of the sagas, as drawn in [`crate::saga`].

use bellwether_types::{FenceProof, NodeId, RestartPolicy, StateFileRef, TaskId, VmId};

use super::rules::may_restart;
use super::seal::{ClaimedBack, claimed_back, saved, sealed};
use super::{About, Applied};
use crate::command::Outcome;
use crate::saga;
use crate::state::{Desired, Level, Place, Runner, State, Vm};
use crate::task::{Attempt, Measures, Step, StepEvent, Task, TaskKind, Then};

// These times are constants and not configuration: every controller must come to the same state.

/// The first pause before something that could not be done is tried again, milliseconds.
const RETRY_MS: u64 = 1_000;
/// The longest such pause.
pub(crate) const BACKOFF_MS_MAX: u64 = 60_000;
/// A VM that ran this long before it ended is not one that keeps failing.
const RAN_WELL_MS: u64 = 300_000;
/// The first pause before a VM that could not be moved is tried again, milliseconds.
const DRAIN_PAUSE_MS: u64 = 5_000;

/// Where a transition leads.
pub(super) enum Next {
    Step(Step),
    /// Again after a pause, for this reason; the pause grows with every failed attempt.
    Later(String),
    Done(String),
    Failed(String),
    /// The VM is gone from the state, and the task with it.
    Deleted,
    /// The event does not fit the step: it came late.
    Ignore,
}

impl State {
    pub(super) fn advance(&mut self, at: u64, id: TaskId, no: u32, event: StepEvent) -> Applied {
        let current =
            self.tasks.get(&id).filter(|task| task.outcome.is_none() && task.step_no == no);
        let Some(mut task) = current.cloned() else {
            return Ok(Outcome::Unchanged);
        };
        let Some(mut vm) = self.vms.get(&task.vm).cloned() else {
            return Ok(Outcome::Unchanged);
        };
        let next = self.transition(at, &mut task, &mut vm, event);
        let next = self.look_at_devices(at, &mut task, &vm, next);
        if matches!(next, Next::Ignore) {
            return Ok(Outcome::Unchanged);
        }
        vm.changed_at = at;
        let gives_up = |old: &Vm| old.halted.is_none() && vm.halted.is_some();
        let halted = self.vms.get(&vm.id).is_some_and(gives_up).then_some(vm.id);
        self.settle(at, task, vm, next);
        if let Some(vm) = halted {
            self.report_halt(at, vm, id);
        }
        Ok(Outcome::Done)
    }

    /// Writes back what a transition decided.
    fn settle(&mut self, at: u64, mut task: Task, mut vm: Vm, next: Next) {
        let (id, vm_id) = (task.id, vm.id);
        task.step_no += 1;
        task.retry_at = 0;
        let mut news = None;
        match next {
            Next::Ignore => return,
            Next::Step(step) => task.step = step,
            Next::Later(reason) => {
                task.retry_at = at + backoff_ms(task.failures.max(1));
                news =
                    (vm.pending.as_ref() != Some(&reason)).then(|| (Level::Warn, reason.clone()));
                task.say(at, &reason);
                vm.pending = Some(reason);
            }
            Next::Done(text) => {
                news = Some((Level::Info, text.clone()));
                end(at, &mut task, &mut vm, Ok(()), text);
            }
            Next::Failed(text) => {
                news = Some((Level::Error, text.clone()));
                end(at, &mut task, &mut vm, Err(text.clone()), text);
                if task.kind == TaskKind::Migrate {
                    // A drain or a failback asks again, but not at once.
                    vm.retry_at = at + self.move_pause_ms(vm_id);
                }
            }
            Next::Deleted => {
                let text = format!("VM {} was deleted", vm.spec.name);
                end(at, &mut task, &mut vm, Ok(()), text.clone());
                self.event(at, Level::Info, About::task(vm_id, id), text);
                self.vms.remove(&vm_id);
                self.dirtying.remove(&vm_id);
                self.changes.remove(&vm_id);
                self.checkpoints.remove(&vm_id);
                self.tasks.insert(id, task);
                return self.trim_tasks();
            }
        }
        let ended = task.outcome.is_some();
        self.tasks.insert(id, task);
        self.vms.insert(vm_id, vm);
        if let Some((level, text)) = news {
            self.event(at, level, About::task(vm_id, id), text);
        }
        if ended {
            self.trim_tasks();
        }
    }

    /// The pause after a failed move. One that fails again and again is tried less and less often: each
    /// try may write all of the VM's memory.
    fn move_pause_ms(&self, vm: VmId) -> u64 {
        let ended = self.tasks.values().rev().filter(|task| task.vm == vm);
        let ended = ended.filter_map(|task| Some((task.kind, task.outcome.as_ref()?)));
        let failed =
            ended.take_while(|(kind, outcome)| *kind == TaskKind::Migrate && outcome.is_err());
        (DRAIN_PAUSE_MS << failed.take(4).count()).min(BACKOFF_MS_MAX)
    }

    fn transition(&mut self, at: u64, task: &mut Task, vm: &mut Vm, event: StepEvent) -> Next {
        if let StepEvent::RunnerLost { node } = event {
            return self.runner_lost(task, vm, node);
        }
        match (task.step.clone(), event) {
            (Step::Choose, event) => self.choose(at, task, vm, event),
            (Step::Prepare(attempt), event) => self.prepared(at, task, vm, attempt, event),
            (Step::TakeOver(attempt), event) => self.taken_over(at, task, vm, attempt, event),
            (Step::PreCopy(attempt), StepEvent::PreCopied { measures }) => {
                self.pre_copied(at, task, attempt, measures)
            }
            (Step::Seal(Some(attempt)), StepEvent::SealedFor { file, term, measures }) => {
                let seal = StepEvent::Sealed { file, measures };
                self.sealed_for(at, task, vm, (attempt, term), seal)
            }
            // A log of before this step goes from Prepared to what came of the seal.
            (Step::Seal(attempt) | Step::PreCopy(attempt), event) => {
                sealed(at, task, vm, attempt, event)
            }
            (Step::Checkpoint, event) => self.kept(at, task, vm, event),
            (Step::BringBack(attempt), event) => self.brought_back(at, task, vm, attempt, event),
            (Step::Load(attempt), event) => self.loaded(at, task, vm, attempt, event),
            (Step::Resume { attempt, from, file, .. }, event) => {
                self.resumed(at, task, vm, (attempt, from, file), event)
            }
            (Step::Activate { attempt, file, .. }, event) => {
                if matches!(event, StepEvent::Failed { .. }) {
                    never_ran(task, vm, file);
                }
                self.activated(at, task, vm, attempt, event)
            }
            (Step::Reap { attempt, error }, event) => reaped(at, task, vm, attempt, error, event),
            (Step::ClaimBack { source, file, error, .. }, event) => {
                claimed_back(task, vm, source, ClaimedBack { file, error }, event)
            }
            (Step::Abandon { attempt, error, then }, _) => {
                self.abandoned(task, vm, attempt, error, then)
            }
            (Step::AskGuest, StepEvent::Asked { until }) => {
                task.say(at, "the guest was asked to shut down");
                Next::Step(Step::AwaitGuest { until })
            }
            (Step::AskGuest | Step::AwaitGuest { .. }, event) => guest_ended(vm, event),
            (Step::Release(runner), event) => released(at, task, vm, runner, event),
            (Step::Purge(_), StepEvent::Purged) if task.kind == TaskKind::Discard => {
                let name = &vm.spec.name;
                Next::Done(format!(
                    "the saved state of VM {name} is gone; its next start is a boot"
                ))
            }
            (Step::Purge(_), StepEvent::Purged) if task.kind == TaskKind::DeleteCheckpoint => {
                vm.pending = None;
                Next::Done(format!("the checkpoint of VM {} is gone", vm.spec.name))
            }
            (Step::Purge(_), StepEvent::Purged) => Next::Deleted,
            (Step::Purge(node), StepEvent::Failed { error, .. }) => not_removed(task, node, error),
            (Step::Purge(_), _) => Next::Ignore,
            (Step::Plug { .. }, event) => self.plugged(task, vm, event),
        }
    }

    fn prepared(
        &mut self,
        at: u64,
        task: &mut Task,
        vm: &mut Vm,
        attempt: Attempt,
        event: StepEvent,
    ) -> Next {
        match event {
            StepEvent::Prepared => match &vm.place {
                Place::Runner(_) => Next::Step(saga::stop_for(vm, task.kind, Some(attempt))),
                Place::Sealed { .. } if self.coming_back(vm.id).is_some() => {
                    Next::Step(Step::BringBack(attempt))
                }
                Place::Sealed { .. } => Next::Step(Step::Load(attempt)),
                Place::Revoked(_) if task.proof.is_none() => Next::Step(Step::TakeOver(attempt)),
                Place::Revoked(_) | Place::Stopped => self.assign(task, vm, attempt),
            },
            event => self.attempt_failed(at, task, vm, attempt, event),
        }
    }

    /// Commits that the attempt, and nobody else, may run the VM.
    pub(super) fn assign(&mut self, task: &mut Task, vm: &mut Vm, attempt: Attempt) -> Next {
        let Some(boot_id) = self.nodes.get(&attempt.node).and_then(|node| node.boot_id) else {
            let error = format!("{} is not registered", self.node_name(attempt.node));
            return Next::Step(Step::Abandon { attempt, error, then: Then::Retry });
        };
        let runner = Runner { node: attempt.node, epoch: attempt.epoch, boot_id };
        let (from, file) = match std::mem::replace(&mut vm.place, Place::Runner(runner)) {
            Place::Sealed { file, sealer } => (sealer, Some(file)),
            _ => {
                self.note_boot(vm.id);
                (None, None)
            }
        };
        vm.last_proof = task.proof.clone().or(vm.last_proof.take());
        Next::Step(Step::Activate { attempt, from, file })
    }

    fn taken_over(
        &mut self,
        at: u64,
        task: &mut Task,
        vm: &mut Vm,
        attempt: Attempt,
        event: StepEvent,
    ) -> Next {
        match event {
            StepEvent::Held => self.held(at, task, vm, attempt),
            StepEvent::HeldWithState { file } => self.handed_over(at, task, vm, attempt, file),
            StepEvent::HeldUnresumed { file } => self.unresumed(at, task, vm, attempt, file),
            StepEvent::Busy { holder } => {
                // All else went well: what is left to wait for may be over at any moment.
                task.failures = 0;
                let error = format!("the old runner still holds the VM's locks ({holder})");
                Next::Step(Step::Abandon { attempt, error, then: Then::Retry })
            }
            event => self.attempt_failed(at, task, vm, attempt, event),
        }
    }

    /// The attempt holds the locks, and the old runner left nothing but its disks.
    pub(super) fn held(&mut self, at: u64, task: &mut Task, vm: &mut Vm, attempt: Attempt) -> Next {
        let proof = FenceProof::Storage { holder: attempt.node, epoch: attempt.epoch };
        task.say(at, format!("proof: {proof}"));
        task.proof = Some(proof);
        if comes_back(at, vm) {
            return self.assign(task, vm, attempt);
        }
        vm.place = Place::Stopped;
        vm.desired = Desired::Stopped;
        let error = "the VM is not to come back".into();
        Next::Step(Step::Abandon { attempt, error, then: Then::Done })
    }

    pub(super) fn activated(
        &mut self,
        at: u64,
        task: &mut Task,
        vm: &mut Vm,
        attempt: Attempt,
        event: StepEvent,
    ) -> Next {
        match event {
            StepEvent::Activated { measures } => {
                merge(task, measures);
                vm.desired = Desired::Running;
                vm.paused = false;
                vm.pending = None;
                let node = self.node_name(attempt.node);
                Next::Done(format!("VM {} runs on {node}, epoch {}", vm.spec.name, attempt.epoch))
            }
            StepEvent::TimedOut => {
                let error = "it is not known whether the VM came up".to_string();
                task.say(at, &error);
                Next::Step(Step::Reap { attempt, error })
            }
            event => self.attempt_failed(at, task, vm, attempt, event),
        }
    }

    /// An attempt that never ran is undone; then another node is tried, or the task fails.
    pub(super) fn attempt_failed(
        &mut self,
        at: u64,
        task: &mut Task,
        vm: &mut Vm,
        attempt: Attempt,
        event: StepEvent,
    ) -> Next {
        let StepEvent::Failed { error, retry } = event else {
            return Next::Ignore;
        };
        let error = format!("{}: {error}", self.node_name(attempt.node));
        task.say(at, &error);
        task.tried.insert(attempt.node);
        if !may_meet_locks(task.proof.as_ref()) {
            task.failures += 1;
        }
        let then = saga::after_failure(task, vm, retry);
        Next::Step(Step::Abandon { attempt, error, then })
    }

    fn abandoned(
        &mut self,
        task: &mut Task,
        vm: &mut Vm,
        _attempt: Attempt,
        error: String,
        then: Then,
    ) -> Next {
        match then {
            Then::Retry => {
                task.step = Step::Choose;
                Next::Later(error)
            }
            Then::Fail => Next::Failed(self.fail(vm, error)),
            Then::Done => Next::Done(format!("VM {} is stopped", vm.spec.name)),
        }
    }

    /// What a task that gives up leaves behind, so that the reconciler does not start it over at once.
    pub(super) fn fail(&self, vm: &mut Vm, error: String) -> String {
        match &vm.place {
            Place::Stopped => {
                vm.desired = Desired::Stopped;
                error
            }
            Place::Sealed { .. } => {
                vm.desired = Desired::Saved;
                format!("{error}; {}", self.left_of(vm))
            }
            _ => error,
        }
    }

    /// Revocation in the middle of a task: the node of the runner is lost, the task ends, and the
    /// reconciler starts a failover.
    fn runner_lost(&mut self, task: &mut Task, vm: &mut Vm, node: NodeId) -> Next {
        let name = self.node_name(node);
        match &vm.place {
            Place::Runner(runner) if runner.node == node => {
                vm.place = Place::Revoked(runner.clone());
                let step = task.step.name();
                Next::Failed(format!("{name} was lost during `{step}`; a failover follows"))
            }
            Place::Sealed { .. } if matches!(task.step, Step::Release(_)) => saved(vm),
            _ => Next::Ignore,
        }
    }
}

/// Whether a proof says nothing of the storage: a host that is off may have left locks there, and
/// nobody knows when an NFS server gives them up. Until then the pauses stay short.
fn may_meet_locks(proof: Option<&FenceProof>) -> bool {
    use FenceProof::{Operator, Power, Watchdog};
    matches!(proof, Some(Operator { .. } | Power { .. } | Watchdog { .. }))
}

/// What the VM was made of is as good as before. But its source was told to let go at the same time, and one that
/// has done so cannot take its VM back.
fn never_ran(task: &mut Task, vm: &mut Vm, file: Option<StateFileRef>) {
    vm.place = match file {
        Some(file) => Place::Sealed { file, sealer: None },
        None => Place::Stopped,
    };
    task.proof = task.proof.take().filter(|_| vm.place == Place::Stopped);
}

/// The storage may be away, for this node or for all: another one is asked next, and when all have
/// failed they are asked again.
fn not_removed(task: &mut Task, node: NodeId, error: String) -> Next {
    if !task.tried.insert(node) {
        task.tried = [node].into();
    }
    task.failures += 1;
    task.step = Step::Choose;
    Next::Later(error)
}

/// Whether a VM whose runner is gone is to run again.
pub(super) fn comes_back(at: u64, vm: &mut Vm) -> bool {
    vm.desired == Desired::Running
        && vm.spec.restart == RestartPolicy::Restart
        && may_restart(at, vm)
}

/// The attempt is proven gone, and it may have run: its memory is lost, as after a crash.
fn reaped(
    at: u64,
    task: &mut Task,
    vm: &mut Vm,
    attempt: Attempt,
    error: String,
    event: StepEvent,
) -> Next {
    match event {
        StepEvent::Released { proof, .. } => {
            task.say(at, format!("proof: {proof}"));
            vm.last_proof = Some(proof);
            vm.place = Place::Stopped;
            task.tried.insert(attempt.node);
            task.step = Step::Choose;
            Next::Later(error)
        }
        StepEvent::Failed { error: why, .. } => Next::Later(why),
        _ => Next::Ignore,
    }
}

fn guest_ended(vm: &Vm, event: StepEvent) -> Next {
    match (event, vm.place.runner()) {
        (StepEvent::GuestEnded, Some(runner)) => Next::Step(Step::Release(runner.clone())),
        (StepEvent::GuestEnded, None) => Next::Done(format!("VM {} is stopped", vm.spec.name)),
        (StepEvent::TimedOut, _) => Next::Failed(format!(
            "the guest of VM {0} did not shut down in time; `bell vm stop {0}` switches it off",
            vm.spec.name
        )),
        (StepEvent::Failed { error, .. }, _) => Next::Later(error),
        _ => Next::Ignore,
    }
}

fn released(at: u64, task: &mut Task, vm: &mut Vm, runner: Runner, event: StepEvent) -> Next {
    let StepEvent::Released { proof, reason } = event else {
        return match event {
            StepEvent::Failed { error, .. } => Next::Later(error),
            _ => Next::Ignore,
        };
    };
    task.say(at, format!("proof: {proof} ({reason})"));
    if matches!(vm.place, Place::Sealed { .. }) {
        return saved(vm);
    }
    if vm.place.runner() != Some(&runner) {
        return Next::Ignore;
    }
    vm.place = Place::Stopped;
    vm.paused = false;
    vm.last_proof = Some(proof);
    match task.kind {
        TaskKind::Settle => after_its_end(at, task.since, vm, &reason),
        _ => vm.desired = Desired::Stopped,
    }
    Next::Done(format!("VM {} is stopped ({reason})", vm.spec.name))
}

/// Whether a VMM has ended because its guest shut itself down: nobody wants that VM back.
pub(super) fn is_by_guest(reason: &str) -> bool {
    reason.starts_with("guest-shutdown")
}

/// A guest that shut itself down stays down; one that crashed is restarted as its policy says.
fn after_its_end(at: u64, started_at: u64, vm: &mut Vm, reason: &str) {
    if at.saturating_sub(started_at) > RAN_WELL_MS {
        vm.failures = 0;
    }
    if is_by_guest(reason) || vm.spec.restart == RestartPolicy::Never || !may_restart(at, vm) {
        vm.desired = Desired::Stopped;
    } else {
        vm.retry_at = at + backoff_ms(vm.failures);
        vm.failures += 1;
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

/// Whether a time to try again has come. The next leader's clock may differ from the one that
/// wrote it, so a pause that looks longer than any that is given out is over.
pub(crate) fn is_due(retry_at: u64, now: u64) -> bool {
    retry_at <= now || is_from_another_clock(retry_at, now)
}

/// Whether a stored time lies further in the future than any that this leader could have written.
pub(crate) fn is_from_another_clock(at: u64, now: u64) -> bool {
    at.saturating_sub(now) > BACKOFF_MS_MAX
}

/// 0, 1, 2, 4 … seconds, to a minute: the first crash is mended at once.
fn backoff_ms(failures: u32) -> u64 {
    match failures {
        0 => 0,
        n => RETRY_MS.saturating_mul(1 << (n - 1).min(16)).min(BACKOFF_MS_MAX),
    }
}

pub(super) fn merge(task: &mut Task, measures: Measures) {
    task.measures.extend(measures);
}
