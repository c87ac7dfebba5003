//! The commands and transitions of disk moves. See [`crate::storage::disk_move`].

use std::path::Path;

use bellwether_types::encryption::is_encrypted;
use bellwether_types::size::describe;
use bellwether_types::{TaskId, VmId};

use super::{DiskMove, DiskMoveChange, Relocation};
use crate::access::pools::Amounts;
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::saga::transition::Next;
use crate::state::{Level, Place, State, Vm};
use crate::storage::catalog::apply::check_size;
use crate::storage::catalog::{CopiedAt, VolumeKind, VolumeState};
use crate::tasks::actor::Actor;
use crate::tasks::cancel::apply::{FAILING, already, refused};
use crate::tasks::task::{Retry, Step, StepEvent, Task, TaskKind, TaskRequest};
use crate::vm::profile::apply::no_vm;

impl State {
    pub(crate) fn change_disk_move(&mut self, at: u64, change: DiskMoveChange) -> Applied {
        let id = change.vm();
        let mut vm = self.vms.get(&id).cloned().ok_or_else(|| no_vm(id))?;
        match change {
            DiskMoveChange::Begin { disks, keep_source, bytes_per_s, by, .. } => {
                let sources = Vec::from_iter(disks.iter().map(|disk| disk.from.as_str()));
                self.check_disk_move(&vm, &sources, keep_source)?;
                disks.iter().try_for_each(|disk| self.check_move_target(disk))?;
                let stopped = || format!("VM {} has stopped; repeat the command", vm.spec.name);
                let runner = vm.place.runner().ok_or_else(|| Rejection::conflict(stopped()))?;
                if disks.is_empty() {
                    return Ok(Outcome::Unchanged);
                }
                let moving = DiskMove {
                    epoch: runner.epoch,
                    disks,
                    keep_source,
                    bytes_per_s,
                    is_switched: false,
                    failure: None,
                };
                self.set_disk_move(id, Some(moving));
                let request = TaskRequest { vm: id, kind: TaskKind::MoveDisk, node: None, by };
                self.begin_task(at, request, None).inspect_err(|_| self.set_disk_move(id, None))
            }
            DiskMoveChange::Copied { epoch, disk, bytes, keep_source, .. } => {
                self.check_unchanged(CopiedAt { vm: id, epoch })?;
                self.check_stopped(&vm)?;
                self.check_disk_move(&vm, &[disk.from.as_str()], keep_source)?;
                self.switch_disk(&mut vm, &disk, bytes, keep_source)?;
                // Raise the epoch, so that `check_unchanged` refuses any other copy of the old disk that is still in
                // progress.
                vm.next_epoch();
                let text = self.release_source(&vm.spec.name, &disk, keep_source);
                self.vms.insert(id, vm);
                self.event(at, Level::Info, EventSubject::vm(id), text);
                Ok(Outcome::Done)
            }
        }
    }

    fn set_disk_move(&mut self, id: VmId, moving: Option<DiskMove>) {
        self.vms.entry(id).and_modify(|vm| vm.profile.disk_move = moving);
    }

    fn check_move_target(&self, disk: &Relocation) -> Result<(), Rejection> {
        let target = self.catalog.volumes.get(&disk.to);
        let kinds = [VolumeKind::Disk, VolumeKind::Nvram];
        if target.is_some_and(|it| kinds.contains(&it.kind) && it.state == VolumeState::Creating) {
            Ok(())
        } else {
            Err(Rejection::conflict(format!(
                "{} was deleted before it was complete; try again",
                disk.to
            )))
        }
    }

    /// Marks the target volume as complete and puts it into the VM's specification, atomically. The target takes the
    /// source's name.
    fn switch_disk(
        &mut self,
        vm: &mut Vm,
        disk: &Relocation,
        bytes: u64,
        keep_source: bool,
    ) -> Result<(), Rejection> {
        self.check_move_target(disk)?;
        self.check_disks_can_change(vm)?;
        check_size(bytes)?;
        let source = self.catalog.volumes.get(&disk.from).cloned();
        if source.as_ref().is_some_and(|it| it.bytes > bytes) {
            let text = format!("disk {} was resized while it was copied; try again", disk.from);
            return Err(Rejection::conflict(text));
        }
        if keep_source || source.is_none() {
            self.check_quota(&vm.profile.pool, Amounts::disk(bytes))?;
        }
        self.relocate_disk(vm, disk);
        let mut spare_name = String::new();
        self.edit_volume(&disk.to, |target| {
            target.state = VolumeState::Ready;
            target.bytes = bytes;
            if let Some(source) = source {
                spare_name = std::mem::replace(&mut target.name, source.name);
                target.source = source.source;
            }
        });
        self.edit_volume(&disk.from, |source| source.name = spare_name);
        Ok(())
    }

    /// Deletes the source of a disk move, unless it must be kept. Called once no VMM can write to the source. Returns
    /// the text for the event.
    fn release_source(&mut self, vm: &str, disk: &Relocation, keep_source: bool) -> String {
        let is_used = self.users_of(&disk.from).next().is_some();
        let kind = self.catalog.volumes.get(&disk.from).map(|source| source.kind);
        let is_kept = is_used || kind.is_none_or(|kind| keep_source && kind.is_named());
        if !is_kept {
            self.edit_volume(&disk.from, |it| it.state = VolumeState::Deleting);
        }
        self.describe_disk_move(vm, disk, kind.is_some())
    }

    /// Describes a completed disk move. `was_managed` says whether the source was a managed disk. The caller must pass
    /// that, because the source's record may be gone by now.
    pub fn describe_disk_move(&self, vm: &str, disk: &Relocation, was_managed: bool) -> String {
        let outcome = match self.catalog.volumes.get(&disk.from) {
            Some(source) if source.state != VolumeState::Deleting => {
                format!("the source was kept as disk {}", source.name)
            }
            _ if was_managed => "the source was deleted".to_owned(),
            _ => "the source is not a managed disk, and was left in place".to_owned(),
        };
        let storage = self.storage_of(Path::new(&disk.to));
        let verb = if is_encrypted(&disk.to) && !is_encrypted(&disk.from) {
            "encrypted on"
        } else {
            "moved to"
        };
        format!("disk {} of VM {vm} was {verb} storage {storage}; {outcome}", disk.from)
    }

    fn discard_targets(&mut self, disks: &[Relocation]) {
        for disk in disks {
            if self.check_move_target(disk).is_ok() {
                self.edit_volume(&disk.to, |it| it.state = VolumeState::Deleting);
            }
        }
    }

    pub(crate) fn advance_disk_move(
        &mut self,
        at: u64,
        mut task: Task,
        mut vm: Vm,
        event: StepEvent,
    ) -> Applied {
        let moving = vm.profile.disk_move.take();
        let disk = moving.as_ref().and_then(|it| it.disks.first().cloned());
        let Some((mut moving, disk)) = moving.zip(disk) else {
            self.settle(at, task, vm, Next::Done("no disk is left to move".into()));
            return Ok(Outcome::Done);
        };
        // These two events end the task with their own error, so the task no longer counts as cancelled.
        task.is_cancelled &= !matches!(event, StepEvent::GuestEnded | StepEvent::TimedOut);
        let next = match (task.step.clone(), event) {
            (_, StepEvent::GuestEnded) => {
                Next::Failed(format!("VM {} has stopped during its disk move", vm.spec.name))
            }
            (_, StepEvent::TimedOut) => Next::Failed(format!(
                "the node of VM {} has lost the shared storage during its disk move",
                vm.spec.name
            )),
            (Step::CopyDisk, StepEvent::DiskCopied { bytes }) => {
                match self.switch_disk(&mut vm, &disk, bytes, moving.keep_source) {
                    Ok(()) => {
                        moving.is_switched = true;
                        task.say(at, format!("the disk is now {} ({})", disk.to, describe(bytes)));
                    }
                    Err(refusal) => moving.failure = Some(refusal.text),
                }
                Next::Step(moving.step())
            }
            (Step::CopyDisk, StepEvent::Failed { error, .. }) => {
                moving.failure = Some(error);
                Next::Step(moving.step())
            }
            (Step::SettleDisk { .. }, StepEvent::DiskSettled) => {
                vm.pending = None;
                self.disk_settled(at, &mut task, &mut moving, &disk)
            }
            (Step::SettleDisk { .. }, StepEvent::Failed { error, .. }) => {
                Next::Later(format!("the disk move cannot end yet: {error}"))
            }
            _ => return Ok(Outcome::Unchanged),
        };
        vm.profile.disk_move = Some(moving).filter(|it| !it.disks.is_empty());
        vm.changed_at = at;
        self.settle(at, task, vm, next);
        Ok(Outcome::Done)
    }

    /// Handles the runner's confirmation that it has closed the file that it no longer uses.
    fn disk_settled(
        &mut self,
        at: u64,
        task: &mut Task,
        moving: &mut DiskMove,
        disk: &Relocation,
    ) -> Next {
        let mut text = format!("the move of disk {} was aborted", disk.from);
        if std::mem::take(&mut moving.is_switched) {
            text = self.release_source(&task.vm_name, disk, moving.keep_source);
            if self.version >= crate::version::FACTS {
                task.results.push(text.clone());
            }
            moving.disks.remove(0);
            if moving.disks.is_empty() {
                return Next::Done(text);
            }
            task.say(at, &text);
            self.event(at, Level::Info, EventSubject::task(task.vm, task.id), &text);
        }
        let Some(failure) = &moving.failure else { return Next::Step(Step::CopyDisk) };
        let left = std::mem::take(&mut moving.disks);
        self.discard_targets(&left);
        if task.by == Actor::Cluster {
            if self.version >= crate::version::INCIDENTS {
                task.warning = format!("{text}: {failure}");
            }
            return Next::Done(text);
        }
        let left = Vec::from_iter(left.into_iter().map(|disk| disk.from)).join(", ");
        Next::Failed(format!("{failure}; VM {} keeps using {left}", task.vm_name))
    }

    /// Cancels the copy under way, and the moves of the remaining disks. A disk that the VM has already switched to
    /// stays on its new storage.
    pub(crate) fn cancel_disk_move(&mut self, at: u64, id: TaskId, by: &str) -> Applied {
        let Some(task) = self.tasks.get_mut(&id) else { return Ok(Outcome::Unchanged) };
        let error = crate::tasks::cancel::cancelled_by(by);
        if task.step == Step::CopyDisk {
            task.is_cancelled = true;
            let step_no = task.step_no;
            return self.advance(at, id, step_no, StepEvent::Failed { error, retry: Retry::Never });
        }
        match self.vms.get_mut(&task.vm).and_then(|vm| vm.profile.disk_move.as_mut()) {
            Some(moving) if moving.is_switched && moving.disks.len() == 1 => Err(refused(
                id,
                "the disk has already been switched to its target; to move it back, run `bell vm disk move` again",
            )),
            Some(moving) if moving.failure.is_none() => {
                moving.failure = Some(error);
                task.is_cancelled = true;
                Ok(Outcome::Done)
            }
            _ => already(task, FAILING),
        }
    }

    /// Marks a VM's disk move as failed if its task has ended. If the runner that was copying is gone, removes the
    /// record of the move, and releases the files that are no longer needed.
    pub(crate) fn settle_disk_move(&mut self, at: u64, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        let Some(mut moving) = vm.profile.disk_move.take() else { return };
        if matches!(&vm.place, Place::Runner(it) | Place::Revoked(it) if it.epoch == moving.epoch) {
            let task = vm.task.and_then(|id| self.tasks.get(&id));
            if task.is_none_or(|task| task.kind != TaskKind::MoveDisk) {
                moving.failure.get_or_insert_with(|| "the move was interrupted".into());
            }
            vm.profile.disk_move = Some(moving).filter(|it| !it.disks.is_empty());
            return;
        }
        let name = vm.spec.name.clone();
        if moving.is_switched
            && let Some(disk) = moving.disks.first()
        {
            let text = self.release_source(&name, disk, moving.keep_source);
            self.event(at, Level::Info, EventSubject::vm(id), text);
        }
        self.discard_targets(&moving.disks);
    }
}
