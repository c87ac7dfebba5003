//! Moves disks to another storage (ADR 0048).
//!
//! A task moves the disks of a running VM one after the other. Each target is an incomplete volume with an empty file.
//!
//! ```text
//!   CopyDisk -- DiskCopied: the specification names the target --> SettleDisk(switch) --> next disk, or done
//!       \------ failed or cancelled -----------------------------> SettleDisk(abort) ---> failed
//! ```
//!
//! A VMM that has reported a complete copy writes neither file until it is told whether to switch or to abort. So every
//! acknowledged write is in the file that the specification names, and a failover needs no knowledge of the move.
//!
//! The [`DiskMove`] outlives a task that is interrupted. If its runner survives, the reconciler begins another task,
//! which only delivers the decision. No file is deleted until the runner has confirmed the decision, or is gone.
//!
//! A stopped VM needs no task: a node copies the disk, and [`DiskMoveChange::Copied`] commits the copy.

pub(crate) mod apply;

use std::path::Path;

use bellwether_types::capability::MOVED_CHECKPOINT;
use bellwether_types::vm::DiskSpec;
use bellwether_types::{Epoch, VmId, VmState};

use crate::access::pools::Amounts;
use crate::command::Rejection;
use crate::dr::Role;
use crate::observe::{Observed, Seen};
use crate::reconcile::has_lost_storage;
use crate::saga::{self, Action};
use crate::state::{Place, State, Vm};
use crate::tasks::task::{Step, StepEvent};
use crate::version;
use crate::vm::hardware::HardwareChange;

/// The move of a running VM's disks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DiskMove {
    /// The epoch of the runner that copies.
    pub epoch: Epoch,
    /// The remaining disks. The first is being moved, and the others wait.
    pub disks: Vec<Relocation>,
    pub keep_source: bool,
    /// The rate limit of the copy, or 0 for no limit.
    pub bytes_per_s: u64,
    /// Whether the VM's specification already refers to the new file of the first disk in `disks`.
    pub is_switched: bool,
    /// Why the disk move has failed. Once this is set, no further disk is switched to its target.
    pub failure: Option<String>,
}

/// The path of a disk, and that of the volume which is to replace it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relocation {
    pub from: String,
    pub to: String,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DiskMoveChange {
    /// Begins the task that moves the disks of a running VM.
    Begin { vm: VmId, disks: Vec<Relocation>, keep_source: bool, bytes_per_s: u64, by: String },
    /// A disk of a stopped VM has been copied. The VM had `epoch` when the copy began.
    Copied { vm: VmId, epoch: Epoch, disk: Relocation, bytes: u64, keep_source: bool },
}

/// A command to the runner about a disk move. Each is idempotent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MoveVerb {
    Copy { bytes_per_s: u64 },
    Switch,
    Abort,
}

impl DiskMoveChange {
    pub(crate) fn vm(&self) -> VmId {
        match self {
            Self::Begin { vm, .. } | Self::Copied { vm, .. } => *vm,
        }
    }
}

impl DiskMove {
    pub fn verb(&self) -> MoveVerb {
        match (self.is_switched, &self.failure) {
            (true, _) => MoveVerb::Switch,
            (false, Some(_)) => MoveVerb::Abort,
            (false, None) => MoveVerb::Copy { bytes_per_s: self.bytes_per_s },
        }
    }

    pub(crate) fn step(&self) -> Step {
        match self.verb() {
            MoveVerb::Copy { .. } => Step::CopyDisk,
            verb => Step::SettleDisk { switch: verb == MoveVerb::Switch },
        }
    }
}

/// The next action of a task in one of the steps of a disk move.
pub(crate) fn next_action(state: &State, observed: &Observed, vm: &Vm) -> Action {
    let ended = Action::Advance(StepEvent::GuestEnded);
    let Some(moving) = &vm.profile.disk_move else { return ended };
    let Some((runner, disk)) = vm.place.runner().zip(moving.disks.first()) else { return ended };
    // The runner's node was cut off, and has sealed the VM. A failover resumes it.
    if saga::reported(observed, vm, runner) == Some(VmState::Saved) {
        return Action::Advance(StepEvent::RunnerLost { node: runner.node });
    }
    // If the runner cannot reach the storage, end the task. Such a runner refuses to switch disks, so the task would
    // never finish, and a VM cannot fail over while it has a task.
    if has_lost_storage(state, runner) {
        return Action::Advance(StepEvent::TimedOut);
    }
    match saga::await_guest(observed, vm) {
        Action::Wait { .. } => {
            Action::MoveDisk { runner: runner.clone(), disk: disk.clone(), verb: moving.verb() }
        }
        _ => ended,
    }
}

/// Whether a disk move was interrupted and can be concluded: the VM's runner is alive, and still waits to be told
/// whether to switch to the copied disk. Call this only for a VM that has no task.
pub(crate) fn awaits_decision(state: &State, observed: &Observed, vm: &Vm) -> bool {
    let Some(runner) = vm.place.runner() else { return false };
    vm.profile.disk_move.is_some()
        && observed.vm(vm.id, runner.node, runner.boot_id, runner.epoch) == Seen::Alive
        && !has_lost_storage(state, runner)
}

/// Why a disk can never be moved, whatever the state of its VM, and the remedy.
pub fn why_immovable(disk: &DiskSpec) -> Option<&'static str> {
    if disk.read_only {
        Some(
            "it is read-only, and other VMs may share it; copy it, and exchange it with `bell vm disk add` and \
             `bell vm disk remove`",
        )
    } else if disk.path.starts_with("/dev") && !disk.path.starts_with("/dev/shm") {
        Some("it is a block device; migrate it on the SAN, or copy it with `bell disk import`")
    } else {
        None
    }
}

impl Vm {
    pub(crate) fn check_not_moving(&self) -> Result<(), Rejection> {
        match self.profile.disk_move {
            None => Ok(()),
            Some(_) => Err(Rejection::conflict(format!(
                "a disk of VM {} is being moved; wait for that, or cancel it (see `bell task list`)",
                self.spec.name
            ))),
        }
    }
}

impl State {
    /// Puts the new path of a disk into the VM, its checkpoints and its replication.
    pub(crate) fn relocate_disk(&mut self, vm: &mut Vm, Relocation { from, to }: &Relocation) {
        let mut specs = vec![&mut vm.spec];
        for taken in vm.checkpoints.iter_mut().filter_map(|it| it.taken.as_mut()) {
            if taken.spec.disks.iter().any(|it| it.path == Path::new(from)) {
                taken.needs.insert(MOVED_CHECKPOINT.into());
                specs.push(&mut taken.spec);
            }
        }
        let replication = self.index.replication_of(vm.id);
        let replication = replication.and_then(|id| self.dr.replications.get_mut(id));
        let member = replication.and_then(|it| it.vms.get_mut(&vm.id));
        let first_disks = member.into_iter().flat_map(|it| &mut it.first_disks);
        let disks = specs.into_iter().flat_map(|spec| &mut spec.disks).chain(first_disks);
        for disk in disks {
            if disk.path == Path::new(from) {
                disk.path = to.into();
            }
        }
        for checkpoint in &mut vm.profile.checkpoints {
            let copy = checkpoint.copies.remove(from);
            checkpoint.copies.extend(copy.map(|copy| (to.clone(), copy)));
        }
    }

    /// Whether a disk move needs this file, as its source or its target.
    pub fn is_being_moved(&self, path: &str) -> bool {
        let vms = self.index.moving_disks().filter_map(|id| self.vms.get(&id));
        let mut disks = vms.filter_map(|vm| vm.profile.disk_move.as_ref()).flat_map(|it| &it.disks);
        disks.any(|disk| disk.from == path || disk.to == path)
    }

    /// Checks that a move of these disks of a VM can begin.
    pub fn check_disk_move(
        &self,
        vm: &Vm,
        paths: &[&str],
        keep_source: bool,
    ) -> Result<(), Rejection> {
        if let Some(task) = self.blocking_task(vm) {
            return Err(self.busy(&vm.spec.name, task));
        }
        vm.check_not_moving()?;
        self.check_disks_can_change(vm)?;
        let name = &vm.spec.name;
        for path in paths {
            let Some(disk) = vm.spec.disks.iter().find(|it| it.path == Path::new(path)) else {
                return Err(Rejection::not_found(format!(
                    "VM {name} has no disk {path}; `bell vm show {name}` shows its disks"
                )));
            };
            if let Some(why) = why_immovable(disk) {
                return Err(Rejection::conflict(format!("cannot move disk {path}: {why}")));
            }
        }
        let mut kept_bytes: u64 = 0;
        if keep_source {
            for volume in paths.iter().filter_map(|path| self.volume_at(Path::new(path))) {
                kept_bytes = kept_bytes.saturating_add(volume.bytes);
            }
        }
        self.check_quota(&vm.profile.pool, Amounts::disk(kept_bytes))
    }

    /// Rejects a disk move if something that the move cannot update, such as the VM's saved memory, refers to the
    /// current paths of the VM's disks.
    pub(crate) fn check_disks_can_change(&self, vm: &Vm) -> Result<(), Rejection> {
        vm.check_not_restoring("move a disk of")?;
        let records_follow = self.version >= version::BY_ID;
        if records_follow {
            self.check_owned(vm.id, "move a disk of")?;
            vm.check_not_reverting()?;
        }
        let name = &vm.spec.name;
        let replication = self.replication_of(vm.id);
        let is_of_disk = |it: &HardwareChange| {
            matches!(it, HardwareChange::SetDisk(_) | HardwareChange::RemoveDisk(_))
        };
        let why = if !records_follow && let Some(replication) = replication {
            format!("it is replicated; first run `bell replication disable {}`", replication.name)
        } else if replication.is_some_and(|it| matches!(it.role, Role::Switching { .. })) {
            "its switchover is under way; wait for that".to_owned()
        } else if !records_follow && let Some(checkpoint) = vm.checkpoint_names().next() {
            format!(
                "its checkpoints refer to the present files; first run `bell vm checkpoint delete {name} \
                 {checkpoint}`"
            )
        } else if matches!(vm.place, Place::Sealed { .. }) {
            format!(
                "its saved memory refers to the present files; first run `bell vm restore {name}` or \
                 `bell vm discard {name}`"
            )
        } else if matches!(vm.place, Place::Revoked(_)) {
            "its node was lost; wait for its failover".to_owned()
        } else if vm.has_to_plug() || vm.changes.iter().any(is_of_disk) {
            format!(
                "it has pending changes of its devices; cancel them, or apply them with `bell vm shutdown {name}`"
            )
        } else {
            return Ok(());
        };
        Err(Rejection::conflict(format!("cannot move a disk of VM {name}: {why}")))
    }
}
