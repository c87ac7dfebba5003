//! Carries out the plan for a VM.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_core::access::pools::PoolChange;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{VolumeKind, VolumeState};
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_planner::Power;
use bellwether_proto::v1;
use bellwether_types::TaskId;
use bellwether_types::vm::settings::Holder;
use bellwether_types::vm::{Os, SECOND_CD_SERIAL};
use futures::TryStreamExt;
use tokio::time::timeout;

use super::plan::Plan;
use super::slots;
use crate::base::commit::{commit, until, until_true};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::scope::lookup::{find_node, find_vm};
use crate::scope::{Requester, Scope};
use crate::storage::volumes::{create_disk, find_volume};
use crate::vms::definition::defined_vm;
use crate::vms::deletion::purge_vm;
use crate::vms::devices::resize_volume;
use crate::vms::disk_move::move_disk;
use crate::vms::lifecycle::{
    discard_vm, pause_vm, restore_vm, resume_vm, save_vm, shutdown_vm, start_vm, stop_vm,
    vm_by_name,
};
use crate::vms::profile::edit_vm;
use crate::vms::provision::provision_vm;
use crate::vms::rules::set_vm;

const BUSY_WAIT_MAX: Duration = Duration::from_secs(600);

pub async fn run(
    controller: &Arc<Controller>,
    requester: &Requester,
    mut request: v1::DefineVmRequest,
) -> Result<v1::VmPlan, Error> {
    await_earlier_work(controller, &requester.scope, &request).await?;
    let mut plan = Plan::new(controller, requester, &request).await?;
    plan.check(controller, requester, &request)?;
    let (changes, mut notes) = (plan.changes.clone(), Vec::new());
    if changes.is_empty() {
        return Ok(plan.into_message());
    }
    // A creation is a single step, which makes these checks itself.
    if !plan.is_new()
        && let Some(refusal) = plan.foreseen_refusal(controller, requester, &request)
    {
        return Err(refusal);
    }
    request.vm.clone_from(&plan.vm.id);
    if plan.is_new() {
        let created =
            create(controller, requester, plan, request.definition.clone().unwrap_or_default())
                .await?;
        (request.vm, notes) = (created.vm_id, created.notes);
        let pool = find_vm(controller, &requester.scope, &request.vm)?.profile.pool;
        if !requester.scope.has(Permission::VmEdit, &pool) {
            remove_secrets(&mut request);
        }
        plan = Plan::new(controller, requester, &request).await?;
        plan.check(controller, requester, &request)?;
    }
    let goal = plan.goal;
    // Stop first and start last, so that hardware changes take effect.
    if matches!(goal, Some(Power::Stopped | Power::Absent)) {
        set_power(controller, requester, &request, goal).await?;
    }
    if goal == Some(Power::Absent) {
        // An empty list would select all disks.
        let only_disks = [request.delete_disks, vec![String::new()]].concat();
        let deleting = requester.needing(Permission::VmDelete);
        let purge = v1::PurgeRequest { vm: request.vm, only_disks };
        let purged = purge_vm(controller, &deleting, purge).await?;
        notes.extend(purged.kept_disks.iter().map(|name| format!("disk {name} is kept")));
        return Ok(v1::VmPlan { changes, notes, ..Default::default() });
    }
    notes.extend(Box::pin(change(controller, requester, plan)).await?);
    set_power(controller, requester, &request, goal).await?;
    let after = Plan::new(controller, requester, &request).await?.into_message();
    notes.extend(after.changes.iter().map(|it| format!("still differs: {it}")));
    Ok(v1::VmPlan { changes, notes: [notes, after.notes].concat(), ..after })
}

/// The creation has set them. To a caller who may not read them, they would look like changes that are still to be made.
fn remove_secrets(request: &mut v1::DefineVmRequest) {
    request.clear.retain(|key| key != "oem_strings" && key != "values");
    if let Some(definition) = &mut request.definition {
        definition.oem_strings.clear();
        definition.values.clear();
        definition.monitor = None;
    }
}

/// Waits for a failover, and for what an interrupted request has begun.
async fn await_earlier_work(
    controller: &Controller,
    scope: &Scope,
    request: &v1::DefineVmRequest,
) -> Result<(), Error> {
    let (id, wanted) = (
        defined_vm(controller, scope, request)?.map(|vm| vm.id),
        request.definition.clone().unwrap_or_default(),
    );
    let target = id.map_or(Target::NewVm(wanted.name().into()), Target::Vm);
    let is_idle = |state: &State| {
        let mut disks =
            wanted.disks.iter().filter_map(|it| state.find_volume(VolumeKind::Disk, it.name()));
        let mut work = state.running_work().filter(|it| it.targets.contains(&target));
        let is_busy = (!request.force
            && id.and_then(|id| state.blocking_task(state.vms.get(&id)?)).is_some())
            || work.any(|it| matches!(it.operation, Operation::Create | Operation::MoveDisk))
            || disks.any(|(_, it)| it.state == VolumeState::Creating);
        !is_busy
    };
    let busy = |_| Error::refused("the VM has been busy for ten minutes; see `bell task list`");
    timeout(BUSY_WAIT_MAX, until_true(controller, is_idle)).await.map_err(busy)?
}

async fn result_of(stream: BoxStream<v1::WorkProgress>) -> Result<v1::WorkProgress, Error> {
    stream.try_fold(v1::WorkProgress::default(), |_, next| async { Ok(next) }).await
}

async fn finish(controller: &Controller, task: u64) -> Result<(), Error> {
    let outcome = |state: &State| {
        state.tasks.get(&TaskId(task)).map_or(Some(Ok(())), |it| it.outcome.clone())
    };
    until(controller, outcome).await?.map_err(Error::refused)
}

async fn create(
    controller: &Arc<Controller>,
    requester: &Requester,
    plan: Plan,
    wanted: v1::VmDefinition,
) -> Result<v1::WorkProgress, Error> {
    let request = provision_request(controller, requester, &plan, wanted)?;
    let creating = requester.needing(Permission::VmCreate);
    result_of(provision_vm(controller, &creating, request).await?).await
}

/// The request that creates the VM of a plan.
pub fn provision_request(
    controller: &Controller,
    requester: &Requester,
    plan: &Plan,
    wanted: v1::VmDefinition,
) -> Result<v1::ProvisionRequest, Error> {
    let preset = Os::from_word(wanted.os())
        .map(|os| v1::Hardware { secure_boot: os.has_secure_boot(), ..(&os.hardware()).into() });
    let preset = preset.unwrap_or_default();
    let firmware =
        or(wanted.firmware(), if wanted.secure_boot() { "uefi" } else { &preset.firmware });
    let mut hardware = v1::Hardware {
        machine: or(wanted.machine(), or(&plan.hardware.machine, &preset.machine)).into(),
        boot_order: wanted.boot_order.clone(),
        firmware: firmware.into(),
        secure_boot: preset.secure_boot && firmware == "uefi",
        ..preset
    };
    let mut settings = plan.settings.clone();
    hardware.take_settings(&mut settings);
    let mut disks = plan.hardware.add_disks.clone();
    let mut nics = plan.hardware.add_nics.clone();
    slots::choose_for_new_vm(&mut disks, &mut nics);
    for (cd, serial) in
        [(&plan.hardware.cdrom, ""), (&plan.hardware.second_cdrom, SECOND_CD_SERIAL)]
    {
        let Some(cd) = cd else { continue };
        let path = find_volume(controller, &requester.scope, VolumeKind::Image, &cd.image)?.path;
        add_cd(&mut disks, path, serial);
    }
    if !wanted.possible_owners.is_empty() {
        requester.scope.check_may_place()?;
    }
    let owners =
        wanted.possible_owners.iter().map(|name| find_node(controller, name).map(|node| node.id.0));
    let mut spec = v1::VmSpec {
        possible_owners: owners.collect::<Result<_, _>>()?,
        name: wanted.name().into(),
        hardware: Some(hardware),
        machine_revision: wanted.machine_revision(),
        oem_strings: wanted.oem_strings.clone(),
        disks,
        nics,
        ..Default::default()
    };
    spec.take_settings(&mut settings.with_defaults());
    let (pool, os) = (wanted.pool().into(), wanted.os().into());
    Ok(v1::ProvisionRequest {
        vm: Some(v1::CreateVmRequest {
            spec: Some(spec),
            rules: Some(plan.rules.clone()),
            arbiter: plan.hardware.arbiter.clone(),
            pool,
            os,
            ..Default::default()
        }),
        new_disks: plan.new_disks.clone(),
        edit: Some(plan.edit.clone()),
        // An existing plain disk is encrypted afterwards.
        encrypt: wanted.encrypt() && !plan.moves.iter().any(|it| it.encrypt),
        cloud_init: wanted.cloud_init,
        keep_running: true,
        ..Default::default()
    })
}

/// The CD gets the slot of its position, unless a disk has asked for that one.
fn add_cd(disks: &mut Vec<v1::Disk>, path: String, serial: &str) {
    let mut taken = Vec::new();
    for (position, disk) in (0..).zip(disks.iter()) {
        taken.push(disk.slot.unwrap_or(position));
    }
    let mut cd = v1::Disk {
        path,
        format: "raw".into(),
        bus: "cdrom".into(),
        read_only: true,
        serial: serial.into(),
        ..Default::default()
    };
    if taken.contains(&(disks.len() as u32)) {
        cd.slot = (0..u32::MAX).find(|slot| !taken.contains(slot));
    }
    disks.push(cd);
}

/// Returns notes for the operator.
async fn change(
    controller: &Arc<Controller>,
    requester: &Requester,
    plan: Plan,
) -> Result<Vec<String>, Error> {
    let [editing, sizing, moving] =
        [Permission::VmEdit, Permission::VolumeManage, Permission::StorageManage]
            .map(|it| requester.needing(it));
    let sets_vm = plan.sets_vm();
    let Plan { vm: v1::Vm { id, .. }, mut edit, mut hardware, .. } = plan;
    if let Some(pool) = plan.pool {
        commit(
            controller,
            Change::Pool(PoolChange::Assign {
                vm: find_vm(controller, &requester.scope, &id)?.id,
                pool,
            }),
        )
        .await?;
    }
    // Fault tolerance rules out some other settings, so it is turned off first and on last.
    let fault_tolerance = edit.fault_tolerance.take_if(|it| it != "off");
    // Each change of settings returns the same notes.
    let mut notes = Vec::new();
    if edit != Default::default() {
        notes = edit_vm(controller, &editing, v1::EditVmRequest { vm: id.clone(), ..edit })
            .await?
            .notes;
    }
    for growth in plan.growths {
        resize_volume(controller, &sizing, growth).await?;
    }
    let mut new_disks = plan.new_disks.into_iter();
    for disk in &mut hardware.add_disks {
        if disk.path.is_empty()
            && let Some(new) = new_disks.next()
        {
            let new = v1::NewDisk {
                pool: find_vm(controller, &requester.scope, &id)?.profile.pool,
                ..new
            };
            disk.path = result_of(create_disk(controller, &sizing, new).await?)
                .await?
                .volume
                .unwrap_or_default()
                .path;
        }
    }
    if sets_vm {
        // `SetVm` reports pending changes that cannot be applied.
        if let Ok(next) = find_vm(controller, &requester.scope, &id)?.spec_with(&[]) {
            slots::choose_for_additions(&next, &mut hardware);
        }
        let (name, changes, hardware) =
            (plan.name.unwrap_or_default(), Some(plan.rules), Some(hardware));
        let request = v1::SetVmRequest { vm: id.clone(), name, changes, hardware };
        let reply = set_vm(controller, &editing, request, requester.by.clone()).await?;
        finish(controller, reply.task).await?;
        notes = reply.notes;
    }
    for request in plan.moves {
        let request = v1::MoveDiskRequest { vm: id.clone(), keep_running: true, ..request };
        let moved = result_of(move_disk(controller, &moving, request).await?).await?;
        finish(controller, moved.move_task).await?;
        notes.extend(moved.move_notes);
    }
    if fault_tolerance.is_some() {
        let request = v1::EditVmRequest { vm: id, fault_tolerance, ..Default::default() };
        notes.extend(edit_vm(controller, &editing, request).await?.notes);
        notes.dedup();
    }
    Ok(notes)
}

async fn set_power(
    controller: &Controller,
    requester: &Requester,
    request: &v1::DefineVmRequest,
    goal: Option<Power>,
) -> Result<(), Error> {
    let Some(goal) = goal else { return Ok(()) };
    let now = vm_by_name(controller, &requester.scope, &request.vm)?.vm.unwrap_or_default();
    let powering = requester.needing(Permission::VmPower);
    let (vm, by) = (|| request.vm.clone(), || powering.by.clone());
    let start = v1::StartVmRequest { vm: vm(), node: String::new() };
    let stops = matches!(goal, Power::Stopped | Power::Absent);
    // Every state is reached through `running`, so that a guest can shut down without a loss.
    let woken = match now.desired.as_str() {
        "stopped" if stops => return Ok(()),
        "saved" if stops && request.force => {
            return finish(
                controller,
                discard_vm(controller, &powering, v1::VmRequest { vm: vm() }, by()).await?.task,
            )
            .await;
        }
        "stopped" => start_vm(controller, &powering, start, by()).await?,
        "saved" => restore_vm(controller, &powering, start, by()).await?,
        _ => v1::VmReply::default(),
    };
    finish(controller, woken.task).await?;
    let must_run = matches!(goal, Power::Running | Power::Saved) || (stops && !request.force);
    if must_run && (now.state == "paused" || now.desired == "saved") {
        resume_vm(controller, &powering, v1::VmRequest { vm: vm() }).await?;
    }
    let reply = match goal {
        Power::Running => return Ok(()),
        Power::Paused => pause_vm(controller, &powering, v1::VmRequest { vm: vm() }).await?,
        Power::Saved => {
            save_vm(controller, &powering, v1::SaveVmRequest { vm: vm(), compress: false }, by())
                .await?
        }
        Power::Stopped | Power::Absent if request.force => {
            stop_vm(controller, &powering, v1::StopVmRequest { vm: vm() }, by()).await?
        }
        Power::Stopped | Power::Absent => {
            shutdown_vm(controller, &powering, v1::StopVmRequest { vm: vm() }, by()).await?
        }
    };
    finish(controller, reply.task).await
}

/// The API leaves some default words empty.
fn or<'a>(word: &'a str, default: &'a str) -> &'a str {
    if word.is_empty() { default } else { word }
}
