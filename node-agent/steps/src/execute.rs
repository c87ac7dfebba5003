//! Executes an admitted action.

use std::path::PathBuf;
use std::time::Duration;

use bellwether_agent_core::{Action, ActivateTimings, Answer, Phase, Stamped, VmmState};
use bellwether_types::{Arbiter, Epoch};

use crate::owner::Executed;
use crate::{Code, Command, Done, Failure, Host, Owner, Status, Verb, VmmError};

/// The timeout for taking the locks, in addition to the wait for their holder.
const LOCK_MAX: Duration = Duration::from_secs(10);
/// The timeout for loading a state file. It is practically unlimited: without userfaultfd a load reads all memory, and
/// a retry is impossible while that load runs. Instead, the leader decides when to give up, and sends a release, which
/// cancels the wait.
const LOAD_MAX: Duration = Duration::from_secs(24 * 3600);
/// The timeout for starting the guest, counted from when the locks are held until the guest's first instruction.
const START_MAX: Duration = Duration::from_secs(30);
/// The timeout for a save, which may write all memory of a large guest to slow storage.
const SAVE_MAX: Duration = Duration::from_secs(1800);
/// The timeout for two operations: a handover, which writes the claim, and the end of a pre-copy, which waits up to ten
/// seconds for writes in flight.
const WRITE_MAX: Duration = Duration::from_secs(15);
/// The timeout for pause, resume and shutdown, which only signal the vCPUs.
const SHORT_MAX: Duration = Duration::from_secs(10);
/// The timeout from the close of a VMM's connection to the exit of its process.
const EXIT_MAX: Duration = Duration::from_secs(2);
/// How long a start under the lease arbiter waits for the leader to grant a lease for the start's epoch.
const GRANT_MAX: Duration = Duration::from_secs(3);

impl<H: Host> Owner<H> {
    pub(crate) async fn execute(&mut self, action: Action, command: &H::Command) -> Executed<H> {
        let (order, file) = (command.stamped(), command.state_file());
        if let (Action::Load, Some(file)) = (&action, file) {
            self.host.set_loaded_file(&file.path);
        }
        // Persist before send: a later agent must know that the guest may have run, and which file
        // may be loaded.
        if let Err(error) = self.save_record()
            && action.needs_record()
        {
            let text = format!("{error}; nothing was sent to the VMM, retry");
            return Err(Failure::failed(Code::Unavailable, text));
        }
        let answer = match action {
            Action::Answer(answer) => answer,
            Action::Prepare { .. } => self.prepare(command).await?,
            Action::Release => Answer::Released { reason: self.release().await? },
            Action::GiveUp(why) => return Err(self.give_up(order, why).await),
            Action::Lock => {
                let at_most = self.host.allow(LOCK_MAX).saturating_add(command.lock_wait());
                return self.host.lock(command, at_most).await;
            }
            Action::Load => {
                let file =
                    file.ok_or_else(|| Failure::internal("the load command has no state file"))?;
                Answer::Loaded { load_us: self.host.load(order, file, LOAD_MAX).await? }
            }
            Action::Start => {
                let loaded = self.machine.current().is_some_and(|it| it.loaded.is_some());
                Answer::Activated(self.start(command, loaded).await?)
            }
            Action::ClaimBack => self.claim_back(command).await?,
            Action::Save => {
                self.host.check_storage(command).await?;
                Answer::Sealed(self.host.save(command, SAVE_MAX).await?)
            }
            Action::HandOver => self.hand_over(order).await?,
            Action::EndPreCopy => self.end_pre_copy(order).await?,
            Action::Pause => self.reach(order, Verb::Pause, VmmState::Paused).await?,
            Action::Resume => self.reach(order, Verb::Resume, VmmState::Running).await?,
            Action::Shutdown => self.shut_down(order).await?,
            Action::PreCopy => {
                self.host.check_storage(command).await?;
                return self.host.pass_on(command).await;
            }
            Action::Connect => return self.host.pass_on(command).await,
            Action::Adjust => {
                let done = self.host.pass_on(command).await?;
                // Refresh the status, because the change may have cleared a warning.
                self.poll_vmm().await;
                return Ok(done);
            }
            Action::RemoveState => {
                return self.host.remove_state(command, self.files_in_use()).await.map(Done::Other);
            }
        };
        Ok(Done::Answer(answer))
    }

    async fn start(
        &self,
        command: &H::Command,
        consume_state_file: bool,
    ) -> Result<ActivateTimings, Failure> {
        self.show_page(command.stamped().epoch).await?;
        let at_most = self.host.allow(START_MAX).saturating_add(command.lock_wait());
        match self.host.start(command, consume_state_file, at_most).await {
            // Do not pass on the VMM's ABORTED. The leader takes that code to mean that the guest never ran. Only
            // `give_up` may return it, because only there has the agent proven that.
            Err(VmmError::Refused(Status { code: Code::Aborted, message })) => {
                Err(Failure::failed(Code::FailedPrecondition, message))
            }
            started => Ok(started?),
        }
    }

    /// Ensures that the lease page has the epoch before the start, because the VMM reads the page before it runs the
    /// guest.
    async fn show_page(&self, epoch: Epoch) -> Result<(), Failure> {
        if self.machine.current().is_some_and(|current| current.arbiter == Arbiter::Storage) {
            self.host.show_epoch(epoch);
            return Ok(());
        }
        // Wait for a new renewal, even if the node has a valid lease, because the guest may run only once the leader
        // has granted this very epoch. The renewal must also be sent after `may_have_run` was recorded. From that
        // moment the fencer refuses to disarm the watchdog, so a watchdog that the renewal reports as armed stays
        // armed.
        let wait = self.host.allow(GRANT_MAX);
        if self.host.await_grant(epoch, wait).await {
            return Ok(());
        }
        let text = format!(
            "VM {} under epoch {epoch}: no controller has granted it to this node within {} ms; retry \
             after the node has renewed its lease",
            self.vm,
            wait.as_millis()
        );
        Err(Failure::failed(Code::Unavailable, text))
    }

    async fn claim_back(&self, command: &H::Command) -> Result<Answer, Failure> {
        let timings = self.start(command, true).await?;
        // The guest has resumed, so the file must never be restored. The replicated state already forbids that, so a
        // file that cannot be removed only wastes space.
        if let Some(file) = command.state_file().filter(|file| !file.is_direct()) {
            self.host.remove_claimed(file).await;
        }
        Ok(Answer::ClaimedBack(timings))
    }

    /// Records the handover in the claim and stops the VMM, which releases its locks. The sealed file is still
    /// reported afterwards.
    async fn hand_over(&mut self, order: &Stamped) -> Result<Answer, Failure> {
        let sealed = self.machine.current().and_then(|current| current.sealed.as_ref());
        // If the sealed state was sent over the network, it has no file yet. The VMM then writes one before it hands
        // the VM over, and that file becomes the sealed state. Writing it takes as long as a save, so allow that much
        // time.
        let is_direct = sealed.is_some_and(|sealed| sealed.file.is_direct());
        self.host.ask(order, Verb::HandOver, if is_direct { SAVE_MAX } else { WRITE_MAX }).await?;
        if is_direct {
            self.poll_vmm().await;
        }
        let reason = self.end_process().await?;
        self.machine.ended(&reason);
        Ok(Answer::Done)
    }

    async fn end_pre_copy(&self, order: &Stamped) -> Result<Answer, Failure> {
        match self.host.ask(order, Verb::EndPreCopy, WRITE_MAX).await {
            // A VMM that does not support pre-copy has none to end.
            Ok(()) | Err(VmmError::Refused(Status { code: Code::Unimplemented, .. })) => {
                Ok(Answer::Done)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Brings the VMM to the state `goal`. If the VMM is already in that state it refuses the call, but the agent
    /// reports success.
    async fn reach(
        &mut self,
        order: &Stamped,
        verb: Verb,
        goal: VmmState,
    ) -> Result<Answer, Failure> {
        let result = match self.host.ask(order, verb, self.host.allow(SHORT_MAX)).await {
            Err(error @ VmmError::Unreachable(_)) => return Err(error.into()),
            result => result,
        };
        self.poll_vmm().await;
        match result {
            Err(error) if self.report.as_ref().is_none_or(|it| it.state != goal) => {
                Err(error.into())
            }
            _ => Ok(Answer::Done),
        }
    }

    async fn shut_down(&self, order: &Stamped) -> Result<Answer, Failure> {
        match self.host.ask(order, Verb::Shutdown, self.host.allow(SHORT_MAX)).await {
            // The guest may shut down so quickly that the VMM exits before it replies.
            Err(VmmError::Lost(_)) if self.host.ends_within(EXIT_MAX).await => {}
            other => other?,
        }
        Ok(Answer::Done)
    }

    /// State files that a VMM on this node may still read or write.
    fn files_in_use(&self) -> Vec<PathBuf> {
        let Some(current) = self.machine.current().filter(|current| current.is_live()) else {
            return Vec::new();
        };
        let sealed = current.sealed.as_ref().map(|sealed| sealed.file.path.clone());
        let loaded_all = self.report.as_ref().is_some_and(|report| {
            current.phase == Phase::Active
                && report.memory_loaded_bytes == report.memory_total_bytes
        });
        let loaded = if loaded_all { None } else { self.host.loaded_file() };
        sealed.into_iter().chain(loaded.map(PathBuf::from)).collect()
    }
}
