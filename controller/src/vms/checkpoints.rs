//! RPCs that take, restore and delete VM checkpoints.

use bellwether_core::command::Change;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::vm::hardware::changed;
use bellwether_core::{Outcome, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::vm::Spec;
use tonic::Status;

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
        let _requested = match self.reverted_spec(&vm, &name).filter(|_| kind == TaskKind::Restore)
        {
            Some(spec) => {
                let reverted = Vm { spec, changes: Vec::new(), ..changed(&vm, &vm.changes) };
                self.scope.check_vm(&self.controller.state(), Some(&vm), &reverted)?;
                Some(self.check_unshared(vm.id, &reverted.spec).await?)
            }
            None => None,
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

    /// The specification that the VM would have after restoring a checkpoint. It can include a disk or a NIC that has
    /// since been given to another VM.
    fn reverted_spec(&self, vm: &Vm, checkpoint: &str) -> Option<Spec> {
        let checkpoint = vm.checkpoints.iter().find(|it| it.name == checkpoint)?;
        Some(vm.spec_of(&checkpoint.taken.as_ref()?.spec))
    }
}
