//! The transitions of the sagas, as drawn in [`crate::saga`].

use bellwether_types::{FenceProof, NodeId, RestartPolicy, StateFileRef, VmmReason};

use super::transition::{Next, Transition, backoff_ms};
use crate::placement::rules::may_restart;
use crate::saga;
use crate::state::{Desired, Place, Runner, Wait};
use crate::tasks::task::{Attempt, Step, StepEvent, TaskKind, Then};
use crate::version::{CLAIMED_SHUTDOWN, FACTS, GUESTS};

/// If a VM ran for this long before it ended, its count of failures is reset.
const STABLE_RUN_MS: u64 = 300_000;
/// A guest that reboots after a shorter run than this has rebooted *quickly*.
const QUICK_RUN_MS: u64 = 15_000;
/// More quick reboots in a row than this are a reboot loop.
const QUICK_REBOOTS_MAX: u32 = 5;

impl Transition<'_> {
    pub(crate) fn take(&mut self, event: StepEvent) -> Next {
        // If `Vm::pending` says that the migration is waiting for an unreachable destination, clear it. This change is
        // discarded if the event is ignored.
        self.vm.end_wait(&Wait::Destination);
        if let StepEvent::RunnerLost { node } = event {
            return self.runner_lost(node);
        }
        match (self.task.step.clone(), event) {
            (Step::Choose, event) => self.choose(event),
            (_, StepEvent::NoNode { reason }) if saga::is_stranded(self.state, &self.task) => {
                Next::Later(reason)
            }
            (Step::Prepare(attempt), event) => self.prepared(attempt, event),
            (Step::TakeOver(attempt), event) => self.taken_over(attempt, event),
            (Step::PreCopy(Some(attempt)), event) if self.task.kind == TaskKind::Protect => {
                self.protected(attempt, event)
            }
            (Step::Protect(attempt), event) => self.protected(attempt, event),
            (Step::PreCopy(attempt), StepEvent::PreCopied { measures }) => {
                self.pre_copied(attempt, measures)
            }
            (Step::Seal(Some(attempt)), StepEvent::SealedFor { file, term, measures }) => {
                let seal = StepEvent::Sealed { file, measures };
                self.sealed_for(attempt, term, seal)
            }
            // In Raft logs written before the step `PreCopy` existed, the result of the seal directly follows
            // `Prepared`. So accept that result in either step.
            (Step::Seal(attempt) | Step::PreCopy(attempt), event) => self.sealed(attempt, event),
            (Step::Checkpoint, event) => self.kept(event),
            (Step::Cancel(error), _) => Next::Failed(error),
            (Step::BringBack(attempt), event) => self.disks_reverted(attempt, event),
            (Step::Load(attempt), event) => self.loaded(attempt, event),
            (Step::Resume { attempt, from, file, .. }, event) => {
                self.resumed(attempt, from, file, event)
            }
            // The destination of a migration over the network has failed to start, so only the source may still have
            // the guest's memory. But the source was told to release the VM. Revoke the source's runner, so that a
            // failover finds out whether the release has happened.
            (
                Step::Activate { attempt, from: Some(from), file: Some(file) },
                StepEvent::Failed { error, .. },
            ) if file.is_direct() => self
                .revoke_sealer(from, &format!("{}: {error}", self.state.node_name(attempt.node))),
            (Step::Activate { attempt, file, .. }, event) => {
                if matches!(event, StepEvent::Failed { .. }) {
                    self.never_ran(file);
                }
                self.activated(attempt, event)
            }
            (Step::Reap { attempt, error }, event) => self.reaped(attempt, error, event),
            (Step::ClaimBack { source, file, error, .. }, event) => {
                self.claimed_back(source, file, error, event)
            }
            (Step::Abandon { error, then, .. }, _) => self.abandoned(error, then),
            (Step::AskGuest, StepEvent::Asked { until }) => {
                self.say("the guest was asked to shut down");
                Next::Step(Step::AwaitGuest { until })
            }
            (Step::AskGuest | Step::AwaitGuest { .. }, event) => self.guest_ended(event),
            (Step::Release(runner), event) => self.released(runner, event),
            (Step::Purge(_), StepEvent::Purged) if self.task.kind == TaskKind::Discard => {
                let name = &self.vm.spec.name;
                Next::Done(format!(
                    "the saved state of VM {name} was discarded; the VM boots at its next start"
                ))
            }
            (Step::Purge(_), StepEvent::Purged) if self.task.kind == TaskKind::DeleteCheckpoint => {
                self.vm.pending = None;
                Next::Done(format!("the checkpoint of VM {} was deleted", self.vm.spec.name))
            }
            (Step::Purge(_), StepEvent::Purged) => Next::Deleted,
            (Step::Purge(node), StepEvent::Failed { error, .. }) => self.not_removed(node, error),
            (Step::Purge(_), _) => Next::Ignore,
            // `advance_disk_move` handles these steps, because they also change volumes.
            (Step::CopyDisk | Step::SettleDisk { .. }, _) => Next::Ignore,
            (Step::Plug { .. }, event) => self.plugged(event),
        }
    }

    fn prepared(&mut self, attempt: Attempt, event: StepEvent) -> Next {
        match event {
            StepEvent::Prepared => match &self.vm.place {
                Place::Runner(_) => {
                    Next::Step(saga::stop_for(&self.vm, self.task.kind, Some(attempt)))
                }
                Place::Sealed { .. } if self.vm.coming_back().is_some() => {
                    Next::Step(Step::BringBack(attempt))
                }
                Place::Sealed { .. } => Next::Step(Step::Load(attempt)),
                Place::Revoked(_) if self.task.proof.is_none() => {
                    Next::Step(Step::TakeOver(attempt))
                }
                Place::Revoked(_) | Place::Stopped => self.assign(attempt),
            },
            StepEvent::ShutOut => {
                let by = self.state.node_name(attempt.node);
                self.say(format!(
                    "the old runner was shut out by ownership: {by} changed the owner of the VM's files"
                ));
                self.prepared(attempt, StepEvent::Prepared)
            }
            event => self.attempt_failed(attempt, event),
        }
    }

    /// Commits this attempt as the VM's runner, so that no other attempt may run the VM.
    pub(crate) fn assign(&mut self, attempt: Attempt) -> Next {
        if let Some(why) = self.state.barred_in(&self.vm, Some(self.task.kind)) {
            return self.await_ownership(attempt, &why);
        }
        let Some(boot_id) = self.state.nodes.get(&attempt.node).and_then(|node| node.boot_id)
        else {
            let error = format!("{} is not registered", self.state.node_name(attempt.node));
            return Next::Step(Step::Abandon { attempt, error, then: Then::Retry });
        };
        let runner = Runner { node: attempt.node, epoch: attempt.epoch, boot_id };
        let (from, file) = match std::mem::replace(&mut self.vm.place, Place::Runner(runner)) {
            Place::Sealed { file, sealer } => (sealer, Some(file)),
            _ => {
                self.vm.shown = self.vm.to_show.take();
                (None, None)
            }
        };
        self.vm.last_proof = self.task.proof.clone().or(self.vm.last_proof.take());
        if self.task.kind == TaskKind::Failover && self.state.version >= crate::version::INCIDENTS {
            self.task.continues_guest = file.is_some() || self.vm.is_standby(attempt);
        }
        Next::Step(Step::Activate { attempt, from, file })
    }

    /// Abandons an attempt because this site has lost its right to run the VM meanwhile. The task waits for a node
    /// again.
    fn await_ownership(&mut self, attempt: Attempt, why: &str) -> Next {
        if let (Place::Revoked(_), Some(proof)) = (&self.vm.place, &self.task.proof) {
            self.vm.last_proof = Some(proof.clone());
            self.vm.place = Place::Stopped;
        }
        let error = crate::dr::cannot_run(&self.vm.spec.name, why);
        Next::Step(Step::Abandon { attempt, error, then: Then::Retry })
    }

    fn taken_over(&mut self, attempt: Attempt, event: StepEvent) -> Next {
        match event {
            StepEvent::Held => self.held(attempt),
            // The attempt holds the locks, and the claim shows that the old runner's guest shut itself down.
            StepEvent::GuestEnded if self.state.version >= CLAIMED_SHUTDOWN => {
                self.say("the guest had shut itself down");
                self.vm.desired = Desired::Stopped;
                self.held(attempt)
            }
            StepEvent::HeldWithState { file } => self.handed_over(attempt, file),
            StepEvent::HeldUnresumed { file } => self.unresumed(attempt, file),
            event if self.vm.is_standby(attempt) => self.standby_not_locked(attempt, event),
            StepEvent::Busy { holder } => {
                // The attempt failed only because the locks were held. They may be freed at any moment, so reset the
                // backoff.
                self.task.failures = 0;
                Next::Step(Step::Abandon {
                    attempt,
                    error: locks_held_by(&holder),
                    then: Then::Retry,
                })
            }
            event => self.attempt_failed(attempt, event),
        }
    }

    /// Handles a takeover that has acquired the locks, and found no saved memory of the old runner.
    pub(crate) fn held(&mut self, attempt: Attempt) -> Next {
        let proof = FenceProof::Storage { holder: attempt.node, epoch: attempt.epoch };
        self.say_proof(&proof);
        self.task.proof = Some(proof);
        if self.comes_back() {
            return self.assign(attempt);
        }
        self.vm.place = Place::Stopped;
        self.vm.desired = Desired::Stopped;
        let error = "the VM is not to be restarted".into();
        Next::Step(Step::Abandon { attempt, error, then: Then::Done })
    }

    pub(crate) fn activated(&mut self, attempt: Attempt, event: StepEvent) -> Next {
        match event {
            StepEvent::Activated { measures } => {
                self.task.measures.extend(measures);
                self.vm.desired = Desired::Running;
                let resumes = !matches!(self.task.step, Step::Activate { file: None, .. });
                self.vm.paused = self.vm.starts_paused(attempt, resumes);
                self.vm.pending = None;
                self.vm.needs = self.state.needs_after_running_on(attempt.node);
                let node = self.state.node_name(attempt.node);
                let verb = if self.vm.paused { "is paused" } else { "runs" };
                let how =
                    if self.vm.is_standby(attempt) { ", continued by its standby" } else { "" };
                Next::Done(format!(
                    "VM {} {verb} on {node}, epoch {}{how}",
                    self.vm.spec.name, attempt.epoch
                ))
            }
            StepEvent::TimedOut => {
                let error = "it is not known whether the VM came up".to_string();
                self.say(&error);
                Next::Step(Step::Reap { attempt, error })
            }
            event => self.attempt_failed(attempt, event),
        }
    }

    /// Abandons an attempt whose guest never ran. Then another node is tried, or the task fails.
    pub(crate) fn attempt_failed(&mut self, attempt: Attempt, event: StepEvent) -> Next {
        let StepEvent::Failed { error, retry } = event else {
            return Next::Ignore;
        };
        let error = format!("{}: {error}", self.state.node_name(attempt.node));
        self.say(&error);
        if self.task.kind == TaskKind::Protect {
            self.not_protected(error.clone());
        }
        // A standby that is out of date says nothing against its node.
        if !(self.vm.is_standby(attempt) && self.vm.place == Place::Stopped) {
            self.task.tried.insert(attempt.node);
        }
        if !may_meet_locks(self.task.proof.as_ref()) {
            self.task.failures += 1;
        }
        let then = saga::after_failure(&self.task, &self.vm, retry);
        Next::Step(Step::Abandon { attempt, error, then })
    }

    fn abandoned(&mut self, error: String, then: Then) -> Next {
        match then {
            Then::Retry if self.task.kind == TaskKind::Protect => Next::Step(Step::Choose),
            Then::Fail if self.task.kind == TaskKind::Protect => self.give_up_standby(error),
            Then::Retry => {
                self.task.step = Step::Choose;
                Next::Later(error)
            }
            Then::Fail => Next::Failed(self.fail(error)),
            Then::Done => Next::Done(format!("VM {} is stopped", self.vm.spec.name)),
        }
    }

    /// Sets the desired state to match the VM's place after a failed task, so that the reconciler does not begin the
    /// task again at once. Returns the task's error text.
    pub(crate) fn fail(&mut self, error: String) -> String {
        match &self.vm.place {
            Place::Stopped => {
                self.vm.desired = Desired::Stopped;
                error
            }
            Place::Sealed { .. } => {
                self.vm.desired = Desired::Saved;
                format!("{error}; {}", self.vm.left_after_failure())
            }
            _ => error,
        }
    }

    /// Handles the loss of the runner's node in the middle of a task. The runner is revoked, the task ends, and the
    /// reconciler begins a failover.
    fn runner_lost(&mut self, node: NodeId) -> Next {
        let name = self.state.node_name(node);
        match &self.vm.place {
            Place::Runner(runner) if self.state.awaits_runner(self.vm.id, runner) => Next::Ignore,
            Place::Runner(runner) if runner.node == node => {
                self.vm.place = Place::Revoked(runner.clone());
                self.task.is_cancelled = false;
                let step = self.task.step.name();
                let cost = match &self.task.step {
                    Step::Activate { file: Some(file), .. } | Step::Resume { file, .. }
                        if file.is_direct() =>
                    {
                        ". The VM was sent over the network, so its memory is lost unless the guest runs there"
                    }
                    _ => "",
                };
                Next::Failed(format!("{name} was lost during `{step}`; a failover follows{cost}"))
            }
            Place::Sealed { .. } if matches!(self.task.step, Step::Release(_)) => self.saved(),
            _ => Next::Ignore,
        }
    }

    /// Resets the VM's place after an attempt whose guest never ran. The state file, if any, is still current. But the
    /// source can no longer resume the VM (a claim back), because `Activate` has already told it to release the VM.
    fn never_ran(&mut self, file: Option<StateFileRef>) {
        self.vm.place = match file {
            Some(file) => Place::Sealed { file, sealer: None },
            None => Place::Stopped,
        };
        if self.vm.place != Place::Stopped {
            self.task.proof = None;
        }
    }

    /// Handles a node's failure to remove files. Another node is tried next, because this one may be unable to reach
    /// the storage. When all nodes have failed, they are all tried again.
    fn not_removed(&mut self, node: NodeId, error: String) -> Next {
        if !self.task.tried.insert(node) {
            self.task.tried = [node].into();
        }
        self.task.failures += 1;
        self.task.step = Step::Choose;
        Next::Later(error)
    }

    /// Handles the release of an attempt whose guest may have run. The memory is lost, as after a crash.
    fn reaped(&mut self, attempt: Attempt, error: String, event: StepEvent) -> Next {
        match event {
            StepEvent::Released { proof, .. } => {
                self.say_proof(&proof);
                self.vm.last_proof = Some(proof);
                self.vm.place = Place::Stopped;
                self.task.tried.insert(attempt.node);
                self.task.step = Step::Choose;
                Next::Later(error)
            }
            StepEvent::Failed { error: why, .. } => Next::Later(why),
            _ => Next::Ignore,
        }
    }

    fn guest_ended(&mut self, event: StepEvent) -> Next {
        match (event, self.vm.place.runner()) {
            (StepEvent::GuestEnded, Some(runner)) => Next::Step(Step::Release(runner.clone())),
            (StepEvent::GuestEnded, None) => {
                Next::Done(format!("VM {} is stopped", self.vm.spec.name))
            }
            // The guest did not shut down in time, and the shutdown of its host or cluster cannot wait any longer.
            (StepEvent::TimedOut | StepEvent::Failed { .. }, Some(runner))
                if self.state.guest_timeout_ms(self.vm.id).is_some() =>
            {
                let release = Step::Release(runner.clone());
                self.say("the guest did not shut down in time, and is powered off");
                self.warn("the guest did not shut down in time, and was powered off");
                Next::Step(release)
            }
            (StepEvent::TimedOut, _) => Next::Failed(format!(
                "the guest of VM {0} did not shut down in time; power it off with `bell vm stop {0}`",
                self.vm.spec.name
            )),
            (StepEvent::Failed { error, .. }, _) => Next::Later(error),
            _ => Next::Ignore,
        }
    }

    fn released(&mut self, runner: Runner, event: StepEvent) -> Next {
        let StepEvent::Released { proof, reason } = event else {
            return match event {
                StepEvent::Failed { error, .. } => Next::Later(error),
                _ => Next::Ignore,
            };
        };
        self.say_proof(format!("{proof} ({reason})"));
        if matches!(self.vm.place, Place::Sealed { .. }) {
            return self.saved();
        }
        if self.vm.place.runner() != Some(&runner) {
            return Next::Ignore;
        }
        self.vm.place = Place::Stopped;
        self.vm.paused = false;
        self.vm.last_proof = Some(proof);
        self.task.exit =
            if self.state.version >= FACTS { Some(VmmReason::of(&reason)) } else { None };
        match self.task.kind {
            TaskKind::Settle => self.after_its_end(&reason),
            _ => self.vm.desired = Desired::Stopped,
        }
        Next::Done(format!("VM {} is stopped ({reason})", self.vm.spec.name))
    }

    /// A guest that shut itself down stays down, and one that rebooted starts again at once. One that crashed or is in
    /// a reboot loop is restarted as its policy says.
    fn after_its_end(&mut self, reason: &str) {
        let ran_ms = self.at.saturating_sub(self.task.since);
        if ran_ms > STABLE_RUN_MS {
            self.vm.failures = 0;
        }
        let reboots =
            self.state.version >= GUESTS && VmmReason::of(reason) == VmmReason::GuestReset;
        let is_quick = reboots && ran_ms < QUICK_RUN_MS;
        let in_a_row = if is_quick { self.vm.quick_reboots.saturating_add(1) } else { 0 };
        self.vm.quick_reboots = in_a_row;
        if reboots {
            if in_a_row <= QUICK_REBOOTS_MAX {
                return;
            }
            self.say(format!("{in_a_row} quick reboots in a row are a loop, and count as a crash"));
        }
        if is_by_guest(reason)
            || self.vm.spec.restart == RestartPolicy::Never
            || !may_restart(self.at, &mut self.vm)
        {
            self.vm.desired = Desired::Stopped;
        } else {
            self.vm.retry_at = self.at + backoff_ms(self.vm.failures);
            self.vm.failures += 1;
        }
    }

    /// Whether a VM whose runner is gone is to run again.
    pub(crate) fn comes_back(&mut self) -> bool {
        self.vm.quick_reboots = 0;
        if self.vm.desired != Desired::Running {
            return false;
        }
        let comes_back = self.vm.spec.restart == RestartPolicy::Restart
            && !self.state.is_halted_by_recovery(&self.vm)
            && may_restart(self.at, &mut self.vm);
        if !comes_back {
            let why = self.vm.halted.as_deref().unwrap_or("its restart policy is `never`");
            self.warn(format!("the VM did not restart: {why}"));
        }
        comes_back
    }
}

pub(crate) fn locks_held_by(holder: &str) -> String {
    format!("the old runner still holds the VM's locks ({holder})")
}

/// Whether the storage may still hold the old runner's locks despite this fence proof. An NFS server releases the locks
/// of a powered-off host at an unpredictable time. To start the VM soon after that, a task with such a proof does not
/// lengthen its retry delay after a failed attempt.
fn may_meet_locks(proof: Option<&FenceProof>) -> bool {
    use FenceProof::{Operator, Power, Watchdog};
    matches!(proof, Some(Operator { .. } | Power { .. } | Watchdog { .. }))
}

/// Whether a VMM ended because its guest shut itself down. Such a VM is not restarted.
pub(crate) fn is_by_guest(reason: &str) -> bool {
    VmmReason::of(reason) == VmmReason::GuestShutdown
}
