//! Decides which VMs to create, change, start, shut down or delete.

use bellwether_planner::{Plan, Power};
use bellwether_proto::v1;
use bellwether_types::vm::MachineType;

use super::devices::{Device, Devices, Known, removals};
use super::file::{Presence, Wanted, about};
use super::handover::Ties;
use super::ignored::{self, Ignored};
use super::step::{NewVm, Step, VmChange, Work};
use super::translate;
use crate::client::Cluster;
use crate::commands::{node, vm};
use crate::exit::{Exit, Failure};
use crate::spec_file::{Draft, VmState};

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
    let known = Known::load(cluster, nodes, networks, planned, !wanted.vms.is_empty()).await?;
    let mut steps = Vec::new();
    for (draft, state) in &wanted.vms {
        let existing = find(cluster, &draft.spec.name).await?;
        if let Some(vm) = &existing {
            warnings.extend(state_warning(&draft.spec.name, *state, vm));
        }
        let planned = plan_one(draft, *state, existing, &known, ignored);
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

/// Warns of a paused VM that counts as running, and of a saved one that counts as stopped.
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
    let mut steps = Vec::new();
    if vm.desired == "running" {
        steps.push(Step::new("shut down", "VM", name, Work::ShutDownVm).on_vm(Some(vm.id.clone())));
    }
    let ties = ties(vm, &Devices::removing(removals(&translate::plan_without_devices(vm))));
    let delete = Step::new("delete", "VM", name, Work::DeleteVm)
        .with(["its disks are kept".into()])
        .tied(ties);
    steps.push(delete.on_vm(Some(vm.id.clone())));
    Ok(steps)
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
    known: &Known<'_>,
    ignored: &mut Ignored,
) -> Result<Vec<Step>, Failure> {
    let id = existing.as_ref().map(|vm| vm.id.clone());
    let step = |verb, work| Step::new(verb, "VM", &draft.spec.name, work).on_vm(id.clone());
    let is_new = existing.is_none();
    let vm = existing.unwrap_or_default();
    let mut plan = translate::plan(draft, state, &vm, known)?;
    let devices = Devices::of(&plan, draft, known)?;
    let ties = Ties { sets_start_order: plan.rules.start_after.is_some(), ..ties(&vm, &devices) };
    if !is_new {
        plan.ignored.extend(ignored::of_cloud_init(draft));
    }
    ignored.add(&draft.spec.name, plan.ignored.clone());

    let mut steps = Vec::new();
    if is_new {
        let details = [summary(draft), plan.lines.devices.0].concat();
        let draft = Draft { disks: devices.add_disks, ..draft.clone() };
        let new = NewVm { draft, growths: devices.grow_attached };
        steps.push(step("create", Work::CreateVm(new.into())).with(details).tied(ties));
    } else {
        let details = describe_change(&plan, draft, &vm);
        let is_disruptive = plan.hardware.secure_boot.is_some() || !devices.removals.is_empty();
        let Plan { edit, rules, hardware, pool, .. } = plan;
        let change = VmChange { edit, changes: rules, hardware, devices, pool };
        if !details.is_empty() {
            let changing = step("change", Work::ChangeVm(change.into()));
            steps.push(changing.with(details).tied(ties).disruptive_if(is_disruptive));
        }
    }
    match plan.power {
        Some(Power::Running) => steps.push(step("start", Work::StartVm)),
        Some(Power::Stopped) => steps.push(step("shut down", Work::ShutDownVm)),
        _ => {}
    }
    Ok(steps)
}

/// Describes the changes to an existing VM, and what to know about them. A change of its state is a step of its own.
fn describe_change(plan: &Plan, draft: &Draft, vm: &v1::Vm) -> Vec<String> {
    let mut lines = [plan.lines.settings.0.as_slice(), &plan.lines.devices.0].concat();
    let keeps_running = vm.desired == "running" && plan.power != Some(Power::Stopped);
    let keeps_memory = keeps_running || vm.desired == "saved";
    let pending = v1::HardwareChanges { cdrom: None, second_cdrom: None, ..plan.hardware.clone() };
    if keeps_memory && pending != v1::HardwareChanges::default() {
        let can_grow = draft.spec.ext.max_vcpus > 0 || draft.spec.ext.max_memory_mib > 0;
        let except = if can_grow { ", except growth within its present maximum" } else { "" };
        lines.push(format!("hardware changes take effect after its next stop{except}"));
    }
    if plan.hardware.secure_boot.is_some() {
        lines.push("this changes the measured boot; suspend BitLocker first".into());
    }
    lines
}

/// Describes a new VM, without its disks and NICs.
fn summary(draft: &Draft) -> Vec<String> {
    let mut lines = vec![format!("{} vCPUs, {} MiB", draft.spec.vcpus, draft.spec.memory_mib)];
    if draft.encrypt {
        lines.push("encrypt: true".into());
    }
    lines.extend(draft.os.map(|os| format!("os: {os}")));
    if draft.spec.ext.secure_boot {
        lines.push("secure_boot: true".into());
    }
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
