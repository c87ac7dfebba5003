//! Commands and transitions of a migration over the network. See [`crate::saga::direct`].

use super::Via;
use crate::apply::Applied;
use crate::command::Outcome;
use crate::saga;
use crate::saga::transition::{Next, Transition};
use crate::state::{Place, Runner, State};
use crate::tasks::task::{Step, TaskKind, TaskRequest};

impl State {
    pub(crate) fn begin_migration(&mut self, at: u64, request: TaskRequest, via: Via) -> Applied {
        self.vms.get(&request.vm).map_or(Ok(()), |vm| via.check(vm))?;
        let outcome = self.begin_task(at, request, None)?;
        if let Outcome::Task(id) = &outcome
            && let Some(task) = self.tasks.get_mut(id)
        {
            task.via = via;
        }
        Ok(outcome)
    }
}

impl Transition<'_> {
    /// Runs after every transition. A migration over the network can leave a VM sealed without a state file. In that
    /// case, this tells the runner that sealed the VM to resume it, or revokes that runner.
    pub(crate) fn return_direct_state(&mut self, next: Next) -> Next {
        let Place::Sealed { file, sealer: Some(sealer) } = &self.vm.place else { return next };
        if !file.is_direct() || matches!(next, Next::Ignore) {
            return next;
        }
        let (file, sealer) = (file.clone(), sealer.clone());
        let error = match next {
            Next::Step(Step::Abandon { error, .. }) => error,
            Next::Step(Step::Load(to)) => {
                format!("{} is no longer online", self.state.node_name(to.node))
            }
            _ => "the VM was sealed for a migration over the network".to_owned(),
        };
        if saga::can_claim_back(self.state, &self.task, &self.vm).is_some() {
            return self.claim_back(&sealer, file, error);
        }
        // A claim back is not possible, so a failover follows. If the runner that sealed the VM is still reachable,
        // mark its node as tried. Otherwise the failover would send that runner another `Seal` to preserve the guest's
        // memory.
        if saga::live_sealer(self.state, &self.vm).is_some() {
            self.task.tried.insert(sealer.node);
        }
        self.revoke_sealer(sealer, &error)
    }

    /// Revokes `sealer`, the runner that sealed the VM. No guest has run since the seal, and no other node can load the
    /// sealed state.
    pub(crate) fn revoke_sealer(&mut self, sealer: Runner, error: &str) -> Next {
        let (name, node) = (&self.vm.spec.name, self.state.node_name(sealer.node));
        let text = format!(
            "{error}; VM {name} was sent over the network, so there is no state file. Unless {node} still holds \
             its memory, the memory is lost and the failover boots the VM if its restart policy allows"
        );
        self.vm.place = Place::Revoked(sealer);
        if self.task.kind != TaskKind::Failover {
            return Next::Failed(text);
        }
        self.task.step = Step::Choose;
        Next::Later(text)
    }
}
