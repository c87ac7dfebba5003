//! The leader's in-memory data on guests, networks, jails and unfinished volumes. None of it is replicated: a new
//! leader asks the nodes again, and cleans up after the previous leader's requests.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bellwether_core::Vm;
use bellwether_proto::v1;
use bellwether_types::{Epoch, NodeId, VmId};
use parking_lot::{Mutex, MutexGuard};

#[derive(Default)]
pub struct Known {
    /// Each guest's last report, with the epoch of the VMM that queried it.
    pub guests: BTreeMap<VmId, (Epoch, v1::GuestInfo)>,
    /// Each node's last answer to a network configuration.
    pub networks: BTreeMap<NodeId, v1::NetworkStatus>,
    /// Each node's last reported jail status.
    pub jails: BTreeMap<NodeId, String>,
    held: BTreeSet<String>,
}

impl Known {
    /// The guest's last report, if it came through the VM's current runner.
    pub fn guest_of(&self, vm: &Vm) -> Option<&v1::GuestInfo> {
        let runner = vm.place.runner()?;
        self.guests.get(&vm.id).filter(|(epoch, _)| *epoch == runner.epoch).map(|(_, guest)| guest)
    }
}

#[derive(Clone, Default)]
pub struct Inventory(Arc<Mutex<Known>>);

/// Marks a volume or a checkpoint as in use by a request. The leader does not clean it up until this guard is dropped.
pub struct Hold {
    inventory: Inventory,
    key: String,
}

impl Inventory {
    /// The lock is never held across an await.
    pub fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock()
    }

    /// Marks the volume or checkpoint `key` as in use. Returns `None` if another request is already using it.
    pub fn hold(&self, key: &str) -> Option<Hold> {
        let is_new = self.lock().held.insert(key.to_owned());
        if !is_new {
            return None;
        }
        Some(Hold { inventory: self.clone(), key: key.to_owned() })
    }

    pub fn is_held(&self, key: &str) -> bool {
        self.lock().held.contains(key)
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.inventory.lock().held.remove(&self.key);
    }
}
