//! Decides which VMs to create, change, start, shut down or delete.

use bellwether_proto::v1;
use bellwether_schema::compare::{Differences, pairs};
use bellwether_types::encryption::is_encrypted;
use bellwether_types::vm::MachineType;
use bellwether_types::vm::settings::{Holder, Value, table};

use super::devices::{Device, Devices, Known};
use super::file::{Presence, Wanted, about};
use super::handover::Ties;
use super::ignored::{self, Ignored};
use super::step::{NewVm, Step, VmChange, Work};
use crate::client::Cluster;
use crate::commands::{node, vm};
use crate::exit::{Exit, Failure};
use crate::spec_file::{Draft, VmState, owner_numbers};

pub async fn plan(
    cluster: &Cluster,
    wanted: &Wanted,
    networks: &[v1::Network],
    ignored: &mut Ignored,
    warnings: &mut Vec<String>,
) -> Result<Vec<Step>, Failure> {
    let names_nodes = |vm: &Draft| !vm.owners.is_empty() || vm.rules.preferred_owners.is_some();
    let nodes = if wanted.vms.iter().any(|(vm, _)| names_nodes(vm)) {
        node::all(cluster).await?
    } else {
        Vec::new()
    };
    let planned = wanted.networks.iter().filter(|it| it.state == Presence::Present);
    let planned = planned.map(|it| it.name.as_str()).collect();
    let known = Known::load(cluster, networks, planned, !wanted.vms.is_empty()).await?;
    let mut steps = Vec::new();
    for (draft, state) in &wanted.vms {
        let existing = find(cluster, &draft.spec.name).await?;
        if let Some(vm) = &existing {
            warnings.extend(state_warning(&draft.spec.name, *state, vm));
        }
        let planned = plan_one(draft, *state, existing, &nodes, &known, ignored);
        steps.extend(planned.map_err(|failure| about("VM", &draft.spec.name, failure))?);
    }
    let mut absent = Vec::new();
    for name in &wanted.absent_vms {
        absent.extend(find(cluster, name).await?.map(|vm| (name, vm)));
    }
    // Delete dependent VMs first: a VM cannot be deleted while another VM's `start_after` names it.
    while !absent.is_empty() {
        let is_needed = |name: &String| {
            absent
                .iter()
                .flat_map(|(_, vm)| &vm.rules)
                .any(|rules| rules.start_after.contains(name))
        };
        let (name, vm) = absent.remove(absent.iter().position(|it| !is_needed(it.0)).unwrap_or(0));
        steps.extend(deletion(name, &vm)?);
    }
    Ok(steps)
}

/// A paused VM counts as running, and a saved one as stopped, so that its saved memory is never discarded.
fn state_warning(name: &str, wanted: Option<VmState>, vm: &v1::Vm) -> Option<String> {
    match wanted? {
        VmState::Running if vm.state == "paused" => Some(format!(
            "VM {name} is paused, and stays so. To resume it, run `bell vm resume {name}`."
        )),
        VmState::Stopped if vm.desired == "saved" => Some(format!(
            "VM {name} is saved, and stays so. To discard its saved memory, run `bell vm discard {name}`."
        )),
        _ => None,
    }
}

fn deletion(name: &str, vm: &v1::Vm) -> Result<Vec<Step>, Failure> {
    // Controllers up to release 0.3 cannot answer `preflight::check_deletions`, and would refuse after the shutdown.
    if !vm.checkpoints.is_empty() {
        return Err(Failure::new(Exit::Conflict, format!("VM {name} has checkpoints"))
            .remedy(format!("delete them first; see `bell vm checkpoint list {name}`")));
    }
    if vm::lacks_blocks(vm) {
        let why = format!(
            "cannot keep the disks of VM {name}: their copy from a backup or an image is not complete"
        );
        return Err(Failure::new(Exit::Conflict, why).remedy(format!(
            "let the VM run until it is complete, or run `bell vm delete {name} --delete-disks`"
        )));
    }
    let stop =
        (vm.desired == "running").then(|| Step::new("shut down", "VM", name, Work::ShutDownVm));
    let ties = ties(vm, &Devices::remove_all(vm, &next_spec(vm)));
    let delete = Step::new("delete", "VM", name, Work::DeleteVm)
        .with(["its disks are kept".into()])
        .tied(ties);
    Ok(stop.into_iter().chain([delete]).map(|step| step.on_vm(Some(vm.id.clone()))).collect())
}

/// The VM's specification, with the changes that wait for its next stop.
pub fn next_spec(vm: &v1::Vm) -> v1::VmSpec {
    vm.next_spec.clone().or(vm.spec.clone()).unwrap_or_default()
}

fn ties(vm: &v1::Vm, devices: &Devices) -> Ties {
    let is = next_spec(vm);
    let released_disks = devices.removals.iter().filter(|it| matches!(it.device, Device::Disk(_)));
    let is_pc = is.hardware.is_some_and(|it| it.machine == MachineType::Pc1.as_str());
    let boots_only_from_disks = is.kernel.is_empty() && !is_pc;
    Ties {
        takes: devices.takes.clone(),
        releases: devices.removals.clone(),
        releases_all_disks: boots_only_from_disks && released_disks.count() == is.disks.len(),
        sets_start_order: false,
        started_after: vm.rules.clone().unwrap_or_default().start_after,
    }
}

async fn find(cluster: &Cluster, name: &str) -> Result<Option<v1::Vm>, Failure> {
    match vm::get(cluster, name).await {
        Err(failure) if failure.exit == Exit::NotFound => Ok(None),
        found => found.map(Some),
    }
}

fn plan_one(
    draft: &Draft,
    state: Option<VmState>,
    existing: Option<v1::Vm>,
    nodes: &[v1::Node],
    known: &Known<'_>,
    ignored: &mut Ignored,
) -> Result<Vec<Step>, Failure> {
    let id = existing.as_ref().map(|vm| vm.id.clone());
    let step = |verb, work| Step::new(verb, "VM", &draft.spec.name, work).on_vm(id.clone());
    let desired = existing.as_ref().map_or("stopped", |vm| &vm.desired);
    let power = match state {
        Some(VmState::Running) if desired != "running" => Some(step("start", Work::StartVm)),
        Some(VmState::Stopped) if desired == "running" => Some(step("shut down", Work::ShutDownVm)),
        _ => None,
    };
    let keeps_memory =
        desired == "saved" || (desired == "running" && state != Some(VmState::Stopped));
    let is_new = existing.is_none();
    // For a new VM the differences are not used, but computing them checks that everything the VM refers to exists.
    let mut differences = Differences::default();
    let vm = existing.unwrap_or_default();
    let change = change(draft, vm.clone(), nodes, known, &mut differences)?;
    let ties = Ties {
        sets_start_order: change.changes.start_after.is_some(),
        ..ties(&vm, &change.devices)
    };
    let mut keys = change.devices.ignored.clone();
    if !is_new {
        keys.extend(ignored::of_vm(draft, &next_spec(&vm)));
    }
    ignored.add(&draft.spec.name, keys);
    let own = if is_new {
        let details = summary(draft).into_iter().chain(change.devices.descriptions);
        let draft = Draft { disks: change.devices.add_disks, ..draft.clone() };
        let new = NewVm { draft, growths: change.devices.grow_attached };
        Some(step("create", Work::CreateVm(new.into())).with(details).tied(ties))
    } else {
        let Differences(mut details) = differences;
        details.extend(change.devices.descriptions.clone());
        let pending =
            v1::HardwareChanges { cdrom: None, second_cdrom: None, ..change.hardware.clone() };
        if keeps_memory && pending != v1::HardwareChanges::default() {
            let can_grow = draft.spec.ext.max_vcpus > 0 || draft.spec.ext.max_memory_mib > 0;
            let except = if can_grow { ", except growth within its present maximum" } else { "" };
            details.push(format!("hardware changes take effect after its next stop{except}"));
        }
        let replaces_firmware = change.hardware.secure_boot.is_some();
        details.extend(
            replaces_firmware
                .then(|| "this changes the measured boot; suspend BitLocker first".into()),
        );
        let is_disruptive = replaces_firmware || !change.devices.removals.is_empty();
        let changed = step("change", Work::ChangeVm(change.into())).with(details).tied(ties);
        Some(changed.disruptive_if(is_disruptive)).filter(|step| !step.details.is_empty())
    };
    Ok(own.into_iter().chain(power).collect())
}

/// Describes a new VM, without its disks and NICs.
fn summary(draft: &Draft) -> Vec<String> {
    let mut lines = vec![format!("{} vCPUs, {} MiB", draft.spec.vcpus, draft.spec.memory_mib)];
    lines.extend(draft.encrypt.then(|| "encrypt: true".into()));
    lines.extend(draft.os.map(|os| format!("os: {os}")));
    lines.extend(draft.spec.ext.secure_boot.then(|| "secure_boot: true".into()));
    lines.extend(
        draft.cdroms.iter().flatten().map(|cd| format!("insert CD {}{}", cd.image, cd.path)),
    );
    let monitor = draft.edit.iter().flat_map(|edit| &edit.monitor);
    lines.extend(monitor.map(|it| format!("monitor: {}", it.command())));
    let fault_tolerance = draft.edit.iter().flat_map(|edit| &edit.fault_tolerance);
    lines.extend(fault_tolerance.map(|it| format!("fault_tolerance: {it}")));
    for (name, text) in draft.spec.ext.settings.to_texts() {
        lines.push(format!("{name}: {text}"));
    }
    lines
}

fn change(
    draft: &Draft,
    vm: v1::Vm,
    nodes: &[v1::Node],
    known: &Known<'_>,
    found: &mut Differences,
) -> Result<VmChange, Failure> {
    let is = next_spec(&vm);
    if draft.encrypt && is.disks.iter().any(|it| !it.read_only && !is_encrypted(&it.path)) {
        return Err(Failure::new(
            Exit::Conflict,
            "it has a plain disk, and `encrypt` only applies to new ones",
        )
        .remedy(format!("first run `bell vm disk move {} --all --encrypt`", is.name)));
    }
    let devices = Devices::compare(draft, &vm, &is, known)?;
    let pc = super::hardware::changes(draft, vm.spec.as_ref().map(|_| &is), known, found)?;
    let mut has = vm.next_settings();
    let arbiter = crate::legacy::next_arbiter(&vm);
    has.insert(&table::ARBITER, Value::Text(arbiter.to_owned()));
    let mut settings = found.of_settings(&has, &draft.settings());
    let count = |all: &Vec<String>| format!("{} strings", all.len());
    let strings = draft.spec.options.oem_strings.clone();
    let mut hardware = v1::HardwareChanges {
        oem_strings: found
            .shown_as("oem_strings", is.oem_strings, strings, count)
            .map(|strings| v1::OemStrings { strings }),
        ..pc
    };
    let mut owners = owner_numbers(&draft.owners, nodes)?;
    owners.sort_unstable();
    owners.dedup();
    let mut changes = v1::VmChanges {
        possible_owners: found
            .of_lists("possible_owners", is.possible_owners, owners)
            .map(node_list),
        ..rules(draft.rules.clone(), vm.rules.clone().unwrap_or_default(), nodes, found)?
    };
    let mut edit = profile(draft.edit.clone().unwrap_or_default(), &vm, found);
    hardware.take_settings(&mut settings);
    changes.take_settings(&mut settings);
    edit.take_settings(&mut settings);
    // If the applied file sets no `pool`, leave the VM in its current pool. The cluster may have chosen that pool by
    // itself, as it does for a user who may create VMs in only one pool.
    let pool = draft.pool.clone().and_then(|pool| found.of("pool", vm.pool, pool));
    Ok(VmChange { edit, changes, hardware, devices, pool })
}

fn node_list(ids: Vec<u64>) -> v1::NodeNames {
    v1::NodeNames { nodes: ids.iter().map(u64::to_string).collect() }
}

fn rules(
    wanted: v1::VmChanges,
    is: v1::VmRules,
    nodes: &[v1::Node],
    found: &mut Differences,
) -> Result<v1::VmChanges, Failure> {
    let sorted = |mut names: Vec<String>| {
        names.sort_unstable();
        names.dedup();
        names
    };
    let preferred = owner_numbers(&wanted.preferred_owners.unwrap_or_default().nodes, nodes)?;
    let after = sorted(wanted.start_after.unwrap_or_default().vms);
    let groups = wanted.anti_affinity.unwrap_or_default().groups;
    let affinity = wanted.affinity.unwrap_or_default().groups;
    Ok(v1::VmChanges {
        preferred_owners: found
            .of_lists("preferred_owners", is.preferred_owners, preferred)
            .map(node_list),
        anti_affinity: found
            .shown_as("anti_affinity", is.anti_affinity, groups, pairs)
            .map(|groups| v1::Groups { groups }),
        affinity: found
            .shown_as("affinity", is.affinity, affinity, pairs)
            .map(|groups| v1::Groups { groups }),
        start_after: found
            .of_lists("start_after", sorted(is.start_after), after)
            .map(|vms| v1::VmNames { vms }),
        ..Default::default()
    })
}

fn profile(wanted: v1::EditVmRequest, vm: &v1::Vm, found: &mut Differences) -> v1::EditVmRequest {
    let remove_tags =
        vm.tags.keys().filter(|it| !wanted.set_tags.contains_key(*it)).cloned().collect();
    v1::EditVmRequest {
        remove_tags,
        monitor: monitor(wanted.monitor, vm, found),
        set_tags: found
            .shown_as("tags", vm.tags.clone(), wanted.set_tags, pairs)
            .unwrap_or_default(),
        ..Default::default()
    }
}

/// Keys that the table `monitor` leaves out keep their values, except the switches, which are off.
fn monitor(
    wanted: Option<v1::ApplicationMonitor>,
    vm: &v1::Vm,
    found: &mut Differences,
) -> Option<v1::ApplicationMonitor> {
    let (is, wanted) = (vm.monitor.clone().unwrap_or_default(), wanted.unwrap_or_default());
    let command = found.of("monitor", is.command(), wanted.command()).map(str::to_owned);
    if wanted.command().is_empty() {
        return command
            .map(|it| v1::ApplicationMonitor { command: Some(it), ..Default::default() });
    }
    let changes = v1::ApplicationMonitor {
        command,
        interval_s: wanted
            .interval_s
            .and_then(|it| found.of("monitor.interval", is.interval_s(), it)),
        failures: wanted.failures.and_then(|it| found.of("monitor.failures", is.failures(), it)),
        start_period_s: wanted
            .start_period_s
            .and_then(|it| found.of("monitor.start_period", is.start_period_s(), it)),
        restart: found.of("monitor.restart", is.restart(), wanted.restart()),
        delays_dependents: found.of(
            "monitor.delays_dependents",
            is.delays_dependents(),
            wanted.delays_dependents(),
        ),
    };
    if vm.monitor.is_none() {
        Some(wanted)
    } else {
        Some(changes).filter(|it| *it != Default::default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_paused_or_saved_vm_that_is_left_alone_gets_a_warning() {
        let warning = |wanted: Option<VmState>, desired: &str, state: &str| {
            let vm = v1::Vm { desired: desired.into(), state: state.into(), ..Default::default() };
            state_warning("a", wanted, &vm).unwrap_or_default()
        };
        let (running, stopped) = (Some(VmState::Running), Some(VmState::Stopped));
        assert!(warning(running, "running", "paused").contains("`bell vm resume a`"));
        assert!(warning(stopped, "saved", "saved").contains("`bell vm discard a`"));
        assert_eq!(warning(running, "saved", "saved"), "");
        assert_eq!(warning(running, "running", "running"), "");
        assert_eq!(warning(None, "running", "paused"), "");
    }

    #[test]
    fn a_vm_with_incomplete_disks_is_not_deleted() {
        let vm = v1::Vm { restoring_backup: "b".into(), ..Default::default() };
        assert!(deletion("m", &vm).is_err_and(|it| it.message.contains("not complete")));
    }
}
