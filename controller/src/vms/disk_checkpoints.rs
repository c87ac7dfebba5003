//! Checkpoints of stopped VMs: a copy of each writable disk, and no memory.
//!
//! A revert first copies each of the checkpoint's disks to `DISK.revert`, so that the VM's disks are unchanged if the
//! storage fills up. Then a commit keeps the VM from starting, the copies are renamed over the disks, and a second
//! commit ends the revert. A thin copy is verified before the first commit, and written into the disk after it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::access::pools::Amounts;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_core::vm::profile::{DiskCheckpoint, ProfileChange};
use bellwether_core::{Outcome, Vm};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_proto::v1::thin_copy_request::Verb;
use bellwether_types::Epoch;
use bellwether_types::encryption::KeyId;
use bellwether_types::thin::{directory, is_thin, nvram_copy};
use bellwether_types::vm::DiskBus;
use prost::Message;

use crate::base::agents::within;
use crate::base::commit::{commit, confirm, refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::{CALL_TIMEOUT, Worker, staged_path};
use crate::base::rpc::BoxStream;
use crate::scope::Requester;
use crate::scope::lookup::find_vm;
use crate::storage::new_volumes::{self, Content, Keying, NewVolumes, copying, follow_copy};
use crate::storage::volumes::worker_for;
use crate::storage::{safeguards, thin};
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Running, Step, Task, job};
use crate::vms::lifecycle::vm_reply;

pub const DISK_CHECKPOINT: Job = job!(DiskCheckpoint, copy_to_checkpoint);
pub const REVERT: Job = job!(Revert, revert);

const REVERTING_STEP: &str = "begin the revert";

/// A disk, and where its new contents are prepared.
struct Staged {
    worker: Worker,
    file: v1::FileRef,
    disk: String,
    source: String,
    /// Whether even a thin copy must not be written into the disk's file.
    needs_new_file: bool,
}

pub async fn take_disk_checkpoint(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::CheckpointRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &DISK_CHECKPOINT, &request).await
}

async fn copy_to_checkpoint(
    controller: &Controller,
    requester: &Requester,
    mut request: v1::CheckpointRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    require_catalog(controller)?;
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    if request.name.is_empty() {
        request.name = format!("checkpoint-{}", task.suffix());
    }
    let name = request.name.clone();
    let epoch = Epoch(task.once("epoch", vm.epoch.0).await?);
    controller.state().check_disk_checkpoint(&vm, &name, epoch).map_err(refusal)?;
    let is_thin = controller.state().takes_thin(&vm, request.thin).map_err(refusal)?;
    request.thin = Some(is_thin);
    if !task.is_resumed {
        let copies = Amounts::disk(controller.state().writable_bytes(&vm));
        controller.state().check_quota(&vm.profile.pool, copies).map_err(refusal)?;
    }
    let mut begin = about(format!("checkpoint {name} of VM {}", vm.spec.name), &vm, request);
    begin.targets.push(Target::Checkpoint(name.clone()));
    task.begin(begin).await?;
    let mut new = NewVolumes::of_task(task);
    let taken = async {
        let copies = copy_disks(controller, &mut new, &vm, task, is_thin).await?;
        let checkpoint =
            DiskCheckpoint { name, at: 0, by: task.by.clone(), copies, ..Default::default() };
        let change = ProfileChange::AddCheckpoint {
            checkpoint,
            epoch: vm.epoch,
            volumes: new.finished.clone(),
        };
        task.commit(Step::result(done(&vm)), Change::Profile { vm: vm.id, change }).await
    };
    let taken = taken.await;
    new.settle(taken).await.map(|_| done(&vm))
}

async fn copy_disks(
    controller: &Controller,
    new: &mut NewVolumes,
    vm: &Vm,
    task: &Task,
    is_thin: bool,
) -> Result<BTreeMap<String, String>, Error> {
    let mut copies = BTreeMap::new();
    for (index, disk) in vm.spec.disks.iter().enumerate().filter(|it| !it.1.read_only) {
        let path = disk.path.display().to_string();
        if disk.path.starts_with("/dev") {
            return Err(Error::refused(format!(
                "{path} is a block device, which only a checkpoint of the running VM can revert; start the VM"
            )));
        }
        // The NVRAM is small, and its copy must outlast a replacement of that disk.
        let is_nvram_of_thin = is_thin && disk.options.bus == DiskBus::Nvram;
        let is_thin = is_thin && !is_nvram_of_thin;
        let storage = if is_thin {
            String::new()
        } else {
            controller.state().storage_of(&disk.path).to_owned()
        };
        let volume = new_volumes::volume(VolumeKind::Snapshot, &vm.spec.name, &storage, "");
        let bytes = controller.state().volume_at(&disk.path).map_or(0, |it| it.bytes);
        let (volume, key) = (new_volumes::for_vm(volume, vm, bytes), KeyId::of(&path));
        let copy = if is_thin {
            let name = bellwether_types::thin::name(format!("s{}", task.suffix()), index, key);
            let file = directory("".as_ref(), vm.id).join(name).display().to_string();
            let copy = new.add_at(&path, volume, Some(&vm.spec), |_| Ok(file)).await?.file.path;
            let bytes = thin::change(controller, Some(task), vm, Verb::Take, &path, &copy).await?;
            new.finished.insert(copy.clone(), bytes);
            copy
        } else {
            let target = if is_nvram_of_thin {
                let file = nvram_copy(&vm.spec.name, &task.suffix(), key);
                new.add_at(&path, volume, Some(&vm.spec), |_| Ok(file)).await?
            } else {
                new.add_with(&path, volume, Keying::Same(key), Some(&vm.spec)).await?
            };
            new.fill(target, Content::CopyOf(&path), &copying(controller, &path)).await?
        };
        copies.insert(path, copy);
    }
    Ok(copies)
}

pub async fn restore_disk_checkpoint(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::CheckpointRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &REVERT, &request).await
}

async fn revert(
    controller: &Controller,
    requester: &Requester,
    request: v1::CheckpointRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    let (vm, name) = (find_vm(controller, &requester.scope, &request.vm)?, request.name.clone());
    controller.state().check_revertible(&vm, &name).map_err(refusal)?;
    task.begin(about(format!("revert of VM {} to checkpoint {name}", vm.spec.name), &vm, request))
        .await?;
    // Check again, because the checkpoint could have been deleted before the task began.
    let vm = find_vm(controller, &requester.scope, &vm.id.to_string())?;
    controller.state().check_revertible(&vm, &name).map_err(refusal)?;
    let (copies, mut staged) = (controller.state().revert_copies(&vm, &name), Vec::new());
    for (disk, source) in copies {
        let (worker, file) = worker_for(controller, &disk, Some(&vm.spec)).await?;
        let needs_new_file = needs_new_file(task, &disk, &source).await?;
        staged.push(Staged {
            needs_new_file,
            worker,
            file: v1::FileRef { path: staged_path(&disk), ..file },
            disk,
            source,
        });
    }
    let reverted = replace_disks(task, &vm, name, &staged).await;
    // Remove the copies only while still the leader, because the next leader may be using them.
    if reverted.is_err() && confirm(controller).await.is_ok() {
        for Staged { mut worker, file, .. } in staged {
            let _replaced_by_the_next_revert =
                worker.client.remove_file(within(CALL_TIMEOUT, file)).await;
        }
    }
    reverted.map(|()| done(&vm))
}

pub async fn delete_disk_checkpoint(
    controller: &Arc<Controller>,
    requester: &Requester,
    v1::CheckpointRequest { vm, name, .. }: v1::CheckpointRequest,
) -> Result<v1::VmReply, Error> {
    let vm = find_vm(controller, &requester.scope, &vm)?;
    let _reserved =
        Running::reserve(controller, Operation::DeleteCheckpoint, Target::Vm(vm.id)).await?;
    let change = Change::Profile { vm: vm.id, change: ProfileChange::DeleteCheckpoint { name } };
    let task = match commit(controller, change).await? {
        Outcome::Task(task) => task.0,
        _ => 0,
    };
    vm_reply(controller, &requester.scope, &vm, task)
}

/// Decides this before the disk is staged, and a resumed task keeps the decision.
async fn needs_new_file(task: &Task, disk: &str, source: &str) -> Result<bool, Error> {
    let step = format!("new file {disk}");
    if task.recall::<()>(&step).is_some() {
        return Ok(true);
    }
    let is_needed = task.recall::<()>(&stage_step(source)).is_none()
        && task.controller.state().revert_needs_new_file(disk.as_ref(), source.as_ref());
    if is_needed {
        task.note(Step::new(step, &())).await?;
    }
    Ok(is_needed)
}

fn stage_step(source: &str) -> String {
    format!("stage {source}")
}

async fn replace_disks(task: &Task, vm: &Vm, name: String, staged: &[Staged]) -> Result<(), Error> {
    let change = |change| Change::Profile { vm: vm.id, change };
    if task.recall::<()>(REVERTING_STEP).is_none() {
        for it in staged {
            let step = stage_step(&it.source);
            if task.recall::<()>(&step).is_none() {
                it.prepare(task, vm).await?;
                task.note(Step::new(step, &())).await?;
            }
        }
        // A full storage must refuse the revert while that can still be undone.
        safeguards::record_revert(&task.controller, vm.id).await?;
        let step = Step::new(REVERTING_STEP, &()).cannot_be_undone();
        task.commit(step, change(ProfileChange::BeginRevert { name: name.clone() })).await?;
    }
    safeguards::record_revert(&task.controller, vm.id).await?;
    for it in staged {
        let step = format!("replace {}", it.disk);
        if task.recall::<()>(&step).is_some() {
            continue;
        }
        let replaced = if it.is_in_place() {
            it.change(task, vm, Verb::Revert).await
        } else {
            it.replace(task).await
        };
        // The previous leader may have renamed the copy over the disk without recording that step. So make the copy
        // again, and retry.
        if replaced.is_err() && task.is_resumed && !it.is_in_place() {
            it.copy(task).await?;
            it.replace(task).await?;
        } else {
            replaced?;
        }
        failpoint::hold("revert.replaced").await;
        task.note(Step::new(step, &())).await?;
    }
    task.commit(Step::result(done(vm)), change(ProfileChange::EndRevert { name })).await.map(drop)
}

impl Staged {
    /// A thin copy from before the disk was encrypted is full, and needs the conversion of an ordinary copy.
    fn is_in_place(&self) -> bool {
        !self.needs_new_file
            && is_thin(&self.source)
            && KeyId::of(&self.source) == KeyId::of(&self.disk)
    }

    async fn change(&self, task: &Task, vm: &Vm, verb: Verb) -> Result<(), Error> {
        thin::change(&task.controller, Some(task), vm, verb, &self.disk, &self.source)
            .await
            .map(drop)
    }

    /// Does all that leaves the disk unchanged.
    async fn prepare(&self, task: &Task, vm: &Vm) -> Result<(), Error> {
        if is_thin(&self.source) {
            self.change(task, vm, Verb::Verify).await?;
        }
        if !self.is_in_place() {
            thin::make_full(&task.controller, Some(task), vm, |it| it == self.disk).await?;
            self.copy(task).await?;
        }
        Ok(())
    }

    async fn copy(&self, task: &Task) -> Result<(), Error> {
        let resumable = task.writes_resumably().await?;
        if resumable {
            self.clear(task).await?;
        }
        let copy = || async {
            let (file, source) = (Some(self.file.clone()), self.source.clone());
            let request = v1::CreateFileRequest { file, source, resumable, ..Default::default() };
            let started = self.worker.client.clone().create_file(request).await;
            follow_copy(Some(task), &copying(&task.controller, &self.disk), &self.worker, started)
                .await
        };
        task.retry_while_locked(copy).await.map(drop)
    }

    /// Removes the temporary copy that an earlier revert may have left, once per task. Otherwise this task would
    /// mistake that file for its own partial copy, and resume it.
    async fn clear(&self, task: &Task) -> Result<(), Error> {
        let step = format!("clear {}", self.disk);
        if task.recall::<()>(&step).is_some() {
            return Ok(());
        }
        let request = within(CALL_TIMEOUT, self.file.clone());
        let removed = self.worker.client.clone().remove_file(request).await;
        removed.map_err(|status| self.worker.failed(&status.into()))?;
        task.note(Step::new(step, &())).await
    }

    async fn replace(&self, task: &Task) -> Result<(), Error> {
        // Confirm the leadership first. A later leader may already have finished this revert, and the VM may have run
        // since.
        confirm(&task.controller).await.map_err(|status| Error::aborted(status.message()))?;
        let request =
            v1::ReplaceFileRequest { from: self.file.path.clone(), to: self.disk.clone() };
        let replaced = self.worker.client.clone().replace_file(within(CALL_TIMEOUT, request)).await;
        replaced.map(drop).map_err(|status| self.worker.failed(&status.into()))
    }
}

fn about(subject: String, vm: &Vm, request: v1::CheckpointRequest) -> Begin {
    let request = v1::CheckpointRequest { vm: vm.id.to_string(), ..request }.encode_to_vec();
    Begin { subject, pool: vm.profile.pool.clone(), targets: vec![Target::Vm(vm.id)], request }
}

fn done(vm: &Vm) -> v1::WorkProgress {
    v1::WorkProgress { vm_id: vm.id.to_string(), ..Default::default() }
}
