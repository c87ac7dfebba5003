//! The agent commands of each step, and what their replies mean for the task.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bellwether_core::fencing::shut_out::{self, Terms};
use bellwether_core::observe::Seen;
use bellwether_core::reconcile::strays_of;
use bellwether_core::saga::answer::Failure;
use bellwether_core::saga::{self, Action};
use bellwether_core::tasks::task::Retry;
use bellwether_core::{Attempt, Place, Runner, StepEvent, Task, TaskKind, Vm, version};
use bellwether_types::{
    Epoch, FenceProof, FencingMethod, NodeId, PausePromise, StateFileRef, TaskId, VmmReason,
};
use futures::future::join;

use crate::io::unsupported_command;
use crate::{Agents, Leader, Locks, Progress, Result};

/// In a migration over the network, the pause before the source is asked again to release the VM.
const RELEASE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The agent commands of one step of a task.
pub struct Commands<'a, L: Leader> {
    leader: &'a L,
    task: &'a Task,
    pub agents: L::Agents,
}

impl<'a, L: Leader> Commands<'a, L> {
    pub fn new(leader: &'a L, task: &'a Task) -> Self {
        Self { leader, task, agents: leader.agents(task) }
    }

    pub async fn execute_action(&self, action: Action, progress: &Progress) -> Result<StepEvent> {
        match action {
            Action::Prepare(attempt) => self.prepare(attempt).await,
            Action::TakeOver(attempt) => self.take_over(attempt).await,
            Action::Load { attempt, file } => self.agents.load(attempt, &file).await,
            Action::Activate { attempt, release, file } => {
                self.activate(attempt, release.as_ref(), file.as_ref()).await
            }
            Action::ClaimBack { source, sealed, file } => {
                self.agents.claim_back(source, sealed, &file).await
            }
            Action::Abandon(attempt) => Ok(self.abandon(attempt).await),
            Action::Release(attempt) => self.agents.release(attempt).await,
            Action::AskGuest(runner) => self.ask_guest(&runner).await,
            Action::Purge(node) => self.purge(node).await,
            Action::Cancel(runner) => {
                self.agents.end_pre_copy(&runner).await?;
                if self.task.kind == TaskKind::Checkpoint {
                    self.sweep(runner.node, Epoch(0)).await;
                }
                Ok(StepEvent::Purged)
            }
            Action::Checkpoint(runner) => {
                // First remove any leftovers of an interrupted checkpoint, which may occupy the space that this one
                // needs.
                self.sweep(runner.node, Epoch(0)).await;
                self.agents.checkpoint(&runner, progress).await
            }
            Action::Revert { attempt, checkpoint, file } => {
                self.revert_disks(attempt, checkpoint, &file, progress).await
            }
            Action::MoveDisk { runner, disk, verb } => {
                self.agents.move_disk(&runner, &disk, verb, progress).await
            }
            Action::Plug { runner, ask } => self.agents.plug(&runner, ask).await,
            Action::Protect(runner) => {
                self.agents.protect(&runner).await.map(|()| StepEvent::Protected)
            }
            Action::Wait { .. }
            | Action::Advance(_)
            | Action::PreCopy { .. }
            | Action::Seal { .. } => unsupported_command(),
        }
    }

    /// An agent runs only one VMM per VM, so first release any that an earlier fault left there.
    async fn prepare(&self, attempt: Attempt) -> Result<StepEvent> {
        let left =
            strays_of(&self.leader.state(), &self.leader.observed(), attempt.node, self.task.vm);
        for stray in left {
            self.agents.release(Attempt { node: stray.node, epoch: stray.epoch }).await?;
        }
        let terms = self.terms()?;
        let has_shut_out = self.agents.prepare(attempt, terms).await? && terms.may_shut_out;
        Ok(if has_shut_out { StepEvent::ShutOut } else { StepEvent::Prepared })
    }

    fn terms(&self) -> Result<Terms> {
        let (leader, vm) = (self.leader, self.agents.vm()?);
        let (state, observed) = (leader.state(), leader.observed());
        Ok(shut_out::terms(&state, &observed, leader.timing(), vm, leader.now_ms()))
    }

    async fn take_over(&self, attempt: Attempt) -> Result<StepEvent> {
        let vm = self.task.vm;
        let is_standby = self.agents.vm()?.is_standby(attempt);
        let terms = Some(self.terms()?).filter(|terms| is_standby && terms.may_shut_out);
        // An old runner that is proven gone has no guest to pause.
        let is_proven = is_standby && self.task.proof.is_some();
        Ok(match self.agents.take_over(attempt, terms).await? {
            // No guest has run since the handover file was sealed, so there is no need to wait for the old guest to
            // pause.
            Locks::Held { handover: Some(file), .. } => {
                saga::held_with(&self.leader.state(), vm, file)
            }
            Locks::Held { handover: None, predecessor } => {
                if self.has_guest_shut_down(attempt.node).await {
                    return Ok(StepEvent::GuestEnded);
                }
                if let Place::Revoked(old) = &self.agents.vm()?.place
                    && let Some(promise) = predecessor
                    && !is_proven
                {
                    self.leader.note(|observed| observed.holders.forget(vm));
                    self.await_pause(old, promise).await;
                }
                StepEvent::Held
            }
            Locks::Busy { holder, lives } => {
                // Record whether the old runner is still alive or may still be shut out by ownership. In either case,
                // this takeover is no reason to power off its host.
                if let Ok(Vm { place: Place::Revoked(old), .. }) = self.agents.vm() {
                    let is_spared = lives || self.is_shutting_out_deferred(old)?;
                    self.leader.note(|observed| observed.holders.meet(vm, old, is_spared));
                }
                StepEvent::Busy { holder }
            }
        })
    }

    /// The event for a fence proof that needs no takeover.
    pub(crate) async fn proven(&self, proof: FenceProof) -> StepEvent {
        let reader = {
            let state = self.leader.state();
            let mut nodes = state.compute_nodes();
            nodes.find(|it| it.is_online() && it.storage_refusal().is_none()).map(|it| it.id)
        };
        if let Some(node) = reader
            && self.has_guest_shut_down(node).await
        {
            return StepEvent::Released { proof, reason: VmmReason::GuestShutdown.code().into() };
        }
        StepEvent::Proven(proof)
    }

    /// Whether the claim, as `node` reads it, shows that the revoked runner's guest shut itself down.
    async fn has_guest_shut_down(&self, node: NodeId) -> bool {
        let Ok(Vm { place: Place::Revoked(old), .. }) = self.agents.vm() else { return false };
        if self.leader.state().version < version::CLAIMED_SHUTDOWN {
            return false;
        }
        self.agents.read_shutdown(node).await == Some(old.epoch)
    }

    /// Waits until the old runner's pause promise has run out, so that its guest has stopped. The VM may safely be
    /// given back to the old runner during the wait: that moves the task to a later step, so the result of the step
    /// that waits here is ignored. A new leader repeats the whole wait.
    async fn await_pause(&self, old: &Runner, promise: PausePromise) {
        let leader = self.leader;
        let now = leader.now_ms();
        let until = shut_out::commit_at(&leader.observed(), leader.timing(), old, promise, now);
        while let left_ms @ 1.. = until.saturating_sub(leader.now_ms()) {
            leader.sleep(Duration::from_millis(left_ms)).await;
        }
    }

    /// Whether the old runner's storage supports fencing by ownership, but the runner is not shut out yet because its
    /// node still writes a heartbeat.
    fn is_shutting_out_deferred(&self, old: &Runner) -> Result<bool> {
        let method = self.leader.observed().fencing.method_of(old.node, self.task.vm);
        Ok(method == FencingMethod::Ownership && !self.terms()?.may_shut_out)
    }

    /// Reverts the disks to a checkpoint. The attempt writes to no disk unless it holds the locks.
    async fn revert_disks(
        &self,
        attempt: Attempt,
        checkpoint: TaskId,
        file: &StateFileRef,
        progress: &Progress,
    ) -> Result<StepEvent> {
        if let StepEvent::Busy { holder } = self.take_over(attempt).await? {
            let error = format!("the VM's locks are held ({holder})");
            return Ok(StepEvent::NotBroughtBack { error, retry: Retry::OtherNode });
        }
        self.agents.revert_disks(attempt, checkpoint, file, progress).await
    }

    /// Tells the source to release the VM, and at the same time tells the destination (`attempt`) to start the guest.
    /// That is safe because the destination waits until the source has released its locks.
    pub async fn activate(
        &self,
        attempt: Attempt,
        source: Option<&Runner>,
        file: Option<&StateFileRef>,
    ) -> Result<StepEvent> {
        // After a migration over the network there is no state file, so no second attempt could resume the guest. Keep
        // retrying the release of the source for as long as this attempt waits for the source's locks.
        let repeats = AtomicBool::new(file.is_some_and(StateFileRef::is_direct));
        let release = async {
            let Some(&Runner { node, epoch, .. }) = source else { return };
            while let Err(failure) = self.agents.release(Attempt { node, epoch }).await {
                tracing::warn!(task = self.task.id.0, ?failure, "cannot release the source VMM");
                if repeats.load(Ordering::Relaxed) {
                    self.leader.sleep(RELEASE_RETRY_DELAY).await;
                }
                if !repeats.load(Ordering::Relaxed) {
                    return;
                }
            }
        };
        let activate = async {
            let activated = self.agents.activate(attempt, file).await;
            repeats.store(false, Ordering::Relaxed);
            activated
        };
        join(activate, release).await.0
    }

    /// Abandons an attempt. The task continues whether or not the attempt's node answers: anything left there becomes a
    /// stray.
    async fn abandon(&self, attempt: Attempt) -> StepEvent {
        let end_pre_copy = async {
            if matches!(self.task.kind, TaskKind::Migrate | TaskKind::Protect) {
                self.end_pre_copy().await;
            }
        };
        let (released, ()) = join(self.agents.release(attempt), end_pre_copy).await;
        released.unwrap_or_else(|failure| {
            tracing::warn!(task = self.task.id.0, ?failure, "cannot release the abandoned attempt");
            let error =
                "the abandoned attempt's VMM was not released and remains as a stray".into();
            StepEvent::Failed { error, retry: Retry::OtherNode }
        })
    }

    /// Ends this task's pre-copy. If the source is unreachable, the pre-copy stops by itself.
    pub async fn end_pre_copy(&self) {
        let Some(source) = self.agents.vm().ok().and_then(|vm| vm.place.runner()) else { return };
        if let Err(failure) = self.agents.end_pre_copy(source).await {
            tracing::warn!(task = self.task.id.0, ?failure, "cannot cancel the pre-copy");
        }
    }

    async fn ask_guest(&self, runner: &Runner) -> Result<StepEvent> {
        let Runner { node, epoch, boot_id } = *runner;
        let has_ended =
            self.leader.observed().vm(self.task.vm, node, boot_id, epoch) == Seen::Ended;
        if !has_ended {
            self.agents.shut_down(runner).await?;
        }
        let of_parking = self.leader.state().guest_timeout_ms(self.task.vm);
        let timeout_ms = of_parking.unwrap_or(self.leader.timing().shutdown_ms);
        Ok(StepEvent::Asked { until: self.leader.now_ms() + timeout_ms })
    }

    /// Removes the state files that earlier failures left behind. It keeps the running attempt's own file, which the
    /// VMM may still be reading.
    pub async fn sweep_behind(&self, attempt: Attempt, file: Option<&StateFileRef>) {
        let below = file.map_or(attempt.epoch, |file| file.epoch);
        if below > Epoch(1) {
            self.sweep(attempt.node, Epoch(below.0 - 1)).await;
        }
    }

    /// Removes the VM's state files up to an epoch. Any file that cannot be removed now is removed at the next start or
    /// checkpoint.
    async fn sweep(&self, node: NodeId, up_to: Epoch) {
        if let Err(failure) = self.agents.remove_state(node, up_to, false).await {
            tracing::warn!(task = self.task.id.0, ?failure, "cannot remove old state files");
        }
    }

    /// Removes all state files of the VM, and the claim of a VM that is deleted.
    async fn purge(&self, node: NodeId) -> Result<StepEvent> {
        let vm = self.agents.vm()?;
        // This task may be a discard that a start task has since replaced. In that case remove nothing, because
        // `vm.epoch` may now be the new start's epoch, whose state files must stay.
        if vm.task != Some(self.task.id) {
            return Err(Failure::Unknown("another task has taken over the VM".into()));
        }
        let (up_to, is_deleted) = match self.task.kind {
            // Deleting a checkpoint removes no state files, because the VM may be running from one or be saved in one.
            TaskKind::DeleteCheckpoint => (Epoch(0), false),
            kind => (vm.epoch, kind == TaskKind::Delete),
        };
        self.agents.remove_state(node, up_to, is_deleted).await?;
        Ok(StepEvent::Purged)
    }
}
