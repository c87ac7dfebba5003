//! Clones a VM. A running one is copied from a checkpoint, so that all of its disks show one instant.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::pools::Amounts;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{CopiedAt, VolumeKind};
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::tasks::work::Target;
use bellwether_core::vm::hardware::in_words;
use bellwether_core::vm::portable::{PortableVm, Purpose};
use bellwether_core::{Actor, Checkpoint};
use bellwether_core::{Outcome, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::Epoch;
use bellwether_types::VmId;
use bellwether_types::encryption::{KeyId, checkpoint_name, is_encrypted};
use prost::Message;

use super::cloud_init;
use super::provision::placeholder;
use super::start::{await_vm_task, created};
use crate::base::agents;
use crate::base::commit::{commit, refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::pace::Changes;
use crate::base::rpc::BoxStream;
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};
use crate::storage::new_volumes::{self, Content, Keying, NewVolumes};
use crate::storage::volumes::at_rest;
use crate::tasks::Running;
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Step, Task, job};
use crate::vms::provision::{commit_provision, volume_name, write_seed};
use crate::vms::start::create_and_start;

pub const CLONE: Job = job!(Clone, clone_and_start);

const CHECKPOINT_STEP: &str = "checkpoint";
/// The longest interval between clean-ups of the checkpoints that clones have left behind. Clean-ups must also run
/// without a state change, because a clone can end without a commit, and a deletion can fail.
const CLEANUP_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Where the contents of the source's disks are read.
enum Source {
    /// The source's disks themselves, while nothing writes to them.
    Disks(CopiedAt),
    /// The directory of a checkpoint.
    Checkpoint(PathBuf),
}

/// The VM that is cloned.
struct Original<'a> {
    vm: &'a Vm,
    contents: Source,
}

pub async fn clone_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::CloneRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &CLONE, &request).await
}

async fn clone_and_start(
    controller: &Controller,
    requester: &Requester,
    request: v1::CloneRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    create_and_start(
        controller,
        &requester.scope,
        task,
        request.start,
        Box::pin(make_clone(controller, &requester.scope, request, task)),
    )
    .await
}

async fn make_clone(
    controller: &Controller,
    scope: &Scope,
    mut request: v1::CloneRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    require_catalog(controller)?;
    let source = find_vm(controller, scope, &request.vm)?;
    request.vm = source.id.to_string();
    source.check_not_restoring("clone").map_err(refusal)?;
    let (clone, notes) = draft_clone(controller, &source, task.new_vm_id(0), &request.name)?;
    let network = request.network.clone().unwrap_or_default();
    cloud_init::identity(&controller.state(), &clone, &network)?;
    check_clone_allowed(controller, scope, &source, &clone, &request)?;
    if !task.is_resumed {
        let state = controller.state();
        state
            .check_quota(&clone.profile.pool, Amounts::disk(state.writable_bytes(&source)))
            .map_err(refusal)?;
    }
    // Record whether the source is off, and its epoch, so that a new leader that resumes this task copies the same
    // disk contents.
    let is_off = task.once("is off", source.place.runner().is_none()).await?;
    let first = CopiedAt { vm: source.id, epoch: Epoch(task.once("epoch", source.epoch.0).await?) };
    if is_off {
        controller.state().check_unchanged(first).map_err(refusal)?;
    }
    let copied = if is_off { Some(at_rest(&source)?) } else { None };
    let name = format!("clone-{}", task.suffix());
    task.begin(Begin {
        subject: format!("clone of VM {} as {}", source.spec.name, clone.spec.name),
        pool: clone.profile.pool.clone(),
        // If the task ends without deleting its checkpoint, the leader deletes the checkpoint later.
        targets: vec![
            Target::Vm(source.id),
            Target::NewVm(clone.spec.name.clone()),
            Target::Checkpoint(name.clone()),
        ],
        request: request.encode_to_vec(),
    })
    .await?;
    let done = v1::WorkProgress { vm_id: clone.id.to_string(), notes, ..Default::default() };
    let from = match copied {
        Some(copied) => Source::Disks(copied),
        None => {
            Source::Checkpoint(checkpoint_for_clone(controller, scope, &source, &name, task).await?)
        }
    };
    let original = Original { vm: &source, contents: from };
    let result = created(&done, request.start);
    let cloned = copy_vm(task, scope, original, clone, &request, result).await;
    if !is_off
        && let Ok(Outcome::Task(deletion)) =
            commit(controller, delete_checkpoint(&source, &name)).await
    {
        let _left_to_the_leader = await_vm_task(task, deletion, "deleting the checkpoint").await;
    }
    cloned.map(|()| done)
}

/// Checks that the caller may create the clone. The clone's NICs are checked like new ones. Its read-only files and
/// rules are not checked, because it keeps those of its source.
fn check_clone_allowed(
    controller: &Controller,
    scope: &Scope,
    source: &Vm,
    clone: &Vm,
    request: &v1::CloneRequest,
) -> Result<(), Error> {
    let (state, pool) = (controller.state(), &clone.profile.pool);
    scope.check_start(request.start, pool)?;
    scope.check_clone_source(source)?;
    scope.check_nics(&state, None, clone)?;
    scope.check_cloud_init(request.network.as_ref())?;
    if !request.storage.is_empty() {
        scope.check_storage(&state, pool, &request.storage)?;
    }
    Ok(())
}

/// Builds the clone, with a new identity and with placeholder paths for the disks that are still to be copied. Also
/// returns notes on the source's settings that the clone does not inherit.
fn draft_clone(
    controller: &Controller,
    source: &Vm,
    id: VmId,
    name: &str,
) -> Result<(Vm, Vec<String>), Error> {
    if source.spec.has_existing_tap() {
        return Err(Error::refused(format!(
            "VM {} has a NIC on an existing tap device, which two VMs cannot share; remove that NIC first",
            source.spec.name
        )));
    }
    let state = controller.state();
    let portable = PortableVm::of(&state, source).for_purpose(Purpose::Clone);
    let (mut clone, _no_forwards) = portable.into_vm(id);
    clone.spec.name = name.into();
    for (index, disk) in clone.spec.disks.iter_mut().enumerate().filter(|(_, it)| !it.read_only) {
        disk.path = placeholder(index);
    }
    let mut notes = state.drop_conflicting_rules(&mut clone);
    let mut lacking = source.changes.clone();
    lacking.retain(|change| change.setting().is_none_or(|it| it.kept_by.contains(&Purpose::Clone)));
    if !lacking.is_empty() {
        notes.push(format!("it lacks the pending changes: {}", in_words(&lacking)));
    }
    state.check_new_vm(&clone).map_err(refusal)?;
    Ok((clone, notes.iter().map(|note| format!("VM {name}: {note}")).collect()))
}

/// Takes the checkpoint, and returns its directory.
async fn checkpoint_for_clone(
    controller: &Controller,
    scope: &Scope,
    vm: &Vm,
    name: &str,
    task: &Task,
) -> Result<PathBuf, Error> {
    if task.recall::<()>(CHECKPOINT_STEP).is_none() {
        let request = TaskRequest {
            vm: vm.id,
            kind: TaskKind::Checkpoint,
            node: None,
            by: Actor::Clone.into(),
        };
        task.commit(
            Step::new(CHECKPOINT_STEP, &()),
            Change::BeginCheckpoint { request, name: name.into() },
        )
        .await?;
    }
    let checkpoint = |vm: Vm| vm.checkpoints.into_iter().find(|it| it.name == name);
    let begun = checkpoint(find_vm(controller, scope, &vm.id.to_string())?);
    let Checkpoint { task: taking, taken, .. } = begun.ok_or_else(|| {
        Error::refused("taking a checkpoint of the running VM failed; see `bell task list --all`")
    })?;
    if taken.is_none() {
        tokio::select! {
            taken = await_vm_task(task, taking, "taking a checkpoint of the running VM") => taken?,
            by = task.cancellation() => {
                let error = task.give_up(&by);
                // If the checkpoint completes before the cancellation, the leader deletes it later.
                if commit(controller, Change::CancelTask { task: taking, by }).await.is_ok() {
                    let _cancelled = await_vm_task(task, taking, "cancelling the checkpoint").await;
                }
                return Err(error);
            }
        }
    }
    let taken = checkpoint(find_vm(controller, scope, &vm.id.to_string())?).and_then(|it| it.taken);
    if taken.is_none_or(|taken| taken.spec.disks != vm.spec.disks) {
        return Err(Error::aborted(format!(
            "VM {} was changed meanwhile; try again",
            vm.spec.name
        )));
    }
    let storage = agents::storage(&controller.state());
    Ok(Path::new(&storage).join(format!("state/{}.checkpoint.{taking}", vm.id)))
}

async fn copy_vm(
    task: &Arc<Task>,
    scope: &Scope,
    original: Original<'_>,
    mut clone: Vm,
    request: &v1::CloneRequest,
    result: Step,
) -> Result<(), Error> {
    let controller = &task.controller;
    let Original { vm: source, contents: from } = original;
    let mut new = NewVolumes::of_task(task);
    let copied = if let Source::Disks(copied) = from { Some(copied) } else { None };
    let cloned = async {
        for (index, disk) in source.spec.disks.iter().enumerate() {
            let known = controller.state().volume_at(&disk.path).cloned();
            let file = match &from {
                Source::Checkpoint(directory) if !disk.read_only => {
                    directory.join(checkpoint_name(disk.slot_at(index), KeyId::of(&disk.path)))
                }
                _ => disk.path.clone(),
            };
            let file = file.display().to_string();
            let path = if !disk.read_only {
                let own = known.as_ref().map_or("", |volume| &volume.storage);
                let storage = if request.storage.is_empty() { own } else { &request.storage };
                let kind = VolumeKind::for_copy_of(disk);
                let name = volume_name(controller, kind, &clone.spec.name);
                let origin = format!("VM {}", source.spec.name);
                let volume = new_volumes::volume(kind, &name, storage, &origin);
                let bytes = known.as_ref().map_or(0, |known| known.bytes);
                let volume = new_volumes::for_vm(volume, &clone, bytes);
                let keying = Keying::new_if(is_encrypted(&disk.path));
                let target = new.add_with(&file, volume, keying, Some(&clone.spec)).await?;
                let name = controller
                    .state()
                    .catalog
                    .volumes
                    .get(&target.file.path)
                    .map_or(name, |it| it.name.clone());
                let step = format!("copying to {} {name}", kind.as_str());
                new.fill_for(&disk.path.to_string_lossy(), target, Content::CopyOf(&file), &step)
                    .await?
            } else if known.is_some_and(|volume| volume.kind == VolumeKind::Seed) {
                let network = request.network.clone().unwrap_or_default();
                let network =
                    v1::CloudInit { hostname: String::new(), ssh_keys: Vec::new(), ..network };
                let files = cloud_init::identity(&controller.state(), &clone, &network)?;
                write_seed(&mut new, &clone.spec, files, &file).await?
            } else {
                continue;
            };
            clone.spec.disks[index].path = path.into();
        }
        // The source may have been quarantined during the copy. Look it up again, so that the clone inherits the
        // quarantine.
        let quarantine = find_vm(controller, scope, &source.id.to_string())
            .ok()
            .and_then(|it| it.profile.quarantine);
        clone.profile.quarantine = quarantine.or(clone.profile.quarantine.take());
        commit_provision(controller, clone, &new, copied, result).await
    };
    let cloned = cloned.await;
    new.settle(cloned).await
}

fn abandoned_checkpoints(controller: &Controller) -> Vec<Change> {
    let state = controller.state();
    let is_used =
        |name: &str| Running::of(controller).uses(&state, &Target::Checkpoint(name.into()));
    let abandoned = |vm: &Vm| {
        let mut of_clones =
            vm.checkpoints.iter().filter(|it| it.by == Actor::Clone && !it.is_coming_back);
        Some(delete_checkpoint(vm, &of_clones.find(|it| !is_used(&it.name))?.name))
    };
    state.vms.values().filter(|vm| vm.task.is_none()).filter_map(abandoned).collect()
}

fn delete_checkpoint(vm: &Vm, name: &str) -> Change {
    let kind = TaskKind::DeleteCheckpoint;
    let request = TaskRequest { vm: vm.id, kind, node: None, by: Actor::Clone.into() };
    Change::BeginCheckpoint { request, name: name.into() }
}

/// Deletes the checkpoints of clones that were interrupted. Runs while this controller leads.
pub async fn clean_up(controller: Arc<Controller>) {
    let mut changes = Changes::of(&controller);
    loop {
        for change in abandoned_checkpoints(&controller) {
            if let Err(status) = commit(&controller, change).await {
                tracing::warn!(error = status.message(), "cannot delete a clone's checkpoint");
            }
        }
        changes.wait(CLEANUP_INTERVAL_MAX, Duration::from_secs(1)).await;
    }
}
