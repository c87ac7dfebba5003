//! Decides from a task's step whether it can be cancelled.
//!
//! ```text
//!   migration:   Choose --> failed      Prepare, PreCopy --> Abandon --> failed      from Seal on: refused
//!   save:        PreCopy --> Cancel --> failed                                       from Seal on: refused
//!   checkpoint:  PreCopy, Checkpoint --> Cancel --> failed
//! ```
//!
//! No leader sends a seal before the step `Seal` is committed, so in an earlier step the guest is certain to run. In
//! `Seal` the command may be in flight, even while the source still copies its last rounds. A cancellation raises
//! `step_no`, so the result of the interrupted step is ignored. The clean-up is a step, which a new leader repeats.

pub(crate) mod apply;

use bellwether_types::TaskId;

use super::task::{Step, Task, TaskKind, Then};
use crate::state::{Desired, Place, State, Vm};
use crate::tasks::actor::Actor;

/// How long automatic migrations skip a VM after an operator has cancelled its migration. It must not exceed the
/// longest backoff: a retry time further ahead is taken to come from an earlier leader whose clock was ahead.
pub(crate) const MIGRATION_PAUSE_MS: u64 = crate::saga::transition::BACKOFF_MS_MAX;

/// The error with which a cancelled task ends. Clients recognise it by its first two words.
pub fn cancelled_by(who: &str) -> String {
    format!("{}{who}", crate::legacy::CANCELLED_BY)
}

/// How a task is cancelled.
pub(crate) enum Undo {
    /// Nothing is in progress on any node, so the task ends at once.
    End,
    /// The task is already cleaning up.
    Nothing,
    /// The task cleans up in this step, and then fails with the step's error.
    Through(Step),
}

/// Why a task is not cancelled, and what to do instead. A field `vm` holds the VM's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CannotCancel {
    #[error(
        "VM {vm} may already be paused for its switch to another node; let the migration finish, and then migrate \
         the VM back"
    )]
    Migrating { vm: String },
    #[error(
        "the guest of VM {vm} may already be stopped; let the save finish, and then run `bell vm restore {vm}`"
    )]
    Saving { vm: String },
    #[error(
        "the old runner of VM {vm} must be proven gone; to keep the VM from being restarted, run `bell vm stop {vm}`"
    )]
    FailingOver { vm: String },
    #[error("VM {vm} is waiting for a node; to withdraw the request, run `bell vm stop {vm}`")]
    WaitingForNode { vm: String },
    #[error(
        "VM {vm} may already be running; let the task finish, and then run `bell vm stop {vm}`"
    )]
    Starting { vm: String },
    #[error("VM {vm} may already be off; let the task finish, and then run `bell vm start {vm}`")]
    Stopping { vm: String },
    #[error(
        "the guest of VM {vm} may already be shutting down; once it is off, run `bell vm start {vm}`"
    )]
    ShuttingDown { vm: String },
    #[error(
        "the guest of VM {vm} may already see the change; let the task finish, and then undo it with `bell vm set \
         {vm}`"
    )]
    Plugging { vm: String },
    #[error("the cluster would begin it again; run `bell vm unprotect {vm}`")]
    Protecting { vm: String },
    #[error(
        "the {} may already have removed files, and cannot be undone; to get the data back, restore a backup",
        kind.noun()
    )]
    Removing { kind: TaskKind },
    #[error("that is not safe in the step `{step}`; let the task finish")]
    UnsafeStep { step: &'static str },
}

/// Decides how to cancel a running task, or returns why that is refused and what to do instead. `error` is the error
/// with which the task will end. Each kind of task has its rule here.
pub(crate) fn undo(task: &Task, vm: &Vm, error: String) -> Result<Undo, CannotCancel> {
    match (task.kind, &task.step, &vm.place) {
        (TaskKind::Migrate, Step::Choose, Place::Runner(_)) => Ok(Undo::End),
        (TaskKind::Migrate, Step::Prepare(to) | Step::PreCopy(Some(to)), Place::Runner(_)) => {
            Ok(Undo::Through(Step::Abandon { attempt: *to, error, then: Then::Fail }))
        }
        (TaskKind::Migrate, Step::Abandon { .. }, Place::Runner(_)) | (_, Step::Cancel(_), _) => {
            Ok(Undo::Nothing)
        }
        (_, Step::PreCopy(None) | Step::Checkpoint, _) => Ok(Undo::Through(Step::Cancel(error))),
        _ => Err(why_not(task, vm)),
    }
}

/// Whether the shutdown of the cluster or of a host may cancel this task instead of waiting for it.
pub(crate) fn yields_to_shutdown(task: &Task, vm: &Vm) -> bool {
    match task.kind {
        TaskKind::Migrate | TaskKind::Checkpoint => can_interrupt(task, vm),
        TaskKind::MoveDisk => task.step == Step::CopyDisk,
        _ => false,
    }
}

/// Whether a task can be cancelled, and is not cleaning up already.
pub(crate) fn can_interrupt(task: &Task, vm: &Vm) -> bool {
    undo(task, vm, String::new()).is_ok_and(|it| !matches!(it, Undo::Nothing))
}

fn why_not(task: &Task, vm: &Vm) -> CannotCancel {
    let ends_with_stop = task.kind == TaskKind::Migrate && vm.desired == Desired::Stopped;
    let kind = if ends_with_stop { TaskKind::Stop } else { task.kind };
    let vm = vm.spec.name.clone();
    match kind {
        TaskKind::Migrate => CannotCancel::Migrating { vm },
        kind if kind.is_save() => CannotCancel::Saving { vm },
        TaskKind::Failover => CannotCancel::FailingOver { vm },
        TaskKind::Start | TaskKind::Restore if task.is_waiting() => {
            CannotCancel::WaitingForNode { vm }
        }
        TaskKind::Start | TaskKind::Restore => CannotCancel::Starting { vm },
        TaskKind::Stop | TaskKind::Settle => CannotCancel::Stopping { vm },
        TaskKind::Shutdown => CannotCancel::ShuttingDown { vm },
        TaskKind::Plug => CannotCancel::Plugging { vm },
        TaskKind::Protect => CannotCancel::Protecting { vm },
        kind if kind.only_removes() => CannotCancel::Removing { kind },
        _ => CannotCancel::UnsafeStep { step: task.step.name() },
    }
}

impl State {
    /// A note for the operator who has cancelled this task; empty if there is nothing to say.
    pub fn cancel_note(&self, id: TaskId) -> String {
        let migration = self.tasks.get(&id).filter(|task| task.kind == TaskKind::Migrate);
        let Some(task) = migration.filter(|task| task.by == Actor::Cluster) else {
            return String::new();
        };
        let (vm, seconds) = (&task.vm_name, MIGRATION_PAUSE_MS / 1_000);
        let pause = format!("the cluster does not migrate VM {vm} again for {seconds} s");
        match task.source.and_then(|id| self.nodes.get(&id)).filter(|node| node.cordoned) {
            Some(node) => {
                format!("{pause}; to end the drain, run `bell node resume {}`", node.name)
            }
            None => pause,
        }
    }
}
