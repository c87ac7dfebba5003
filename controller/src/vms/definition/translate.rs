//! Translates between definitions and the planner's types.

use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::vm::hardware::changed;
use bellwether_core::vm::hardware::drives::cd_in;
use bellwether_core::{State, Vm};
use bellwether_planner::{
    AttachedDisk, Cd, CurrentVm, DiskId, DiskOptions, MachineRevision, Place, Plan, Power, Size,
    Volume, WantedDisk, WantedNic, WantedVm, bus_or_model, spelled_out, unpaired,
};
use bellwether_proto::{machine_revision, v1};
use bellwether_types::text::excerpt;
use bellwether_types::vm::settings::{Group, Values};
use bellwether_types::vm::{Hardware, MachineType};
use bellwether_types::{Discard, DiskCache, DiskErrorPolicy, Spoofing};

use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::{Requester, Scope};
use crate::storage::volumes::find_volume;
use crate::vms::profile::describe_vm;
use crate::vms::settings::get_vm_settings;

const MIB: u64 = 1 << 20;
/// The API gives this sector size as 0.
const DEFAULT_SECTOR_BYTES: u32 = 512;

/// The VM with names for its networks, nodes and CD, as a definition has them.
pub async fn current_vm(
    controller: &Controller,
    requester: &Requester,
    vm: &Vm,
) -> Result<CurrentVm, Error> {
    let request = v1::VmRequest { vm: vm.id.to_string() };
    let named = get_vm_settings(controller, requester, request).await?.vm.unwrap_or_default();
    let state = controller.state();
    let mut shown = describe_vm(controller, &requester.scope, &state, vm);
    // Like the other settings, the CDs count as they will be after the next stop.
    let next = changed(vm, &vm.changes).spec;
    let image_in = |is_second| {
        let cd = cd_in(&next, is_second)?;
        Some(state.volume_at(&cd.path)?.name.clone())
    };
    shown.cdrom_image = image_in(false).unwrap_or_default();
    shown.second_cdrom_image = image_in(true).unwrap_or_default();
    // A disk's slot and serial number may follow from its position, so this needs the list that has the cloud-init seed.
    let mut all_disks = v1::VmSpec::from(&next).disks;
    for (position, disk) in next.disks.iter().enumerate() {
        all_disks[position].serial = disk.serial_at(position);
    }
    let spec = v1::VmSpec { disks: all_disks, ..named.spec.unwrap_or_default() };
    let mut spec = spelled_out(&shown, &spec);
    spec.disks.retain(|disk| disk.path != shown.seed);
    let rules = named.rules.unwrap_or_default();
    let mut disks = Vec::new();
    for disk in &spec.disks {
        if let Some(volume) = managed_disk(&state, &disk.path, &shown.id) {
            disks.push(AttachedDisk { disk: disk.clone(), volume: Some(volume) });
        }
    }
    Ok(CurrentVm {
        power: if shown.state == "paused" { Power::Paused } else { parse_power(&shown.desired)? },
        settings: shown.next_settings(),
        possible_owners: rules.possible_owners.unwrap_or_default().nodes,
        preferred_owners: rules.preferred_owners.unwrap_or_default().nodes,
        vm: shown,
        spec,
        disks,
    })
}

/// The managed disk at `path`, as the VM with the ID `vm_id` could have it.
fn managed_disk(state: &State, path: &str, vm_id: &str) -> Option<Volume> {
    let volume = state.volume_at(path.as_ref())?;
    if volume.kind != VolumeKind::Disk {
        return None;
    }
    Some(Volume {
        name: volume.name.clone(),
        path: path.to_owned(),
        storage: volume.storage.clone(),
        bytes: volume.bytes,
        is_from_image: !volume.source.is_empty(),
        is_taken: state.users_of(path).any(|vm| vm.id.to_string() != vm_id),
    })
}

pub fn wanted_vm(
    controller: &Controller,
    scope: &Scope,
    request: &v1::DefineVmRequest,
    current: &CurrentVm,
) -> Result<WantedVm, Error> {
    let definition = request.definition.clone().unwrap_or_default();
    let power = match &definition.state {
        Some(word) => Some(parse_power(word)?),
        None if current.is_new() => Some(Power::Stopped),
        None => None,
    };
    if power == Some(Power::Absent) {
        return Ok(WantedVm { power, ..WantedVm::default() });
    }
    let settings = definition.given_settings()?;
    let machine = wanted_machine(&definition, &settings)?;
    let revision = machine_revision(definition.machine_revision())?;
    let mut disks = Vec::new();
    for disk in &definition.disks {
        let existing = match find_volume(controller, scope, VolumeKind::Disk, disk.name()) {
            Ok(found) => managed_disk(&controller.state(), &found.path, &current.vm.id),
            Err(_) => None,
        };
        disks.push(wanted_disk(disk, existing));
    }
    let nics = Vec::from_iter(definition.nics.iter().map(wanted_nic));
    Ok(WantedVm {
        power,
        name: definition.name,
        pool: definition.pool,
        settings,
        tags: if_given(request, "tags", definition.tags),
        values: if_given(request, "values", definition.values),
        monitor: definition.monitor,
        possible_owners: if_given(request, "possible_owners", definition.possible_owners),
        preferred_owners: if_given(request, "preferred_owners", definition.preferred_owners),
        affinity: if_given(request, "affinity", definition.affinity),
        anti_affinity: if_given(request, "anti_affinity", definition.anti_affinity),
        start_after: if_given(request, "start_after", definition.start_after),
        machine,
        machine_revision: revision.map(|it| MachineRevision::Exactly(it.number())),
        boot_order: if_given(request, "boot_order", definition.boot_order),
        oem_strings: if_given(request, "oem_strings", definition.oem_strings),
        cdrom: definition.cdrom.map(Cd::Image),
        second_cdrom: definition.cdrom2.map(Cd::Image),
        encrypt: definition.encrypt,
        disks: if_given(request, "disks", disks),
        nics: if_given(request, "nics", nics),
    })
}

/// An empty list or map counts as unspecified, unless the request clears it.
fn if_given<T>(request: &v1::DefineVmRequest, key: &str, items: T) -> Option<T>
where
    for<'a> &'a T: IntoIterator,
{
    let is_empty = (&items).into_iter().next().is_none();
    if is_empty && !request.clear.iter().any(|cleared| cleared == key) {
        return None;
    }
    Some(items)
}

fn wanted_disk(disk: &v1::DiskDefinition, existing: Option<Volume>) -> WantedDisk {
    WantedDisk {
        id: if disk.name().is_empty() { DiskId::First } else { DiskId::Name(disk.name().into()) },
        existing,
        image: disk.image.clone(),
        size: disk.size_mib.map(Size::Mib),
        storage: disk.storage.clone(),
        options: DiskOptions {
            burst_ms: disk.burst_ms,
            bus: disk.bus.clone(),
            cache: word_or(disk.cache.as_deref(), DiskCache::default().as_str()),
            discard: word_or(disk.discard.as_deref(), Discard::default().as_str()),
            // A managed disk is always raw.
            format: None,
            iops: disk.iops,
            mib_s: disk.mib_s,
            on_error: word_or(disk.on_error.as_deref(), DiskErrorPolicy::default().as_str()),
            read_only: disk.read_only,
            sector_bytes: disk.sector_bytes.filter(|bytes| *bytes != 0),
            serial: disk.serial.clone().filter(|serial| !serial.is_empty()),
            slot: disk.slot,
        },
    }
}

fn wanted_nic(nic: &v1::NicDefinition) -> WantedNic {
    WantedNic {
        mac: nic.mac.clone().filter(|mac| !mac.is_empty()),
        place: nic.network.clone().map(Place::Network),
        model: nic.model.clone(),
        mbit_s: nic.mbit_s,
        trunk: nic.trunk.clone(),
        isolated: nic.isolated,
        link: nic.link.clone(),
        slot: nic.slot,
        spoofing: word_or(nic.spoofing.as_deref(), Spoofing::default().as_str()),
    }
}

/// The cluster takes an empty word as the default, and returns the default's name.
fn word_or(given: Option<&str>, default: &str) -> Option<String> {
    let word = given?;
    Some(if word.is_empty() { default } else { word }.to_owned())
}

/// The machine type that the definition names, or else the one that it needs. This also checks the boot order.
fn wanted_machine(
    definition: &v1::VmDefinition,
    settings: &Values,
) -> Result<Option<MachineType>, Error> {
    let given = Hardware::try_from(v1::Hardware {
        machine: definition.machine().into(),
        boot_order: definition.boot_order.clone(),
        ..Default::default()
    })?;
    if !definition.machine().is_empty() {
        return Ok(Some(given.machine));
    }
    Ok(if needs_pc(definition, settings) { Some(MachineType::Pc1) } else { None })
}

fn needs_pc(it: &v1::VmDefinition, settings: &Values) -> bool {
    settings.clone().without_defaults().iter().any(|(setting, _)| setting.group == Group::Pc)
        || !it.cdrom().is_empty()
        || !it.cdrom2().is_empty()
        || !it.boot_order.is_empty()
        || it.disks.iter().any(|disk| disk.bus() == "sata")
        || it.nics.iter().any(|nic| nic.model() == "e1000")
}

fn parse_power(word: &str) -> Result<Power, Error> {
    Power::from_word(word).ok_or_else(|| {
        Error::invalid(format!(
            "unknown state `{}`; give running, stopped, paused, saved or absent",
            excerpt(word)
        ))
    })
}

/// The definition that the VM has now, for `VmPlan.current`.
pub fn definition_of(current: &CurrentVm, wanted: &WantedVm, plan: &Plan) -> v1::VmDefinition {
    let state = Some(current.power.as_str().to_owned());
    if wanted.power == Some(Power::Absent) {
        return v1::VmDefinition { state, ..Default::default() };
    }
    let rules = current.vm.rules.clone().unwrap_or_default();
    let hardware = current.spec.hardware.clone().unwrap_or_default();
    let machine = MachineType::from_word(&hardware.machine).unwrap_or_default();
    let no_monitor = v1::ApplicationMonitor { command: Some(String::new()), ..Default::default() };
    let mut definition = v1::VmDefinition {
        state,
        name: Some(current.spec.name.clone()),
        pool: Some(current.vm.pool.clone()),
        machine: Some(machine.to_string()),
        machine_revision: Some(current.spec.machine_revision.max(1)),
        boot_order: hardware.boot_order,
        oem_strings: current.spec.oem_strings.clone(),
        cdrom: Some(current.vm.cdrom_image.clone()),
        cdrom2: Some(current.vm.second_cdrom_image.clone()),
        encrypt: Some(current.is_encrypted()),
        tags: current.vm.tags.clone(),
        values: current.vm.values.clone(),
        monitor: Some(current.vm.monitor.clone().unwrap_or(no_monitor)),
        affinity: rules.affinity,
        anti_affinity: rules.anti_affinity,
        possible_owners: current.possible_owners.clone(),
        preferred_owners: current.preferred_owners.clone(),
        start_after: rules.start_after,
        disks: in_wanted_order(&current.disks, &plan.disks.partners, disk_definition),
        nics: in_wanted_order(&current.spec.nics, &plan.nics.partners, nic_definition),
        ..Default::default()
    };
    definition.put_settings(current.settings.clone());
    // An address is returned as the caller wrote it, so that a client sees no difference in its case.
    for (nic, wanted) in definition.nics.iter_mut().zip(wanted.nics.iter().flatten()) {
        if nic.mac.is_some() && wanted.mac.is_some() {
            nic.mac.clone_from(&wanted.mac);
        }
    }
    definition
}

/// Removes the fields from `current` that harm a client of release 0.3, unless the request has them.
///
/// Such a client logs the secrets. If it edits the definition and sends it back, an echoed machine keeps the cluster from
/// choosing the one that the edit needs. An entry that it copies or renames for another device would pass on the slot,
/// the serial number and the sector size.
pub fn remove_unasked(current: &mut v1::VmDefinition, wanted: &WantedVm, given: &v1::VmDefinition) {
    if wanted.oem_strings.is_none() {
        current.oem_strings.clear();
    }
    if wanted.values.is_none() {
        current.values.clear();
    }
    keep_if_given(&mut current.monitor, given.monitor.is_some());
    keep_if_given(&mut current.machine, given.machine.is_some());
    keep_if_given(&mut current.machine_revision, given.machine_revision.is_some());
    for (position, disk) in current.disks.iter_mut().enumerate() {
        let given = given.disks.get(position).cloned().unwrap_or_default();
        keep_if_given(&mut disk.slot, given.slot.is_some());
        keep_if_given(&mut disk.serial, given.serial.is_some());
        keep_if_given(&mut disk.sector_bytes, given.sector_bytes.is_some());
    }
    for (position, nic) in current.nics.iter_mut().enumerate() {
        keep_if_given(&mut nic.slot, given.nics.get(position).is_some_and(|it| it.slot.is_some()));
    }
}

fn keep_if_given<T>(field: &mut Option<T>, is_given: bool) {
    if !is_given {
        *field = None;
    }
}

/// Has an empty entry for each wanted device that is missing, and the unwanted devices at the end.
fn in_wanted_order<E, D: Default>(
    devices: &[E],
    partners: &[Option<usize>],
    define: fn(&E) -> D,
) -> Vec<D> {
    let mut definitions = Vec::new();
    for partner in partners {
        definitions.push(match partner {
            Some(position) => define(&devices[*position]),
            None => D::default(),
        });
    }
    for position in unpaired(partners, devices.len()) {
        definitions.push(define(&devices[position]));
    }
    definitions
}

fn disk_definition(attached: &AttachedDisk) -> v1::DiskDefinition {
    let (disk, volume) = (&attached.disk, attached.volume.clone().unwrap_or_default());
    v1::DiskDefinition {
        name: Some(volume.name),
        image: None,
        size_mib: Some(volume.bytes.div_ceil(MIB)),
        storage: Some(volume.storage),
        bus: Some(bus_or_model(&disk.bus).into()),
        iops: Some(disk.iops),
        mib_s: Some(disk.mib_s),
        read_only: Some(disk.read_only),
        serial: Some(disk.serial.clone()),
        on_error: Some(disk.on_error.clone()),
        discard: Some(disk.discard.clone()),
        cache: Some(disk.cache.clone()),
        burst_ms: Some(disk.burst_ms),
        slot: disk.slot,
        sector_bytes: Some(disk.sector_bytes.max(DEFAULT_SECTOR_BYTES)),
    }
}

fn nic_definition(nic: &v1::Nic) -> v1::NicDefinition {
    v1::NicDefinition {
        network: Some(nic.network.clone()),
        mac: Some(nic.mac.clone()),
        model: Some(bus_or_model(&nic.model).into()),
        mbit_s: Some(nic.mbit_s),
        trunk: Some(nic.trunk.clone()),
        isolated: Some(nic.isolated),
        spoofing: Some(nic.spoofing.clone()),
        slot: nic.slot,
        link: None,
    }
}
