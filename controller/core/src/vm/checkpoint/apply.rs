//! Checkpoints: taken while the VM runs, restored, and deleted (ADR 0023). See [`crate::vm::checkpoint`].

use bellwether_types::VmId;

use super::{CHECKPOINTS_MAX, Checkpoint, Taken, refuse_name};
use crate::access::pools::Amounts;
use crate::apply::Applied;
use crate::command::{Outcome, Rejection};
use crate::saga::transition::{Next, Transition};
use crate::state::{Desired, Place, State, Vm};
use crate::tasks::task::{Attempt, Step, StepEvent, TaskKind, TaskRequest};
use crate::version;
use crate::vm::state_file;

impl State {
    /// Begins the task that takes, restores or deletes the checkpoint of this name.
    pub(crate) fn begin_checkpoint(
        &mut self,
        at: u64,
        request: TaskRequest,
        name: String,
        is_thin: bool,
    ) -> Applied {
        match (request.kind, self.vms.get(&request.vm)) {
            (TaskKind::Checkpoint, Some(vm)) => vm.check_not_restoring("take a checkpoint of")?,
            (TaskKind::Restore, Some(vm)) => vm.check_not_restoring("revert")?,
            _ => {}
        }
        match request.kind {
            TaskKind::Checkpoint => self.take_checkpoint(at, request, name, is_thin),
            TaskKind::Restore => self.restore_checkpoint(at, request, &name),
            TaskKind::DeleteCheckpoint => self.delete_checkpoint(at, request, &name),
            kind => Err(Rejection::invalid(format!(
                "a {} task does not apply to a checkpoint",
                kind.as_str()
            ))),
        }
    }

    fn take_checkpoint(
        &mut self,
        at: u64,
        request: TaskRequest,
        name: String,
        is_thin: bool,
    ) -> Applied {
        let vm = request.vm;
        let by = request.actor();
        let name = if name.is_empty() { format!("checkpoint-{}", self.next_task) } else { name };
        if let Some(refusal) = refuse_name(&name) {
            return Err(Rejection::invalid(refusal).with_field("name"));
        }
        let known = self.checkpoints_of(vm);
        let vm_name = self.vm_name(vm);
        let of_disks = self.vms.get(&vm).and_then(|vm| vm.profile.checkpoint(&name));
        if of_disks.is_some() || known.iter().any(|checkpoint| checkpoint.name == name) {
            let text =
                format!("VM {vm_name} already has a checkpoint named {name}; choose another name");
            return Err(Rejection::name_taken(text));
        }
        if known.len() >= CHECKPOINTS_MAX {
            return Err(Rejection::conflict(format!(
                "VM {vm_name} has {CHECKPOINTS_MAX} checkpoints, which is the limit; delete one first with \
                 `bell vm checkpoint delete {vm_name} {}`",
                known[0].name
            )));
        }
        let reserve_bytes = match self.vms.get(&vm) {
            Some(vm) => self.checkpoint_reserve(vm)?,
            None => 0,
        };
        let begun = self.begin_task(at, request, Some(format!("{name}, requested by {by}")))?;
        if let (&Outcome::Task(task), Some(vm)) = (&begun, self.vms.get_mut(&vm)) {
            vm.checkpoints.push(Checkpoint {
                name,
                task,
                by,
                taken: None,
                is_coming_back: false,
                is_thin,
            });
            vm.profile.checkpoint_reserve_bytes = reserve_bytes;
        }
        Ok(begun)
    }

    /// The most space that a new checkpoint can take from the quota of the VM's pool. Fails if that exceeds the quota.
    fn checkpoint_reserve(&self, vm: &Vm) -> Result<u64, Rejection> {
        if vm.profile.pool.is_empty() {
            return Ok(0);
        }
        let memory_bytes = vm.spec.memory_mib.saturating_mul(1 << 20);
        let bytes = self.writable_bytes(vm).saturating_add(memory_bytes);
        self.check_quota(&vm.profile.pool, Amounts::disk(bytes)).map(|()| bytes)
    }

    /// Begins a revert. From this commit on the VM counts as saved, and its disks must be reverted before it resumes.
    fn restore_checkpoint(&mut self, at: u64, request: TaskRequest, name: &str) -> Applied {
        self.check_owned(request.vm, "revert")?;
        let taken = self.taken(request.vm, name)?.clone();
        let Some(before) = self.vms.get(&request.vm).cloned() else {
            return Ok(Outcome::Unchanged);
        };
        self.check_valid(&before, name)?;
        self.check_restorable(&before, name)?;
        let spec = before.spec_of(&taken.spec);
        self.check_fits_somewhere(&spec)?;
        self.check_disks_in_pool(&before, &spec)?;
        self.check_disks_free(&spec)?;
        before.check_stays_quarantined(&spec)?;
        let id = before.id;
        let because = format!("checkpoint {name}, requested by {}", request.by);
        let shown = taken.shown.or(before.shown.clone());
        let mut vm = Vm { spec, shown, needs: taken.needs, ..before.clone() };
        self.check_vm_quota(&vm)?;
        vm.profile.begin_generation(self.version, at);
        let file = state_file::renamed(taken.file, id, vm.next_epoch(), self.next_task);
        vm.place = Place::Sealed { file, sealer: None };
        self.vms.insert(id, vm);
        let begun = self.begin_task(at, request, Some(because));
        match (&begun, self.vms.get_mut(&id)) {
            (Ok(Outcome::Task(_)), Some(vm)) => {
                for checkpoint in &mut vm.checkpoints {
                    checkpoint.is_coming_back = checkpoint.name == name;
                }
                // Keep the old specification, so that the revert can be undone, but only if the VM was stopped before
                // this revert. Otherwise an earlier, unfinished revert may already have overwritten part of its disks.
                if before.place == Place::Stopped {
                    vm.untouched = Some(before.spec);
                    vm.profile.seed_before_revert = before.profile.generation_seed;
                }
            }
            _ => drop(self.vms.insert(id, before)),
        }
        begun
    }

    /// Undoes a checkpoint restore whose task has ended before it wrote to any disk.
    pub(crate) fn undo_restore(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id).filter(|vm| vm.task.is_none()) else { return };
        let Some(before) = vm.untouched.take() else { return };
        vm.spec = vm.spec_of(&before);
        vm.profile.generation_seed = vm.profile.seed_before_revert;
        vm.place = Place::Stopped;
        vm.desired = Desired::Stopped;
        vm.pending = None;
        vm.end_return();
    }

    fn checkpoints_of(&self, id: VmId) -> &[Checkpoint] {
        self.vms.get(&id).map_or(&[], |vm| &vm.checkpoints)
    }

    /// Looks up a complete checkpoint.
    fn taken(&self, vm: VmId, name: &str) -> Result<&Taken, Rejection> {
        let vm_name = self.vm_name(vm);
        let found = self.checkpoints_of(vm).iter().find(|checkpoint| checkpoint.name == name);
        let found = found.ok_or_else(|| {
            Rejection::not_found(format!(
                "VM {vm_name} has no checkpoint {name}; see `bell vm checkpoint list {vm_name}`"
            ))
        })?;
        found.taken.as_ref().ok_or_else(|| {
            let name = &found.name;
            let task = found.task;
            Rejection::conflict(format!(
                "checkpoint {name} of VM {vm_name} is still being taken, by task {task}"
            ))
        })
    }

    /// Rejects a revert that would lose a running guest or saved memory. An operator must give those up explicitly.
    fn check_restorable(&self, vm: &Vm, checkpoint: &str) -> Result<(), Rejection> {
        let name = &vm.spec.name;
        match &vm.place {
            Place::Stopped => Ok(()),
            Place::Sealed { .. } if vm.coming_back().is_some() => Ok(()),
            Place::Sealed { .. } => Err(Rejection::conflict(format!(
                "VM {name} is saved, and its saved memory would be lost; discard it first with `bell vm discard {name}`"
            ))),
            Place::Runner(_) | Place::Revoked(_) => Err(Rejection::conflict(format!(
                "VM {name} is running, and everything it has written since checkpoint {checkpoint} would be \
                 lost; to stop it and revert, run `bell vm checkpoint restore {name} {checkpoint} --stop`"
            ))),
        }
    }

    /// Deletes a checkpoint from the state at once, and begins a task that only removes its files.
    fn delete_checkpoint(&mut self, at: u64, request: TaskRequest, name: &str) -> Applied {
        self.taken(request.vm, name)?;
        let vm = request.vm;
        let vm_name = self.vm_name(request.vm);
        let restores_it = |vm: &&Vm| vm.coming_back().is_some_and(|it| it.name == name);
        if let Some(vm) = self.vms.get(&vm).filter(restores_it) {
            return Err(Rejection::conflict(if vm.untouched.is_some() {
                format!(
                    "VM {vm_name} is being reverted to checkpoint {name}; while it waits for a node, you can \
                     cancel the revert with `bell vm stop {vm_name}`"
                )
            } else {
                format!(
                    "the disks of VM {vm_name} are not fully reverted to checkpoint {name}; finish the revert \
                     with `bell vm restore {vm_name}`"
                )
            }));
        }
        let because = format!("{name}, requested by {}", request.by);
        let begun = self.begin_task(at, request, Some(because))?;
        if let Some(vm) = self.vms.get_mut(&vm) {
            vm.checkpoints.retain(|checkpoint| checkpoint.name != name);
        }
        Ok(begun)
    }

    /// Forgets an incomplete checkpoint whose task has ended.
    pub(crate) fn forget_incomplete(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        vm.checkpoints.retain(|it| it.taken.is_some() || vm.task == Some(it.task));
        if vm.checkpoints.iter().all(|it| it.taken.is_some()) {
            vm.profile.checkpoint_reserve_bytes = 0;
        }
    }

    /// Rejects a discard that would leave a VM with partly reverted disks, and a delete of a VM that has checkpoints.
    pub(crate) fn check_checkpoints(&self, request: &TaskRequest) -> Result<(), Rejection> {
        let Some(vm) = self.vms.get(&request.vm) else { return Ok(()) };
        let name = &vm.spec.name;
        let all = &vm.checkpoints;
        // If the disks are partly reverted to a checkpoint, that checkpoint does not block a delete. Otherwise a VM
        // whose revert cannot finish could never be deleted.
        let is_untouched = vm.untouched.is_some();
        let kept = all.iter().filter(|checkpoint| is_untouched || !checkpoint.is_coming_back);
        let mut kept: Vec<_> = kept.map(|it| it.name.as_str()).collect();
        // For the same reason, disk-only checkpoints do not block the VM's deletion while a revert to one of them is
        // unfinished.
        if vm.profile.reverting.is_none() {
            kept.extend(vm.profile.checkpoints.iter().map(|it| it.name.as_str()));
        }
        // If the other site has taken the VM over, replication overwrites the disks here, so the revert need not
        // finish.
        let reverting = if is_untouched || self.is_owned(vm.id) { vm.coming_back() } else { None };
        match (request.kind, reverting) {
            (TaskKind::Delete, _) if !kept.is_empty() => Err(Rejection::conflict(format!(
                "cannot delete VM {name}: it has checkpoints ({}); delete them first with `bell vm checkpoint \
                 delete {name} {}`, or give --delete-disks to delete them with the VM and its disks",
                kept.join(", "),
                kept[0]
            ))),
            (TaskKind::Discard, Some(checkpoint)) => Err(Rejection::conflict(format!(
                "cannot discard the saved state of VM {name}: its disks are not fully reverted to checkpoint \
                 {}, so it could not boot; finish the revert with `bell vm restore {name}`",
                checkpoint.name
            ))),
            _ => Ok(()),
        }
    }
}

impl Transition<'_> {
    /// Records a checkpoint whose files are complete. From this commit on the VM can be reverted to it.
    pub(crate) fn kept(&mut self, event: StepEvent) -> Next {
        let (file, bytes, measures) = match event {
            StepEvent::Kept { file, bytes, measures } => (file, bytes, measures),
            StepEvent::Failed { error, .. } => return Next::Failed(error),
            _ => return Next::Ignore,
        };
        let Self { state, at, task, vm } = self;
        let is_runners = vm.place.runner().is_some_and(|runner| runner.epoch == file.epoch);
        let asked = vm.checkpoints.iter_mut().find(|it| it.task == task.id && is_runners);
        let Some(checkpoint) = asked else {
            return Next::Failed("the reported checkpoint does not match any requested one".into());
        };
        task.measures.extend(measures);
        let spec = vm.spec.clone();
        let shown = vm.shown.clone();
        let needs = vm.needs.clone();
        let mut disk_bytes = Vec::new();
        if state.version >= version::BY_ID {
            for disk in &spec.disks {
                disk_bytes.push(state.volume_at(&disk.path).map_or(0, |it| it.bytes));
            }
        }
        checkpoint.taken = Some(Taken { at: *at, file, bytes, spec, shown, needs, disk_bytes });
        Next::Done(format!("checkpoint {} of VM {} was created", checkpoint.name, vm.spec.name))
    }

    /// Handles the result of reverting the disks. After a success the VM is an ordinary saved VM.
    pub(crate) fn disks_reverted(&mut self, attempt: Attempt, event: StepEvent) -> Next {
        if let StepEvent::NotBroughtBack { error, retry } = event {
            return self.attempt_failed(attempt, StepEvent::Failed { error, retry });
        }
        // After any other result the disks may have been written, so the revert can no longer be undone.
        self.vm.untouched = None;
        match event {
            StepEvent::BroughtBack => {
                self.vm.end_return();
                if self.vm.has_lost_revert() {
                    self.vm.profile.reverting = None;
                }
                self.say("the disks were reverted to the checkpoint");
                Next::Step(Step::Load(attempt))
            }
            event => self.attempt_failed(attempt, event),
        }
    }
}

impl Vm {
    pub(crate) fn end_return(&mut self) {
        for checkpoint in &mut self.checkpoints {
            checkpoint.is_coming_back = false;
        }
    }

    /// Describes the state of a saved VM that no node could resume, and the remedy.
    pub(crate) fn left_after_failure(&self) -> String {
        let name = &self.spec.name;
        match self.coming_back() {
            Some(_) if self.untouched.is_some() => {
                format!("VM {name} remains stopped, and its disks are unchanged")
            }
            Some(checkpoint) => format!(
                "the disks of VM {name} are not fully reverted to checkpoint {}; finish the revert with `bell \
                 vm restore {name}`",
                checkpoint.name
            ),
            None => format!(
                "VM {name} remains saved: retry with `bell vm restore {name}`, or discard its saved memory and \
                 keep its disks with `bell vm discard {name}`"
            ),
        }
    }
}
