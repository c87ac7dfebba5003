//! Says whether anything waits for an operator to confirm that a node is down.

use bellwether_types::{Arbiter, NodeId};

use crate::state::{Node, Place, State};

impl State {
    /// Whether `confirm-down` would let a failover continue. It does not help a failover that is under way, or one that waits
    /// for the storage to release the old runner's locks.
    pub fn awaits_confirmation(&self, id: NodeId) -> bool {
        if !self.nodes.get(&id).is_some_and(Node::is_silent) {
            return false;
        }
        let is_held = self
            .vms_of(id)
            .any(|vm| vm.place.runner().is_some_and(|it| self.awaits_runner(vm.id, it)));
        is_held
            || self.active_tasks().any(|task| {
                let Some(vm) = self.vms.get(&task.vm) else { return false };
                let tries_locks = vm.arbiter() == Arbiter::Storage && task.destination.is_some();
                matches!(&vm.place, Place::Revoked(old) if old.node == id)
                    && vm.pending.is_some()
                    && task.proof.is_none()
                    && !tries_locks
            })
    }
}
