//! The part of the index that finds affinity groups and violations of hard rules without scanning all VMs.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{NodeId, Strength, VmId};

use super::{Members, Vm};

#[derive(Clone, PartialEq, Debug, Default)]
pub(crate) struct RuleIndex {
    /// All members of each affinity group, each with the node that runs it.
    affinity: BTreeMap<String, BTreeMap<VmId, (Strength, Option<NodeId>)>>,
    /// Hard affinity groups that run on more than one node.
    pub split: BTreeSet<String>,
    /// Pairs of a node and a hard anti-affinity group, where several members of the group are on that node or on their
    /// way to it.
    pub crowded: BTreeSet<(NodeId, String)>,
    /// VMs that run on a node that is not among their possible owners.
    pub misplaced: BTreeSet<VmId>,
}

impl RuleIndex {
    pub(super) fn put_in(&mut self, vm: &Vm) {
        if vm.runs_on().is_some_and(|node| !vm.may_run_on(node)) {
            self.misplaced.insert(vm.id);
        }
        for (group, strength) in &vm.profile.affinity {
            let members = self.affinity.entry(group.clone()).or_default();
            members.insert(vm.id, (*strength, vm.runs_on()));
            self.note_affinity(group);
        }
    }

    pub(super) fn take_out(&mut self, vm: &Vm) {
        self.misplaced.remove(&vm.id);
        for group in vm.profile.affinity.keys() {
            if let Some(members) = self.affinity.get_mut(group) {
                members.remove(&vm.id);
            }
            self.note_affinity(group);
        }
    }

    fn note_affinity(&mut self, group: &str) {
        let Some(members) = self.affinity.get(group) else { return };
        let is_hard = members.values().any(|(strength, _)| *strength == Strength::Hard);
        let nodes: BTreeSet<NodeId> = members.values().filter_map(|(_, node)| *node).collect();
        if members.is_empty() {
            self.affinity.remove(group);
        }
        if is_hard && nodes.len() > 1 {
            self.split.insert(group.to_owned())
        } else {
            self.split.remove(group)
        };
    }

    /// Updates `crowded` from the number of members of an anti-affinity group that a node has now.
    pub(super) fn note_anti_affinity(&mut self, group: &str, node: NodeId, members: Members) {
        if members.all > 1 && members.hard > 0 {
            self.crowded.insert((node, group.to_owned()));
        } else if !self.crowded.is_empty() {
            self.crowded.remove(&(node, group.to_owned()));
        }
    }

    /// The members of an affinity group.
    pub(crate) fn members(&self, group: &str) -> impl Iterator<Item = VmId> + use<'_> {
        self.affinity.get(group).into_iter().flat_map(|members| members.keys().copied())
    }
}
