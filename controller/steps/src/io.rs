//! The I/O that the steps need.

use std::error::Error;
use std::ops::Deref;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::fencing::shut_out::Terms;
use bellwether_core::reconcile::Stray;
use bellwether_core::saga::answer::Failure;
use bellwether_core::storage::disk_move::{MoveVerb, Relocation};
use bellwether_core::tasks::task::Measures;
use bellwether_core::{Attempt, Observed, Runner, State, StepEvent, Task, Timing, Vm};
use bellwether_types::{Epoch, NodeId, PausePromise, StateFileRef, TaskId};

use crate::Progress;

pub type Result<T, E = Failure> = std::result::Result<T, E>;

/// A controller during one term of its leadership.
pub trait Leader {
    type Agents: Agents;
    /// Why a proposal has no outcome. It may still be committed.
    type ProposeError: Error;
    /// Why an agent is not known to have carried out a command about a stray.
    type StrayError: Error;

    fn term(&self) -> u64;
    fn timing(&self) -> &Timing;
    fn now_ms(&self) -> u64;
    async fn sleep(&self, duration: Duration);

    /// The replicated state. Do not hold it across an await.
    fn state(&self) -> impl Deref<Target = State>;
    /// The agents' latest reports. Do not hold them across an await.
    fn observed(&self) -> impl Deref<Target = Observed>;
    /// Updates the agents' reports, and wakes the tasks that wait for a change.
    fn note(&self, change: impl FnOnce(&mut Observed));
    /// Completes when the state or a report has changed since this call.
    fn next_change(&self) -> impl Future<Output = ()> + use<Self>;

    fn still_leads(&self) -> bool;
    /// Asks a quorum whether this controller leads.
    async fn confirm(&self) -> bool;
    async fn propose(&self, change: Change) -> Result<(), Self::ProposeError>;
    /// Waits until a task may begin its next step. A busy leader spreads the steps out.
    async fn admit_step(&self) {}
    /// Proposes the result of a step. A busy leader lets other commands go first.
    async fn propose_step(&self, change: Change) -> Result<(), Self::ProposeError> {
        self.propose(change).await
    }
    /// Runs proposals concurrently. Fails if one does.
    async fn all(
        &self,
        proposals: Vec<impl Future<Output = Result<(), Self::ProposeError>>>,
    ) -> Result<(), Self::ProposeError>;

    /// The interface for sending the commands of a task's current step.
    fn agents(&self, task: &Task) -> Self::Agents;
    async fn release_stray(&self, stray: Stray) -> Result<(), Self::StrayError>;
    async fn remove_stray_state(&self, stray: Stray) -> Result<(), Self::StrayError>;

    /// Further changes for a planning round to commit, in addition to those from `reconcile::plan`.
    fn also_planned(&self) -> Vec<Change> {
        Vec::new()
    }
    /// Called when a step has ended, so that its progress is no longer shown.
    fn forget_progress(&self, _task: TaskId) {}
    /// Called with `"before"` ahead of sending a command, and with `"after"` when its result is known but not yet
    /// committed.
    async fn failpoint(&self, _task: &Task, _order: &str, _when: &str) {}
    /// Counts a rare branch for the simulator's coverage.
    fn count(&self, _group: &'static str, _name: &'static str) {}
}

/// Commands to agents on behalf of one task; see `agent.proto`.
pub trait Agents {
    /// The rest of a pre-copy's progress stream: the messages that the source sends between becoming ready to pause and
    /// the seal.
    type Tail;

    /// The task's VM as it was when the step began.
    fn vm(&self) -> Result<&Vm>;

    /// Returns whether the agent shut an earlier runner out.
    async fn prepare(&self, attempt: Attempt, terms: Terms) -> Result<bool>;
    /// `terms` are for a standby, which was prepared while its primary still ran.
    async fn take_over(&self, attempt: Attempt, terms: Option<Terms>) -> Result<Locks>;
    /// Has a node read from the claim the last epoch whose guest shut itself down. `None` also if it cannot be read.
    async fn read_shutdown(&self, node: NodeId) -> Option<Epoch>;
    /// Runs the pre-copy and reports its progress, until the guest may be paused for the seal.
    async fn pre_copy(
        &self,
        source: &Runner,
        load_at: Option<Attempt>,
        progress: &Progress,
    ) -> Result<(Measures, Option<Self::Tail>)>;
    async fn end_pre_copy(&self, source: &Runner) -> Result<()>;
    async fn seal(&self, source: &Runner, tail: Option<Self::Tail>) -> Result<Sealed>;
    async fn load(&self, attempt: Attempt, file: &StateFileRef) -> Result<StepEvent>;
    async fn activate(&self, attempt: Attempt, file: Option<&StateFileRef>) -> Result<StepEvent>;
    async fn claim_back(
        &self,
        source: Attempt,
        sealed: Epoch,
        file: &StateFileRef,
    ) -> Result<StepEvent>;
    async fn release(&self, attempt: Attempt) -> Result<StepEvent>;
    async fn shut_down(&self, runner: &Runner) -> Result<()>;
    /// Removes state files up to an epoch, and leftover checkpoints. A purge also removes the claim.
    async fn remove_state(&self, node: NodeId, up_to: Epoch, purge: bool) -> Result<()>;
    /// Follows the copy of a disk until it is complete, or tells the runner to switch to the copy or to abort.
    async fn move_disk(
        &self,
        runner: &Runner,
        disk: &Relocation,
        verb: MoveVerb,
        progress: &Progress,
    ) -> Result<StepEvent>;

    async fn protect(&self, primary: &Runner) -> Result<()>;
    async fn plug(&self, runner: &Runner, ask: bool) -> Result<StepEvent>;
    async fn checkpoint(&self, runner: &Runner, progress: &Progress) -> Result<StepEvent>;
    /// Reverts the disks to a checkpoint. The simulator keeps this default implementation, because its checkpoints have
    /// no files.
    async fn revert_disks(
        &self,
        _attempt: Attempt,
        _checkpoint: TaskId,
        _file: &StateFileRef,
        _progress: &Progress,
    ) -> Result<StepEvent> {
        unsupported_command()
    }
}

pub(crate) fn unsupported_command<T>() -> Result<T> {
    Err(Failure::Unknown("this step has no agent command".into()))
}

/// The result of a takeover.
pub enum Locks {
    /// The attempt holds the locks. The fields are what the previous runner left in the claim: a state file that it
    /// handed over, and its pause promise.
    Held { handover: Option<StateFileRef>, predecessor: Option<PausePromise> },
    /// Another holder has the locks. `lives` is true if that holder wrote to the claim file while the takeover waited,
    /// which shows that it is alive.
    Busy { holder: String, lives: bool },
}

/// A sealed state file, and how long the parts of the seal took.
pub struct Sealed {
    pub file: StateFileRef,
    pub measures: Measures,
}
