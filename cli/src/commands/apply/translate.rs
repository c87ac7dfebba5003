//! Translates a VM of the applied file, and the VM as it is, for the planner.
//!
//! To the planner, what is unspecified stays as it is. In a file, most keys that are left out have a default, which is
//! filled in here.

use bellwether_planner::{
    AttachedDisk, Cd, CurrentVm, DiskId, DiskOptions, MachineRevision, Options, Place, Plan, Power,
    Problem, Size, Volume, WantedDisk, WantedNic, WantedVm, Wording, spelled_out,
};
use bellwether_proto::v1;
use bellwether_types::vm::settings::{Value, table};
use bellwether_types::vm::{DiskBus, Hardware};

use super::devices::{Devices, Known, nic_args};
use super::vms::next_spec;
use crate::exit::{Exit, Failure};
use crate::parse::{DiskArg, DiskSource, NicArg};
use crate::spec_file::{Draft, VmState, owner_numbers};

const OPTIONS: Options = Options { moves_disks: false, wording: Wording::File };
/// The buses whose disks follow from other keys, unless the file lists such a disk.
const IMPLIED_BUSES: [DiskBus; 2] = [DiskBus::Cdrom, DiskBus::Nvram];

/// `vm` is the default for a VM that does not exist.
pub fn plan(
    draft: &Draft,
    state: Option<VmState>,
    vm: &v1::Vm,
    known: &Known<'_>,
) -> Result<Plan, Failure> {
    let wanted = wanted_vm(draft, state, known)?;
    let current = current_vm(vm, draft, known)?;
    let plan = bellwether_planner::plan(&wanted, &current, OPTIONS);
    if let Some(problem) = plan.problems.first() {
        // A mistyped name pairs the other entries with the wrong disks, so report the name instead.
        if matches!(problem, Problem::Shrinking { .. } | Problem::SectorSize { .. }) {
            Devices::of(&plan, draft, known)?;
        }
        let remedy = problem.remedy(OPTIONS.wording);
        return Err(Failure::new(Exit::Conflict, problem.to_string()).remedy(remedy));
    }
    Ok(plan)
}

/// The plan that leaves a VM without the devices that a file could list.
pub fn plan_without_devices(vm: &v1::Vm) -> Plan {
    let spec = spelled_out(vm, &next_spec(vm));
    let mut disks = Vec::new();
    for disk in listable_disks(vm, &spec, &[]) {
        let name = vm.managed_disks.get(&disk.path);
        let volume = name.map(|name| Volume { name: name.clone(), ..Volume::default() });
        disks.push(AttachedDisk { disk, volume });
    }
    let current = CurrentVm { vm: vm.clone(), spec, disks, ..CurrentVm::default() };
    let wanted =
        WantedVm { disks: Some(Vec::new()), nics: Some(Vec::new()), ..WantedVm::default() };
    bellwether_planner::plan(&wanted, &current, OPTIONS)
}

fn current_vm(vm: &v1::Vm, draft: &Draft, known: &Known<'_>) -> Result<CurrentVm, Failure> {
    let spec = spelled_out(vm, &next_spec(vm));
    // A newer cluster may have hardware that this release cannot compare.
    if let Err(error) = Hardware::try_from(spec.hardware.clone().unwrap_or_default()) {
        return Err(Failure::new(Exit::Conflict, error.to_string()).remedy("upgrade `bell`"));
    }
    let mut settings = vm.next_settings();
    settings.insert(&table::ARBITER, Value::Text(crate::legacy::next_arbiter(vm).to_owned()));
    let mut disks = Vec::new();
    for disk in listable_disks(vm, &spec, &draft.disks) {
        let volume = known.volume_at(&disk.path).map(volume);
        disks.push(AttachedDisk { disk, volume });
    }
    let preferred = vm.rules.iter().flat_map(|rules| &rules.preferred_owners);
    Ok(CurrentVm {
        vm: vm.clone(),
        // A paused VM counts as running, and a saved one as stopped, so that its saved memory is never discarded.
        power: if vm.desired == "running" { Power::Running } else { Power::Stopped },
        settings,
        possible_owners: spec.possible_owners.iter().map(u64::to_string).collect(),
        preferred_owners: preferred.map(u64::to_string).collect(),
        disks,
        spec,
    })
}

/// The VM's disks without its cloud-init seed, and without those that are implied beside the `listed` ones.
fn listable_disks(vm: &v1::Vm, spec: &v1::VmSpec, listed: &[DiskArg]) -> Vec<v1::Disk> {
    let mut disks = spec.disks.clone();
    disks.retain(|disk| disk.path != vm.seed);
    for bus in IMPLIED_BUSES {
        if !has_disk_on(listed, bus) {
            disks.retain(|disk| disk.bus != bus.as_str());
        }
    }
    disks
}

fn has_disk_on(disks: &[DiskArg], bus: DiskBus) -> bool {
    disks.iter().any(|disk| disk.spec.options.bus == bus)
}

fn volume(volume: &v1::Volume) -> Volume {
    Volume {
        name: volume.name.clone(),
        path: volume.path.clone(),
        storage: volume.storage.clone(),
        bytes: volume.bytes,
        is_from_image: !volume.source.is_empty(),
        // The same file may make its VM release it, so the preflight decides.
        is_taken: false,
    }
}

fn wanted_vm(
    draft: &Draft,
    state: Option<VmState>,
    known: &Known<'_>,
) -> Result<WantedVm, Failure> {
    let mut nics = Vec::new();
    for arg in nic_args(draft, known) {
        nics.push(wanted_nic(&arg, known)?);
    }
    let edit = draft.edit.clone().unwrap_or_default();
    let rules = draft.rules.clone();
    let hardware = &draft.spec.options.hardware;
    let owners = owner_numbers(&draft.owners, &known.nodes)?;
    let preferred = owner_numbers(&rules.preferred_owners.unwrap_or_default().nodes, &known.nodes)?;
    let mut wanted = WantedVm {
        power: state.map(power),
        name: None,
        // Without the key, a VM stays in its pool. The cluster may have chosen that pool by itself, as it does for a
        // user who may create VMs in only one pool.
        pool: draft.pool.clone(),
        settings: draft.settings(),
        tags: Some(edit.set_tags),
        values: None,
        monitor: Some(wanted_monitor(edit.monitor.unwrap_or_default())),
        possible_owners: Some(owners.iter().map(u64::to_string).collect()),
        preferred_owners: Some(preferred.iter().map(u64::to_string).collect()),
        anti_affinity: Some(rules.anti_affinity.unwrap_or_default().groups),
        affinity: Some(rules.affinity.unwrap_or_default().groups),
        start_after: Some(rules.start_after.unwrap_or_default().vms),
        // A VM keeps its machine type and revision, unless the file names others or has a setting that needs more.
        machine: if hardware.is_pc() { Some(hardware.machine) } else { draft.machine },
        machine_revision: Some(match draft.revision {
            Some(revision) => MachineRevision::Exactly(revision.number()),
            None => MachineRevision::AtLeast(draft.spec.ext.revision.number()),
        }),
        boot_order: Some(hardware.boot_order.iter().map(ToString::to_string).collect()),
        oem_strings: Some(draft.spec.options.oem_strings.clone()),
        cdrom: Some(wanted_cd(draft.cdroms[0].as_ref(), known)?),
        second_cdrom: Some(wanted_cd(draft.cdroms[1].as_ref(), known)?),
        // Without the key, encrypted disks stay so.
        encrypt: if draft.encrypt { Some(true) } else { None },
        disks: Some(draft.disks.iter().map(|arg| wanted_disk(arg, known)).collect()),
        nics: Some(nics),
    };
    // The CDs are then compared as disks.
    if has_disk_on(&draft.disks, DiskBus::Cdrom) {
        wanted.cdrom = None;
        wanted.second_cdrom = None;
    }
    Ok(wanted)
}

const fn power(state: VmState) -> Power {
    match state {
        VmState::Running => Power::Running,
        VmState::Stopped => Power::Stopped,
        VmState::Absent => Power::Absent,
    }
}

/// Keys that the table `monitor` leaves out keep their values, except the command and the switches, which are off.
fn wanted_monitor(given: v1::ApplicationMonitor) -> v1::ApplicationMonitor {
    v1::ApplicationMonitor {
        command: Some(given.command().to_owned()),
        restart: Some(given.restart()),
        delays_dependents: Some(given.delays_dependents()),
        ..given
    }
}

fn wanted_cd(given: Option<&v1::Cdrom>, known: &Known<'_>) -> Result<Cd, Failure> {
    let cd = given.cloned().unwrap_or_default();
    if cd.image.is_empty() {
        return Ok(Cd::Path(cd.path));
    }
    Ok(Cd::Path(known.volume("image", &cd.image)?.path.clone()))
}

fn wanted_disk(arg: &DiskArg, known: &Known<'_>) -> WantedDisk {
    #[rustfmt::skip]
    let v1::Disk {
        path, format, read_only, serial, on_error, discard, mib_s, iops, burst_ms, cache, slot, bus, sector_bytes,
    } = arg.at(arg.spec.path.display().to_string());
    let id = match arg.name() {
        Some(name) => DiskId::Name(name.to_owned()),
        None if arg.source == DiskSource::Path => DiskId::Path(path),
        None => DiskId::Next,
    };
    let new = match &arg.source {
        DiskSource::New(new) => new.clone(),
        DiskSource::Path | DiskSource::Existing(_) => v1::NewDisk::default(),
    };
    WantedDisk {
        id,
        // The disk may come from another VM, or an earlier run may have created it and failed to attach it.
        existing: arg.name().and_then(|name| known.volume("disk", name).ok()).map(volume),
        image: if_given(new.image),
        size: if_given(new.bytes).map(Size::Bytes),
        storage: if_given(new.storage),
        options: DiskOptions {
            burst_ms: Some(burst_ms),
            bus: Some(bus),
            cache: Some(cache),
            discard: Some(discard),
            format: Some(format),
            iops: Some(iops),
            mib_s: Some(mib_s),
            on_error: Some(on_error),
            read_only: Some(read_only),
            sector_bytes: if_given(sector_bytes),
            serial: if_given(serial),
            slot,
        },
    }
}

fn wanted_nic(arg: &NicArg, known: &Known<'_>) -> Result<WantedNic, Failure> {
    #[rustfmt::skip]
    let v1::Nic {
        bridge, mac, tap, vlan, mbit_s, spoofing, link, slot, isolated, model, trunk, network: _,
    } = v1::Nic::from(&arg.spec);
    let place = match arg.network.clone() {
        None => Place::Host { label: format!("{bridge}{tap}"), bridge, vlan, tap },
        Some(name) => match known.network(&name)? {
            Some(network) => {
                Place::Host { label: name, bridge: network.bridge.clone(), vlan: network.vlan, tap }
            }
            None => Place::Host { bridge: format!("that of {name}"), label: name, vlan: 0, tap },
        },
    };
    Ok(WantedNic {
        mac: if_given(mac),
        place: Some(place),
        isolated: Some(isolated),
        link: Some(link),
        mbit_s: Some(mbit_s),
        model: Some(model),
        slot,
        spoofing: Some(spoofing),
        trunk: Some(trunk),
    })
}

/// The messages of the API have an empty text or 0 for a value that was not given.
fn if_given<T: Default + PartialEq>(value: T) -> Option<T> {
    if value == T::default() { None } else { Some(value) }
}
