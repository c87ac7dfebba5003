//! Decides the leader's next action for a replication. The action follows from the replicated state alone, so that a
//! new leader continues where the last one stopped.

use bellwether_types::{VmId, VmPatch};

use super::{DrChange, Replication, Role};
use crate::command::Change;
use crate::state::{Desired, Place, State, Vm};
use crate::tasks::actor::Actor;
use crate::tasks::task::{Retry, Step, StepEvent, Task, TaskKind, TaskRequest};
use crate::vm::checkpoint::Checkpoint;
use crate::vm::profile::ProfileChange;

#[derive(Clone, PartialEq, Debug)]
#[allow(clippy::large_enum_variant, reason = "a duty is short-lived")]
pub enum Duty {
    /// Do nothing until the state changes.
    Wait,
    /// Commit this command. It stops, resumes or deletes a VM, discards a VM's memory, or moves this site on to its
    /// next role in the replication.
    Commit(Change),
    /// Call `CreateReplica`, and commit `Announced`.
    Announce,
    /// Send recovery points to the replica.
    Send,
    /// Continue the switchover if this leader began it, and otherwise commit `AbortSwitchover`.
    Switch,
    /// Offer the surrendered VMs to the other site by calling `TakeOwnership`, and commit its answer with `Learn`.
    Offer,
    /// Call `DropReplica`, and commit `Remove`.
    Drop,
    /// Restore the backups into the replica's files, and commit `Seeded`.
    Seed,
    /// Run a `PromoteJob`, and commit `Promoted`.
    Promote,
    /// Commit `Install`, which creates the arriving VM at this site or updates this site's stopped copy of it.
    Install(VmId),
    /// Run a `DemoteJob`, and commit `Left`.
    Demote,
    /// Run a `RemoveReplicaJob`, and commit `Removed`.
    RemoveFiles,
}

pub fn duty(state: &State, replication: &Replication) -> Duty {
    if let Some(change) = resume(state, replication) {
        return Duty::Commit(change);
    }
    let kept = || replication.vms.keys().filter_map(|id| state.vms.get(id));
    match &replication.role {
        Role::Owner if !replication.is_announced => Duty::Announce,
        Role::Owner if replication.is_paused => Duty::Wait,
        Role::Owner => Duty::Send,
        Role::Switching { .. } => Duty::Switch,
        Role::Surrendered { .. } => Duty::Offer,
        Role::Leaving { .. } if kept().all(Vm::is_at_rest) => Duty::Demote,
        Role::Leaving { .. } => commit_first(kept().map(|vm| next_stop_command(state, vm))),
        Role::Replica if replication.seed_repository.is_empty() => Duty::Wait,
        Role::Replica => Duty::Seed,
        Role::Arriving { point: None, .. } => Duty::Promote,
        Role::Arriving { installed, .. } => {
            let id = replication.id.clone();
            let generation = replication.generation;
            match replication.vms.keys().find(|vm| !installed.contains(*vm)) {
                Some(vm) => Duty::Install(*vm),
                None => Duty::Commit(Change::Dr(DrChange::Arrived { id, generation })),
            }
        }
        Role::Disabling => Duty::Drop,
        Role::Removing { keeps_vms: true } => {
            // Wait while an aborted switchover is still saving or stopping a VM. Once the replication is removed,
            // nothing would resume that VM.
            let is_owed =
                |vm: &Vm| replication.to_resume.contains(&vm.id) && is_stopping(state, vm);
            if kept().any(is_owed) { Duty::Wait } else { Duty::RemoveFiles }
        }
        Role::Removing { .. }
            if kept()
                .all(|vm| state.outlives_replica(vm) && free_dependent(state, vm).is_none()) =>
        {
            Duty::RemoveFiles
        }
        Role::Removing { .. } => commit_first(kept().map(|vm| delete(state, vm))),
    }
}

impl Vm {
    /// Whether the VM is stopped, has no saved memory and no task, and is meant to stay stopped.
    pub(crate) fn is_at_rest(&self) -> bool {
        self.place == Place::Stopped && self.task.is_none() && self.desired == Desired::Stopped
    }
}

fn commit_first(changes: impl Iterator<Item = Option<Change>>) -> Duty {
    changes.flatten().next().map_or(Duty::Wait, Duty::Commit)
}

fn task_of<'a>(state: &'a State, vm: &Vm) -> Option<&'a Task> {
    state.tasks.get(&vm.task?)
}

fn is_stopping(state: &State, vm: &Vm) -> bool {
    task_of(state, vm).is_some_and(|task| {
        task.kind.is_save() || matches!(task.kind, TaskKind::Shutdown | TaskKind::Stop)
    })
}

fn resume(state: &State, replication: &Replication) -> Option<Change> {
    let has_no_task = |id: &VmId| state.vms.get(id).is_none_or(|vm| vm.task.is_none());
    let vm = replication.to_resume.iter().copied().find(has_no_task)?;
    Some(Change::Dr(DrChange::Resume { id: replication.id.clone(), vm }))
}

fn request(vm: &Vm, kind: TaskKind) -> TaskRequest {
    TaskRequest { vm: vm.id, kind, node: None, by: Actor::Cluster.into() }
}

/// The next command that stops a VM or discards its memory. `None` while the VM's task has to advance first.
fn next_stop_command(state: &State, vm: &Vm) -> Option<Change> {
    const STOP_REASON: &str = "the other site owns the VM";
    let begin =
        |kind| Some(Change::Begin { request: request(vm, kind), because: STOP_REASON.into() });
    let Some(task) = task_of(state, vm) else {
        return match vm.place {
            Place::Runner(_) => begin(TaskKind::Stop),
            Place::Sealed { .. } => begin(TaskKind::Discard),
            Place::Stopped if vm.desired == Desired::Running => begin(TaskKind::Stop),
            // Nothing to do. For a revoked runner, the reconciler begins a failover that obtains the fence proof.
            Place::Stopped | Place::Revoked(_) => None,
        };
    };
    let advance = |event| Some(Change::Advance { task: task.id, step_no: task.step_no, event });
    match (&vm.place, &task.step) {
        (Place::Revoked(_), _) if vm.desired == Desired::Stopped || task.gives_way() => None,
        (Place::Revoked(_), _) => begin(TaskKind::Stop),
        _ if task.is_waiting() => begin(TaskKind::Stop),
        (Place::Runner(_), _) if task.gives_way_to(TaskKind::Stop) => begin(TaskKind::Stop),
        // Do not wait for a pre-copy or a guest shutdown to finish, which can take minutes. The other site now owns the
        // VM, so the guest would run at both sites for that long.
        (Place::Runner(_), Step::PreCopy(_)) => {
            advance(StepEvent::Failed { error: STOP_REASON.into(), retry: Retry::Never })
        }
        (Place::Runner(_), Step::AskGuest | Step::AwaitGuest { .. }) => {
            advance(StepEvent::GuestEnded)
        }
        _ => None,
    }
}

/// The next command towards deleting a VM whose disks were a replica. Anything that blocks the deletion is removed
/// first.
fn delete(state: &State, vm: &Vm) -> Option<Change> {
    if !vm.is_at_rest() {
        return next_stop_command(state, vm);
    }
    // The live VM is at the other site, so no VM here may keep a start dependency on this stopped copy.
    if state.outlives_replica(vm) {
        return free_dependent(state, vm);
    }
    prepare_deletion(state, vm).or_else(|| {
        let because = "it was a replica, and its replication was disabled".into();
        Some(Change::Begin { request: request(vm, TaskKind::Delete), because })
    })
}

/// The next command that removes a start dependency on a VM.
fn free_dependent(state: &State, vm: &Vm) -> Option<Change> {
    let other = state.index.dependents(vm.id).find_map(|id| state.vms.get(&id))?;
    let mut start_after = other.rules.start_after.clone();
    start_after.retain(|id| *id != vm.id && state.vms.contains_key(id));
    let patch = VmPatch { start_after: Some(start_after), ..VmPatch::default() };
    Some(Change::SetVm { vm: other.id, patch })
}

/// The next command that removes a start dependency or a checkpoint which prevents the deletion of a VM.
pub fn prepare_deletion(state: &State, vm: &Vm) -> Option<Change> {
    if let Some(change) = free_dependent(state, vm) {
        return Some(change);
    }
    // Delete the next checkpoint. Unless the VM is stopped, keep the one that it is being reverted to, which does not
    // block the VM's deletion.
    let is_needed = |it: &&Checkpoint| it.is_coming_back && vm.place != Place::Stopped;
    if let Some(checkpoint) = vm.checkpoints.iter().find(|it| !is_needed(it)) {
        let request = request(vm, TaskKind::DeleteCheckpoint);
        return Some(Change::BeginCheckpoint { request, name: checkpoint.name.clone() });
    }
    if vm.profile.reverting.is_some() {
        return None;
    }
    let checkpoint = vm.profile.checkpoints.first()?;
    let change = ProfileChange::DeleteCheckpoint { name: checkpoint.name.clone() };
    Some(Change::Profile { vm: vm.id, change })
}
