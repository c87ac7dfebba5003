//! Creates a VM together with its managed disks, cloud-init seed and NVRAM disk. A single commit creates all of them.

use std::path::PathBuf;
use std::sync::Arc;

use bellwether_core::Vm;
use bellwether_core::access::pools::Amounts;
use bellwether_core::backup::Restoring;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{CopiedAt, VolumeKind};
use bellwether_core::tasks::work;
use bellwether_core::vm::hardware::drives::{append, disk_on, is_hard_disk};
use bellwether_core::vm::profile::Profile;
use bellwether_proto::v1;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::{DiskSpec, Spec};
use bellwether_types::{Arbiter, VmId};
use prost::Message;
use uuid::Uuid;

use super::cloud_init::{self, SeedFiles};
use super::drives::plan_nvram;
use super::hardware;
use super::start::created;
use crate::base::agents::within;
use crate::base::commit::{refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::CALL_TIMEOUT;
use crate::base::rpc::BoxStream;
use crate::scope::{Requester, Scope};
use crate::storage::new_volumes::{self, NewVolumes, Target};
use crate::storage::volumes::{check_new_disk, write_disk};
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Job, Running, Step, Task, job};
use crate::vms::drives::write_nvram;
use crate::vms::lifecycle::inspect;
use crate::vms::placement::affinity_of;
use crate::vms::profile::checked_edit;
use crate::vms::rules::changed_rules;
use crate::vms::settings::shared_uuid_note;
use crate::vms::sharing::check_unshared;
use crate::vms::start::create_and_start;

pub const CREATE: Job = job!(Create, create_with_disks);

/// A path that stands for a disk whose file does not exist yet, so that the VM can be checked before any copy.
pub fn placeholder(index: usize) -> PathBuf {
    format!("/new disk {index}").into()
}

pub fn new_id() -> VmId {
    VmId::from_uuid(Uuid::now_v7())
}

/// Gives each disk without a path a placeholder, and returns the positions of these disks in ascending order.
pub fn make_room(request: &mut v1::CreateVmRequest, new_disks: usize) -> Result<Vec<usize>, Error> {
    let disks = request.spec.iter_mut().flat_map(|spec| &mut spec.disks);
    let mut places = Vec::new();
    for (index, disk) in disks.enumerate().filter(|(_, disk)| disk.path.is_empty()) {
        (disk.path, disk.format) = (placeholder(index).display().to_string(), "raw".into());
        places.push(index);
    }
    if places.len() == new_disks {
        Ok(places)
    } else {
        Err(Error::invalid("each disk without a path needs one entry in new_disks"))
    }
}

/// Checks that a VM has writable disks, and that those which already exist are encrypted.
fn require_encrypted(spec: &Spec, new_places: &[usize]) -> Result<(), Error> {
    let mut writable = spec.disks.iter().enumerate().filter(|(_, disk)| !disk.read_only).peekable();
    if writable.peek().is_none() {
        return Err(Error::invalid("the VM has no disk to encrypt; give it one"));
    }
    match writable.find(|(place, disk)| !new_places.contains(place) && !is_encrypted(&disk.path)) {
        Some((_, disk)) => Err(Error::refused(format!(
            "the existing disk {} is plain; create the VM without encryption, and then run `bell vm disk move {} \
             --all --encrypt`",
            disk.path.display(),
            spec.name
        ))),
        None => Ok(()),
    }
}

/// Adds the disk for a cloud-init seed, and returns its position. The seed uses the same bus as the first disk, because
/// the guest has a driver for that bus.
fn plan_seed(spec: &mut Spec) -> usize {
    let first = spec.disks.iter().find(|disk| is_hard_disk(disk));
    let (bus, place) = (first.map(|disk| disk.options.bus).unwrap_or_default(), spec.disks.len());
    let seed = DiskSpec { read_only: true, ..disk_on(bus, placeholder(place)) };
    let is_slot_taken =
        spec.disks.iter().enumerate().any(|(index, disk)| disk.slot_at(index) == place);
    if is_slot_taken {
        append(spec, seed);
    } else {
        spec.disks.push(seed);
    }
    place
}

/// The disks that the cluster adds to a new VM by itself, with their positions.
pub struct Extras {
    seed: Option<(usize, SeedFiles)>,
    nvram: Option<usize>,
}

/// Writes `files` to a new cloud-init seed, and copies any other files from the seed at the path `copy_from`. If that
/// path is empty, nothing is copied. It may also be the path of the seed that is being written.
pub async fn fill_seed(
    new: &mut NewVolumes,
    Target { file, worker }: Target,
    files: SeedFiles,
    copy_from: &str,
) -> Result<String, Error> {
    let path = file.path.clone();
    let request = v1::CreateSeedRequest { file: Some(file), files, copy_from: copy_from.into() };
    let written = worker.client.clone().create_seed(within(CALL_TIMEOUT, request)).await;
    let written = written.map_err(|status| worker.failed(&status.into()))?.into_inner();
    new.finished.insert(path.clone(), written.total_bytes);
    Ok(path)
}

pub async fn provision_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::ProvisionRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    run_task(controller, requester, &CREATE, &request).await
}

async fn create_with_disks(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::ProvisionRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    create_and_start(
        controller,
        &requester.scope,
        task,
        request.start,
        Box::pin(provision(controller, &requester.scope, request, task)),
    )
    .await
}

async fn provision(
    controller: &Arc<Controller>,
    scope: &Scope,
    request: v1::ProvisionRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    require_catalog(controller)?;
    let stored = request.encode_to_vec();
    let v1::ProvisionRequest { vm, mut new_disks, mut cloud_init, edit, start, encrypt, .. } =
        request;
    let mut request = vm.unwrap_or_default();
    let places = make_room(&mut request, new_disks.len())?;
    let mut vm = draft_vm(controller, scope, task.new_vm_id(0), request, &places)?;
    scope.check_start(start, &vm.profile.pool)?;
    let edit = checked_edit(scope, &vm, edit.unwrap_or_default())?;
    vm.profile = vm.profile.edited(edit).map_err(refusal)?;
    if encrypt {
        controller.state().check_can_encrypt().map_err(refusal)?;
        require_encrypted(&vm.spec, &places)?;
    }
    let mut growth = vm.share();
    for disk in &mut new_disks {
        disk.encrypt |= encrypt;
        disk.pool.clone_from(&vm.profile.pool);
        scope.place_disk(&controller.state(), disk)?;
        let image_bytes = check_new_disk(controller, scope, disk)?.map_or(0, |image| image.bytes);
        growth = growth.plus(Amounts::disk(disk.bytes.max(image_bytes)));
    }
    scope.check_cloud_init(cloud_init.as_ref())?;
    let mut notes = cloud_init.as_mut().map(cloud_init::review).transpose()?.unwrap_or_default();
    notes.extend(shared_uuid_note(controller, scope, vm.id, &vm.spec.ext.settings));
    let extras = plan_extras(controller, &mut vm, cloud_init)?;
    controller.state().check_new_vm(&vm).map_err(refusal)?;
    if !task.is_resumed {
        controller.state().check_quota(&vm.profile.pool, growth).map_err(refusal)?;
    }
    let is_instant = {
        let state = controller.state();
        start && state.policy.thin_checkpoints && state.check_thin_support().is_ok()
    };
    // A resumed task may find the incomplete files of its first attempt, whatever the setting is now.
    let is_instant = task.once("instant", is_instant).await?;
    let _name = if new_disks.iter().any(|disk| !disk.image.is_empty()) {
        let (subject, pool) = (format!("creation of VM {}", vm.spec.name), vm.profile.pool.clone());
        let targets = vec![work::Target::NewVm(vm.spec.name.clone())];
        task.begin(Begin { subject, pool, targets, request: stored }).await?;
        None
    } else {
        Some(Running::reserve_name(controller, &vm.spec.name).await?)
    };
    let mut new = NewVolumes::of_task(task);
    let done = v1::WorkProgress { vm_id: vm.id.to_string(), notes, ..Default::default() };
    new.on_demand = if is_instant { Some(Default::default()) } else { None };
    let written = async {
        for (place, mut disk) in places.into_iter().zip(new_disks) {
            if disk.name.is_empty() {
                disk.name = free_disk_name(controller, &vm.spec.name);
            }
            let path =
                write_disk(controller, scope, &mut new, place, &disk, Some(&vm.spec)).await?;
            vm.spec.disks[place].path = path.into();
        }
        let files = new.on_demand.take().unwrap_or_default();
        if let Some(image) = files.values().next() {
            let backup = controller
                .state()
                .volume_at(image.as_ref())
                .map(|it| it.name.clone())
                .unwrap_or_default();
            vm.profile.restoring = Some(Restoring { repository: None, backup, files, error: None });
        }
        write_extras(controller, &mut new, &mut vm, extras).await?;
        commit_provision(controller, vm, &new, None, created(&done, start)).await
    };
    let written = written.await;
    new.settle(written).await.map(|()| done)
}

/// Checks the VM that [`provision_vm`] would create. It changes nothing, and asks no node.
pub fn precheck_provision(
    controller: &Controller,
    scope: &Scope,
    request: v1::ProvisionRequest,
) -> Result<(), Error> {
    let v1::ProvisionRequest { vm, new_disks, mut cloud_init, edit, .. } = request;
    let mut request = vm.unwrap_or_default();
    let places = make_room(&mut request, new_disks.len())?;
    let mut vm = draft_vm(controller, scope, new_id(), request, &places)?;
    let edit = checked_edit(scope, &vm, edit.unwrap_or_default())?;
    vm.profile = vm.profile.edited(edit).map_err(refusal)?;
    if let Some(first_boot) = &mut cloud_init {
        cloud_init::review(first_boot)?;
    }
    plan_extras(controller, &mut vm, cloud_init)?;
    controller.state().check_new_vm(&vm).map_err(refusal)
}

/// Builds the VM that a request describes, and checks that the caller may create it. `new_places` holds the
/// positions of the disks that are still to be created.
pub fn draft_vm(
    controller: &Controller,
    scope: &Scope,
    id: VmId,
    request: v1::CreateVmRequest,
    new_places: &[usize],
) -> Result<Vm, Error> {
    let spec = draft_spec(controller, scope, request.spec, &request.os)?;
    let mut changes = request.rules.unwrap_or_default();
    let affinity = affinity_of(controller, &mut changes)?.unwrap_or_default();
    let rules = changed_rules(controller, scope, changes)?;
    let arbiter = hardware::arbiter(&request.arbiter)?.unwrap_or(Arbiter::Storage);
    let state = controller.state();
    let pool = scope.pool_for_new(&state, &request.pool)?;
    let profile = Profile { pool, affinity, ..Profile::default() };
    let vm = Vm { arbiter, profile, ..Vm::new(id, spec, rules, 0) };
    let mut given = vm.clone();
    for place in new_places.iter().rev() {
        given.spec.disks.remove(*place);
    }
    scope.check_vm(&state, None, &given).map(|()| vm)
}

/// Parses a request's VM specification, and resolves each NIC's network name to a bridge and a VLAN.
pub fn draft_spec(
    controller: &Controller,
    scope: &Scope,
    spec: Option<v1::VmSpec>,
    os: &str,
) -> Result<Spec, Error> {
    let mut spec = spec.ok_or_else(|| Error::invalid("the VM has no spec"))?;
    scope.resolve_networks(&controller.state(), &mut spec.nics)?;
    hardware::recall_sector_sizes(&controller.state(), &mut spec.disks);
    let has_hyperv = super::os::has_hyperv(&spec, os);
    super::os::completed(spec, os, controller.state().default_revision(has_hyperv))
}

/// Adds a cloud-init seed disk for these settings, and the NVRAM disk if the VM needs one.
pub fn plan_extras(
    controller: &Controller,
    vm: &mut Vm,
    cloud_init: Option<v1::CloudInit>,
) -> Result<Extras, Error> {
    let files = cloud_init.map(|it| cloud_init::files(&controller.state(), vm, &it));
    let seed = files.transpose()?.map(|files| (plan_seed(&mut vm.spec), files));
    Ok(Extras { seed, nvram: plan_nvram(&mut vm.spec) })
}

pub async fn write_extras(
    controller: &Controller,
    new: &mut NewVolumes,
    vm: &mut Vm,
    Extras { seed, nvram }: Extras,
) -> Result<(), Error> {
    if let Some(place) = nvram {
        vm.spec.disks[place].path = write_nvram(controller, new, vm).await?;
    }
    if let Some((place, files)) = seed {
        vm.spec.disks[place].path = write_seed(new, &vm.spec, files, "").await?.into();
    }
    Ok(())
}

/// The first of `VM-0`, `VM-1` and so on that no disk has.
pub fn free_disk_name(controller: &Controller, vm: &str) -> String {
    let state = controller.state();
    let mut names = (0..u32::MAX).map(|number| format!("{vm}-{number}"));
    names.find(|name| state.find_volume(VolumeKind::Disk, name).is_none()).unwrap_or_default()
}

/// A name for a new volume of a VM. Only the names of disks must be unique.
pub fn volume_name(controller: &Controller, kind: VolumeKind, vm: &str) -> String {
    if kind == VolumeKind::Disk { free_disk_name(controller, vm) } else { vm.to_owned() }
}

/// Writes a cloud-init seed with the given files, and returns its path. If `copy_from` names another seed, that
/// seed's remaining files are copied too.
pub async fn write_seed(
    new: &mut NewVolumes,
    vm: &Spec,
    files: SeedFiles,
    copy_from: &str,
) -> Result<String, Error> {
    let target = new
        .add(
            &format!("the seed from {copy_from}"),
            new_volumes::volume(VolumeKind::Seed, &vm.name, "", ""),
            Some(vm),
        )
        .await?;
    fill_seed(new, target, files, copy_from).await
}

/// Checks the VM on a node, as `CreateVm` does, and creates it.
pub async fn commit_provision(
    controller: &Controller,
    vm: Vm,
    new: &NewVolumes,
    copied: Option<CopiedAt>,
    step: Step,
) -> Result<(), Error> {
    let Vm { id, spec, rules, arbiter, profile, .. } = vm;
    inspect(controller, &spec, None).await?;
    let _requested = check_unshared(controller, id, &spec).await?;
    let volumes = new.finished.clone();
    let test_task = profile.test_task.clone();
    let change = Change::Provision { id, spec, rules, arbiter, profile, volumes, copied };
    new.commit(step, change).await?;
    if let Some(suffix) = test_task {
        super::temporary::record(controller, id, suffix).await;
    }
    Ok(())
}
