//! Deletes a VM together with its checkpoints and disks. All of them are removed from the state in the last commit of
//! the VM's deletion.

use crate::apply::Applied;
use crate::command::{Outcome, Rejection};
use crate::state::State;
use crate::tasks::task::{TaskKind, TaskRequest};

impl State {
    pub(crate) fn begin_purge(
        &mut self,
        at: u64,
        request: TaskRequest,
        disks: Vec<String>,
    ) -> Applied {
        if request.kind != TaskKind::Delete {
            return Err(Rejection::invalid("only the deletion of a VM can delete its disks"));
        }
        // An ordinary deletion is refused if the VM has checkpoints. A purge deletes the checkpoints too, so hide them
        // from that check.
        let (id, mut checkpoints) = (request.vm, (Vec::new(), Vec::new()));
        let mut swap = |state: &mut Self| {
            if let Some(vm) = state.vms.get_mut(&id) {
                std::mem::swap(&mut vm.checkpoints, &mut checkpoints.0);
                std::mem::swap(&mut vm.profile.checkpoints, &mut checkpoints.1);
            }
        };
        swap(self);
        let outcome = self.begin_task(at, request, None);
        swap(self);
        let outcome = outcome?;
        if let Outcome::Task(_) = outcome {
            self.catalog.purged_by.extend(disks.into_iter().map(|path| (path, id)));
        }
        Ok(outcome)
    }

    /// Deletes the disks that were marked for deletion with their VM. A disk that another VM has attached meanwhile is
    /// kept.
    pub(crate) fn settle_purges(&mut self, at: u64) {
        for (path, id) in std::mem::take(&mut self.catalog.purged_by) {
            let Some(vm) = self.vms.get(&id) else {
                _ = self.delete_volume(at, &path);
                continue;
            };
            let task = vm.task.and_then(|task| self.tasks.get(&task));
            if task.is_some_and(|task| task.kind == TaskKind::Delete) {
                self.catalog.purged_by.insert(path, id);
            }
        }
    }
}
