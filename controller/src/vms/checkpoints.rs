//! RPCs that take, restore and delete VM checkpoints.

use bellwether_core::command::Change;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::hardware::changed;
use bellwether_core::{Outcome, TaskKind, Vm};
use bellwether_proto::v1;

use super::sharing::Requested;
use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::lookup::{find_node, find_vm};
use crate::scope::{Requester, Scope};
use crate::vms::lifecycle::vm_reply;
use crate::vms::sharing::check_unshared;

pub async fn take_checkpoint(
    controller: &Controller,
    requester: &Requester,
    request: v1::CheckpointRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    checkpoint(controller, &requester.scope, TaskKind::Checkpoint, request, by).await
}

pub async fn restore_checkpoint(
    controller: &Controller,
    requester: &Requester,
    request: v1::CheckpointRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    checkpoint(controller, &requester.scope, TaskKind::Restore, request, by).await
}

pub async fn delete_checkpoint(
    controller: &Controller,
    requester: &Requester,
    request: v1::CheckpointRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    checkpoint(controller, &requester.scope, TaskKind::DeleteCheckpoint, request, by).await
}

pub async fn check_revert(
    controller: &Controller,
    requester: &Requester,
    request: v1::CheckRevertRequest,
) -> Result<v1::Done, Error> {
    let v1::CheckRevertRequest { vm, name, node } = request;
    let vm = find_vm(controller, &requester.scope, &vm)?;
    let node = if node.is_empty() { None } else { Some(find_node(controller, &node)?.id) };
    check_reverted_spec(controller, &requester.scope, &vm, &name).await?;
    let request =
        TaskRequest { vm: vm.id, kind: TaskKind::Restore, node, by: requester.by.clone() };
    let now = controller.clock.now_ms();
    controller.state().precheck_revert(now, request, &name).map_err(refusal)?;
    Ok(v1::Done {})
}

/// Begins a task on a checkpoint.
async fn checkpoint(
    controller: &Controller,
    scope: &Scope,
    kind: TaskKind,
    request: v1::CheckpointRequest,
    by: String,
) -> Result<v1::VmReply, Error> {
    let v1::CheckpointRequest { vm, name, node, thin, .. } = request;
    if name.is_empty() && kind != TaskKind::Checkpoint {
        return Err(Error::invalid("the checkpoint name is missing"));
    }
    let vm = find_vm(controller, scope, &vm)?;
    let node = if node.is_empty() { None } else { Some(find_node(controller, &node)?.id) };
    let _requested = if kind == TaskKind::Restore {
        check_reverted_spec(controller, scope, &vm, &name).await?
    } else {
        None
    };
    let request = TaskRequest { vm: vm.id, kind, node, by };
    let is_thin = kind == TaskKind::Checkpoint
        && controller.state().takes_thin(&vm, thin).map_err(refusal)?;
    let change = if is_thin {
        Change::BeginThinCheckpoint { request, name }
    } else {
        Change::BeginCheckpoint { request, name }
    };
    let task = match commit(controller, change).await? {
        Outcome::Task(task) => task.0,
        _ => 0,
    };
    vm_reply(controller, scope, &vm, task)
}

/// Checks the specification that the VM would have after restoring a checkpoint. It can include a disk or a NIC
/// that has since been given to another VM.
async fn check_reverted_spec<'a>(
    controller: &'a Controller,
    scope: &Scope,
    vm: &Vm,
    name: &str,
) -> Result<Option<Requested<'a>>, Error> {
    let checkpoint = vm.checkpoints.iter().find(|it| it.name == name);
    let Some(taken) = checkpoint.and_then(|it| it.taken.as_ref()) else { return Ok(None) };
    let spec = vm.spec_of(&taken.spec);
    let reverted = Vm { spec, changes: Vec::new(), ..changed(vm, &vm.changes) };
    scope.check_vm(&controller.state(), Some(vm), &reverted)?;
    let requested = check_unshared(controller, vm.id, &reverted.spec).await?;
    Ok(Some(requested))
}
