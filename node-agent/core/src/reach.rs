//! Decides which hosts have left the storage network.
//!
//! A node probes the kernel of every other host in rounds. A kernel answers even if its agent is dead or all of Ceph is
//! stalled, so this evidence needs neither. Silence counts only in rounds in which a majority of the monitors' hosts
//! answer: otherwise the fault may be this node's or the network's.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::NodeId;

#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
pub struct Reach {
    /// A host that has never answered is missing, because a firewall may be dropping the probes.
    silent_ms: BTreeMap<NodeId, u64>,
}

impl Reach {
    /// Records a round. `waited_ms` is its timeout, not its duration, so a stall of this node adds no silence.
    pub fn record(
        &mut self,
        answered: &BTreeSet<NodeId>,
        monitors: &BTreeSet<NodeId>,
        waited_ms: u64,
    ) {
        let counts = 2 * monitors.intersection(answered).count() > monitors.len();
        for silent_ms in self.silent_ms.values_mut() {
            *silent_ms = if counts { silent_ms.saturating_add(waited_ms) } else { 0 };
        }
        self.silent_ms.extend(answered.iter().map(|node| (*node, 0)));
    }

    /// For how long a host has been silent; `None` if it has never answered.
    pub fn silent_ms(&self, node: NodeId) -> Option<u64> {
        self.silent_ms.get(&node).copied()
    }

    pub fn is_gone(&self, node: NodeId, for_ms: u64) -> bool {
        self.silent_ms(node) >= Some(for_ms)
    }
}
