//! Runs the data movers of imports and exports.

use bellwether_core::{Node, State, version};
use bellwether_proto::v1;
use bellwether_types::capability::IMPORTS;
use bellwether_types::vm::Spec;

use crate::backup::mover::{self, Job, Mover, Output};
use crate::base::agents::within;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::{CALL_TIMEOUT, can_resume};
use crate::storage::new_volumes::Target;
use crate::tasks::Task;

fn can_import(node: &Node) -> bool {
    node.capabilities.contains(IMPORTS)
}

/// Whether the cluster can convert disk images. False while it is being upgraded from a release that cannot.
pub fn can_convert(state: &State) -> bool {
    state.version >= version::TASKS && state.nodes.values().any(can_import) && can_resume(state)
}

pub(super) fn require_conversions(controller: &Controller) -> Result<(), Error> {
    let support = controller.support(None);
    let state = controller.state();
    version::require(&state, &support, version::TASKS).map_err(refusal)?;
    if can_convert(&state) {
        return Ok(());
    }
    Err(Error::refused(
        "the cluster converts files only once all agents are upgraded; see `bell cluster status`",
    ))
}

/// Runs a job on a node that sees these storages. If the job reads a VM's disks, the node is one of that VM's possible
/// owners. Returns the VM that an OVA describes (the appliance), if the job reports one.
pub async fn run(
    task: &Task,
    storages: &[&str],
    vm: Option<&Spec>,
    job: Job,
) -> Result<Option<v1::Appliance>, Error> {
    let is_suitable =
        |node: &Node| can_import(node) && vm.is_none_or(|spec| spec.may_run_on(node.id));
    let work = async {
        let node = mover::node_seeing(&task.controller, storages, is_suitable).await?;
        let mut described = None;
        let each = |output| {
            if let Output::Appliance(appliance) = output {
                described = Some(appliance);
            }
        };
        run_on(task, &node, job, each).await?;
        Ok(described)
    };
    task.unless_cancelled(work).await
}

/// Runs a job on this node, and passes its outputs other than progress to `each`. It does not watch for a cancellation.
pub async fn run_on(
    task: &Task,
    node: &Node,
    job: Job,
    mut each: impl FnMut(Output),
) -> Result<(), Error> {
    let job = v1::MoverJob { kind: Some(job), ..Default::default() };
    let mut mover = Mover::start(&task.controller, node, job).await?;
    let each = |output| match output {
        Output::Progress(it) => task.progress.report(it.step, it.bytes, it.total_bytes),
        other => each(other),
    };
    mover.drain(each).await.map(drop)
}

/// Like [`run_on`], for a job without outputs whose files an earlier leader's mover may still have locked.
pub async fn write_on(task: &Task, node: &Node, job: Job) -> Result<(), Error> {
    task.retry_while_locked(|| task.unless_cancelled(run_on(task, node, job.clone(), drop))).await
}

/// Asks the agent how many bytes of a file are already stored. For a file that a data mover writes, any nonzero value
/// means that it is complete. The mover is not asked, because it reads untrusted data and so is not trusted itself.
pub async fn stored_bytes(Target { file, worker }: &Target) -> Result<u64, Error> {
    let reply = worker.client.clone().get_resume_offset(within(CALL_TIMEOUT, file.clone())).await;
    Ok(reply.map_err(|status| worker.failed(&status.into()))?.into_inner().bytes)
}
