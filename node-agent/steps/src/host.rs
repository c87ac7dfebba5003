//! The I/O that is needed by a VM's `Owner`, the part of the agent that executes the commands for that VM.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_core::{
    ActivateTimings, AdmissionState, Answer, Durable, Incarnation, Observation, Refusal,
    SealedState, Stamped, VmmReport,
};
use bellwether_types::{Arbiter, Epoch, StateFileRef};

use crate::{Failure, VmmError};

/// A command with its arguments.
pub trait Command {
    fn stamped(&self) -> &Stamped;
    /// How long a takeover or a start may wait for the locks.
    fn lock_wait(&self) -> Duration;
    /// The state file to load or to claim back.
    fn state_file(&self) -> Option<&StateFileRef>;
}

/// The result of a command.
pub enum Done<R> {
    /// A result that may change the VM's phase, and is returned again if the command is repeated.
    Answer(Answer),
    /// A result that is only passed on to the caller.
    Other(R),
}

/// Calls to the VMM that have no arguments and no result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verb {
    EndPreCopy,
    HandOver,
    Pause,
    Resume,
    Shutdown,
}

/// Events that the simulator uses to check invariants and to count coverage.
pub enum Witnessed<'a> {
    Refused(&'a Refusal),
    Admitted(&'a Stamped),
    /// The VMM is about to be killed and replaced by another one.
    Replacing,
    GivingUp,
}

/// One VM's resources on a node: its VMM process, its files and its lease page.
///
/// A call to the VMM times out after `at_most`, and is cancelled if a release of its command's epoch arrives.
pub trait Host {
    /// Why the floor or the VMM's record could not be written.
    type SaveError: std::error::Error;
    type Command: Command;
    type Reply;

    fn admission_state(&self) -> AdmissionState;
    /// Sets the observation of the VM that is reported to the controllers.
    fn publish(&self, observation: Option<Observation>);
    /// A monotonic clock.
    fn now(&self) -> Duration;
    /// The timeout on this node for an operation that normally takes at most `usual`.
    fn allow(&self, usual: Duration) -> Duration;
    fn witness(&self, _event: Witnessed<'_>) {}

    /// Makes the released epochs durable.
    async fn save_floor(&self, durable: &Durable) -> Result<(), Self::SaveError>;
    /// Writes the VMM's record for a later agent, if it has changed.
    fn save_record(&mut self, current: &Incarnation) -> Result<(), Self::SaveError>;
    /// The state file from which the guest is restored. [`Self::save_record`] stores this path in the VMM's record.
    fn loaded_file(&self) -> Option<&Path>;
    fn set_loaded_file(&mut self, path: &Path);

    /// Writes the epoch into the lease page.
    fn show_epoch(&self, epoch: Epoch);
    /// Waits until the leader grants a lease for `epoch`. Only the reply to a renewal that is sent after this call
    /// counts.
    async fn await_grant(&self, epoch: Epoch, at_most: Duration) -> bool;

    /// Checks that the command's storage is mounted. A failure is definite: the command has had no effect.
    async fn check_storage(&self, command: &Self::Command) -> Result<(), Failure>;
    /// Removes the state file of a guest that was claimed back. Errors are ignored.
    async fn remove_claimed(&self, file: &StateFileRef);
    async fn remove_state(
        &self,
        command: &Self::Command,
        in_use: Vec<PathBuf>,
    ) -> Result<Self::Reply, Failure>;

    /// Whether a VMM's directory exists for this VM, whether or not the process is running.
    fn has_vmm(&self) -> bool;
    fn has_process(&self) -> bool;
    /// Creates the VMM's directory, starts the VMM, and has it create the VM.
    async fn create(&mut self, command: &Self::Command, arbiter: Arbiter) -> Result<(), Failure>;
    /// Asks the VMM to stop. Returns false if there is no connection.
    async fn stop(&self, at_most: Duration) -> bool;
    /// Waits up to `at_most` for the process to exit, and returns whether it did.
    async fn ends_within(&self, at_most: Duration) -> bool;
    /// Waits up to `grace` for the process to exit, then kills it. Returns when it is gone.
    async fn reap(&self, grace: Duration) -> Result<(), Failure>;
    /// How long a VMM may hang before it is killed; `None` if it is never killed.
    fn hang_limit(&self) -> Option<Duration>;
    /// The CPU time of a VMM that does not answer. `None` if it must not be killed for that now, for example because
    /// its storage is stalled, or because failover is suspended.
    fn silent_cpu_ticks(&self) -> Option<u64>;
    /// Sends SIGKILL, and records `reason` as the exit reason.
    fn kill(&self, reason: &str);
    /// Forgets a process that has exited, and returns its exit reason.
    fn forget_process(&mut self) -> String;
    /// Removes the VMM's directory and lease page.
    fn clean_up(&mut self);

    /// Queries the VMM's status. Returns `None` if the VMM does not answer.
    async fn status(&mut self) -> Option<VmmReport>;
    async fn lock(
        &self,
        command: &Self::Command,
        at_most: Duration,
    ) -> Result<Done<Self::Reply>, Failure>;
    /// Returns the duration of the load in microseconds.
    async fn load(
        &self,
        order: &Stamped,
        file: &StateFileRef,
        at_most: Duration,
    ) -> Result<u64, VmmError>;
    async fn start(
        &self,
        command: &Self::Command,
        consume_state_file: bool,
        at_most: Duration,
    ) -> Result<ActivateTimings, VmmError>;
    async fn save(
        &self,
        command: &Self::Command,
        at_most: Duration,
    ) -> Result<SealedState, Failure>;
    async fn ask(&self, order: &Stamped, verb: Verb, at_most: Duration) -> Result<(), VmmError>;
    /// Executes an admitted command that changes no phase, such as a pre-copy, a console or a hotplug.
    async fn pass_on(&self, command: &Self::Command) -> Result<Done<Self::Reply>, Failure>;
}
