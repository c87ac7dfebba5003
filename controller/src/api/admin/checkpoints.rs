//! Checkpoints of VMs.

use bellwether_core::command::Change;
use bellwether_core::task::TaskRequest;
use bellwether_core::{Outcome, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_types::VmSpec;
use tonic::{Response, Status};

use super::{AdminApi, Answer};
use crate::api::commit;

impl AdminApi {
    /// Begins what the kind says about a checkpoint.
    pub(super) async fn checkpoint(
        &self,
        kind: TaskKind,
        request: v1::CheckpointRequest,
        by: String,
    ) -> Answer<v1::VmReply> {
        let v1::CheckpointRequest { vm, name, node } = request;
        if name.is_empty() && kind != TaskKind::Checkpoint {
            return Err(Status::invalid_argument("the checkpoint has no name"));
        }
        let vm = self.find_vm(&vm)?;
        let node = if node.is_empty() { None } else { Some(self.find_node(&node)?.id) };
        let _requested = match self.reverted_spec(&vm, &name).filter(|_| kind == TaskKind::Restore)
        {
            Some(spec) => Some(self.check_unshared(vm.id, &spec).await?),
            None => None,
        };
        let request = TaskRequest { vm: vm.id, kind, node, by };
        let change = Change::BeginCheckpoint { request, name };
        let task = match commit(&self.controller, change).await? {
            Outcome::Task(task) => task.0,
            _ => 0,
        };
        self.vm_reply(&vm, task).map(Response::new)
    }

    /// A restore can bring back a disk or a NIC that another VM has been given since.
    fn reverted_spec(&self, vm: &Vm, checkpoint: &str) -> Option<VmSpec> {
        let checkpoint = vm.checkpoints.iter().find(|it| it.name == checkpoint)?;
        Some(vm.spec_of(&checkpoint.taken.as_ref()?.spec))
    }
}
