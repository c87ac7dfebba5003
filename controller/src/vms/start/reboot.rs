//! Reboots a VM: a shutdown or stop, and then a start.

use std::sync::Arc;

use bellwether_core::TaskKind;
use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_proto::v1;
use bellwether_types::{TaskId, VmId};
use prost::Message;

use super::{await_vm_task, begin_once, task_number};
use crate::base::commit::{refusal, require_tasks};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Requester;
use crate::scope::lookup::find_vm;
use crate::tasks::job::spawn_job;
use crate::tasks::{Begin, Job, Task, job};
use crate::vms::lifecycle::{task_change, vm_reply};

pub const REBOOT: Job = job!(Reboot, stop_and_start);

/// The parts in which a reboot and a reset differ.
struct RebootKind {
    noun: &'static str,
    stop_task: TaskKind,
    /// The progress that is reported until the VM is off.
    stop_step: &'static str,
}

const GRACEFUL: RebootKind = RebootKind {
    noun: "reboot",
    stop_task: TaskKind::Shutdown,
    stop_step: "waiting for the guest to shut down",
};
const HARD: RebootKind =
    RebootKind { noun: "reset", stop_task: TaskKind::Stop, stop_step: "powering off" };

/// Reboots a VM. The reply is sent once the shutdown or stop has been accepted.
pub async fn reboot_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    mut request: v1::RebootRequest,
) -> Result<v1::VmReply, Error> {
    require_tasks(controller)?;
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    precheck_start(controller, requester, vm.id).await?;
    request.vm = vm.id.to_string();
    let task = Task::new(controller, requester, Operation::Reboot, true);
    let mut reports = task.progress.watch();
    spawn_job(controller, requester, &REBOOT, request.encode_to_vec(), &task);
    tokio::select! {
        _ = async { reports.wait_for(|it| !it.step.is_empty()).await.map(drop) } => {}
        ended = task.ended() => drop(ended?),
    }
    vm_reply(controller, &requester.scope, &vm, task.id_in_api())
}

/// Fails as the VM's start would once the VM is off.
async fn precheck_start(
    controller: &Controller,
    requester: &Requester,
    vm: VmId,
) -> Result<(), Error> {
    let request = TaskRequest { vm, kind: TaskKind::Start, node: None, by: requester.by.clone() };
    let now = controller.clock.now_ms();
    let checked = controller.state().precheck_start(now, request);
    let stopped = match checked {
        Ok(stopped) => stopped,
        Err(mut rejection) => {
            rejection.text = format!("the VM would not start again: {}", rejection.text);
            return Err(refusal(rejection));
        }
    };
    task_change(controller, TaskKind::Start, &stopped, None, requester.by.clone()).await?;
    Ok(())
}

async fn stop_and_start(
    controller: &Controller,
    requester: &Requester,
    request: v1::RebootRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let kind = if request.hard { HARD } else { GRACEFUL };
    task.begin(Begin {
        subject: format!("{} of VM {}", kind.noun, vm.spec.name),
        pool: vm.profile.pool,
        targets: vec![Target::Vm(vm.id)],
        request: request.encode_to_vec(),
    })
    .await?;
    // If the stop is refused, the caller gets the error directly, so suppress the task's failure event.
    let stop = begin_once(controller, &requester.scope, task, kind.stop_task, &request.vm)
        .await
        .inspect_err(|_| task.mark_reported())?;
    task.unless_cancelled(await_if_begun(task, stop, kind.stop_step)).await?;
    let start_task =
        begin_once(controller, &requester.scope, task, TaskKind::Start, &request.vm).await?;
    await_if_begun(task, start_task, "starting").await?;
    let start_task = task_number(start_task);
    Ok(v1::WorkProgress { vm_id: request.vm, start_task, ..Default::default() })
}

/// Reports `step` as the progress of `work`, and waits for the VM task if one was needed.
async fn await_if_begun(work: &Task, begun: Option<TaskId>, step: &str) -> Result<(), Error> {
    match begun {
        Some(id) => await_vm_task(work, id, step).await,
        None => {
            work.progress.step(step);
            Ok(())
        }
    }
}
