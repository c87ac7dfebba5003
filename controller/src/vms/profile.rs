//! Edits the tags and guest settings of VMs, and builds the API's description of a VM.

use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::vm::hardware::drives::is_cd;
use bellwether_core::vm::profile::{DiskCheckpoint, Edit, ProfileChange};
use bellwether_core::{State, Vm, all_nics};
use bellwether_proto::v1;
use bellwether_types::vm::settings::Holder;

use super::{guests, monitor, standby};
use crate::base::commit::{change_profile, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::view;
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};
use crate::vms::lifecycle::settings_reply;
use crate::vms::placement::violations_of;

fn edit(request: v1::EditVmRequest) -> Edit {
    let mut settings = request.setting_values();
    let v1::EditVmRequest { set_tags, remove_tags, set_values, remove_values, .. } = request;
    let mut edit = Edit { set_tags, remove_tags, set_values, remove_values, ..Edit::default() };
    edit.take_settings(&mut settings);
    edit
}

/// Parses an edit, and checks that the caller may make it.
pub fn checked_edit(scope: &Scope, vm: &Vm, mut request: v1::EditVmRequest) -> Result<Edit, Error> {
    let old = vm.profile.monitor.as_ref();
    let new = request.monitor.take().map(|it| monitor::merged(old, it)).transpose()?;
    let monitor = new.filter(|new| Some(new).filter(|it| !it.command.is_empty()) != old);
    if monitor.is_some() {
        scope.require(
            Permission::VmMonitor,
            &vm.profile.pool,
            "changing an application monitor",
        )?;
    }
    let setting = request.fault_tolerance.take();
    let fault_tolerance =
        setting.map(|it| standby::checked_setting(vm, &it)).transpose()?.flatten();
    let edit = Edit { monitor, fault_tolerance, ..edit(request) };
    scope.check_edit(&vm.profile, &edit).map(|()| edit)
}

pub async fn edit_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::EditVmRequest,
) -> Result<v1::VmReply, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let edit = checked_edit(&requester.scope, &vm, request)?;
    let edited = Vm { profile: vm.profile.edited(edit.clone()).map_err(refusal)?, ..vm.clone() };
    controller.state().check_settings_last(&vm, &edited).map_err(refusal)?;
    let is_urgent = edit.cpu_weight.or(edit.cpu_limit_percent).is_some() || edit.monitor.is_some();
    change_profile(controller, &vm, ProfileChange::Edit(edit)).await?;
    if is_urgent {
        guests::sync_now(controller, vm.id).await;
    }
    settings_reply(controller, &requester.scope, &vm, 0)
}

/// A VM as the API shows it to the caller.
pub fn describe_vm(controller: &Controller, scope: &Scope, state: &State, vm: &Vm) -> v1::Vm {
    let profile = &vm.profile;
    let report = view::report(&controller.observed(), vm).cloned();
    let guest = controller.inventory.lock().guest_of(vm).cloned();
    let networks = nic_networks(vm);
    let assigned = networks.iter().map(|nic| nic.address.clone());
    let mut addresses: Vec<String> = assigned.filter(|address| !address.is_empty()).collect();
    let others =
        guest.iter().flat_map(|guest| &guest.addresses).filter(|it| !addresses.contains(it));
    addresses.extend(others.cloned().collect::<Vec<_>>());
    let last_backup = vm.last_backup();
    let origin = |is_image| {
        profile
            .restoring
            .iter()
            .filter(|it| it.is_from_image() == is_image)
            .map(|it| it.backup.as_str())
            .collect()
    };
    let mut shown = v1::Vm {
        tags: profile.tags.clone(),
        description: profile.description.clone(),
        addresses,
        guest,
        values: profile.values.clone(),
        heartbeat_restart_s: profile.heartbeat_restart_s,
        networks,
        quarantined: profile.quarantine.is_some(),
        quarantine_allow: profile
            .quarantine
            .iter()
            .flat_map(|it| &it.allow)
            .map(ToString::to_string)
            .collect(),
        last_backup_ms: last_backup.map_or(0, |(_, backup)| backup.at),
        last_backup_repository: last_backup.map(|(name, _)| name.clone()).unwrap_or_default(),
        restoring_backup: origin(false),
        filling_image: origin(true),
        pool: profile.pool.clone(),
        monitor: profile.monitor.as_ref().map(monitor::message),
        cpu_weight: profile.cpu_weight,
        cpu_limit_percent: profile.cpu_limit_percent,
        fault_tolerance: profile.fault_tolerance.as_str().into(),
        standby: standby::describe(controller, state, vm),
        violations: violations_of(controller, scope, state, vm),
        ..view::vm(state, vm, report.as_ref())
    };
    shown.checkpoints.extend(profile.checkpoints.iter().map(|it| checkpoint(state, vm, it)));
    crate::storage::thin::describe(controller, state, vm, &mut shown.checkpoints);
    for disk in &vm.spec.disks {
        let path = || disk.path.display().to_string();
        match state.volume_at(&disk.path) {
            Some(it) if it.kind == VolumeKind::Disk => {
                drop(shown.managed_disks.insert(path(), it.name.clone()))
            }
            Some(it) if it.kind == VolumeKind::Seed => shown.seed = path(),
            Some(it) if it.kind == VolumeKind::Image && disk.is_second_cd() => {
                shown.second_cdrom_image.clone_from(&it.name);
            }
            Some(it) if it.kind == VolumeKind::Image && is_cd(disk) => {
                shown.cdrom_image.clone_from(&it.name);
            }
            _ => {}
        }
    }
    scope.censor_vm(state, shown)
}

fn nic_networks(vm: &Vm) -> Vec<v1::NicNetwork> {
    let mut shown = Vec::<v1::NicNetwork>::new();
    for (mac, _) in all_nics(vm) {
        let nic = view::nic_network(vm, mac);
        let has_settings = !nic.network.is_empty() || !nic.firewall.is_empty();
        if has_settings && !shown.contains(&nic) {
            shown.push(nic);
        }
    }
    shown
}

fn checkpoint(state: &State, vm: &Vm, checkpoint: &DiskCheckpoint) -> v1::Checkpoint {
    let is_reverting = vm.profile.reverting.as_ref() == Some(&checkpoint.name);
    let copies = checkpoint
        .copies
        .values()
        .filter(|it| !bellwether_types::thin::is_thin(it))
        .filter_map(|copy| state.catalog.volumes.get(copy));
    v1::Checkpoint {
        name: checkpoint.name.clone(),
        state: if is_reverting { "restoring" } else { "taken" }.into(),
        at_ms: checkpoint.at,
        bytes: copies.map(|copy| copy.bytes).sum(),
        requested_by: checkpoint.by.clone(),
        disks_only: true,
        ..Default::default()
    }
}
