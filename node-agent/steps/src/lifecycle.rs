//! The lifecycle of a VMM process: prepare, release, exit and adoption.

use std::time::Duration;

use bellwether_agent_core::{AgentCommand, Answer, Incarnation, Outcome, Stamped};
use bellwether_types::Arbiter;

use crate::{Code, Failure, Host, Owner, Status, Witnessed};

/// The time that a VMM gets to drain its I/O and exit by itself.
const STOP_GRACE: Duration = Duration::from_secs(2);

impl<H: Host> Owner<H> {
    /// Creates the VMM. On any failure the process is killed, so that the outcome is known.
    pub(crate) async fn prepare(&mut self, command: &H::Command) -> Result<Answer, Failure> {
        let begun = self.host.now();
        self.demolish().await?;
        self.host.check_storage(command).await?;
        let arbiter = self.machine.current().map_or(Arbiter::Storage, |current| current.arbiter);
        if let Err(failure) = self.host.create(command, arbiter).await {
            // If the kill fails too, the process still exists, and the outcome is unknown.
            self.demolish().await?;
            return Err(Failure::definite(failure.status));
        }
        let took = self.host.now().saturating_sub(begun);
        Ok(Answer::Prepared { prepare_us: u64::try_from(took.as_micros()).unwrap_or(u64::MAX) })
    }

    /// Removes what is left of a VMM that never ran a guest or has ended.
    pub(crate) async fn demolish(&mut self) -> Result<(), Failure> {
        if self.host.has_vmm() {
            self.host.witness(Witnessed::Replacing);
            self.host.reap(Duration::ZERO).await?;
            self.clean_up();
        }
        Ok(())
    }

    /// Stops the VMM and removes its directory. Returns its exit reason.
    pub(crate) async fn release(&mut self) -> Result<String, Failure> {
        let reason = self.end_process().await?;
        if self.host.has_vmm() {
            self.clean_up();
        }
        Ok(reason)
    }

    /// Stops the VMM, kills it if it does not stop, and reaps it. Returns its exit reason.
    pub(crate) async fn end_process(&mut self) -> Result<String, Failure> {
        if !self.host.has_vmm() {
            return Ok("none".to_owned());
        }
        let stop_grace = self.host.allow(STOP_GRACE);
        let deadline = self.host.now() + stop_grace;
        // Without a connection the VMM cannot be asked to stop, so it is killed at once.
        let grace = if self.host.stop(stop_grace).await {
            deadline.saturating_sub(self.host.now())
        } else {
            Duration::ZERO
        };
        self.host.reap(grace).await?;
        Ok(self.host.forget_process())
    }

    /// After a failed start: if the guest provably has not run, ensures that it never will, so that the controller
    /// can start it elsewhere at once. Returns `None` if that is not proven.
    pub(crate) async fn maybe_give_up(
        &mut self,
        order: &Stamped,
        failure: &Failure,
    ) -> Option<Status> {
        let starts =
            matches!(order.order, AgentCommand::Activate { .. } | AgentCommand::ClaimBack { .. });
        // Keep the VMM if a retry of the start may succeed.
        let passes = failure.unknown || failure.status.code == Code::Unavailable;
        if !starts || passes || !self.machine.give_up(order) {
            return None;
        }
        Some(self.give_up(order, &failure.status.message).await.status)
    }

    /// Releases a VMM whose guest never ran. Returns the command's failure.
    pub(crate) async fn give_up(&mut self, order: &Stamped, why: &str) -> Failure {
        self.host.witness(Witnessed::GivingUp);
        if let Err(failure) = self.release_unstarted(order).await {
            return failure;
        }
        let epoch = order.epoch;
        let text = format!(
            "{why}; the guest has not run under epoch {epoch} and will not; its VMM is released"
        );
        Failure::failed(Code::Aborted, text)
    }

    async fn release_unstarted(&mut self, order: &Stamped) -> Result<(), Failure> {
        let unknown = |status| Failure { status, unknown: true };
        self.save_floor().await.map_err(unknown)?;
        self.release().await?;
        self.machine.complete(order, &Outcome::Done(Answer::GivenUp));
        self.save_floor().await.map_err(unknown)
    }

    fn clean_up(&mut self) {
        self.host.clean_up();
        self.report = None;
        self.silence = 0;
    }

    /// Handles a process that has exited by itself.
    pub async fn exited(&mut self) {
        let reason = self.host.forget_process();
        tracing::warn!(vm_id = %self.vm, reason, "the VMM exited");
        // If a release timed out earlier, this exit completes it. But if the floor cannot be persisted, the VMM is only
        // recorded as ended, and the leader must send the release again.
        if self.machine.is_releasing() && self.save_floor().await.is_ok() {
            self.clean_up();
            self.complete_release(&reason).await;
        } else {
            self.machine.ended(&reason)
        }
    }

    /// Adopts the VMM that an earlier agent left. The [`Host`] must already hold that VMM's process and directory. Call
    /// this before serving any command.
    pub async fn adopt(&mut self, found: Incarnation) {
        if !self.machine.adopt(found) {
            // The earlier agent died during a release: the floor shows that this VMM must be stopped.
            match self.release().await {
                Ok(reason) => self.complete_release(&reason).await,
                Err(Failure { status, .. }) => {
                    let reason = status.message;
                    tracing::error!(vm_id = %self.vm, reason, "cannot stop a released VMM");
                }
            }
        } else if self.host.has_process() {
            self.poll_vmm().await;
        }
        // Publish the VM's state before the node registers. The leader would take a registration without this VM to
        // mean that the VM is gone.
        self.publish();
    }

    /// Records that a release is complete. The process is gone and the floor is already durable, so a failure to
    /// persist the exit reason is harmless.
    async fn complete_release(&mut self, reason: &str) {
        self.machine.finish_release(reason);
        let _logged_there = self.save_floor().await;
    }
}
