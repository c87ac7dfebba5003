//! Caches the network configuration, because computing it examines every VM.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_core::network::Network;
use bellwether_core::vm::profile::Attachment;
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::{NodeId, VmId};

use super::nodes::{Desired, filters};

/// How new a configuration must be.
#[derive(Clone, Copy)]
pub enum Freshness {
    Current,
    /// Any configuration computed during this leadership.
    Cached,
    /// A network configuration that is up to date for this VM on this node. It may lack other changes, which the
    /// leader's next periodic update sends to the nodes.
    For(VmId, NodeId),
}

/// The position of an entry in the Raft log. Positions are ordered by term first.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
}

/// The cluster's network configuration, and the parts of the state from which it was computed.
#[derive(Default)]
pub struct Computed {
    /// The Raft term and log index of the state from which the configuration was computed.
    pub at: LogPosition,
    /// The configuration. It stays the same `Arc` for as long as its contents do not change.
    pub desired: Arc<Desired>,
    networks: BTreeMap<String, Network>,
    nodes: BTreeMap<NodeId, String>,
    vms: BTreeMap<VmId, VmPart>,
}

/// One VM's part of the network configuration.
#[derive(PartialEq)]
struct VmPart {
    name: String,
    attachments: Vec<Attachment>,
    filters: Vec<v1::NicFilter>,
}

impl VmPart {
    fn of(state: &State, vm: &Vm) -> Option<Self> {
        if !vm.profile.uses_networks() {
            return None;
        }
        Some(Self {
            name: vm.spec.name.clone(),
            attachments: vm.profile.attachments.clone(),
            filters: filters(state, vm),
        })
    }
}

impl Computed {
    /// Recomputes the nodes' network configuration from `state`, unless the cached one satisfies `freshness`. `at` is
    /// the Raft term and log index of `state`.
    pub fn refresh(&mut self, state: &State, at: LogPosition, freshness: Freshness) {
        let will_do = match freshness {
            Freshness::Current => false,
            Freshness::Cached => true,
            Freshness::For(vm, node) => self.covers(state, vm, node),
        };
        if at <= self.at || (will_do && at.term == self.at.term) {
            return;
        }
        let part = |vm: &Vm| Some((vm.id, VmPart::of(state, vm)?));
        self.vms = state.vms.values().filter_map(part).collect();
        self.nodes = state.nodes.values().map(|node| (node.id, node.address.clone())).collect();
        self.networks.clone_from(&state.catalog.networks);
        self.at = at;
        let filters = self.vms.values().flat_map(|part| part.filters.iter().cloned()).collect();
        let desired = Desired::of(state, filters);
        if desired != *self.desired {
            self.desired = Arc::new(desired);
        }
    }

    fn covers(&self, state: &State, vm: VmId, node: NodeId) -> bool {
        let part = state.vms.get(&vm).and_then(|vm| VmPart::of(state, vm));
        self.vms.get(&vm) == part.as_ref()
            && self.nodes.get(&node) == state.nodes.get(&node).map(|node| &node.address)
            && self.networks == state.catalog.networks
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::Node;
    use bellwether_core::network::Overlay;
    use bellwether_core::vm::profile::Quarantine;
    use bellwether_types::VmRules;

    use super::*;

    const NODE: NodeId = NodeId(1);
    const START: Freshness = Freshness::For(VmId::MIN, NODE);

    fn computed() -> (State, Computed) {
        let nics = vec![v1::Nic { bridge: "br0".into(), ..Default::default() }];
        let (name, kernel) = ("web".into(), "/k".into());
        let spec =
            v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, nics, ..Default::default() };
        let mut state = State::default();
        let vm = Vm::new(VmId::MIN, spec.try_into().unwrap(), VmRules::default(), 0);
        state.vms.insert(vm.id, vm);
        state.nodes.insert(NODE, Node::joining(NODE, "n1".into(), "10.0.0.1".into(), 7410));
        quarantine(&mut state, &[]);
        let mut computed = Computed::default();
        computed.refresh(&state, at(1, 1), Freshness::Cached);
        assert_eq!(computed.desired.filters.len(), 1);
        (state, computed)
    }

    fn at(term: u64, index: u64) -> LogPosition {
        LogPosition { term, index }
    }

    fn quarantine(state: &mut State, allow: &[&str]) {
        let allow = allow.iter().map(|subnet| subnet.parse().unwrap()).collect();
        state.vms.get_mut(&VmId::MIN).unwrap().profile.quarantine = Some(Quarantine { allow });
    }

    #[test]
    fn a_start_after_unrelated_commits_examines_no_other_vm() {
        let (state, mut computed) = computed();
        computed.refresh(&state, at(1, 2), START);
        computed.refresh(&state, at(1, 3), Freshness::Cached);
        assert_eq!(computed.at, at(1, 1));
        computed.refresh(&state, at(1, 3), Freshness::Current);
        assert_eq!(computed.at, at(1, 3));
        computed.refresh(&state, at(2, 4), START);
        assert_eq!(computed.at, at(2, 4));
    }

    #[test]
    fn a_nic_on_a_filtering_network_has_a_filter_unless_it_allows_spoofing() {
        let (mut state, _) = computed();
        let overlay = Overlay::new(false, "10.2.0.0/24".parse().unwrap(), None, 1_450).unwrap();
        let overlay = Some(Overlay { filters_addresses: true, ..overlay });
        state.catalog.networks.insert("lan".into(), Network { overlay, ..Default::default() });
        let mut vm = state.vms[&VmId::MIN].clone();
        let (mac, address) = (bellwether_core::all_nics(&vm)[0].0, Some([10, 2, 0, 7].into()));
        vm.profile.attachments.push(Attachment { mac, network: "lan".into(), address });
        vm.profile.quarantine = None;
        let filter = filters(&state, &vm).remove(0);
        assert_eq!(filter.filtered_subnet, "10.2.0.0/24");
        assert_eq!(filter.sources, ["10.2.0.7"]);
        vm.spec.nics[0].options.spoofing = bellwether_types::Spoofing::Allow;
        assert!(filters(&state, &vm).is_empty());
    }

    #[test]
    fn a_start_gets_the_current_rules_networks_and_node_address() {
        let (mut state, mut computed) = computed();
        quarantine(&mut state, &["10.1.0.0/16"]);
        computed.refresh(&state, at(1, 2), START);
        assert_eq!(computed.desired.filters[0].allow, ["10.1.0.0/16"]);

        let overlay = Overlay::new(false, "10.2.0.0/24".parse().unwrap(), None, 1_450).ok();
        let network = Network { bridge: "lan".into(), overlay, ..Default::default() };
        state.catalog.networks.insert("lan".into(), network);
        computed.refresh(&state, at(1, 3), START);
        assert_eq!(computed.desired.overlays.len(), 1);

        state.nodes.get_mut(&NODE).unwrap().address = "10.0.0.2".into();
        computed.refresh(&state, at(1, 4), START);
        assert_eq!(computed.desired.nodes[&NODE], "10.0.0.2");
    }
}
