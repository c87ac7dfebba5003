//! RPCs that change VM rules and cluster settings, and lift a node's quarantine.

use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::placement::affinity::Groups;
use bellwether_core::placement::planner;
use bellwether_core::placement::returns::PlacementChange;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::hardware::drives::{cd_in, disk_on, has_drive_for, lacks_nvram};
use bellwether_core::vm::hardware::{changed, named_settings};
use bellwether_core::{HardwareChange, Outcome, TaskKind, Vm, ruled};
use bellwether_proto::{restart_policy, rules, v1};
use bellwether_types::vm::{DiskBus, Revision, Spec};
use bellwether_types::{NodeId, VmId, VmPatch, VmRules};

use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::lookup::{find_node, find_vm};
use crate::scope::{Requester, Scope};
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::Running;
use crate::vms::drives::{cd_path, write_nvram};
use crate::vms::lifecycle::{inspect, settings_reply};
use crate::vms::placement::affinity_of;
use crate::vms::provision::placeholder;
use crate::vms::settings::shared_uuid_note;
use crate::vms::sharing::check_unshared;

/// The warning for a running VM that has gained vCPUs which its guest is unlikely to use.
fn unused_vcpus_warning(before: &Spec, now: &Spec) -> Option<String> {
    let is_ignored = now.options.hardware.hyperv && now.ext.revision < Revision::Third;
    if now.vcpus <= before.vcpus || !is_ignored {
        return None;
    }
    let name = &now.name;
    Some(format!(
        "Windows ignores the vCPUs added to VM {name}, because its machine revision is below 3; run \
         `bell vm set {name} --machine pc-1.3`, then shut the VM down and start it"
    ))
}

/// Changes a VM's settings. For a running VM, a task hotplugs disks and NICs immediately.
pub async fn set_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::SetVmRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    let mut new = NewVolumes::new(controller);
    let changed = change_vm(controller, &requester.scope, request, by, &mut new).await;
    new.settle(changed).await
}

/// Applies the requested changes to a VM. If they make an NVRAM disk necessary, its volume is added to `new`.
async fn change_vm(
    controller: &Arc<Controller>,
    scope: &Scope,
    request: v1::SetVmRequest,
    by: String,
    new: &mut NewVolumes,
) -> Result<v1::VmReply, Error> {
    let vm = find_vm(controller, scope, &request.vm)?;
    let mut changes = request.changes.unwrap_or_default();
    let affinity = affinity_of(controller, &mut changes)?;
    let target = changes.memory_target_mib;
    let patch = patch_vm(controller, scope, changes)?;
    let mut hardware =
        hardware_changes(controller, scope, &vm, request.hardware.unwrap_or_default())?;
    check_allowed(controller, scope, &vm, patch.clone(), affinity.as_ref(), &hardware)?;
    let name = Some(request.name).filter(|name| !name.is_empty());
    let _name = match &name {
        Some(name) => Some(Running::reserve_name(controller, name).await?),
        None => None,
    };
    super::hardware::drop_repeated_disk_changes(&vm, &mut hardware);
    let mut _requested = None;
    if !hardware.is_empty() {
        let spec = vm.spec_with(&hardware).map_err(refusal)?;
        super::hardware::check_sector_sizes_last(&vm, &hardware, &spec)?;
        inspect(controller, &spec, Some(&vm.spec)).await?;
        _requested = Some(check_unshared(controller, vm.id, &spec).await?);
        if gets_nvram(&vm, &spec) {
            let path = write_nvram(controller, new, &vm).await?;
            hardware.push(HardwareChange::AddDisk(disk_on(DiskBus::Nvram, path)));
        }
    }
    hardware.extend(target.map(memory_target));
    let id = vm.id;
    let uuid_note = shared_uuid_note(controller, scope, id, &named_settings(&hardware));
    let runs = vm.place.runner().is_some();
    let plugs = runs && hardware.iter().any(|change| change.is_pluggable(&vm));
    let plug = if plugs {
        Some(TaskRequest { vm: id, kind: TaskKind::Plug, node: None, by })
    } else {
        None
    };
    let change = match (affinity.filter(|groups| *groups != vm.profile.affinity), plug) {
        (Some(affinity), plug) => Change::Placement(PlacementChange::Reconfigure {
            vm: id,
            affinity,
            name,
            patch,
            hardware,
            plug,
        }),
        (None, Some(request)) => Change::ReconfigureNow { request, name, patch, hardware },
        // Use `SetVm` where it is enough, because controllers of the previous release also know that command.
        _ if name.is_none() && hardware.is_empty() => Change::SetVm { vm: id, patch },
        _ => Change::Reconfigure { vm: id, name, patch, hardware },
    };
    let task = match commit(controller, change).await? {
        Outcome::Task(task) => task.0,
        _ => 0,
    };
    let size = |vm: &Vm| (vm.spec.vcpus, vm.spec.memory_mib);
    if runs && controller.state().vms.get(&id).map(size) != Some(size(&vm)) {
        super::guests::sync_now(controller, id).await;
    }
    let mut reply = settings_reply(controller, scope, &vm, task)?;
    reply.notes.extend(uuid_note);
    if runs && let Some(now) = controller.state().vms.get(&id) {
        reply.notes.extend(unused_vcpus_warning(&vm.spec, &now.spec));
    }
    Ok(reply)
}

/// Checks the specification and the rules that [`set_vm`] would give `vm`. It changes nothing, and asks no node.
pub fn precheck_set_vm(
    controller: &Controller,
    scope: &Scope,
    vm: &Vm,
    mut changes: v1::VmChanges,
    wanted: v1::HardwareChanges,
) -> Result<(), Error> {
    affinity_of(controller, &mut changes)?;
    let target = changes.memory_target_mib;
    let patch = patch_vm(controller, scope, changes)?;
    let nvram_path = placeholder(wanted.add_disks.len());
    let mut hardware = hardware_changes(controller, scope, vm, wanted)?;
    super::hardware::drop_repeated_disk_changes(vm, &mut hardware);
    if !hardware.is_empty() && gets_nvram(vm, &vm.spec_with(&hardware).map_err(refusal)?) {
        hardware.push(HardwareChange::AddDisk(disk_on(DiskBus::Nvram, nvram_path)));
    }
    hardware.extend(target.map(memory_target));
    controller.state().precheck_change(vm, patch, hardware).map_err(refusal)
}

/// A VM gets an NVRAM disk only if it had none. If a request removes the existing NVRAM disk, it is refused, rather
/// than the VM getting an empty replacement.
fn gets_nvram(vm: &Vm, next: &Spec) -> bool {
    lacks_nvram(next) && changed(vm, &vm.changes).spec.disk_on(DiskBus::Nvram).is_none()
}

/// The API has 0 for no balloon target.
fn memory_target(mib: u64) -> HardwareChange {
    HardwareChange::MemoryTarget(if mib > 0 { Some(mib) } else { None })
}

fn hardware_changes(
    controller: &Controller,
    scope: &Scope,
    vm: &Vm,
    mut wanted: v1::HardwareChanges,
) -> Result<Vec<HardwareChange>, Error> {
    let cds = [(wanted.cdrom.take(), false), (wanted.second_cdrom.take(), true)];
    let next = changed(vm, &vm.changes);
    wanted
        .set_disks
        .iter()
        .try_for_each(|it| super::hardware::check_sector_size(&next.spec, it))?;
    let state = controller.state();
    if !wanted.machine.is_empty() && wanted.machine_revision == 0 {
        let has_hyperv = wanted.hyperv.unwrap_or(next.spec.options.hardware.hyperv);
        let revision = next.spec.ext.revision.max(state.default_revision(has_hyperv));
        wanted.machine_revision = revision.number();
    }
    scope.resolve_networks(&state, &mut wanted.add_nics)?;
    scope.resolve_networks(&state, &mut wanted.set_nics)?;
    super::hardware::recall_sector_sizes(&state, &mut wanted.add_disks);
    let mut changes = super::hardware::changes(wanted)?;
    let machine = changed(&next, &changes).spec;
    if changes.contains(&HardwareChange::UpdateFirmware) {
        super::hardware::check_keeps_firmware(&machine)?;
    }
    let mut of_cds = Vec::new();
    for (cd, is_second) in cds {
        let Some(cd) = cd else { continue };
        let path = cd_path(controller, scope, cd)?;
        // One request may eject a CD and remove its drive.
        if path.is_some() || !has_drive_for(&next.spec, is_second) {
            super::drives::check_drive(&machine, is_second)?;
        }
        let other = cd_in(&vm.spec, !is_second);
        if vm.place.runner().is_some() && other.is_some_and(|cd| Some(cd.path) == path) {
            return Err(Error::refused(
                "that CD is in the other drive; eject it first with `bell vm cdrom eject`",
            ));
        }
        of_cds.extend(vm.cd_changes(path.as_deref(), is_second));
    }
    // Eject first, because a CD may move to the other drive.
    of_cds.sort_by_key(|it| !matches!(it, HardwareChange::RemoveDisk(_)));
    changes.extend(of_cds);
    Ok(changes)
}

/// Checks that the caller may make these changes, before any node is asked about the files that they name.
fn check_allowed(
    controller: &Controller,
    scope: &Scope,
    vm: &Vm,
    patch: VmPatch,
    affinity: Option<&Groups>,
    wanted: &[HardwareChange],
) -> Result<(), Error> {
    let mut next = ruled(vm, patch);
    next.profile.affinity.clone_from(affinity.unwrap_or(&vm.profile.affinity));
    controller.state().check_settings_last(vm, &next).map_err(refusal)?;
    let spec = next.spec_with(wanted).map_err(refusal)?;
    let arbiter = changed(vm, &[vm.changes.as_slice(), wanted].concat()).arbiter;
    let after = Vm { spec, arbiter, changes: Vec::new(), ..next };
    scope.check_vm(&controller.state(), Some(vm), &after)
}

/// The rules of a VM that is to be created.
pub fn changed_rules(
    controller: &Controller,
    scope: &Scope,
    changes: v1::VmChanges,
) -> Result<VmRules, Error> {
    let mut rules = VmRules::default();
    rules.change(patch_vm(controller, scope, changes)?);
    Ok(rules)
}

/// Resolves the names in a request to IDs, and parses its keywords.
fn patch_vm(
    controller: &Controller,
    scope: &Scope,
    changes: v1::VmChanges,
) -> Result<VmPatch, Error> {
    let restart = Some(changes.restart).filter(|word| !word.is_empty()).map(restart_policy);
    let owners =
        changes.possible_owners.map(|names| nodes_named(controller, scope, &names)).transpose()?;
    let preferred = changes.preferred_owners.map(|names| nodes_named(controller, scope, &names));
    Ok(VmPatch {
        possible_owners: owners.map(|nodes| nodes.into_iter().collect()),
        priority: changes.priority,
        restart: restart.transpose()?,
        preferred_owners: preferred.transpose()?,
        failback: rules::failback(&changes.failback)?,
        anti_affinity: changes.anti_affinity.map(rules::groups).transpose()?,
        start_after: changes
            .start_after
            .map(|names| vms_named(controller, scope, &names))
            .transpose()?,
        restart_limit: changes.restart_limit.map(rules::restart_limit),
        pre_copy: rules::pre_copy(&changes.pre_copy)?,
        downtime_ms: changes.downtime_ms,
    })
}

fn nodes_named(
    controller: &Controller,
    scope: &Scope,
    names: &v1::NodeNames,
) -> Result<Vec<NodeId>, Error> {
    if !names.nodes.is_empty() && !scope.sees_nodes() {
        scope.check_may_place()?;
    }
    names.nodes.iter().map(|name| Ok(find_node(controller, name)?.id)).collect()
}

fn vms_named<C: FromIterator<VmId>>(
    controller: &Controller,
    scope: &Scope,
    names: &v1::VmNames,
) -> Result<C, Error> {
    names.vms.iter().map(|name| Ok(find_vm(controller, scope, name)?.id)).collect()
}

/// Before creating a VM that is to start at once, checks that it would be admitted. The start checks again, and
/// only that check is authoritative.
pub fn admit(controller: &Controller, vm: &Vm) -> Result<(), Error> {
    planner::admit(&controller.state(), vm).map_err(|why| Error::refused(why.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vcpus_that_windows_would_ignore_have_a_warning() {
        let disks = vec![v1::Disk { path: "/a".into(), format: "raw".into(), ..<_>::default() }];
        let message =
            v1::VmSpec { name: "win".into(), vcpus: 1, memory_mib: 4096, disks, ..<_>::default() };
        let before = crate::vms::os::completed(message, "windows", Revision::Second).unwrap();
        let mut now = before.clone();
        assert_eq!(unused_vcpus_warning(&before, &now), None);
        now.vcpus = 2;
        assert!(unused_vcpus_warning(&before, &now).unwrap().contains("win --machine pc-1.3"));
        now.ext.revision = Revision::Third;
        assert_eq!(unused_vcpus_warning(&before, &now), None);
        now.ext.revision = Revision::Second;
        now.options.hardware.hyperv = false;
        assert_eq!(unused_vcpus_warning(&before, &now), None);
    }
}
