//! The checkpoint and revert (`bring-back`) steps: polls an agent until its VMM has copied the disks (ADR 0023).

use std::path::Path;
use std::time::Duration;

use bellwether_controller_steps::Progress;
use bellwether_core::saga::answer::Failure;
use bellwether_core::state::Runner;
use bellwether_core::tasks::task::{Measures, Retry};
use bellwether_core::vm::state_file;
use bellwether_core::{Attempt, StepEvent};
use bellwether_proto::v1;
use bellwether_types::{Handover, StateFileRef, TaskId};
use tokio::time::sleep;

use super::{Commands, Result, SEAL};
use crate::base::agents::{SHORT, within};
use crate::base::error::ErrorKind;
use crate::sagas::answers::{refused, unless_unknown_rpc};
use crate::storage::safeguards;

/// The interval between queries of the progress.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Follows a checkpoint until all its files are complete.
pub async fn take(commands: &Commands, runner: &Runner, progress: &Progress) -> Result<StepEvent> {
    loop {
        let reply = commands.request_checkpoint(runner).await?;
        let disks = reply.disks.unwrap_or_default();
        commands.report(progress, copied(disks));
        if disks.done {
            let (file, bytes) = (commands.kept_file(runner, reply.file)?, reply.bytes);
            let timings = reply.timings.unwrap_or_default();
            let downtime = timings.stop_us + timings.save_us + timings.seal_us + reply.keep_us;
            let mut measures = copied(disks);
            measures.extend([
                ("stop_us".into(), timings.stop_us),
                ("save_us".into(), timings.save_us),
                ("seal_us".into(), timings.seal_us),
                ("keep_us".into(), reply.keep_us),
                ("outage_us".into(), downtime),
            ]);
            return Ok(StepEvent::Kept { file, bytes, measures });
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Polls the attempt's node until the VM's disks are reverted. The attempt must already hold the locks.
pub async fn revert_disks(
    commands: &Commands,
    attempt: Attempt,
    checkpoint: TaskId,
    file: &StateFileRef,
    progress: &Progress,
) -> Result<StepEvent> {
    loop {
        let disks = match commands.request_revert(attempt, checkpoint, file).await {
            Err(Failure::Refused { error, retry: retry @ Retry::Never }) => {
                return Ok(StepEvent::NotBroughtBack { error, retry });
            }
            answer => answer?,
        };
        commands.report(progress, copied(disks));
        if disks.done {
            return Ok(StepEvent::BroughtBack);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn copied(disks: v1::CopyProgress) -> Measures {
    let v1::CopyProgress { copied_bytes, total_bytes, .. } = disks;
    Measures::from([("disk_bytes".into(), copied_bytes), ("disk_total_bytes".into(), total_bytes)])
}

impl Commands {
    /// Records the VM's revert, if it has one. This is part of preparing the attempt, whose failure can still be undone.
    pub(super) async fn record_revert(&self) -> Result<()> {
        if self.vm.as_ref().is_none_or(|vm| vm.coming_back().is_none()) {
            return Ok(());
        }
        let recorded = safeguards::record_revert(&self.controller, self.task.vm).await;
        let Err(status) = recorded else { return Ok(()) };
        let error = status.message().to_owned();
        match status.kind() {
            ErrorKind::Exhausted => Err(Failure::Refused { error, retry: Retry::Never }),
            _ => Err(Failure::Unknown(error)),
        }
    }

    /// Whether this task takes a thin checkpoint.
    pub(super) fn is_thin(&self) -> bool {
        self.vm
            .iter()
            .flat_map(|vm| &vm.checkpoints)
            .any(|it| it.task == self.task.id && it.is_thin)
    }

    /// Starts the checkpoint of this task, or queries its progress.
    async fn request_checkpoint(&self, runner: &Runner) -> Result<v1::CheckpointReply> {
        let request = v1::CheckpointVmRequest {
            order: self.order(runner.node, runner.epoch)?,
            storage: self.storage(),
            rate_bytes_per_s: self.rate(),
            thin: self.is_thin(),
        };
        let mut agent = self.agent(runner.node)?;
        let reply = agent.checkpoint_vm(within(SEAL, request)).await;
        Ok(reply.map_err(unless_unknown_rpc)?.into_inner())
    }

    /// The state file of this task's checkpoint, with the path from which a later revert reads it.
    fn kept_file(&self, runner: &Runner, reported: Option<v1::StateFile>) -> Result<StateFileRef> {
        let reported = reported
            .ok_or_else(|| Failure::Unknown("the agent's reply names no state file".into()))?;
        let reported =
            StateFileRef::try_from(reported).map_err(|error| refused(error.to_string()))?;
        let StateFileRef { hash, bytes, .. } = reported;
        let kept = Handover { epoch: runner.epoch, generation: self.task.id.0, bytes, hash };
        Ok(state_file::handed_over(Path::new(&self.storage), self.task.vm, &kept))
    }

    /// Starts reverting the disks to a checkpoint, or queries the progress. `checkpoint` is the ID of the task that
    /// took the checkpoint.
    async fn request_revert(
        &self,
        attempt: Attempt,
        checkpoint: TaskId,
        file: &StateFileRef,
    ) -> Result<v1::CopyProgress> {
        let request = v1::BringBackVmRequest {
            order: self.order(attempt.node, attempt.epoch)?,
            storage: self.storage(),
            checkpoint: checkpoint.0,
            file: Some(file.into()),
        };
        let mut agent = self.agent(attempt.node)?;
        let reply = agent.bring_back_vm(within(SHORT, request)).await;
        Ok(reply.map_err(unless_unknown_rpc)?.into_inner())
    }
}
