//! RPCs that create and list VMs, and start tasks on them.

use std::sync::Arc;

use bellwether_core::command::Change;
use bellwether_core::placement::returns::PlacementChange;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::hardware::drives::lacks_nvram;
use bellwether_core::vm::hardware::needs::unmet;
use bellwether_core::{Node, Outcome, Place, Runner, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::vm::Spec;
use bellwether_types::{NodeId, VmmReason};

use super::drives::plan_nvram;
use super::provision::new_id;
use crate::base::agents;
use crate::base::agents::outcome_unknown;
use crate::base::commit::{commit, refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::lookup::{find_node, find_vm};
use crate::scope::{Requester, Scope};
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::Running;
use crate::tasks::Step;
use crate::vms::drives::write_nvram;
use crate::vms::placement::checked_via;
use crate::vms::profile::describe_vm;
use crate::vms::provision::{commit_provision, draft_vm};
use crate::vms::rules::admit;
use crate::vms::sharing::{check_no_saved_user, check_unshared};

pub async fn get_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::VmRequest,
) -> Result<v1::VmReply, Error> {
    vm_by_name(controller, &requester.scope, &request.vm)
}

pub fn vm_by_name(
    controller: &Controller,
    scope: &Scope,
    name: &str,
) -> Result<v1::VmReply, Error> {
    vm_reply(controller, scope, &find_vm(controller, scope, name)?, 0)
}

pub fn vm_reply(
    controller: &Controller,
    scope: &Scope,
    vm: &Vm,
    task: u64,
) -> Result<v1::VmReply, Error> {
    let state = controller.state();
    let now = state.vms.get(&vm.id).filter(|now| scope.sees(&now.profile.pool));
    let vm = Some(describe_vm(controller, scope, &state, now.unwrap_or(vm)));
    Ok(v1::VmReply { vm, task, ..Default::default() })
}

/// The reply to a change of settings. At the site that does not own the VM it has a warning: the owner may have
/// other values, and a switchover may have begun just before the commit.
pub fn settings_reply(
    controller: &Controller,
    scope: &Scope,
    vm: &Vm,
    task: u64,
) -> Result<v1::VmReply, Error> {
    let note = controller.state().why_away(vm.id).map(|why| {
        format!(
            "the settings of VM {} here will be replaced, except those that each site keeps, such as its \
             possible owners: {why}",
            vm.spec.name
        )
    });
    Ok(v1::VmReply { notes: Vec::from_iter(note), ..vm_reply(controller, scope, vm, task)? })
}

pub async fn create_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::CreateVmRequest,
    who: String,
) -> Result<v1::VmReply, Error> {
    let start = request.start;
    let vm = draft_vm(controller, &requester.scope, new_id(), request, &[])?;
    requester.scope.check_start(start, &vm.profile.pool)?;
    inspect(controller, &vm.spec, None).await?;
    if start {
        admit(controller, &vm)?;
    }
    // Check the name first, so that a repeated command fails on its name and not on its disks.
    let (id, name) = (vm.id, &vm.spec.name);
    if controller.state().find_vm(name).is_some_and(|vm| vm.spec.name == *name) {
        return Err(Error::already_exists(format!("there is a VM named {name} already")));
    }
    let _name = Running::reserve_name(controller, name).await?;
    if lacks_nvram(&vm.spec) {
        create_with_nvram(controller, vm).await?
    } else {
        commit_creation(controller, vm).await?
    }
    if start {
        begin_vm_task(controller, &requester.scope, TaskKind::Start, &id.to_string(), "", who).await
    } else {
        vm_by_name(controller, &requester.scope, &id.to_string())
    }
}

async fn create_with_nvram(controller: &Arc<Controller>, mut vm: Vm) -> Result<(), Error> {
    require_catalog(controller)?;
    let place = plan_nvram(&mut vm.spec);
    controller.state().check_new_vm(&vm).map_err(refusal)?;
    let mut new = NewVolumes::new(controller);
    let created = async {
        if let Some(place) = place {
            vm.spec.disks[place].path = write_nvram(controller, &mut new, &vm).await?;
        }
        commit_provision(controller, vm, &new, None, Step::new("create", &())).await
    };
    let created = created.await;
    new.settle(created).await
}

async fn commit_creation(controller: &Controller, vm: Vm) -> Result<(), Error> {
    let Vm { id, spec, rules, arbiter, profile, .. } = vm;
    let _requested = check_unshared(controller, id, &spec).await?;
    let change = if profile.pool.is_empty() && profile.affinity.is_empty() {
        // Controllers of the first release know only this command.
        Change::CreateVm { id, spec, rules, arbiter }
    } else {
        let (volumes, copied) = (Default::default(), None);
        Change::Provision { id, spec, rules, arbiter, profile, volumes, copied }
    };
    commit(controller, change).await.map(drop)
}

/// Asks one of the VM's possible nodes whether its files exist and are usable, so that a mistake is found now and
/// not in the middle of a failover.
///
/// Problems that the previous specification `before` already had are ignored, so that they do not block a change.
pub async fn inspect(
    controller: &Controller,
    spec: &Spec,
    before: Option<&Spec>,
) -> Result<(), Error> {
    let mut problems = problems_of(controller, spec).await;
    if let Some(before) = before
        && !problems.is_empty()
    {
        let known = problems_of(controller, before).await;
        problems.retain(|problem| !known.contains(problem));
    }
    if problems.is_empty() { Ok(()) } else { Err(crate::base::error::invalid(&problems)) }
}

async fn problems_of(controller: &Controller, spec: &Spec) -> Vec<String> {
    let Some(node) = possible_node(controller, spec) else { return Vec::new() };
    // If the inspection itself fails, that says nothing about the VM, so report no problems.
    agents::inspect(controller, &node, spec).await.unwrap_or_else(|error| {
        tracing::warn!(node_id = node.id.0, %error, "cannot inspect the VM's files");
        Vec::new()
    })
}

pub async fn start_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::StartVmRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    begin_vm_task(controller, &requester.scope, TaskKind::Start, &request.vm, &request.node, by)
        .await
}

pub async fn shutdown_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::StopVmRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    begin_vm_task(controller, &requester.scope, TaskKind::Shutdown, &request.vm, "", by).await
}

pub async fn stop_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::StopVmRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    begin_vm_task(controller, &requester.scope, TaskKind::Stop, &request.vm, "", by).await
}

pub async fn migrate_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::MigrateVmRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let via = checked_via(controller, &vm, &request.via)?;
    let node = named_node(controller, &request.node)?;
    let request = TaskRequest { vm: vm.id, kind: TaskKind::Migrate, node, by };
    let change = match via {
        Some(via) => Change::Placement(PlacementChange::Migrate { request, via }),
        None => Change::BeginTask(request),
    };
    commit_task(controller, &requester.scope, &vm, change).await
}

pub async fn restore_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::StartVmRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    begin_vm_task(controller, &requester.scope, TaskKind::Restore, &request.vm, &request.node, by)
        .await
}

pub async fn discard_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::VmRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    begin_vm_task(controller, &requester.scope, TaskKind::Discard, &request.vm, "", by).await
}

pub async fn save_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::SaveVmRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    let kind = if request.compress { TaskKind::SavePacked } else { TaskKind::Save };
    begin_vm_task(controller, &requester.scope, kind, &request.vm, "", by).await
}

async fn begin_vm_task(
    controller: &Controller,
    scope: &Scope,
    kind: TaskKind,
    vm: &str,
    node: &str,
    by: String,
) -> Result<v1::VmReply, Error> {
    let vm = find_vm(controller, scope, vm)?;
    let node = named_node(controller, node)?;
    commit_task(controller, scope, &vm, task_change(controller, kind, &vm, node, by).await?).await
}

/// The command that begins a task, after the checks that `apply` cannot make.
pub(super) async fn task_change(
    controller: &Controller,
    kind: TaskKind,
    vm: &Vm,
    node: Option<NodeId>,
    by: String,
) -> Result<Change, Error> {
    match (kind, &vm.place) {
        (TaskKind::Start, Place::Stopped) => check_no_saved_user(controller, vm).await?,
        (TaskKind::Shutdown, Place::Runner(runner)) => check_disks_named(controller, vm, runner)?,
        _ => {}
    }
    Ok(Change::BeginTask(TaskRequest { vm: vm.id, kind, node, by }))
}

/// Resolves the node that a request names. An empty name gives `None`, which lets the planner choose.
pub fn named_node(controller: &Controller, name: &str) -> Result<Option<NodeId>, Error> {
    if name.is_empty() {
        return Ok(None);
    }
    Ok(Some(find_node(controller, name)?.id))
}

async fn commit_task(
    controller: &Controller,
    scope: &Scope,
    vm: &Vm,
    change: Change,
) -> Result<v1::VmReply, Error> {
    let task = match commit(controller, change).await? {
        Outcome::Task(task) => task.0,
        _ => 0,
    };
    vm_reply(controller, scope, vm, task)
}

/// Refuses a shutdown if a disk's file was deleted. A shutdown must lose no data, but it would close the last open
/// handle to that file, and so destroy the disk's contents.
fn check_disks_named(controller: &Controller, vm: &Vm, runner: &Runner) -> Result<(), Error> {
    let observed = controller.observed();
    let report = observed.report(runner.node, vm.id, runner.epoch);
    match report.and_then(|report| VmmReason::DiskFile.detail_of(&report.reason)) {
        None => Ok(()),
        Some(warning) => Err(Error::refused(format!(
            "{warning}. To stop the VM and lose the data, use `bell vm stop {}`",
            vm.spec.name
        ))),
    }
}

pub async fn pause_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::VmRequest,
) -> Result<v1::VmReply, Error> {
    set_paused(controller, &requester.scope, &request.vm, true).await
}

pub async fn resume_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::VmRequest,
) -> Result<v1::VmReply, Error> {
    set_paused(controller, &requester.scope, &request.vm, false).await
}

async fn set_paused(
    controller: &Controller,
    scope: &Scope,
    vm: &str,
    paused: bool,
) -> Result<v1::VmReply, Error> {
    let found = find_vm(controller, scope, vm)?;
    let change = Change::SetPaused { vm: found.id, paused };
    let committed = commit(controller, change).await?;
    // The desired state is already committed. If this leader dies now, repeating the request completes the change.
    match agents::set_paused(controller, &found, paused).await {
        Ok(()) => {
            if let Some(runner) = found.place.runner() {
                controller.note(|observed| {
                    observed.note_paused(runner.node, found.id, runner.epoch, paused);
                });
            }
            vm_reply(controller, scope, &found, 0)
        }
        // The command may have been executed, so keep the committed desired state. Repeating the request completes
        // the change.
        Err(error) if agents::is_unknown(error.kind()) => {
            let word = if paused { "pause" } else { "resume" };
            Err(outcome_unknown(&format!("{word} VM {vm}"), &error))
        }
        Err(error) if committed == Outcome::Unchanged => Err(error),
        Err(error) => {
            let undo = Change::SetPaused { vm: found.id, paused: !paused };
            commit(controller, undo).await?;
            Err(error)
        }
    }
}

/// An online node that may run the VM; if possible, one that supports its hardware.
pub fn possible_node(controller: &Controller, spec: &Spec) -> Option<Node> {
    let state = controller.state();
    let mut nodes =
        state.compute_nodes().filter(|node| node.is_online() && spec.may_run_on(node.id));
    nodes.clone().find(|node| unmet(spec, true, node).is_none()).or_else(|| nodes.next()).cloned()
}
