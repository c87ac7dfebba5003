//! Applies the commands about the cluster's placement policy, affinity groups, and the return of drained VMs. See
//! [`crate::placement::returns`].

use bellwether_types::{TaskId, VmId};

use super::affinity::Groups;
use super::policy::PolicyPatch;
use super::returns::PlacementChange;
use crate::apply::{Applied, EventSubject};
use crate::command::Outcome;
use crate::state::{Level, State};
use crate::tasks::task::{Task, TaskKind};
use crate::version;
use crate::vm::profile::apply::no_vm;

/// After this many failures, the cluster stops trying to migrate a VM back to the node that it was drained from, or to
/// the node of its affinity group.
const FAILURES_MAX: u32 = 3;

impl State {
    pub(crate) fn change_placement(&mut self, at: u64, change: PlacementChange) -> Applied {
        match change {
            PlacementChange::SetPolicy(patch) => self.set_cluster_policy(at, patch),
            PlacementChange::Migrate { request, via } => self.begin_migration(at, request, via),
            PlacementChange::Resume { node, return_vms } => self.resume_node(at, node, return_vms),
            PlacementChange::GiveUp { vm, node, why } => {
                let followed = self.give_up_following(at, vm, node, &why);
                let returned = self.give_up_return(at, vm, node, &why);
                Ok(if followed || returned { Outcome::Done } else { Outcome::Unchanged })
            }
            PlacementChange::Reconfigure { vm, affinity, name, patch, hardware, plug } => self
                .with_affinity(at, vm, affinity, |state| match plug {
                    Some(request) => state.reconfigure_now(at, request, name, patch, hardware),
                    None => state.reconfigure(at, vm, name, patch, hardware),
                }),
        }
    }

    fn set_cluster_policy(&mut self, at: u64, patch: PolicyPatch) -> Applied {
        let policy = self.policy.patched(patch)?;
        if policy == self.policy {
            return Ok(Outcome::Unchanged);
        }
        self.policy = policy;
        self.event(at, Level::Info, EventSubject::default(), "the cluster settings were changed");
        Ok(Outcome::Done)
    }

    /// Sets a VM's affinity groups and runs `change`, which validates them. Restores the old groups if `change` fails.
    fn with_affinity(
        &mut self,
        at: u64,
        id: VmId,
        affinity: Groups,
        change: impl FnOnce(&mut Self) -> Applied,
    ) -> Applied {
        let vm = self.vms.get_mut(&id).ok_or_else(|| no_vm(id))?;
        let is_new = vm.profile.affinity != affinity;
        let old = std::mem::replace(&mut vm.profile.affinity, affinity);
        let outcome = change(self).inspect_err(|_| {
            self.vms.entry(id).and_modify(|vm| vm.profile.affinity = old);
        })?;
        if !is_new {
            return Ok(outcome);
        }
        let text = format!("the affinity groups of VM {} were changed", self.vm_name(id));
        self.event(at, Level::Info, EventSubject::vm(id), text);
        Ok(if outcome == Outcome::Unchanged { Outcome::Done } else { outcome })
    }

    /// After a command about a VM, updates two kinds of pending migrations: those that return a drained VM to its node,
    /// and those that make a VM follow its affinity group. `before` is the task that the VM had before the command.
    pub(crate) fn settle_moves(&mut self, at: u64, id: VmId, before: Option<TaskId>) {
        if self.version < version::MAINTENANCE {
            return;
        }
        let task = before.and_then(|task| self.tasks.get(&task));
        let ended = task.filter(|task| task.kind == TaskKind::Migrate && task.outcome.is_some());
        let migration = ended.cloned();
        self.settle_followers(at, id, migration.as_ref());
        self.settle_returns(at, id, migration.as_ref());
    }
}

/// Counts a failed migration. Returns the reason to give up, if no further attempt should be made.
pub(crate) fn count_failure(migration: &Task, failures: &mut u32) -> Option<String> {
    let error = migration.outcome.as_ref()?.as_ref().err()?;
    *failures += 1;
    if migration.is_cancelled {
        return Some(format!("its migration was {error}"));
    }
    if *failures < FAILURES_MAX {
        return None;
    }
    Some(format!("{failures} migrations failed, the last: {error}"))
}
