//! Records which VMs were drained from a node, and ends their returns. See [`crate::placement::returns`].

use bellwether_types::{NodeId, VmId};

use super::{NotReturned, Origin};
use crate::apply::{Applied, EventSubject};
use crate::command::Outcome;
use crate::placement::apply::count_failure;
use crate::state::{Desired, Level, State};
use crate::tasks::actor::Actor;
use crate::tasks::task::{Task, TaskKind};
use crate::version;

impl State {
    /// Ends a node's drain, and cancels the drain's migrations where that is safe. If `return_vms` is false, the
    /// drained VMs stay where they are, even if an earlier resume had scheduled their return.
    pub(crate) fn resume_node(&mut self, at: u64, node: NodeId, return_vms: bool) -> Applied {
        let outcome = self.cordon(at, node, false)?;
        if self.version < version::MAINTENANCE {
            return Ok(outcome);
        }
        if outcome == Outcome::Done {
            self.cancel_drain(at, node);
        }
        if self.returning_to(node).is_empty() {
            return Ok(outcome);
        }
        if !return_vms {
            self.forget_origins(|_, origin| origin == node);
            return Ok(Outcome::Done);
        }
        let were_automatic = self.set_returns_automatic(node, false);
        if outcome == Outcome::Done || were_automatic {
            self.placement.progress_at = at;
            return Ok(Outcome::Done);
        }
        Ok(outcome)
    }

    /// Sets [`Origin::is_automatic`] for the returns to a node. Returns whether that changed any.
    pub(crate) fn set_returns_automatic(&mut self, node: NodeId, is_automatic: bool) -> bool {
        let mut is_changed = false;
        for origin in self.placement.origins.values_mut().flatten() {
            if origin.node == node && origin.is_automatic != is_automatic {
                origin.is_automatic = is_automatic;
                is_changed = true;
            }
        }
        is_changed
    }

    /// Cancels the migrations of a node's drain. A VM whose hard affinity group has already left keeps migrating, so
    /// that the group ends up on one node.
    fn cancel_drain(&mut self, at: u64, node: NodeId) {
        let drains = |task: &&Task| {
            (task.kind, task.source, &task.by) == (TaskKind::Migrate, Some(node), &Actor::Cluster)
                && !self.placement.followers.contains_key(&task.vm)
        };
        let tasks: Vec<_> = self.active_tasks().filter(drains).map(|it| (it.id, it.vm)).collect();
        let by = format!("the resume of {}", self.node_name(node));
        for (task, vm) in tasks {
            self.cancel_migration(at, task, vm, &by);
        }
    }

    /// Updates the pending returns after a command about a VM. If the command ended a migration of the VM, `migration`
    /// is that task.
    pub(crate) fn settle_returns(&mut self, at: u64, id: VmId, migration: Option<&Task>) {
        let Some(vm) = self.vms.get(&id).filter(|vm| vm.desired == Desired::Running) else {
            if !self.vms.contains_key(&id) {
                self.placement.not_returned.retain(|it| it.vm != id);
            }
            return self.keep_origins(id, 0);
        };
        if let Some(task) = vm.task.and_then(|task| self.tasks.get(&task)) {
            let leaves = matches!(task.kind, TaskKind::Migrate | TaskKind::Failover);
            let is_cordoned = |node: &NodeId| self.nodes.get(node).is_some_and(|it| it.cordoned);
            if leaves
                && task.by == Actor::Cluster
                && let Some(node) = task.source.filter(is_cordoned)
            {
                self.add_origin(id, node);
            }
            return;
        }
        if migration.is_some_and(|task| task.by != Actor::Cluster && task.outcome == Some(Ok(()))) {
            // An operator has moved the VM, so cancel its return. Cancel the returns of its hard affinity group too,
            // because those VMs would take this one back with them.
            let group: Vec<VmId> = self.bound_to(vm).iter().map(|other| other.id).collect();
            return self.forget_origins(|other, _| other == id || group.contains(&other));
        }
        let here = vm.runs_on();
        let Some(origins) = self.placement.origins.get_mut(&id) else { return };
        if let Some(index) = origins.iter().position(|origin| Some(origin.node) == here) {
            self.placement.progress_at = at;
            return self.keep_origins(id, index);
        }
        let Some(task) = migration.filter(|task| task.by == Actor::Cluster) else { return };
        if let Some(origin) = origins.iter_mut().find(|origin| Some(origin.node) == task.wanted)
            && let Some(why) = count_failure(task, &mut origin.failures)
        {
            let node = origin.node;
            self.give_up_return(at, id, node, &why);
        }
    }

    fn add_origin(&mut self, vm: VmId, node: NodeId) {
        let origins = self.placement.origins.entry(vm).or_default();
        if origins.iter().all(|origin| origin.node != node) {
            origins.push(Origin { node, failures: 0, is_automatic: false });
        }
    }

    /// Keeps only the first `count` of the nodes that a VM was drained from.
    fn keep_origins(&mut self, vm: VmId, count: usize) {
        let Some(origins) = self.placement.origins.get_mut(&vm) else { return };
        origins.truncate(count);
        if origins.is_empty() {
            self.placement.origins.remove(&vm);
            self.reset_progress_if_done();
        }
    }

    pub(crate) fn forget_origins(&mut self, is_forgotten: impl Fn(VmId, NodeId) -> bool) {
        self.placement.origins.retain(|vm, origins| {
            origins.retain(|origin| !is_forgotten(*vm, origin.node));
            !origins.is_empty()
        });
        self.reset_progress_if_done();
    }

    fn reset_progress_if_done(&mut self) {
        if self.placement.origins.is_empty() {
            self.placement.progress_at = 0;
        }
    }

    /// Abandons a VM's return to `node` if that return is due, and reports whether it was. If the node has been drained
    /// again, the return is not due, so it is kept for the next `bell node resume`.
    pub(crate) fn give_up_return(&mut self, at: u64, vm: VmId, node: NodeId, why: &str) -> bool {
        if self.return_due(vm) != Some(node) {
            return false;
        }
        self.forget_origins(|other, origin| (other, origin) == (vm, node));
        // The VM may be running on `node` already, if a recovery from a lost quorum found it there.
        if self.vms.get(&vm).is_some_and(|vm| vm.runs_on() == Some(node)) {
            return true;
        }
        self.placement.not_returned.push(NotReturned { node, vm, why: why.to_owned() });
        let name = self.vm_name(vm);
        let node = self.node_name(node);
        let text = format!("VM {name} does not return to {node}: {why}");
        self.event(at, Level::Warn, EventSubject::vm(vm), text);
        true
    }
}
