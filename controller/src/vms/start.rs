//! Work that ends by starting a VM: a reboot, or the creation of a VM that is to run.

use std::sync::Arc;

use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_core::{Outcome, State, TaskKind};
use bellwether_proto::v1;
use bellwether_types::{TaskId, VmId};
use futures::future::BoxFuture;
use prost::Message;

use crate::base::commit::{refusal, require_tasks, until};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};
use crate::tasks::job::spawn_job;
use crate::tasks::{Begin, Job, Step, Task, job};
use crate::vms::lifecycle::{task_change, vm_reply};

pub const REBOOT: Job = job!(Reboot, stop_and_start);

const CREATED: &str = "created";

/// The step that creates a VM. It is the last one unless the VM is to be started.
pub fn created(done: &v1::WorkProgress, start: bool) -> Step {
    if start { Step::new(CREATED, done).cannot_be_undone() } else { Step::result(done.clone()) }
}

/// Waits until a VM's task has ended. Meanwhile `work`, the enclosing task, reports `step` as its progress.
pub async fn await_vm_task(work: &Task, id: TaskId, step: &str) -> Result<(), Error> {
    work.progress.step(step);
    let outcome =
        |state: &State| state.tasks.get(&id).map_or(Some(Ok(())), |it| it.outcome.clone());
    let outcome = until(&work.controller, outcome).await?;
    outcome.map_err(|error| Error::refused(format!("{step} failed: {error}")))
}

/// Waits while a new VM's disks are filled from their images, so that the caller can then back it up or clone it. Returns a
/// note if they stay incomplete.
async fn await_filled(task: &Task, vm: &str) -> Result<Option<String>, Error> {
    until(&task.controller, |state| {
        let filling = state.find_vm(vm).and_then(|vm| Some((vm, vm.profile.restoring.as_ref()?)));
        let Some((vm, mark)) = filling else { return Some(None) };
        let is_running = vm.place.runner().is_some();
        if is_running {
            task.progress.step(format!("the VM is running; copying image {}", mark.backup));
        }
        let progresses =
            mark.error.is_none() && (is_running || vm.task.is_some() && vm.pending.is_none());
        (!progresses).then(|| {
            Some(format!(
                "image {} is not fully copied; that continues only while the VM runs",
                mark.backup
            ))
        })
    })
    .await
}

/// Creates a VM by running `create`, unless an earlier leader has already created it. `create` must commit the task
/// step that [`created`] returns. If `start` is set, the VM is then started in a separate task, because a start can
/// wait for capacity for days.
pub async fn create_and_start(
    controller: &Controller,
    scope: &Scope,
    task: &Task,
    start: bool,
    create: BoxFuture<'_, Result<v1::WorkProgress, Error>>,
) -> Result<v1::WorkProgress, Error> {
    let mut done: v1::WorkProgress = match task.recall(CREATED) {
        Some(done) => done,
        None => create.await?,
    };
    if start {
        let begun = begin_once(controller, scope, task, TaskKind::Start, &done.vm_id).await;
        done.start_task = begun.map_err(|error| {
            let text = format!("the VM was created, but not started: {}", error.message());
            Error::new(error.kind(), text)
        })?;
        done.notes.extend(await_filled(task, &done.vm_id).await?);
    }
    Ok(done)
}

/// Begins a VM task as a step of `work`, at most once. Returns the VM task's ID, or 0 if there is nothing to do.
async fn begin_once(
    controller: &Controller,
    scope: &Scope,
    work: &Task,
    kind: TaskKind,
    vm: &str,
) -> Result<u64, Error> {
    let vm = find_vm(controller, scope, vm)?;
    if work.recall::<()>(kind.as_str()).is_some() {
        let state = controller.state();
        let mut later = state.tasks.range(work.id()..).map(|(_, task)| task);
        let begun = later.find(|it| (it.vm, it.kind) == (vm.id, kind)).map(|it| it.id);
        // If no task of this kind was created for the VM after this work began, the step reused a task that the VM
        // already had.
        return Ok(begun.or(vm.task).map_or(0, |id| id.0));
    }
    let change = task_change(controller, kind, &vm, None, work.by.clone()).await?;
    let step = Step::new(kind.as_str(), &());
    let step = if kind == TaskKind::Start { step.cannot_be_undone() } else { step };
    Ok(if let Outcome::Task(id) = work.commit(step, change).await? { id.0 } else { 0 })
}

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
    vm_reply(controller, &requester.scope, &vm, task.id().0)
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
    let stopped = checked.map_err(|mut rejection| {
        rejection.text = format!("the VM would not start again: {}", rejection.text);
        refusal(rejection)
    })?;
    task_change(controller, TaskKind::Start, &stopped, None, requester.by.clone()).await.map(drop)
}

async fn stop_and_start(
    controller: &Controller,
    requester: &Requester,
    request: v1::RebootRequest,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let (noun, off, step) = if request.hard {
        ("reset", TaskKind::Stop, "powering off")
    } else {
        ("reboot", TaskKind::Shutdown, "waiting for the guest to shut down")
    };
    task.begin(Begin {
        subject: format!("{noun} of VM {}", vm.spec.name),
        pool: vm.profile.pool,
        targets: vec![Target::Vm(vm.id)],
        request: request.encode_to_vec(),
    })
    .await?;
    // If the stop is refused, the caller gets the error directly, so suppress the task's failure event.
    let stop = begin_once(controller, &requester.scope, task, off, &request.vm)
        .await
        .inspect_err(|_| task.mark_reported())?;
    task.unless_cancelled(await_vm_task(task, TaskId(stop), step)).await?;
    let start_task =
        begin_once(controller, &requester.scope, task, TaskKind::Start, &request.vm).await?;
    await_vm_task(task, TaskId(start_task), "starting").await?;
    Ok(v1::WorkProgress { vm_id: request.vm, start_task, ..Default::default() })
}
