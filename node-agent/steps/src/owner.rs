//! [`Owner`] handles the commands for one VM on a node: it admits each command, executes it, and records the result.

use bellwether_agent_core::hang::HangWatch;
use bellwether_agent_core::{
    Action, AgentCommand, Durable, Incarnation, Machine, Observation, Outcome, Phase, Saved,
    Stamped, VmmReport, observe,
};
use bellwether_types::{VmId, VmState, VmmReason};

use crate::{Code, Command, Done, Failure, Host, Status, Witnessed};

/// After this many consecutive unanswered status calls, a VMM is reported as unknown.
const SILENCE_MAX: u32 = 4;

/// Holds the agent's state for one VM, and executes that VM's commands one at a time.
///
/// The caller must also call [`Self::supervise`] at intervals, and [`exited`](Self::exited) when the VMM has exited.
/// After each of those calls it must call [`publish`](Self::publish).
pub struct Owner<H> {
    pub host: H,
    pub machine: Machine,
    pub(crate) vm: VmId,
    /// The part of the state machine that has been persisted.
    saved: Saved,
    pub(crate) report: Option<VmmReport>,
    /// The number of consecutive unanswered status calls.
    pub(crate) silence: u32,
    hang: HangWatch,
}

pub(crate) type Executed<H> = Result<Done<<H as Host>::Reply>, Failure>;

impl<H: Host> Owner<H> {
    pub fn new(host: H, vm: VmId, durable: Durable) -> Self {
        let machine = Machine::new(vm, durable.clone());
        let (saved, hang) = (Saved::new(durable), HangWatch::default());
        Self { host, machine, vm, saved, report: None, silence: 0, hang }
    }

    pub async fn execute_command(
        &mut self,
        command: &H::Command,
    ) -> Result<Done<H::Reply>, Status> {
        let order = command.stamped();
        if self.machine.current().is_some_and(|current| current.uncertain) {
            self.poll_vmm().await;
        }
        let admitted = self.machine.admit(order, self.host.admission_state());
        let action = admitted.inspect_err(|it| self.host.witness(Witnessed::Refused(it)))?;
        self.host.witness(Witnessed::Admitted(order));
        if self.saved.is_due_before(self.machine.durable(), &action)
            && let Err(status) = self.save_floor().await
        {
            // The floor could not be persisted, and the command must not run before it is. The command has had no
            // effect yet, so cancel it.
            self.cancel_admitted(order).await;
            return Err(status);
        }
        self.publish();
        let result = match action {
            Action::Answer(answer) => return Ok(Done::Answer(answer)),
            action => self.execute(action, command).await,
        };
        self.settle(order, result).await
    }

    /// Cancels an admitted command that cannot begin. If the command is a Prepare that replaces an old VMM, the old VMM
    /// is still removed, because the state machine has already forgotten it. That VMM has either exited or never run a
    /// guest.
    async fn cancel_admitted(&mut self, order: &Stamped) {
        let outcome = match order.order {
            AgentCommand::Prepare { .. } => {
                self.demolish().await.map_or_else(|it| it.outcome(), |()| Outcome::Failed)
            }
            _ => Outcome::Unknown,
        };
        self.machine.complete(order, &outcome);
    }

    /// Applies a command's result to the state machine, and persists the new state before the command is answered.
    async fn settle(
        &mut self,
        order: &Stamped,
        result: Executed<H>,
    ) -> Result<Done<H::Reply>, Status> {
        match result {
            Ok(done) => {
                if let Done::Answer(answer) = &done {
                    self.machine.complete(order, &Outcome::Done(answer.clone()));
                }
                self.note_record();
                self.save_floor().await?;
                Ok(done)
            }
            Err(failure) => {
                self.machine.complete(order, &failure.outcome());
                if let Some(given_up) = self.maybe_give_up(order, &failure).await {
                    return Err(given_up);
                }
                // A command that failed may still have taken effect, so read the VMM's status instead of guessing.
                self.poll_vmm().await;
                self.note_record();
                match self.machine.started_before(order) {
                    Some(answer) => Ok(Done::Answer(answer)),
                    None => Err(self.explain(order, failure.status)),
                }
            }
        }
    }

    /// If a seal has failed and the guest is known to be still running here, adds that fact to the error message.
    fn explain(&self, order: &Stamped, mut status: Status) -> Status {
        let active = self.machine.current().is_some_and(|current| current.phase == Phase::Active);
        if order.order == AgentCommand::Seal && active && self.silence == 0 {
            status.message.push_str("; the guest keeps running on this node, nothing is lost");
        }
        status
    }

    pub(crate) async fn save_floor(&mut self) -> Result<(), Status> {
        let durable = self.machine.durable();
        if !self.saved.is_due(durable) {
            return Ok(());
        }
        if let Err(error) = self.host.save_floor(durable).await {
            tracing::error!(vm_id = %self.vm, %error, "cannot persist the released epoch");
            let text = format!("{error}; the release is not complete, retry");
            return Err(Status::new(Code::Unavailable, text));
        }
        self.saved.note(durable);
        Ok(())
    }

    /// Asks the VMM for its status, and kills it if it hangs. The controllers then restart the VM as after a crash.
    pub async fn supervise(&mut self) {
        self.poll_vmm().await;
        // A sealed VMM is left to its task. Without a controller, nobody would restart the VM.
        let runs_guest = |it: &Incarnation| {
            it.sealed.is_none() && (it.phase == Phase::Active || it.is_unknown())
        };
        // If a disk's file was deleted or replaced, the VMM's descriptor holds the only copy of its data.
        let has_only_copy = |it: &VmmReport| it.has_reason(VmmReason::DiskFile);
        let is_suspect = self.silence > 0
            && self.machine.current().is_some_and(runs_guest)
            && !self.report.as_ref().is_some_and(has_only_copy)
            && self.host.admission_state().contact_recent;
        let cpu_ticks = if is_suspect { self.host.silent_cpu_ticks() } else { None };
        let hung_for = self.hang.observe(self.host.now(), cpu_ticks);
        if self.host.hang_limit().is_some_and(|limit| hung_for >= limit) {
            let seconds = hung_for.as_secs();
            tracing::warn!(vm_id = %self.vm, seconds, "killing a VMM that hangs");
            let why = format!("the VMM neither answered nor ran for {seconds} s, and was killed");
            self.host.kill(&VmmReason::Hung.with(why));
            self.hang = HangWatch::default();
        }
    }

    /// Asks the VMM for its status.
    pub(crate) async fn poll_vmm(&mut self) {
        if !self.host.has_vmm() {
            return;
        }
        let Some(report) = self.host.status().await else {
            self.silence = self.silence.saturating_add(1);
            return;
        };
        (self.silence, self.hang) = (0, HangWatch::default());
        self.machine.see(&report);
        self.report = Some(report);
        self.note_record();
    }

    /// Updates the VM's status that the agent reports to the controllers.
    pub fn publish(&self) {
        self.host.publish(self.observation());
    }

    fn observation(&self) -> Option<Observation> {
        let current = self.machine.current()?;
        let report = if current.is_live() { self.report.as_ref() } else { None };
        let mut observation = observe(current, report);
        if self.silence >= SILENCE_MAX && current.phase == Phase::Active {
            observation.state = VmState::Unknown;
            observation.reason = Some("the VMM does not answer".to_owned());
        }
        Some(observation)
    }

    pub(crate) fn save_record(&mut self) -> Result<(), H::SaveError> {
        let Some(current) = self.machine.current() else { return Ok(()) };
        self.host.save_record(current).inspect_err(|error| {
            tracing::error!(vm_id = %self.vm, %error, "cannot write the incarnation record");
        })
    }

    /// Saves the VMM's record for a later agent, and ignores errors. Use this only for changes that a later agent could
    /// also learn from the VMM's status.
    fn note_record(&mut self) {
        let _tried_again_after_the_next_status = self.save_record();
    }
}
