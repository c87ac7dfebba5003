//! Takes checkpoints, and reverts a VM's disks to one. The agent's async task for the VM (`crate::owner`) admits the
//! command. The VMM does the work, and is polled for progress outside that task (ADR 0023).

use std::path::{Path, PathBuf};
use std::time::Duration;

use bellwether_agent_core::AgentCommand;
use bellwether_proto::v1;
use bellwether_types::capability::THIN_CHECKPOINTS;
use bellwether_types::{StateFileRef, VmId};
use tonic::Status;

use super::AgentService;
use super::pre_copy::{require, status};
use crate::owner::Details;
use crate::storage;
use crate::vmm::bounded;
use crate::wire;

/// The timeout for taking a checkpoint. Without a pre-copy, all memory is written before the reply.
const TAKE_MAX: Duration = Duration::from_secs(1800);
/// The timeout for starting a revert. The revert itself continues after the reply.
const REVERT_MAX: Duration = Duration::from_secs(10);
/// How long the reply for a complete checkpoint waits for its mark.
const MARK_MAX: Duration = Duration::from_secs(2);

impl AgentService {
    pub(super) async fn take_checkpoint(
        &self,
        request: v1::CheckpointVmRequest,
    ) -> Result<v1::CheckpointReply, Status> {
        let v1::CheckpointVmRequest { order, storage, rate_bytes_per_s, thin } = request;
        let (directory, generation) = directory(order.as_ref(), storage.as_ref())?;
        let details = Details::PreCopy { storage: storage.into(), checkpoint: true, peer: None };
        let vmm = self.connection(order, AgentCommand::Checkpoint, details).await?;
        let needed = if thin { vec![THIN_CHECKPOINTS.to_owned()] } else { Vec::new() };
        require(&vmm, &needed).await?;
        let mark = storage::completion_mark(Path::new(&directory));
        let asked = v1::TakeCheckpointRequest { directory, generation, rate_bytes_per_s, thin };
        let mut client = vmm.client();
        let taken = bounded("checkpoint", TAKE_MAX, None, client.take_checkpoint(asked)).await;
        let taken: v1::CheckpointReply = taken.map_err(status)?;
        if !thin && taken.bytes > 0 {
            mark_complete(mark).await;
        }
        Ok(taken)
    }

    pub(super) async fn revert_disks(
        &self,
        request: v1::BringBackVmRequest,
    ) -> Result<v1::CopyProgress, Status> {
        let v1::BringBackVmRequest { order, storage, checkpoint, file } = request;
        let vm = vm_of(order.as_ref())?;
        let StateFileRef { path: file, epoch, hash, .. } = wire::state_file(file)?;
        // `file` becomes a second name for the checkpoint's state file. It must be a state file name of this VM in the
        // state directory, so that any node can clean it up later.
        let (storage, name) = (Path::new(&storage), file.file_name().unwrap_or_default());
        if storage::state_file_epoch(vm, &file).is_none()
            || file != storage::state_dir(storage).join(name)
        {
            let text = format!("`{}` is not a state file of VM {vm}", file.display());
            return Err(Status::invalid_argument(text));
        }
        // The source and the target have different epochs in their names. The checkpoint's state file (`from`) is named
        // after the epoch of the runner that took the checkpoint, and the target (`file`) after the epoch of the
        // restore.
        let from = storage::checkpoint_dir(storage, vm, checkpoint)
            .join(format!("{vm}.{epoch}.{checkpoint}.state"));
        let vmm = self.connection(order, AgentCommand::Revert, Details::Plain).await?;
        let (from, to) = (from.display().to_string(), file.display().to_string());
        let mut client = vmm.client();
        let call = client.bring_back(v1::BringBackRequest { from, to, hash: hash.into() });
        bounded("revert", REVERT_MAX, None, call).await.map_err(status)
    }
}

/// A failure does not fail the checkpoint: without the mark, a recovery adopts it as invalid.
async fn mark_complete(mark: PathBuf) {
    let write = tokio::task::spawn_blocking(move || std::fs::write(mark, ""));
    let written = tokio::time::timeout(MARK_MAX, write).await;
    if !matches!(written, Ok(Ok(Ok(())))) {
        tracing::warn!(?written, "cannot mark a checkpoint as complete");
    }
}

fn vm_of(order: Option<&v1::Order>) -> Result<VmId, Status> {
    Ok(wire::vm_id(order.map_or("", |order| &order.vm_id))?)
}

/// Returns the directory for the checkpoint that the command's task is taking, and that task's number.
pub(super) fn directory(
    order: Option<&v1::Order>,
    storage: &Path,
) -> Result<(String, u64), Status> {
    let task = order.map_or(0, |order| order.task);
    let directory = storage::checkpoint_dir(storage, vm_of(order)?, task);
    Ok((directory.display().to_string(), task))
}
