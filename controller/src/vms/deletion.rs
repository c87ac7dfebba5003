//! Deletes a VM, alone or with its managed disks.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{VolumeKind, VolumeState};
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_core::{State, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::VmId;
use tokio::time::timeout;

use crate::base::commit::{commit, refusal, require_tasks, until_true};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files;
use crate::scope::Requester;
use crate::scope::lookup::find_vm;
use crate::storage::volumes::volume_to_change;
use crate::tasks::Running;

/// After this timeout the deletion continues in the background, as a task of its VM.
const WAIT_MAX: Duration = Duration::from_secs(10);

pub async fn delete_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::VmRequest,
) -> Result<v1::DeleteVmReply, Error> {
    delete(
        controller,
        requester,
        &find_vm(controller, &requester.scope, &request.vm)?,
        Change::BeginTask,
    )
    .await?;
    Ok(v1::DeleteVmReply {})
}

pub async fn check_delete_vm(
    controller: &Controller,
    requester: &Requester,
    request: v1::CheckDeleteVmRequest,
) -> Result<v1::Done, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let mut ignored = Vec::new();
    for dependent in &request.ignored_dependents {
        ignored.push(find_vm(controller, &requester.scope, dependent)?.id);
    }
    precheck_deletion(controller, requester, vm.id, &ignored)?;
    Ok(v1::Done {})
}

/// Fails as the VM's deletion would once the VM is off.
pub fn precheck_deletion(
    controller: &Controller,
    requester: &Requester,
    vm: VmId,
    ignored_dependents: &[VmId],
) -> Result<(), Error> {
    let request = TaskRequest { vm, kind: TaskKind::Delete, node: None, by: requester.by.clone() };
    let now = controller.clock.now_ms();
    controller.state().precheck_deletion(now, request, ignored_dependents).map_err(refusal)
}

pub async fn purge_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::PurgeRequest,
) -> Result<v1::PurgeReply, Error> {
    require_tasks(controller)?;
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let all = managed_disks(&controller.state(), &vm);
    let mut disks = Vec::new();
    for (path, name) in &all {
        let is_shared = controller.state().users_of(path).any(|it| it.id != vm.id);
        if !is_shared && (request.only_disks.is_empty() || request.only_disks.contains(path)) {
            volume_to_change(controller, &requester.scope, VolumeKind::Disk, name)?;
            disks.push(path.clone());
        }
    }
    delete(controller, requester, &vm, |request| Change::Purge { request, disks }).await?;
    let mut reply = v1::PurgeReply::default();
    for (path, name) in all {
        let state = controller.state().volume_at(Path::new(&path)).map(|it| it.state);
        if state == Some(VolumeState::Ready) {
            reply.kept_disks.push(name);
        } else {
            let _else_removed_by_the_leader = files::remove_file(controller, &path).await;
            reply.deleted_disks.push(name);
        }
    }
    Ok(reply)
}

async fn delete(
    controller: &Arc<Controller>,
    requester: &Requester,
    vm: &Vm,
    change: impl FnOnce(TaskRequest) -> Change,
) -> Result<(), Error> {
    let reserved = Running::reserve(controller, Operation::DeleteVm, Target::Vm(vm.id)).await?;
    let request =
        TaskRequest { vm: vm.id, kind: TaskKind::Delete, node: None, by: requester.by.clone() };
    commit(controller, change(request)).await?;
    drop(reserved);
    let gone = until_true(controller, |state| !state.vms.contains_key(&vm.id));
    timeout(WAIT_MAX, gone).await.ok().and_then(Result::ok).ok_or_else(|| {
        let name = &vm.spec.name;
        Error::timed_out(format!("VM {name} is still being deleted; see `bell task list`"))
    })
}

/// The paths and names of the disks that the VM or one of its checkpoints has.
fn managed_disks(state: &State, vm: &Vm) -> Vec<(String, String)> {
    let named = |path: &Path| {
        let volume = state.volume_at(path).filter(|it| it.kind == VolumeKind::Disk)?;
        Some((path.display().to_string(), volume.name.clone()))
    };
    vm.referenced_files().into_iter().filter_map(named).collect()
}
