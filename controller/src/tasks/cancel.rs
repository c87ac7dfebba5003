//! The RPC that cancels a task. `apply` decides whether that is safe; this module checks the permission.

use bellwether_core::access::auth::Permission;
use bellwether_core::command::Change;
use bellwether_core::tasks::cluster_task::{AnyTask, ClusterTask, ClusterTaskKind};
use bellwether_core::{Actor, Task, TaskKind};
use bellwether_proto::v1;
use bellwether_types::TaskId;
use tonic::Status;

use crate::base::commit::commit;
use crate::scope::handler::AdminApi;

impl AdminApi {
    pub async fn cancel_task(
        &self,
        v1::TaskRequest { id }: v1::TaskRequest,
        by: String,
    ) -> Result<v1::CancelTaskReply, Status> {
        self.check_may_cancel(id)?;
        commit(&self.controller, Change::CancelTask { task: TaskId(id), by }).await?;
        let task = Some(self.censor_task(self.task(id)?));
        Ok(v1::CancelTaskReply { task, note: self.controller.state().cancel_note(TaskId(id)) })
    }

    /// Checks that the caller may cancel a task. That needs the same permission as starting a task of that kind.
    fn check_may_cancel(&self, id: u64) -> Result<(), Status> {
        let state = self.controller.state();
        let (permission, pool) = match self.scope.find_task(&state, id)? {
            AnyTask::Vm(task) if task.is_for_switchover() => (Permission::DrRun, ""),
            // The users of a pool must not be able to cancel tasks that the cluster started itself.
            AnyTask::Vm(task) if task.by == Actor::Cluster => (of_vm_task(task), ""),
            AnyTask::Vm(task) => (of_vm_task(task), task.pool.as_str()),
            AnyTask::Cluster(task) => (of_cluster_task(task), task.pool.as_str()),
        };
        self.scope.require(permission, pool, &format!("cancelling task {id}"))
    }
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
