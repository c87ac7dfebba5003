//! Managed disks and images: listing, creating, growing, renaming and deleting them.

use std::path::Path;
use std::sync::Arc;

use bellwether_core::access::auth::Permission;
use bellwether_core::access::pools::PoolChange;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{CatalogChange, CopiedAt, Volume, VolumeKind, VolumeState};
use bellwether_core::{Place, State, Vm, check_size};
use bellwether_proto::v1;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::size::describe;
use bellwether_types::text::excerpt;
use bellwether_types::vm::Spec;
use prost::Message;

use super::new_volumes::{self, Content, Keying, NewVolumes};
use crate::base::agents;
use crate::base::agents::{outcome_unknown, within};
use crate::base::commit::{commit, refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::{Error, in_field};
use crate::base::files::{self, CALL_TIMEOUT, Worker};
use crate::base::rpc::BoxStream;
use crate::scope::listing::{COMPLETE_LISTS, run_listing};
use crate::scope::{Requester, Scope};
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Task, job};

pub const CREATE_DISK: Job = job!(CreateDisk, write_new_disk);
/// How long the cluster keeps an export.
pub const EXPORT_KEPT_MS: u64 = 24 * 3_600_000;

pub fn kind_of(word: &str) -> Result<VolumeKind, Error> {
    let kind = [VolumeKind::Disk, VolumeKind::Image, VolumeKind::Export]
        .into_iter()
        .find(|it| it.as_str() == word);
    kind.ok_or_else(|| Error::invalid("the kind of a volume is disk, image or export"))
}

pub fn view(scope: &Scope, state: &State, path: &str, volume: &Volume) -> v1::Volume {
    let users = state.users_of(path).filter(|vm| scope.sees(&vm.profile.pool));
    let is_filling = state
        .users_of(path)
        .flat_map(|vm| &vm.profile.restoring)
        .any(|it| it.files.contains_key(path))
        || state.recovery.unfed.contains_key(path);
    let filling = if is_filling { " (not yet fully copied)" } else { "" };
    let is_export = volume.kind == VolumeKind::Export;
    v1::Volume {
        name: volume.name.clone(),
        kind: volume.kind.as_str().into(),
        storage: volume.storage.clone(),
        path: path.into(),
        bytes: volume.bytes,
        state: volume.state.as_str().into(),
        used_by: users.map(|vm| vm.spec.name.clone()).collect(),
        created_at_ms: volume.created_at,
        // Hide the source from callers who see only some pools, because it can name a VM of another pool, or a URL with
        // credentials. An export's source is the name that its VM had in the export's own pool.
        source: if is_export || scope.sees("") {
            volume.source.clone() + filling
        } else {
            String::new()
        },
        pool: volume.pool.clone(),
        task: 0,
        encrypted: is_encrypted(path),
        expires_ms: if is_export { volume.created_at.saturating_add(EXPORT_KEPT_MS) } else { 0 },
    }
}

/// A volume that is complete, and that the caller sees.
pub fn find_volume(
    controller: &Controller,
    scope: &Scope,
    kind: VolumeKind,
    name: &str,
) -> Result<v1::Volume, Error> {
    let (state, word) = (controller.state(), kind.as_str());
    match state.find_volume(kind, name).filter(|(_, it)| scope.sees_volume(&state, it)) {
        Some((path, it)) if it.state == VolumeState::Ready => Ok(view(scope, &state, path, it)),
        Some((path, _)) => {
            Err(Error::refused(format!("the {word} {name} {}", state.being_created(path))))
        }
        None if kind == VolumeKind::Export => Err(Error::not_found(format!(
            "there is no export `{}`; an export is kept for a day, so export the VM again",
            excerpt(name)
        ))),
        None => {
            Err(Error::not_found(format!("there is no {word} `{name}`; see `bell {word} list`")))
        }
    }
}

pub async fn list_volumes(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::ListVolumesRequest,
) -> Result<v1::ListVolumesReply, Error> {
    let kind = kind_of(&request.kind)?;
    run_listing(controller, &requester.scope, &COMPLETE_LISTS, move |controller, scope| {
        let paths = Vec::from_iter(controller.state().catalog.volumes.keys().cloned());
        let describe = |path: String| {
            let state = controller.state();
            let volume = state.catalog.volumes.get(&path)?;
            let is_listed = volume.kind == kind && scope.sees_volume(&state, volume);
            if is_listed { Some(view(scope, &state, &path, volume)) } else { None }
        };
        let mut volumes: Vec<_> = paths.into_iter().filter_map(describe).collect();
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        v1::ListVolumesReply { volumes }
    })
    .await
}

pub async fn create_disk(
    controller: &Arc<Controller>,
    requester: &Requester,
    disk: v1::NewDisk,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &CREATE_DISK, &disk).await
}

async fn write_new_disk(
    controller: &Controller,
    requester: &Requester,
    mut disk: v1::NewDisk,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    require_catalog(controller)?;
    disk.pool = requester.scope.pool_for_new(&controller.state(), &disk.pool)?;
    requester.scope.place_disk(&controller.state(), &mut disk)?;
    if check_new_disk(controller, &requester.scope, &disk)?.is_some() {
        if !task.is_resumed {
            let volume = new_volumes::volume(VolumeKind::Disk, &disk.name, &disk.storage, "");
            controller.state().check_new_volume(&volume).map_err(refusal)?;
        }
        let subject =
            format!("copy of image {} to disk {}", excerpt(&disk.image), excerpt(&disk.name));
        task.begin(Begin {
            subject,
            pool: disk.pool.clone(),
            request: disk.encode_to_vec(),
            ..Begin::default()
        })
        .await?;
    }
    let mut new = NewVolumes::of_task(task);
    let created = async {
        let path = write_disk(controller, &requester.scope, &mut new, 0, &disk, None).await?;
        new.finish_one(as_finished(controller, &requester.scope, &new, &path)?).await
    };
    let created = created.await;
    new.settle(created).await
}

/// Describes a volume whose file has been written, as the volume will appear once it is committed as complete.
pub fn as_finished(
    controller: &Controller,
    scope: &Scope,
    new: &NewVolumes,
    path: &str,
) -> Result<v1::Volume, Error> {
    let state = controller.state();
    let deleted = || Error::refused("the volume was deleted before it was complete; try again");
    let (volume, bytes) =
        state.catalog.volumes.get(path).zip(new.finished.get(path)).ok_or_else(deleted)?;
    Ok(view(
        scope,
        &state,
        path,
        &Volume { state: VolumeState::Ready, bytes: *bytes, ..volume.clone() },
    ))
}

/// Checks a disk that is to be created. Returns the image from which it will be copied, or `None` for an empty
/// disk.
pub fn check_new_disk(
    controller: &Controller,
    scope: &Scope,
    disk: &v1::NewDisk,
) -> Result<Option<v1::Volume>, Error> {
    check_size(disk.bytes).map_err(refusal).map_err(in_field("bytes"))?;
    if disk.image.is_empty() {
        let no_size =
            || Error::invalid("an empty disk needs a size, such as 20G").with_field("bytes");
        return if disk.bytes == 0 { Err(no_size()) } else { Ok(None) };
    }
    let image = find_volume(controller, scope, VolumeKind::Image, &disk.image)
        .map_err(in_field("image"))?;
    if disk.bytes != 0 && disk.bytes < image.bytes {
        Err(Error::invalid(format!(
            "a disk of {} is smaller than the image {}, which has {}; give a larger size, or none",
            describe(disk.bytes),
            image.name,
            describe(image.bytes)
        ))
        .with_field("bytes"))
    } else {
        Ok(Some(image))
    }
}

/// Records a disk and writes its file. Returns the path.
pub async fn write_disk(
    controller: &Controller,
    scope: &Scope,
    new: &mut NewVolumes,
    place: usize,
    disk: &v1::NewDisk,
    vm: Option<&Spec>,
) -> Result<String, Error> {
    let image = check_new_disk(controller, scope, disk)?;
    let bytes = disk.bytes.max(image.as_ref().map_or(0, |image| image.bytes));
    let (step, origin, source) = match image {
        Some(image) => {
            (format!("copying image {}", image.name), format!("image {}", image.name), image.path)
        }
        None => (format!("creating disk {}", disk.name), String::new(), String::new()),
    };
    let volume = new_volumes::volume(VolumeKind::Disk, &disk.name, &disk.storage, &origin);
    let role = format!("disk {place} from {source}");
    let volume = Volume { bytes, pool: disk.pool.clone(), ..volume };
    let target = new.add_with(&role, volume, Keying::new_if(disk.encrypt), vm).await?;
    let content = if source.is_empty() {
        Content::Empty { bytes: disk.bytes }
    } else if disk.bytes == 0 {
        Content::CopyOf(&source)
    } else {
        Content::GrownCopy { source: &source, bytes: disk.bytes }
    };
    new.fill(target, content, &step).await
}

pub async fn rename_disk(
    controller: &Controller,
    requester: &Requester,
    v1::RenameDiskRequest { name, new_name }: v1::RenameDiskRequest,
) -> Result<v1::Volume, Error> {
    let path = volume_to_change(controller, &requester.scope, VolumeKind::Disk, &name)?;
    let change = CatalogChange::RenameDisk { path, name: new_name.clone() };
    files::change(controller, change).await?;
    find_volume(controller, &requester.scope, VolumeKind::Disk, &new_name)
}

/// The path of a volume that the caller may grow, rename or delete.
pub fn volume_to_change(
    controller: &Controller,
    scope: &Scope,
    kind: VolumeKind,
    name: &str,
) -> Result<String, Error> {
    let v1::Volume { path, pool, .. } = find_volume(controller, scope, kind, name)?;
    scope.require(Permission::VolumeManage, &pool, "this request")?;
    let state = controller.state();
    let is_shared = state.users_of(&path).any(|vm| !scope.allows(&vm.profile.pool));
    if is_shared {
        Err(Error::refused(format!(
            "the disk {name} is also used outside pool {pool}; ask an administrator"
        )))
    } else {
        Ok(path)
    }
}

/// Runs `growing`, a future that enlarges a disk's file, and counts the new size against the quota of the disk's
/// pool.
///
/// The size is reserved first. It stays reserved unless the file has certainly not grown.
pub async fn grow(
    controller: &Controller,
    disk: &v1::DiskSize,
    growing: impl Future<Output = Result<(), Error>>,
) -> Result<(), Error> {
    let recorded = || controller.state().volume_at(Path::new(&disk.path)).cloned();
    if recorded().is_none_or(|volume| volume.pool.is_empty()) {
        growing.await?;
        return note_size(controller, disk).await;
    }
    // Allow one resize at a time, so that a failed resize cannot undo the quota reservation of another.
    let _hold = controller
        .inventory
        .hold(&disk.path)
        .ok_or_else(|| Error::refused("another request is working on the disk; wait for that"))?;
    let reserve = |bytes| {
        let change = PoolChange::Reserve { path: disk.path.clone(), bytes };
        commit(controller, Change::Pool(change))
    };
    let before = recorded().map_or(0, |volume| volume.peak_bytes);
    reserve(disk.bytes.max(before)).await?;
    if let Err(error) = growing.await {
        if !agents::is_unknown(error.kind()) {
            reserve(before).await?;
        }
        return Err(error);
    }
    note_size(controller, disk).await
}

/// Grows a disk of a VM that has no VMM.
pub async fn grow_stopped(
    controller: &Controller,
    vm: &Vm,
    disk: &v1::DiskSize,
) -> Result<(), Error> {
    let name = &vm.spec.name;
    controller.state().check_stopped(vm).map_err(refusal)?;
    vm.check_not_reverting().map_err(refusal)?;
    match vm.spec.disks.iter().find(|known| known.path == Path::new(&disk.path)) {
        Some(known) if !known.read_only => grow_file(controller, disk, Some(&vm.spec)).await,
        Some(_) => Err(Error::refused(format!("the disk {} is read-only", disk.path))),
        None => Err(Error::not_found(format!(
            "VM {name} has no disk {}; `bell vm show {name}` shows its disks",
            disk.path
        ))),
    }
}

pub async fn grow_file(
    controller: &Controller,
    disk: &v1::DiskSize,
    vm: Option<&Spec>,
) -> Result<(), Error> {
    check_size(disk.bytes).map_err(refusal)?;
    let (worker, file) = worker_for(controller, &disk.path, vm).await?;
    let thin_copy = {
        let state = controller.state();
        let vms = state.vms.values().filter(|it| vm.is_none_or(|spec| spec.name == it.spec.name));
        vms.flat_map(|vm| state.thin_copies(vm))
            .find(|it| it.disk == disk.path)
            .map(|it| it.path)
            .unwrap_or_default()
    };
    let request = within(
        CALL_TIMEOUT,
        v1::GrowFileRequest { file: Some(file), bytes: disk.bytes, thin_copy },
    );
    let grown = worker.client.clone().grow_file(request).await.map_err(Error::from);
    grown.map(drop).map_err(|error| {
        if agents::is_unknown(error.kind()) {
            outcome_unknown(&format!("grow {}", disk.path), &error)
        } else {
            worker.failed(&error)
        }
    })
}

/// Records the new size of a disk, if it is a managed one.
async fn note_size(controller: &Controller, disk: &v1::DiskSize) -> Result<(), Error> {
    let known = controller.state().volume_at(Path::new(&disk.path)).map(|it| it.bytes);
    if known.is_some_and(|bytes| bytes != disk.bytes) {
        let grown = CatalogChange::FinishVolume { path: disk.path.clone(), bytes: disk.bytes };
        files::change(controller, grown).await?;
    }
    Ok(())
}

/// Finds a node that can work on the managed or unmanaged disk at `path`. Also returns a reference to the disk's
/// file.
pub async fn worker_for(
    controller: &Controller,
    path: &str,
    vm: Option<&Spec>,
) -> Result<(Worker, v1::FileRef), Error> {
    let (storage, file) = {
        let state = controller.state();
        (state.storage(state.storage_of(Path::new(path))), files::file_ref(&state, path))
    };
    Ok((Worker::find(controller, &storage.map_err(refusal)?, vm).await?, file))
}

pub async fn delete_volume(
    controller: &Controller,
    requester: &Requester,
    request: v1::VolumeRequest,
) -> Result<v1::Done, Error> {
    let v1::VolumeRequest { kind, name, path: wanted } = request;
    let present = {
        let state = controller.state();
        let volume = state.catalog.volumes.get(&wanted);
        volume.filter(|it| requester.scope.sees_volume(&state, it)).map(|it| it.name.clone())
    };
    let path = volume_to_change(
        controller,
        &requester.scope,
        kind_of(&kind)?,
        present.as_ref().unwrap_or(&name),
    )?;
    if !wanted.is_empty() && wanted != path {
        return Err(Error::not_found(format!(
            "the {kind} {} is gone, and another one has its name now",
            excerpt(&name)
        )));
    }
    files::delete_volume(controller, &path).await?;
    Ok(v1::Done {})
}

/// Checks that nothing is writing to a VM's disks now. The returned epoch can be checked later, to show that this
/// stayed true during a copy.
pub fn at_rest(vm: &Vm) -> Result<CopiedAt, Error> {
    vm.check_not_reverting().map_err(refusal)?;
    vm.check_not_restoring("copy the disks of").map_err(refusal)?;
    let is_off = matches!(vm.place, Place::Stopped | Place::Sealed { .. });
    if is_off && vm.task.is_none() && vm.coming_back().is_none() {
        Ok(CopiedAt { vm: vm.id, epoch: vm.epoch })
    } else {
        Err(Error::refused(vm.not_stopped_text()))
    }
}
