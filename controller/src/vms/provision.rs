//! Creates a VM together with its managed disks, cloud-init seed and NVRAM disk. A single commit creates all of them.

use std::path::PathBuf;
use std::sync::Arc;

use bellwether_core::Vm;
use bellwether_core::access::pools::Amounts;
use bellwether_core::backup::Restoring;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{CopiedAt, VolumeKind};
use bellwether_core::tasks::work;
use bellwether_core::vm::hardware::drives::{disk_on, is_hard_disk};
use bellwether_core::vm::profile::Profile;
use bellwether_proto::v1;
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::{DiskSpec, Spec};
use bellwether_types::{Arbiter, VmId};
use prost::Message;
use tonic::Status;
use uuid::Uuid;

use super::cloud_init::{self, SeedFiles};
use super::drives::plan_nvram;
use super::hardware;
use super::start::created;
use crate::base::agents::within;
use crate::base::commit::refusal;
use crate::base::files::CALL_TIMEOUT;
use crate::base::rpc::BoxStream;
use crate::scope::handler::AdminApi;
use crate::storage::new_volumes::{self, NewVolumes, Target};
use crate::tasks::{Begin, Job, Running, Step, Task, job};

pub const CREATE: Job = job!(Create, AdminApi::create_with_disks);

/// A path that stands for a disk whose file does not exist yet, so that the VM can be checked before any copy.
pub fn placeholder(index: usize) -> PathBuf {
    format!("/new disk {index}").into()
}

pub fn new_id() -> VmId {
    VmId::from_uuid(Uuid::now_v7())
}

/// Gives each disk without a path a placeholder, and returns the positions of these disks in ascending order.
pub fn make_room(
    request: &mut v1::CreateVmRequest,
    new_disks: usize,
) -> Result<Vec<usize>, Status> {
    let disks = request.spec.iter_mut().flat_map(|spec| &mut spec.disks);
    let mut places = Vec::new();
    for (index, disk) in disks.enumerate().filter(|(_, disk)| disk.path.is_empty()) {
        (disk.path, disk.format) = (placeholder(index).display().to_string(), "raw".into());
        places.push(index);
    }
    if places.len() == new_disks {
        Ok(places)
    } else {
        Err(Status::invalid_argument("each disk without a path needs one entry in new_disks"))
    }
}

/// Checks that a VM has writable disks, and that those which already exist are encrypted.
fn require_encrypted(spec: &Spec, new_places: &[usize]) -> Result<(), Status> {
    let mut writable = spec.disks.iter().enumerate().filter(|(_, disk)| !disk.read_only).peekable();
    if writable.peek().is_none() {
        return Err(Status::invalid_argument("the VM has no disk to encrypt; give it one"));
    }
    match writable.find(|(place, disk)| !new_places.contains(place) && !is_encrypted(&disk.path)) {
        Some((_, disk)) => Err(Status::failed_precondition(format!(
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
    spec.disks.push(DiskSpec { read_only: true, ..disk_on(bus, placeholder(place)) });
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
) -> Result<String, Status> {
    let path = file.path.clone();
    let request = v1::CreateSeedRequest { file: Some(file), files, copy_from: copy_from.into() };
    let written = worker.client.clone().create_seed(within(CALL_TIMEOUT, request)).await;
    let written = written.map_err(|status| worker.failed(&status))?.into_inner();
    new.finished.insert(path.clone(), written.total_bytes);
    Ok(path)
}

impl AdminApi {
    pub async fn provision_vm(
        &self,
        request: v1::ProvisionRequest,
    ) -> Result<BoxStream<v1::WorkProgress>, Status> {
        self.run_task(&CREATE, &request).await
    }

    async fn create_with_disks(
        &self,
        request: v1::ProvisionRequest,
        task: &Arc<Task>,
    ) -> Result<v1::WorkProgress, Status> {
        self.create_and_start(task, request.start, Box::pin(self.provision(request, task))).await
    }

    async fn provision(
        &self,
        request: v1::ProvisionRequest,
        task: &Arc<Task>,
    ) -> Result<v1::WorkProgress, Status> {
        self.require_catalog()?;
        let stored = request.encode_to_vec();
        let v1::ProvisionRequest {
            vm, mut new_disks, mut cloud_init, edit, start, encrypt, ..
        } = request;
        let mut request = vm.unwrap_or_default();
        let places = make_room(&mut request, new_disks.len())?;
        let mut vm = self.draft(task.new_vm_id(0), request, &places)?;
        self.scope.check_start(start, &vm.profile.pool)?;
        let edit = self.checked_edit(&vm, edit.unwrap_or_default())?;
        vm.profile = vm.profile.edited(edit).map_err(refusal)?;
        if encrypt {
            self.controller.state().check_can_encrypt().map_err(refusal)?;
            require_encrypted(&vm.spec, &places)?;
        }
        let mut growth = vm.share();
        for disk in &mut new_disks {
            disk.encrypt |= encrypt;
            disk.pool.clone_from(&vm.profile.pool);
            self.scope.place_disk(&self.controller.state(), disk)?;
            let image_bytes = self.check_new_disk(disk)?.map_or(0, |image| image.bytes);
            growth = growth.plus(Amounts::disk(disk.bytes.max(image_bytes)));
        }
        self.scope.check_cloud_init(cloud_init.as_ref())?;
        let notes = cloud_init.as_mut().map(cloud_init::review).transpose()?.unwrap_or_default();
        let extras = self.plan_extras(&mut vm, cloud_init)?;
        self.controller.state().check_new_vm(&vm).map_err(refusal)?;
        if !task.is_resumed {
            self.controller.state().check_quota(&vm.profile.pool, growth).map_err(refusal)?;
        }
        let is_instant = {
            let state = self.controller.state();
            start && state.policy.thin_checkpoints && state.check_thin_support().is_ok()
        };
        // A resumed task may find the incomplete files of its first attempt, whatever the setting is now.
        let is_instant = task.once("instant", is_instant).await?;
        let _name = if new_disks.iter().any(|disk| !disk.image.is_empty()) {
            let (subject, pool) =
                (format!("creation of VM {}", vm.spec.name), vm.profile.pool.clone());
            let targets = vec![work::Target::NewVm(vm.spec.name.clone())];
            task.begin(Begin { subject, pool, targets, request: stored }).await?;
            None
        } else {
            Some(Running::reserve_name(&self.controller, &vm.spec.name).await?)
        };
        let mut new = NewVolumes::of_task(task);
        let done = v1::WorkProgress { vm_id: vm.id.to_string(), notes, ..Default::default() };
        new.on_demand = is_instant.then(Default::default);
        let written = async {
            for (place, mut disk) in places.into_iter().zip(new_disks) {
                if disk.name.is_empty() {
                    disk.name = self.free_disk_name(&vm.spec.name);
                }
                let path = self.write_disk(&mut new, (place, &disk), Some(&vm.spec)).await?;
                vm.spec.disks[place].path = path.into();
            }
            let files = new.on_demand.take().unwrap_or_default();
            if let Some(image) = files.values().next() {
                let backup = self
                    .controller
                    .state()
                    .volume_at(image.as_ref())
                    .map(|it| it.name.clone())
                    .unwrap_or_default();
                vm.profile.restoring =
                    Some(Restoring { repository: String::new(), backup, files, error: None });
            }
            self.write_extras(&mut new, &mut vm, extras).await?;
            self.commit_provision(vm, &new, None, created(&done, start)).await
        };
        let written = written.await;
        new.settle(written).await.map(|()| done)
    }

    /// Builds the VM that a request describes, and checks that the caller may create it. `new_places` holds the
    /// positions of the disks that are still to be created.
    pub fn draft(
        &self,
        id: VmId,
        request: v1::CreateVmRequest,
        new_places: &[usize],
    ) -> Result<Vm, Status> {
        let spec = self.spec(request.spec, &request.os)?;
        let mut changes = request.rules.unwrap_or_default();
        let affinity = self.affinity(&mut changes)?.unwrap_or_default();
        let rules = self.rules(changes)?;
        let arbiter = hardware::arbiter(&request.arbiter)?.unwrap_or(Arbiter::Storage);
        let state = self.controller.state();
        let pool = self.scope.pool_for_new(&state, &request.pool)?;
        let profile = Profile { pool, affinity, ..Profile::default() };
        let vm = Vm { arbiter, profile, ..Vm::new(id, spec, rules, 0) };
        let mut given = vm.clone();
        for place in new_places.iter().rev() {
            given.spec.disks.remove(*place);
        }
        self.scope.check_vm(&state, None, &given).map(|()| vm)
    }

    /// Parses a request's VM specification, and resolves each NIC's network name to a bridge and a VLAN.
    pub fn spec(&self, spec: Option<v1::VmSpec>, os: &str) -> Result<Spec, Status> {
        let mut spec = spec.ok_or_else(|| Status::invalid_argument("the VM has no spec"))?;
        self.scope.resolve_networks(&self.controller.state(), &mut spec.nics)?;
        hardware::recall_sector_sizes(&self.controller.state(), &mut spec.disks);
        let has_hyperv = super::os::has_hyperv(&spec, os);
        super::os::completed(spec, os, self.controller.state().default_revision(has_hyperv))
    }

    /// Adds a cloud-init seed disk for these settings, and the NVRAM disk if the VM needs one.
    pub fn plan_extras(
        &self,
        vm: &mut Vm,
        cloud_init: Option<v1::CloudInit>,
    ) -> Result<Extras, Status> {
        let files = cloud_init.map(|it| cloud_init::files(&self.controller.state(), vm, &it));
        let seed = files.transpose()?.map(|files| (plan_seed(&mut vm.spec), files));
        Ok(Extras { seed, nvram: plan_nvram(&mut vm.spec) })
    }

    pub async fn write_extras(
        &self,
        new: &mut NewVolumes,
        vm: &mut Vm,
        Extras { seed, nvram }: Extras,
    ) -> Result<(), Status> {
        if let Some(place) = nvram {
            vm.spec.disks[place].path = self.write_nvram(new, vm).await?;
        }
        if let Some((place, files)) = seed {
            vm.spec.disks[place].path = self.write_seed(new, &vm.spec, files, "").await?.into();
        }
        Ok(())
    }

    /// The first of `VM-0`, `VM-1` and so on that no disk has.
    pub fn free_disk_name(&self, vm: &str) -> String {
        let state = self.controller.state();
        let mut names = (0..u32::MAX).map(|number| format!("{vm}-{number}"));
        names.find(|name| state.find_volume(VolumeKind::Disk, name).is_none()).unwrap_or_default()
    }

    /// A name for a new volume of a VM. Only the names of disks must be unique.
    pub fn volume_name(&self, kind: VolumeKind, vm: &str) -> String {
        if kind == VolumeKind::Disk { self.free_disk_name(vm) } else { vm.to_owned() }
    }

    /// Writes a cloud-init seed with the given files, and returns its path. If `copy_from` names another seed, that
    /// seed's remaining files are copied too.
    pub async fn write_seed(
        &self,
        new: &mut NewVolumes,
        vm: &Spec,
        files: SeedFiles,
        copy_from: &str,
    ) -> Result<String, Status> {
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
        &self,
        vm: Vm,
        new: &NewVolumes,
        copied: Option<CopiedAt>,
        step: Step,
    ) -> Result<(), Status> {
        let Vm { id, spec, rules, arbiter, profile, .. } = vm;
        self.inspect(&spec, None).await?;
        let _requested = self.check_unshared(id, &spec).await?;
        let volumes = new.finished.clone();
        let test_task = profile.test_task.clone();
        let change = Change::Provision { id, spec, rules, arbiter, profile, volumes, copied };
        new.commit(step, change).await?;
        if let Some(suffix) = test_task {
            super::temporary::record(&self.controller, id, suffix).await;
        }
        Ok(())
    }
}
