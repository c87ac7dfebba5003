//! The RPC that cancels a task. `apply` decides whether that is safe; this module checks the permission.

use bellwether_core::access::auth::Permission;
use bellwether_core::command::Change;
use bellwether_core::tasks::cluster_task::{AnyTask, ClusterTask, ClusterTaskKind};
use bellwether_core::{Actor, Task, TaskKind};
use bellwether_proto::v1;
use bellwether_types::TaskId;

use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::{Requester, Scope};
use crate::tasks::service::{censor_task, task_by_id};

pub async fn cancel_task(
    controller: &Controller,
    requester: &Requester,
    v1::TaskRequest { id }: v1::TaskRequest,
    by: String,
) -> Result<v1::CancelTaskReply, Error> {
    check_may_cancel(controller, &requester.scope, id)?;
    commit(controller, Change::CancelTask { task: TaskId(id), by }).await?;
    let task = Some(censor_task(
        controller,
        &requester.scope,
        task_by_id(controller, &requester.scope, id)?,
    ));
    Ok(v1::CancelTaskReply { task, note: controller.state().cancel_note(TaskId(id)) })
}

/// Checks that the caller may cancel a task. That needs the same permission as starting a task of that kind.
fn check_may_cancel(controller: &Controller, scope: &Scope, id: u64) -> Result<(), Error> {
    let state = controller.state();
    let (permission, pool) = match scope.find_task(&state, id)? {
        AnyTask::Vm(task) if task.is_for_switchover() => (Permission::DrRun, ""),
        // The users of a pool must not be able to cancel tasks that the cluster started itself.
        AnyTask::Vm(task) if task.by == Actor::Cluster => (of_vm_task(task), ""),
        AnyTask::Vm(task) => (of_vm_task(task), task.pool.as_str()),
        AnyTask::Cluster(task) => (of_cluster_task(task), task.pool.as_str()),
    };
    scope.require(permission, pool, &format!("cancelling task {id}"))
}

fn of_vm_task(task: &Task) -> Permission {
    match task.kind {
        TaskKind::Migrate => Permission::VmMigrate,
        TaskKind::Checkpoint | TaskKind::DeleteCheckpoint => Permission::VmCheckpoint,
        TaskKind::Delete => Permission::VmDelete,
        TaskKind::Plug | TaskKind::Protect => Permission::VmEdit,
        TaskKind::MoveDisk => Permission::StorageManage,
        _ => Permission::VmPower,
    }
}

pub(super) fn of_cluster_task(task: &ClusterTask) -> Permission {
    match task.kind {
        ClusterTaskKind::Maintain
        | ClusterTaskKind::ClusterShutdown
        | ClusterTaskKind::ClusterStart => Permission::ClusterManage,
        ClusterTaskKind::RotateCa => Permission::AccessManage,
        ClusterTaskKind::Work => {
            let named = task.work.as_ref().and_then(|it| Permission::from_name(&it.permission));
            named.unwrap_or(Permission::ClusterManage)
        }
    }
}
