//! Finds out whether an operation that needs a stopped VM would be refused, before the VM is stopped for it. The real
//! operation is tried on a copy of the state in which the VM is off.

use bellwether_types::VmId;

use crate::command::{Change, Outcome, Rejection};
use crate::state::{Desired, Index, Place, State, Vm};
use crate::tasks::exclusion::Rule;
use crate::tasks::task::TaskRequest;
use crate::tasks::work::{Operation, Target, Work};

impl State {
    /// Checks the request to delete a VM, as if it had shut down and `ignored_dependents` no longer started after it.
    pub fn precheck_deletion(
        &self,
        at: u64,
        request: TaskRequest,
        ignored_dependents: &[VmId],
    ) -> Result<(), Rejection> {
        let id = request.vm;
        self.check_no_obstacle(Operation::DeleteVm, id)?;
        let mut copy = self.clone();
        for dependent in ignored_dependents {
            if let Some(vm) = copy.vms.get_mut(dependent) {
                vm.rules.start_after.retain(|it| *it != id);
            }
        }
        if self.vms.get(&id).is_some_and(|vm| vm.desired == Desired::Running) {
            copy.assume_stopped(id);
        }
        copy.index = Index::of(&copy);
        copy.check_recovered(&Change::BeginTask(request.clone()))?;
        accepted(copy.change_and_settle(at, Some(id), |it| it.begin_task(at, request, None)))
    }

    /// Checks the request to restore a checkpoint of either kind, as if the VM had been powered off.
    pub fn precheck_revert(
        &self,
        at: u64,
        request: TaskRequest,
        name: &str,
    ) -> Result<(), Rejection> {
        let id = request.vm;
        let mut copy = self.after_power_off(id);
        if let Some(vm) = copy.vms.get(&id)
            && vm.profile.checkpoint(name).is_some()
        {
            copy.check_revertible(vm, name)?;
            return self.check_no_obstacle(Operation::Revert, id);
        }
        let name = name.to_owned();
        copy.check_recovered(&Change::BeginCheckpoint {
            request: request.clone(),
            name: name.clone(),
        })?;
        let begin = |it: &mut Self| it.begin_checkpoint(at, request, name, false);
        accepted(copy.change_and_settle(at, Some(id), begin))
    }

    /// Checks the request to start a VM, as if it had been powered off. Returns the VM as it would then be.
    pub fn precheck_start(&self, at: u64, request: TaskRequest) -> Result<Vm, Rejection> {
        let id = request.vm;
        let mut copy = self.after_power_off(id);
        // Settle the VM as the end of a stop does. That drops the guest's CPU features, which limit its nodes.
        accepted(copy.change_and_settle(at, Some(id), |_| Ok(Outcome::Unchanged)))?;
        let Some(stopped) = copy.vms.get(&id).cloned() else {
            return Err(Rejection::not_found(format!("there is no VM {id}")));
        };
        copy.check_recovered(&Change::BeginTask(request.clone()))?;
        accepted(copy.change_and_settle(at, Some(id), |it| it.begin_task(at, request, None)))?;
        Ok(stopped)
    }

    fn after_power_off(&self, id: VmId) -> Self {
        let mut copy = self.clone();
        if let Some(vm) = copy.vms.get_mut(&id) {
            // A power-off cancels the move of a disk.
            vm.profile.disk_move = None;
        }
        copy.assume_stopped(id);
        copy.index = Index::of(&copy);
        copy
    }

    /// Leaves the VM as a stop would: without a runner or a task, and with its pending changes made.
    fn assume_stopped(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id) else { return };
        vm.place = Place::Stopped;
        vm.desired = Desired::Stopped;
        vm.paused = false;
        vm.standby = None;
        if let Some(task) = vm.task.take() {
            self.tasks.remove(&task);
        }
        self.make_changes(id);
    }

    fn check_no_obstacle(&self, operation: Operation, id: VmId) -> Result<(), Rejection> {
        let work = Work { operation, targets: [Target::Vm(id)].into(), ..Work::default() };
        match self.obstacle(&work, Rule::Refused, std::iter::empty()) {
            Some(obstacle) => Err(Rejection::conflict(obstacle.message())),
            None => Ok(()),
        }
    }
}

fn accepted(outcome: Outcome) -> Result<(), Rejection> {
    match outcome {
        Outcome::Rejected(rejection) => Err(rejection),
        _ => Ok(()),
    }
}
