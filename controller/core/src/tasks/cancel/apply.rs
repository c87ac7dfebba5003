//! Cancels tasks. [`crate::tasks::cancel`] has the rules for cancelling the task of a VM.

use bellwether_types::{TaskId, VmId};

use super::{MIGRATION_PAUSE_MS, Undo, cancelled_by, undo};
use crate::apply::Applied;
use crate::command::{Outcome, Rejection};
use crate::saga::transition::{Next, Transition};
use crate::state::{Desired, Place, State};
use crate::tasks::cluster_task::ClusterTaskKind;
use crate::tasks::task::{Step, Task, TaskKind, TaskRequest};
use crate::version::MAINTENANCE;

pub(crate) const ENDED: &str = "it has already ended";
pub(crate) const FAILING: &str =
    "it has already failed, and is cleaning up; `bell task show` has the reason when it has ended";

impl State {
    pub(crate) fn cancel_task(&mut self, at: u64, id: TaskId, by: &str) -> Applied {
        let Some(task) = self.cluster_tasks.get(&id) else {
            return self.cancel_vm_task(at, id, by).inspect(|outcome| {
                if *outcome == Outcome::Done {
                    self.postpone_migration(at, id);
                }
            });
        };
        match task.kind {
            ClusterTaskKind::Work => self.cancel_work(at, id, by),
            ClusterTaskKind::Maintain => self.cancel_maintain(at, id, by),
            ClusterTaskKind::ClusterShutdown | ClusterTaskKind::ClusterStart => {
                self.cancel_cluster_shutdown(at, id, by)
            }
            ClusterTaskKind::RotateCa => self.cancel_rotation(at, id, by),
        }
    }

    /// Cancels a VM's migration if that is still safe. Call it only from commands for which `Change::vm` returns
    /// `None`. For other commands `apply` is already updating a VM's index entries, and such updates must not nest.
    pub(crate) fn cancel_migration(&mut self, at: u64, id: TaskId, vm: VmId, by: &str) {
        let _too_late = self.change_and_settle(at, Some(vm), |it| it.cancel_vm_task(at, id, by));
    }

    fn cancel_vm_task(&mut self, at: u64, id: TaskId, by: &str) -> Applied {
        let Some(task) = self.tasks.get(&id) else {
            return Err(Rejection::not_found(format!("there is no task {id}")));
        };
        if task.outcome.is_some() {
            return already(task, ENDED);
        }
        let Some(vm) = self.vms.get(&task.vm) else { return already(task, ENDED) };
        if task.kind == TaskKind::MoveDisk {
            return self.cancel_disk_move(at, id, by);
        }
        let undone = undo(task, vm, cancelled_by(by));
        let next = match undone.map_err(|why| refused(id, &why.to_string()))? {
            Undo::End => Next::Failed(cancelled_by(by)),
            Undo::Nothing => return already(task, FAILING),
            Undo::Through(step) => Next::Step(step),
        };
        let mut task = task.clone();
        let vm = vm.clone();
        task.say(at, format!("{by} asked to cancel the task"));
        task.is_cancelled = true;
        self.settle(at, task, vm, next);
        Ok(Outcome::Done)
    }

    /// Delays automatic migrations of a VM, so that a drain or the balancer does not begin the cancelled migration
    /// again at once.
    fn postpone_migration(&mut self, at: u64, id: TaskId) {
        let migration = self.tasks.get(&id).filter(|task| task.kind == TaskKind::Migrate);
        if let Some(vm) = migration.and_then(|task| self.vms.get_mut(&task.vm)) {
            vm.retry_at = at + MIGRATION_PAUSE_MS;
        }
    }

    /// Handles a request to stop a VM that is migrating. Before the seal, the migration is cancelled and the stop may
    /// begin. Stopping the VMM then ends the pre-copy, and the destination's VMM is released as a stray. After the
    /// seal, the migration itself stops the VM as its last step, and this function returns the migration as the task to
    /// wait for.
    pub(crate) fn stop_migrating(
        &mut self,
        at: u64,
        request: &TaskRequest,
    ) -> Result<Option<TaskId>, Rejection> {
        if request.kind != TaskKind::Stop || self.version < MAINTENANCE {
            return Ok(None);
        }
        let Some(vm) = self.vms.get(&request.vm) else { return Ok(None) };
        let task = vm.task.and_then(|id| self.tasks.get(&id));
        // Skip a migration that waits for a node while its VM has no runner. `cancel_waiting_task` already cancels such
        // a task when the VM is stopped.
        let is_in_the_way = |task: &&Task| {
            task.kind == TaskKind::Migrate && (vm.place.runner().is_some() || !task.is_waiting())
        };
        let Some(task) = task.filter(is_in_the_way) else { return Ok(None) };
        self.check_begin(request)?;
        let id = task.id;
        let error = cancelled_by(&request.by);
        let mut task = task.clone();
        let mut vm = vm.clone();
        task.say(at, format!("{} asked to stop the VM", request.by));
        if undo(&task, &vm, error.clone()).is_ok() {
            task.is_cancelled = true;
            self.settle(at, task, vm, Next::Failed(error));
            return Ok(None);
        }
        vm.desired = Desired::Stopped;
        self.vms.insert(vm.id, vm);
        self.tasks.insert(id, task);
        Ok(Some(id))
    }
}

impl Transition<'_> {
    /// Whether this task is a migration that must stop its VM at the end, because a stop was requested meanwhile.
    pub(crate) fn is_to_stop(&self) -> bool {
        self.task.kind == TaskKind::Migrate
            && self.vm.desired == Desired::Stopped
            && self.state.version >= MAINTENANCE
    }

    /// If a stop was requested during a migration ([`Self::is_to_stop`]), stops the VM when the migration ends, on
    /// whichever node the VM then is.
    pub(crate) fn stop_afterwards(&mut self, next: Next) -> Next {
        if self.vm.desired == Desired::Running {
            self.vm.desired = Desired::Stopped;
        }
        match (next, self.vm.place.clone()) {
            (Next::Done(text) | Next::Failed(text), Place::Runner(runner)) => {
                self.say(text);
                Next::Step(Step::Release(runner))
            }
            (Next::Later(text), Place::Stopped) => {
                self.say(text);
                Next::Done(format!("VM {} is stopped", self.vm.spec.name))
            }
            (next, _) => next,
        }
    }
}

/// The reply to cancelling a task that has nothing left to cancel: success if the task was already cancelled, and
/// otherwise a rejection.
pub(crate) fn already(task: &Task, why: &str) -> Applied {
    if task.is_cancelled { Ok(Outcome::Unchanged) } else { Err(refused(task.id, why)) }
}

pub(crate) fn refused(id: TaskId, why: &str) -> Rejection {
    Rejection::conflict(format!("cannot cancel task {id}: {why}"))
}
