//! Creates a VM from an OVA. The appliance's settings are overridden by the caller's options, and limited to what the
//! nodes support.

use std::collections::BTreeMap;

use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::{Volume, VolumeKind};
use bellwether_core::tasks::work;
use bellwether_core::{RejectionKind, State, Vm};
use bellwether_import::{Devices, Machine};
use bellwether_proto::v1;
use bellwether_types::capability::{HYPERV, TPM, UEFI};
use bellwether_types::spec::NAME_LEN_MAX;
use bellwether_types::text::{excerpt, shorten};
use bellwether_types::vm::{DiskBus, Firmware, Hardware, MachineType, NicModel};
use bellwether_types::{DISKS_MAX, NICS_MAX, VmId};

use super::import::Import;
use super::movers::{self, stored_bytes};
use crate::backup::mover::Job;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::{Requester, Scope};
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::{Running, Step};
use crate::transfer::movers::require_conversions;
use crate::vms::provision::{
    Extras, commit_provision, draft_vm, free_disk_name, make_room, new_id, plan_extras,
    write_extras,
};
use crate::vms::start::created;

const DEFAULT_NETWORK: &str = "default";
/// Limits on the messages about an appliance, which is untrusted input. The messages end up in the replicated state.
const SENTENCES_MAX: usize = 32;
const SENTENCE_CHARS_MAX: usize = 300;

/// A VM that has passed the checks. Its disk list begins with the appliance's disks, followed by the CD.
struct Plan {
    vm: Vm,
    extras: Extras,
    has_cd: bool,
    notes: Vec<String>,
    warnings: Vec<String>,
}

pub async fn plan_import(
    controller: &Controller,
    requester: &Requester,
    request: v1::PlanImportRequest,
) -> Result<v1::ImportPlan, Error> {
    let v1::PlanImportRequest { appliance, name, mut storage, vm } = request;
    let mut options = vm.unwrap_or_default();
    require_conversions(controller)?;
    check_appliance_options(controller, &requester.scope, &name, &mut storage, &mut options)?;
    let Some(appliance) = appliance else { return Ok(v1::ImportPlan::default()) };
    let Plan { vm, notes, warnings, .. } =
        plan_appliance(controller, &requester.scope, new_id(), &appliance, &name, &options)?;
    let spec = v1::VmSpec { disks: Vec::new(), ..(&vm.spec).into() };
    Ok(v1::ImportPlan { spec: Some(spec), notes, warnings })
}

/// Does the checks of an import that do not need the appliance itself: those of the permissions, the name and the
/// options. Also chooses the pool and the storage.
pub(super) fn check_appliance_options(
    controller: &Controller,
    scope: &Scope,
    name: &str,
    storage: &mut String,
    options: &mut v1::ApplianceOptions,
) -> Result<(), Error> {
    {
        let state = controller.state();
        options.pool = scope.pool_for_new(&state, &options.pool)?;
        let pool = options.pool.clone();
        let mut disk = v1::NewDisk { storage: storage.clone(), pool, ..Default::default() };
        scope.place_disk(&state, &mut disk)?;
        state.storage(&disk.storage).map_err(refusal)?;
        *storage = disk.storage;
    }
    scope.require(Permission::VmCreate, &options.pool, "importing a VM")?;
    scope.check_start(options.start, &options.pool)?;
    // Plan a VM from a minimal dummy appliance, so that errors in the name and the options are found before the
    // real one is read.
    let name = if name.is_empty() { new_id().to_string() } else { name.to_owned() };
    let smallest = v1::Appliance { vcpus: 1, memory_mib: 64, disk_count: 1, ..Default::default() };
    plan_appliance(controller, scope, new_id(), &smallest, &name, options).map(drop)
}

fn plan_appliance(
    controller: &Controller,
    scope: &Scope,
    id: VmId,
    appliance: &v1::Appliance,
    name: &str,
    options: &v1::ApplianceOptions,
) -> Result<Plan, Error> {
    let (disk_count, machine) = (appliance.disk_count as usize, Machine::from(appliance));
    if disk_count > DISKS_MAX || machine.networks.len() > NICS_MAX {
        let text = format!("a VM has at most {DISKS_MAX} disks and {NICS_MAX} NICs");
        return Err(Error::invalid(text));
    }
    let (mut notes, mut warnings) = (bounded(&appliance.notes), bounded(&appliance.warnings));
    let (mut devices, network) = {
        let state = controller.state();
        (choose(&state, &machine.devices, options)?, find_network(&state, &options.network)?)
    };
    let has_cd = appliance.has_cd && options.machine != MachineType::Virt1.as_str();
    if has_cd {
        devices.hardware.machine = MachineType::Pc1;
    }
    let losses = [
        (
            appliance.has_cd && !has_cd,
            "The ISO is left out: the machine type virt-1 has no CD drive",
        ),
        (
            devices.hardware.tpm,
            "An OVA holds no TPM state, so the TPM starts empty: a guest that has sealed its disk key needs its \
             recovery key",
        ),
        (
            network.is_none() && !machine.networks.is_empty(),
            "There is no network `default`, so the VM gets no NICs; add them with `bell vm nic add`",
        ),
    ];
    warnings.extend(losses.into_iter().filter(|it| it.0).map(|it| it.1.to_owned()));
    notes.push(describe(&devices));
    // Without a new seed, the guest would keep its network configuration for the MAC addresses of the exported VM.
    let mut cloud_init = None;
    if machine.cloud_init {
        cloud_init = Some(v1::CloudInit::default());
        notes.push(
            "the guest uses cloud-init, and gets a new host name, new SSH host keys and DHCP"
                .into(),
        );
    }
    let cd_bus = if has_cd { Some(DiskBus::Cdrom) } else { None };
    let buses = std::iter::repeat_n(devices.disk_bus, disk_count).chain(cd_bus);
    let disk = |bus: DiskBus| v1::Disk {
        bus: bus.to_string(),
        read_only: bus == DiskBus::Cdrom,
        ..Default::default()
    };
    let model = devices.nic_model.to_string();
    let nic = network.map(|network| v1::Nic { network, model, ..Default::default() });
    let spec = v1::VmSpec {
        name: if name.is_empty() { vm_name(&machine.name) } else { name.to_owned() },
        vcpus: options.vcpus.unwrap_or(machine.vcpus),
        memory_mib: options.memory_mib.unwrap_or(machine.memory_mib),
        disks: buses.map(disk).collect(),
        nics: machine.networks.iter().filter_map(|_| nic.clone()).collect(),
        hardware: Some((&devices.hardware).into()),
        ..Default::default()
    };
    let (vm, extras) = check_vm(controller, scope, id, spec, &options.pool, cloud_init)?;
    Ok(Plan { vm, extras, has_cd, notes, warnings })
}

fn check_vm(
    controller: &Controller,
    scope: &Scope,
    id: VmId,
    spec: v1::VmSpec,
    pool: &str,
    cloud_init: Option<v1::CloudInit>,
) -> Result<(Vm, Extras), Error> {
    let count = spec.disks.len();
    let mut request =
        v1::CreateVmRequest { spec: Some(spec), pool: pool.into(), ..Default::default() };
    let places = make_room(&mut request, count)?;
    let mut vm = draft_vm(controller, scope, id, request, &places)?;
    let extras = plan_extras(controller, &mut vm, cloud_init)?;
    controller.state().check_new_vm(&vm).map_err(|mut rejection| {
        if rejection.kind == RejectionKind::Invalid {
            rejection.text += "; options such as --memory and --vcpus override the OVA";
        }
        refusal(rejection)
    })?;
    Ok((vm, extras))
}

impl Import<'_> {
    /// Creates the VM from the OVA that `job` names. The OVA's file must already be complete.
    pub(super) async fn create_vm(
        &self,
        new: &mut NewVolumes,
        job: v1::ImportJob,
    ) -> Result<v1::WorkProgress, Error> {
        let (task, options) = (self.task, self.request.vm.clone().unwrap_or_default());
        let controller = &task.controller;
        let plan = |appliance: v1::Appliance| {
            plan_appliance(
                controller,
                &self.requester.scope,
                task.new_vm_id(0),
                &appliance,
                &self.request.name,
                &options,
            )
        };
        let job = v1::ImportJob {
            is_appliance: true,
            configuration: options.configuration.clone(),
            ..job
        };
        let described = self.read(v1::ImportJob { only_describes: true, ..job.clone() }).await?;
        let disk_count = described.disk_count;
        let first = plan(described)?;
        let name = &first.vm.spec.name;
        if self.request.name.is_empty() && task.recall::<()>("name").is_none() {
            let _name = Running::reserve_name(controller, name).await?;
            task.note(Step::new("name", &()).using(work::Target::NewVm(name.clone()))).await?;
        }
        let mut targets = Vec::new();
        for index in 0..disk_count {
            let volume = self.volume(VolumeKind::Disk, &free_disk_name(controller, name));
            let volume = Volume { pool: options.pool.clone(), ..volume };
            targets.push(new.add(&format!("disk {index}"), volume, None).await?);
        }
        let mut cd = None;
        if first.has_cd {
            let volume = self.volume(VolumeKind::Image, &free_cd_name(&controller.state(), name));
            cd = Some(new.add("the CD", volume, None).await?);
        }
        let convert = || async {
            let mut disks = BTreeMap::new();
            for (index, target) in (0..).zip(&targets) {
                if stored_bytes(target).await? == 0 {
                    disks.insert(index, target.file.clone());
                }
            }
            let cd = cd.as_ref().map(|it| it.file.clone());
            self.read(v1::ImportJob { disks, cd, checksum: String::new(), ..job.clone() }).await
        };
        // Only the conversion shows whether the OVA contains the ISO for its CD drive. If it does not, the volume that
        // was recorded for the ISO stays unfinished, and the leader removes it.
        let whole = task.retry_while_locked(convert).await?;
        let whole = v1::Appliance { disk_count, ..whole };
        let Plan { mut vm, extras, has_cd, warnings, .. } = plan(whole)?;
        let used_cd = if has_cd { cd.as_ref() } else { None };
        for (disk, target) in vm.spec.disks.iter_mut().zip(targets.iter().chain(used_cd)) {
            self.finish(new, target).await?;
            disk.path = target.file.path.clone().into();
        }
        write_extras(controller, new, &mut vm, extras).await?;
        let done =
            v1::WorkProgress { vm_id: vm.id.to_string(), notes: warnings, ..Default::default() };
        commit_provision(controller, vm, new, None, created(&done, options.start))
            .await
            .map(|()| done)
    }

    async fn read(&self, job: v1::ImportJob) -> Result<v1::Appliance, Error> {
        let described =
            movers::run(self.task, &[&self.request.storage], None, Job::Import(job)).await?;
        described.ok_or_else(|| Error::internal("the data mover has described no appliance"))
    }
}

fn bounded(sentences: &[String]) -> Vec<String> {
    sentences.iter().take(SENTENCES_MAX).map(|it| shorten(it, SENTENCE_CHARS_MAX)).collect()
}

/// Returns the named network, and fails if it does not exist. For an empty name, returns the network `default` if that
/// exists.
fn find_network(state: &State, name: &str) -> Result<Option<String>, Error> {
    let wanted = if name.is_empty() { DEFAULT_NETWORK } else { name };
    if state.catalog.networks.contains_key(wanted) {
        return Ok(Some(wanted.to_owned()));
    }
    if name.is_empty() {
        return Ok(None);
    }
    Err(Error::not_found(format!(
        "there is no network `{}`; see `bell network list`",
        excerpt(name)
    )))
}

fn free_cd_name(state: &State, vm: &str) -> String {
    let others = (2..u32::MAX).map(|number| format!("{vm}-cd-{number}"));
    let mut names = std::iter::once(format!("{vm}-cd")).chain(others);
    names.find(|name| state.find_volume(VolumeKind::Image, name).is_none()).unwrap_or_default()
}

/// Makes a valid name of any text, such as `Ubuntu 24.04 (x64)`.
pub(super) fn vm_name(text: &str) -> String {
    let words = text.split(|it: char| !it.is_ascii_alphanumeric()).filter(|it| !it.is_empty());
    words.collect::<Vec<_>>().join("-").chars().take(NAME_LEN_MAX).collect()
}

pub(super) fn choose(
    state: &State,
    suggested: &Devices,
    options: &v1::ApplianceOptions,
) -> Result<Devices, Error> {
    let has = |name: &str| state.nodes.values().any(|node| node.capabilities.contains(name));
    choose_within(suggested, options, has)
}

/// Chooses the VM's devices, limited to what the nodes support. `has` says whether any node has a capability.
fn choose_within(
    suggested: &Devices,
    options: &v1::ApplianceOptions,
    has: impl Fn(&str) -> bool,
) -> Result<Devices, Error> {
    let is_plain = options.machine == MachineType::Virt1.as_str();
    let base = if is_plain { Devices::default() } else { suggested.clone() };
    let (old, or) =
        (
            v1::Hardware::from(&base.hardware),
            |new: &str, old: String| {
                if new.is_empty() { old } else { new.to_owned() }
            },
        );
    let hardware = Hardware::try_from(v1::Hardware {
        machine: or(&options.machine, old.machine),
        firmware: or(&options.firmware, old.firmware),
        display: or(&options.display, old.display),
        tpm: options.tpm.unwrap_or(old.tpm),
        secure_boot: false,
        // Drop the Hyper-V enlightenments if no node supports them, because a guest also runs without them.
        hyperv: options.hyperv.unwrap_or(old.hyperv && has(HYPERV)),
        boot_order: options.boot_order.clone().map_or(old.boot_order, |it| it.devices),
    })?;
    let invalid = Error::invalid;
    if hardware.firmware == Firmware::Uefi && !has(UEFI) {
        return Err(invalid(
            "the VM needs UEFI; install the package ovmf on the nodes, or give --firmware bios",
        ));
    }
    if hardware.tpm && !has(TPM) {
        return Err(invalid(
            "the VM needs a TPM; install the package swtpm on the nodes, or give --tpm off",
        ));
    }
    let disk_bus = DiskBus::from_word(&or(&options.disk_bus, base.disk_bus.to_string()));
    let disk_bus = disk_bus.filter(|bus| bus.is_hard_disk());
    let nic_model = NicModel::from_word(&or(&options.nic_model, base.nic_model.to_string()));
    let chosen = Devices {
        hardware,
        disk_bus: disk_bus.ok_or_else(|| invalid("the bus of the disks is virtio or sata"))?,
        nic_model: nic_model.ok_or_else(|| invalid("the model of the NICs is virtio or e1000"))?,
    };
    Ok(if options.machine.is_empty() { chosen.with_machine_type() } else { chosen })
}

/// Formats the chosen devices as the equivalent command-line options.
fn describe(Devices { hardware, disk_bus, nic_model }: &Devices) -> String {
    let Hardware { machine, firmware, display, tpm, hyperv, .. } = hardware;
    let [tpm, hyperv] = [tpm, hyperv].map(|is_on| if *is_on { "on" } else { "off" });
    format!(
        "the VM gets --machine {machine} --firmware {firmware} --display {display} --tpm {tpm} --hyperv {hyperv} \
         --disk-bus {disk_bus} --nic-model {nic_model}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_override_appliance_hardware_within_the_capabilities_of_the_nodes() {
        let hardware = Hardware { firmware: Firmware::Uefi, hyperv: true, ..Hardware::default() };
        let suggested = Devices { hardware, disk_bus: DiskBus::Sata, ..Devices::default() };
        let with = |options: &v1::ApplianceOptions, only: &str| {
            choose_within(&suggested, options, |it| it == only)
        };
        let none = v1::ApplianceOptions::default();
        assert!(with(&none, TPM).unwrap_err().message().contains("ovmf"));
        let chosen = with(&none, UEFI).unwrap();
        assert!(chosen.hardware.is_pc() && !chosen.hardware.hyperv);
        let plain = v1::ApplianceOptions { machine: "virt-1".into(), ..none.clone() };
        assert_eq!(with(&plain, TPM).unwrap(), Devices::default());
        assert!(with(&v1::ApplianceOptions { disk_bus: "cdrom".into(), ..none }, UEFI).is_err());
    }
}
