//! Work that ends by starting a VM: a reboot, or the creation of a VM that is to run.

use std::sync::Arc;

use bellwether_core::tasks::task::TaskRequest;
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_core::{Outcome, State, TaskKind};
use bellwether_proto::v1;
use bellwether_types::{TaskId, VmId};
use futures::future::BoxFuture;
use prost::Message;
use tonic::Status;

use crate::base::commit::{refusal, until};
use crate::scope::handler::AdminApi;
use crate::tasks::{Begin, Job, Step, Task, job};

pub const REBOOT: Job = job!(Reboot, AdminApi::stop_and_start);

const CREATED: &str = "created";

/// The step that creates a VM. It is the last one unless the VM is to be started.
pub fn created(done: &v1::WorkProgress, start: bool) -> Step {
    if start { Step::new(CREATED, done).cannot_be_undone() } else { Step::result(done.clone()) }
}

/// Waits until a VM's task has ended. Meanwhile `work`, the enclosing task, reports `step` as its progress.
pub async fn await_vm_task(work: &Task, id: TaskId, step: &str) -> Result<(), Status> {
    work.progress.step(step);
    let outcome =
        |state: &State| state.tasks.get(&id).map_or(Some(Ok(())), |it| it.outcome.clone());
    let outcome = until(&work.controller, outcome).await?;
    outcome.map_err(|error| Status::failed_precondition(format!("{step} failed: {error}")))
}

/// Waits while a new VM's disks are filled from their images, so that the caller can then back it up or clone it. Returns a
/// note if they stay incomplete.
async fn await_filled(task: &Task, vm: &str) -> Result<Option<String>, Status> {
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

impl AdminApi {
    /// Creates a VM by running `create`, unless an earlier leader has already created it. `create` must commit the task
    /// step that [`created`] returns. If `start` is set, the VM is then started in a separate task, because a start can
    /// wait for capacity for days.
    pub async fn create_and_start(
        &self,
        task: &Task,
        start: bool,
        create: BoxFuture<'_, Result<v1::WorkProgress, Status>>,
    ) -> Result<v1::WorkProgress, Status> {
        let mut done: v1::WorkProgress = match task.recall(CREATED) {
            Some(done) => done,
            None => create.await?,
        };
        if start {
            let begun = self.begin_once(task, TaskKind::Start, &done.vm_id).await;
            done.start_task = begun.map_err(|status| {
                let text = format!("the VM was created, but not started: {}", status.message());
                Status::new(status.code(), text)
            })?;
            done.notes.extend(await_filled(task, &done.vm_id).await?);
        }
        Ok(done)
    }

    /// Begins a VM task as a step of `work`, at most once. Returns the VM task's ID, or 0 if there is nothing to do.
    async fn begin_once(&self, work: &Task, kind: TaskKind, vm: &str) -> Result<u64, Status> {
        let vm = self.find_vm(vm)?;
        if work.recall::<()>(kind.as_str()).is_some() {
            let state = self.controller.state();
            let mut later = state.tasks.range(work.id()..).map(|(_, task)| task);
            let begun = later.find(|it| (it.vm, it.kind) == (vm.id, kind)).map(|it| it.id);
            // If no task of this kind was created for the VM after this work began, the step reused a task that the VM
            // already had.
            return Ok(begun.or(vm.task).map_or(0, |id| id.0));
        }
        let change = self.task_change(kind, &vm, None, work.by.clone()).await?;
        let step = Step::new(kind.as_str(), &());
        let step = if kind == TaskKind::Start { step.cannot_be_undone() } else { step };
        Ok(if let Outcome::Task(id) = work.commit(step, change).await? { id.0 } else { 0 })
    }

    /// Reboots a VM. The reply is sent once the shutdown or stop has been accepted.
    pub async fn reboot_vm(&self, mut request: v1::RebootRequest) -> Result<v1::VmReply, Status> {
        self.require_tasks()?;
        let vm = self.find_vm(&request.vm)?;
        self.precheck_start(vm.id).await?;
        request.vm = vm.id.to_string();
        let task = Task::new(self, Operation::Reboot, true);
        let mut reports = task.progress.watch();
        self.spawn_job(&REBOOT, request.encode_to_vec(), &task);
        tokio::select! {
            _ = async { reports.wait_for(|it| !it.step.is_empty()).await.map(drop) } => {}
            ended = task.ended() => drop(ended?),
        }
        self.vm_reply(&vm, task.id().0)
    }

    /// Fails as the VM's start would once the VM is off.
    async fn precheck_start(&self, vm: VmId) -> Result<(), Status> {
        let request = TaskRequest { vm, kind: TaskKind::Start, node: None, by: self.by.clone() };
        let now = self.controller.clock.now_ms();
        let checked = self.controller.state().precheck_start(now, request);
        let stopped = checked.map_err(|mut rejection| {
            rejection.text = format!("the VM would not start again: {}", rejection.text);
            refusal(rejection)
        })?;
        self.task_change(TaskKind::Start, &stopped, None, self.by.clone()).await.map(drop)
    }

    async fn stop_and_start(
        &self,
        request: v1::RebootRequest,
        task: &Arc<Task>,
    ) -> Result<v1::WorkProgress, Status> {
        let vm = self.find_vm(&request.vm)?;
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
        let stop =
            self.begin_once(task, off, &request.vm).await.inspect_err(|_| task.mark_reported())?;
        task.unless_cancelled(await_vm_task(task, TaskId(stop), step)).await?;
        let start_task = self.begin_once(task, TaskKind::Start, &request.vm).await?;
        await_vm_task(task, TaskId(start_task), "starting").await?;
        Ok(v1::WorkProgress { vm_id: request.vm, start_task, ..Default::default() })
    }
}
