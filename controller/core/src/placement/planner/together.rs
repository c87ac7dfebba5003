//! Keeps affinity groups together.
//!
//! A member that runs on a node, or is on its way there, anchors the others to that node. A member on a node that is
//! lost or being drained anchors nobody, and needs room wherever the group goes.
//!
//! A migration moves a whole hard group, so it needs a node that can take all of it. A start or a failover only
//! prefers such a node: if there is none, some members run and the others wait, which violates no rule.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bellwether_types::NodeId;

use super::{Candidate, Crowding, Demand, PlacementRequest, Planner, Reason};
use crate::placement::affinity::names_of;
use crate::reconcile::is_lost;
use crate::state::{Desired, State, Vm, nodes_of};
use crate::tasks::task::Step;

/// The other members of a VM's affinity groups.
#[derive(Default)]
pub(super) struct AffinityPeers<'a> {
    hard: Vec<AffinityMember<'a>>,
    soft: Vec<AffinityMember<'a>>,
}

struct AffinityMember<'a> {
    vm: &'a Vm,
    anchor: Option<NodeId>,
    /// Whether the VM that is being placed must go to the same node as this group member (`vm`).
    pins: bool,
    demand: Demand<'a>,
}

/// How well a node suits a VM's affinity groups. Lower is better.
#[derive(Clone, Copy, Default)]
pub(super) struct Fit {
    /// How well the VM's hard affinity group fits on the node: 0 if all members fit, 1 if only those whose desired
    /// state is `Running` do, and otherwise 2.
    pub hard: u8,
    /// How many members of the VM's soft groups are on the node, and whether the node lacks capacity for the members
    /// that are not placed yet.
    pub soft: (Reverse<usize>, bool),
    pub companions: Companions,
}

/// How well a node suits the members of a hard affinity group that come along with a VM. Lower is better.
#[derive(Clone, Copy, Default)]
pub(super) struct Companions {
    pub neighbours: Crowding,
    /// The sum of the node's positions among their preferred owners.
    pub preference: usize,
    /// The node's load with all of them.
    pub load_permyriad: u64,
}

/// The node on which a VM's task is trying to run the VM.
pub(crate) fn destination(state: &State, vm: &Vm) -> Option<NodeId> {
    if let Some(standby) = vm.successor() {
        return Some(standby.vmm.node);
    }
    match &state.tasks.get(&state.blocking_task(vm)?)?.step {
        Step::Abandon { .. } | Step::Reap { .. } | Step::ClaimBack { .. } => None,
        step => step.attempt().map(|attempt| attempt.node),
    }
}

impl<'a> Planner<'a> {
    /// Reserves capacity for each VM that must still migrate to the node to which another member of its hard affinity
    /// group has moved.
    pub(super) fn reserve_for_followers(&mut self) {
        let state = self.state;
        for (id, follower) in &state.placement.followers {
            if let Some(vm) = state.vms.get(id) {
                self.take_member(follower.node, vm);
            }
        }
    }

    /// Reserves capacity for a VM that has affinity groups, unless the node's load already includes the VM.
    pub(super) fn take_member(&mut self, node: NodeId, vm: &'a Vm) {
        if !self.has_room_on(vm, node) {
            self.reserve(node, vm);
        }
        self.going.insert(vm.id, node);
    }

    /// Whether the VM already counts towards the node's load, so that no more capacity needs to be reserved for it
    /// there.
    pub(super) fn has_room_on(&self, vm: &Vm, node: NodeId) -> bool {
        let task = vm.task.and_then(|id| self.state.tasks.get(&id));
        self.going.get(&vm.id) == Some(&node) || nodes_of(vm, task).any(|at| at == node)
    }

    /// The members of a VM's hard affinity group that must follow the VM to `node`; empty if they do not all fit. The
    /// node's load must already include the VM.
    pub(crate) fn companions(&self, vm: &Vm, node: NodeId, migrates: bool) -> Vec<&'a Vm> {
        let Some(candidate) = self.nodes.iter().find(|it| it.node.id == node) else {
            return Vec::new();
        };
        let mut bound = self.state.bound_to(vm);
        bound.retain(|other| {
            other.desired == Desired::Running
                && self.heading(other).is_none()
                && self.running_on(other).is_none_or(|at| migrates && at != node)
        });
        let peers: Vec<AffinityMember<'_>> =
            bound.iter().map(|other| self.peer(other, None, false)).collect();
        match self.add_members(candidate.clone(), peers.iter()) {
            Ok(_) => bound,
            Err(_) => Vec::new(),
        }
    }

    /// The node to which this planning round or an earlier one is sending a VM.
    fn heading(&self, vm: &Vm) -> Option<NodeId> {
        self.going.get(&vm.id).copied().or_else(|| destination(self.state, vm))
    }

    /// The node of a VM's runner, unless that runner is lost.
    pub(super) fn running_on(&self, vm: &Vm) -> Option<NodeId> {
        let runner = vm.place.runner().filter(|runner| !is_lost(self.state, runner))?;
        Some(runner.node).filter(|node| !self.assumed_lost.contains(node))
    }

    pub(super) fn together<'v>(&'v self, request: &PlacementRequest<'_>) -> AffinityPeers<'v> {
        if request.vm.profile.affinity.is_empty() {
            return AffinityPeers::default();
        }
        // In a migration to an explicitly named node, the other members of the group follow this VM. So the nodes on
        // which they run now do not restrict its destination.
        let leads = request.leaving.is_some() && request.wanted.is_some();
        let stays = |node: &NodeId| {
            request.leaving != Some(*node)
                && self.state.nodes.get(node).is_some_and(|it| !it.cordoned)
        };
        let peer = |vm: &'v Vm| match self.heading(vm) {
            Some(node) => self.peer(vm, Some(node), true),
            None => self.peer(vm, self.running_on(vm).filter(stays), !leads),
        };
        let hard = self.state.bound_to(request.vm);
        let soft = self.state.soft_partners(request.vm, &hard);
        AffinityPeers {
            hard: hard.into_iter().map(peer).collect(),
            soft: soft.into_iter().map(peer).collect(),
        }
    }

    fn peer<'v>(&'v self, vm: &'v Vm, anchor: Option<NodeId>, pins: bool) -> AffinityMember<'v> {
        AffinityMember { vm, anchor, pins: pins && anchor.is_some(), demand: self.demand(vm) }
    }

    /// Whether a running VM can migrate to a node, together with the VMs that a hard affinity rule keeps with it.
    /// Unlike `choose`, this evaluates only that one node.
    pub(crate) fn accepts(&self, vm: &Vm, node: NodeId) -> bool {
        let Ok(index) = self.nodes.binary_search_by_key(&node, |it| it.node.id) else {
            return false;
        };
        let (candidate, tried) = (&self.nodes[index], BTreeSet::new());
        let request = PlacementRequest {
            vm,
            wanted: Some(node),
            tried: &tried,
            leaving: vm.runs_on(),
            task: None,
        };
        self.state.barred_in(vm, None).is_none()
            && candidate.judge(&request, &self.demand(vm)).is_ok()
            && self.fit(candidate, &request, &self.together(&request)).is_ok()
    }

    /// Rates how well a node suits the VM's affinity groups. The caller has checked that the node can take the VM
    /// itself.
    pub(super) fn fit(
        &self,
        candidate: &Candidate<'_>,
        request: &PlacementRequest<'_>,
        AffinityPeers { hard, soft }: &AffinityPeers<'_>,
    ) -> Result<Fit, Reason> {
        let here = Some(candidate.node.id);
        let pinned = || hard.iter().filter(|peer| peer.pins);
        if let Some(AffinityMember { vm, anchor: Some(node), .. }) = pinned().next()
            && pinned().all(|peer| peer.anchor != here)
        {
            let (vm, node) = (vm.spec.name.clone(), self.state.node_name(*node));
            return Err(Reason::Together { vm, node });
        }
        let mut with_vm = candidate.clone();
        if !self.has_room_on(request.vm, candidate.node.id) {
            with_vm.add(request.vm);
        }
        let migrates = request.leaving.is_some();
        let comes =
            |peer: &&AffinityMember<'_>| peer.anchor.is_none() || migrates && peer.anchor != here;
        let active = hard.iter().filter(comes).filter(|peer| peer.vm.desired == Desired::Running);
        let has_finding = |peer: &AffinityMember<'_>| {
            self.state.readiness.finding(peer.vm.id, candidate.node.id).is_some()
        };
        let mut fit = Fit::default();
        match self.add_members(with_vm.clone(), active.clone()) {
            Err(reason) if migrates => return Err(reason),
            Err(_) => fit.hard = 2,
            Ok(_) if active.clone().any(has_finding) => fit.hard = 2,
            Ok(companions) => {
                let with_stopped = self.add_members(with_vm.clone(), hard.iter().filter(comes));
                fit.hard = with_stopped.is_err().into();
                fit.companions = companions;
            }
        }
        let near = soft.iter().filter(|peer| peer.anchor == here).count();
        let all = hard.iter().filter(comes).chain(soft.iter().filter(|it| it.anchor.is_none()));
        fit.soft = (Reverse(near), self.add_members(with_vm, all).is_err());
        Ok(fit)
    }

    /// Rates a node for all of these VMs together, or returns why it cannot take one of them.
    fn add_members<'m, 'v: 'm>(
        &self,
        mut candidate: Candidate<'_>,
        peers: impl Iterator<Item = &'m AffinityMember<'v>>,
    ) -> Result<Companions, Reason> {
        let (tried, node) = (BTreeSet::new(), candidate.node.id);
        let mut companions = Companions::default();
        for AffinityMember { vm, demand, .. } in
            peers.filter(|peer| !self.has_room_on(peer.vm, node))
        {
            let request = PlacementRequest {
                vm,
                wanted: None,
                tried: &tried,
                leaving: self.running_on(vm),
                task: None,
            };
            let rank = candidate
                .judge(&request, demand)
                .map_err(|why| Reason::Member { vm: vm.spec.name.clone(), why: Box::new(why) })?;
            companions.neighbours = companions.neighbours.plus(rank.neighbours);
            companions.preference += rank.preference;
            companions.load_permyriad = rank.load_permyriad;
            candidate.add(vm);
        }
        Ok(companions)
    }

    /// Whether a VM and its hard affinity group can migrate to `node` without any member coming closer to its
    /// anti-affinity groups, or leaving a soft affinity group behind.
    pub(crate) fn keeps_soft_rules(&self, vm: &Vm, node: NodeId) -> bool {
        let bound = self.state.bound_to(vm);
        let partners = self.state.soft_partners(vm, &bound);
        let partners_on = |node: NodeId| {
            let nodes = partners.iter().map(|it| self.heading(it).or(self.running_on(it)));
            nodes.filter(|at| *at == Some(node)).count()
        };
        for member in bound.iter().copied().chain([vm]) {
            let Some(here) = self.running_on(member) else { continue };
            if self.neighbours_on(member, node) > self.neighbours_on(member, here)
                || partners_on(node) < partners_on(here)
            {
                return false;
            }
        }
        true
    }
}

impl AffinityPeers<'_> {
    pub(super) fn is_empty(&self) -> bool {
        self.hard.is_empty() && self.soft.is_empty()
    }

    /// Explains how the groups affected the choice of a node, in sentences that each begin with a space.
    pub(super) fn explain(&self, node: NodeId, all_fit: bool, migrates: bool) -> String {
        let is_there = |peer: &&AffinityMember<'_>| peer.anchor == Some(node);
        let there = self.hard.iter().chain(&self.soft).filter(is_there);
        let there: Vec<&Vm> = there.map(|peer| peer.vm).collect();
        let rest = self.hard.iter().filter(|peer| !is_there(peer)).map(|peer| peer.vm);
        let rest: Vec<&Vm> = rest.filter(|vm| vm.desired == Desired::Running).collect();
        let mut text = String::new();
        if !there.is_empty() {
            text += &format!(" Of the same affinity groups, it has {}.", names_of(&there));
        }
        if migrates && !rest.is_empty() {
            text += &format!(" Its hard affinity group follows: {}.", names_of(&rest));
        } else if !all_fit {
            text += " No eligible node has room for all of its hard affinity group.";
        }
        text
    }
}
