//! Records the nodes' Ceph clients and their eviction.

use super::{CLIENTS_MAX, CephChange, CephClient};
use crate::apply::EventSubject;
use crate::command::Outcome;
use crate::state::{Level, State};
use crate::version;

impl State {
    pub(crate) fn change_ceph(&mut self, at: u64, change: CephChange) -> Outcome {
        let is_changed = match change {
            CephChange::Mounted(client) => self.add_ceph_client(client),
            CephChange::Evicted(client) => self.note_eviction(at, &client),
            CephChange::Gone(client) => self.ceph_clients.remove(&client),
        };
        if is_changed { Outcome::Done } else { Outcome::Unchanged }
    }

    fn add_ceph_client(&mut self, new: CephClient) -> bool {
        let is_current =
            self.nodes.get(&new.node).is_some_and(|it| it.boot_id == Some(new.boot_id));
        if !is_current || self.ceph_clients.contains(&new) {
            return false;
        }
        // Replace an older record of the same mount. That record can have another boot ID only if the node shares its
        // machine, as in a demo or a test: only then can a mount survive the node's reboot.
        let is_replaced = |it: &CephClient| it.node == new.node && it.is_same_mount(&new);
        self.ceph_clients.retain(|it| self.nodes.contains_key(&it.node) && !is_replaced(it));
        let of_node = || self.ceph_clients.iter().filter(|it| it.node == new.node);
        // At the limit, drop the oldest client, which has the lowest ID. If that client is still mounted, its node will
        // report it again.
        if of_node().count() >= CLIENTS_MAX
            && let Some(oldest) = of_node().min_by_key(|it| it.id).cloned()
        {
            self.ceph_clients.remove(&oldest);
        }
        self.ceph_clients.insert(new)
    }

    fn note_eviction(&mut self, at: u64, client: &CephClient) -> bool {
        if !self.ceph_clients.remove(client) {
            return false;
        }
        if let Some(node) = self.nodes.get(&client.node) {
            let name = node.name.clone();
            let id = client.id;
            let has_rebooted = node.boot_id != Some(client.boot_id);
            let (level, why) = if has_rebooted {
                (Level::Info, "has rebooted")
            } else if node.is_online() && self.version >= version::MANAGED_CEPH {
                (Level::Warn, "is online, but wrote nothing to the storage")
            } else {
                (Level::Warn, "was unreachable and wrote nothing to the storage")
            };
            let text = format!("{name} {why}: its Ceph client {id} was evicted and blocklisted");
            self.event(at, level, EventSubject::node(&name), text);
            if !has_rebooted {
                self.forget_ceph_mount(client.node);
            }
        }
        true
    }
}
