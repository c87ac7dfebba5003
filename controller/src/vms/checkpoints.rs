//! RPCs that take, restore and delete VM checkpoints.

use bellwether_core::command::Change;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::hardware::changed;
use bellwether_core::{Outcome, TaskKind, Vm};
use bellwether_proto::v1;
use tonic::Status;

use super::sharing::Requested;
use crate::base::commit::{commit, refusal};
use crate::scope::handler::AdminApi;

impl AdminApi {
    pub async fn take_checkpoint(
        &self,
        request: v1::CheckpointRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.checkpoint(TaskKind::Checkpoint, request, by).await
    }

    pub async fn restore_checkpoint(
        &self,
        request: v1::CheckpointRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.checkpoint(TaskKind::Restore, request, by).await
    }

    pub async fn delete_checkpoint(
        &self,
        request: v1::CheckpointRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        self.checkpoint(TaskKind::DeleteCheckpoint, request, by).await
    }

    pub async fn check_revert(&self, request: v1::CheckRevertRequest) -> Result<v1::Done, Status> {
        let v1::CheckRevertRequest { vm, name, node } = request;
        let vm = self.find_vm(&vm)?;
        let node = if node.is_empty() { None } else { Some(self.find_node(&node)?.id) };
        self.check_reverted_spec(&vm, &name).await?;
        let request = TaskRequest { vm: vm.id, kind: TaskKind::Restore, node, by: self.by.clone() };
        let now = self.controller.clock.now_ms();
        self.controller.state().precheck_revert(now, request, &name).map_err(refusal)?;
        Ok(v1::Done {})
    }

    /// Begins a task on a checkpoint.
    async fn checkpoint(
        &self,
        kind: TaskKind,
        request: v1::CheckpointRequest,
        by: String,
    ) -> Result<v1::VmReply, Status> {
        let v1::CheckpointRequest { vm, name, node, thin, .. } = request;
        if name.is_empty() && kind != TaskKind::Checkpoint {
            return Err(Status::invalid_argument("the checkpoint name is missing"));
        }
        let vm = self.find_vm(&vm)?;
        let node = if node.is_empty() { None } else { Some(self.find_node(&node)?.id) };
        let _requested = if kind == TaskKind::Restore {
            self.check_reverted_spec(&vm, &name).await?
        } else {
            None
        };
        let request = TaskRequest { vm: vm.id, kind, node, by };
        let is_thin = kind == TaskKind::Checkpoint
            && self.controller.state().takes_thin(&vm, thin).map_err(refusal)?;
        let change = if is_thin {
            Change::BeginThinCheckpoint { request, name }
        } else {
            Change::BeginCheckpoint { request, name }
        };
        let task = match commit(&self.controller, change).await? {
            Outcome::Task(task) => task.0,
            _ => 0,
        };
        self.vm_reply(&vm, task)
    }

    /// Checks the specification that the VM would have after restoring a checkpoint. It can include a disk or a NIC
    /// that has since been given to another VM.
    async fn check_reverted_spec(
        &self,
        vm: &Vm,
        name: &str,
    ) -> Result<Option<Requested<'_>>, Status> {
        let checkpoint = vm.checkpoints.iter().find(|it| it.name == name);
        let Some(taken) = checkpoint.and_then(|it| it.taken.as_ref()) else { return Ok(None) };
        let spec = vm.spec_of(&taken.spec);
        let reverted = Vm { spec, changes: Vec::new(), ..changed(vm, &vm.changes) };
        self.scope.check_vm(&self.controller.state(), Some(vm), &reverted)?;
        let requested = self.check_unshared(vm.id, &reverted.spec).await?;
        Ok(Some(requested))
    }
}
