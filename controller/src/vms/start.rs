//! Work that starts a VM as one of its steps, such as the creation of a VM that is to run.
//!
//! Two kinds of task meet here. The *work* is the long-running [`Task`] of a request. The start or stop is a *VM task*,
//! which the work begins and the leader's executor carries out.

use std::ops::Bound;

use bellwether_core::{Desired, Outcome, State, TaskKind};
use bellwether_proto::v1;
use bellwether_types::{TaskId, VmId};
use futures::future::BoxFuture;

use crate::base::commit::until;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};
use crate::tasks::{Step, Task};
use crate::vms::lifecycle::{start_vm, task_change};

pub mod reboot;

const CREATED: &str = "created";
/// The step of [`start_as_step`].
pub const STARTED_STEP: &str = "start";

/// The step that creates a VM. It is the last one unless the task `continues`, as it does to start the VM.
pub fn created(done: &v1::WorkProgress, continues: bool) -> Step {
    if continues { Step::new(CREATED, done).cannot_be_undone() } else { Step::result(done.clone()) }
}

/// Waits until a VM's task has ended. Meanwhile `work`, the enclosing task, reports `step` as its progress.
pub async fn await_vm_task(work: &Task, id: TaskId, step: &str) -> Result<(), Error> {
    work.progress.step(step);
    let outcome = until(&work.controller, |state| match state.tasks.get(&id) {
        Some(task) => task.outcome.clone(),
        // Only a task that has ended is dropped from the state.
        None => Some(Ok(())),
    })
    .await?;
    outcome.map_err(|error| Error::refused(format!("{step} failed: {error}")))
}

/// How the copy of a new VM's disks from their image has ended.
enum FillEnd {
    /// Nothing is left to copy.
    Complete,
    /// The copy has failed, or the VM does not run.
    Stalled { image: String },
}

/// Checks the copy of a new VM's disks, and reports its progress. Returns `None` while it is worth waiting for.
fn check_fill(task: &Task, state: &State, vm: &str) -> Option<FillEnd> {
    let Some(vm) = state.find_vm(vm) else { return Some(FillEnd::Complete) };
    let Some(restoring) = &vm.profile.restoring else { return Some(FillEnd::Complete) };
    let is_running = vm.place.runner().is_some();
    if is_running {
        task.progress.step(format!("the VM is running; copying image {}", restoring.backup));
    }
    let is_starting = vm.task.is_some() && vm.pending.is_none();
    if restoring.error.is_none() && (is_running || is_starting) {
        return None;
    }
    Some(FillEnd::Stalled { image: restoring.backup.to_string() })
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
    let done = create_once(task, create).await?;
    if start { start_created(controller, scope, task, done).await } else { Ok(done) }
}

/// The first half of [`create_and_start`].
pub async fn create_once(
    task: &Task,
    create: BoxFuture<'_, Result<v1::WorkProgress, Error>>,
) -> Result<v1::WorkProgress, Error> {
    match task.recall(CREATED) {
        Some(done) => Ok(done),
        None => create.await,
    }
}

/// The second half of [`create_and_start`].
pub async fn start_created(
    controller: &Controller,
    scope: &Scope,
    task: &Task,
    mut done: v1::WorkProgress,
) -> Result<v1::WorkProgress, Error> {
    let start_task = match begin_once(controller, scope, task, TaskKind::Start, &done.vm_id).await {
        Ok(start_task) => start_task,
        Err(error) => {
            let text = format!("the VM was created, but not started: {}", error.message());
            return Err(Error::new(error.kind(), text));
        }
    };
    done.start_task = task_number(start_task);
    // Wait for the disks, so that the caller can then back the VM up or clone it.
    let fill = until(&task.controller, |state| check_fill(task, state, &done.vm_id)).await?;
    if let FillEnd::Stalled { image } = fill {
        let note =
            format!("image {image} is not fully copied; that continues only while the VM runs");
        done.notes.push(note);
    }
    Ok(done)
}

/// Starts a VM once, in a way that leaves `work` free to be cancelled. Returns the VM's task, unless it is running.
pub async fn start_as_step(
    controller: &Controller,
    requester: &Requester,
    id: VmId,
    work: &Task,
) -> Result<Option<TaskId>, Error> {
    let mut start = work.recall::<u64>(STARTED_STEP);
    if start.is_none() {
        let vm = find_vm(controller, &requester.scope, &id.to_string())?;
        let number = if work.is_resumed && vm.desired == Desired::Running {
            task_number(vm.task)
        } else {
            let request = v1::StartVmRequest { vm: id.to_string(), ..Default::default() };
            start_vm(controller, requester, request, work.by.clone()).await?.task
        };
        start = Some(work.once(STARTED_STEP, number).await?);
    }
    Ok(start.filter(|number| *number != 0).map(TaskId))
}

/// A task's ID in a protobuf message, where 0 means that there is no task.
fn task_number(task: Option<TaskId>) -> u64 {
    task.map_or(0, |id| id.0)
}

/// Begins a VM task as a step of `work`, at most once. Returns the VM task's ID, or `None` if there is nothing to do.
async fn begin_once(
    controller: &Controller,
    scope: &Scope,
    work: &Task,
    kind: TaskKind,
    vm: &str,
) -> Result<Option<TaskId>, Error> {
    let vm = find_vm(controller, scope, vm)?;
    let has_begun = work.recall::<()>(kind.as_str()).is_some();
    if has_begun {
        let state = controller.state();
        let since = work.id().map_or(Bound::Unbounded, Bound::Included);
        for (_, later) in state.tasks.range((since, Bound::Unbounded)) {
            if later.vm == vm.id && later.kind == kind {
                return Ok(Some(later.id));
            }
        }
        // No task of this kind was created for the VM after this work began, so the step reused a task that the VM
        // already had.
        return Ok(vm.task);
    }
    let change = task_change(controller, kind, &vm, None, work.by.clone()).await?;
    let mut step = Step::new(kind.as_str(), &());
    if kind == TaskKind::Start {
        step = step.cannot_be_undone();
    }
    match work.commit(step, change).await? {
        Outcome::Task(id) => Ok(Some(id)),
        _ => Ok(None),
    }
}
