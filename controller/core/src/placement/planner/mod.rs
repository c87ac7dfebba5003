//! Placement: selects a node for a VM, and explains why the others were rejected. Pure.
//!
//! A [`Planner`] tracks each node's free capacity, minus what its own round has assigned so far. A node that violates
//! a hard rule is rejected with a reason. The eligible nodes are ranked as follows, so that the same state always
//! gives the same answer:
//!
//! 1. room for the rest of the VM's hard affinity group,
//! 2. the fewest VMs of its anti-affinity groups in the node's site, then in its rack, then on the node itself,
//! 3. the most VMs of its soft affinity groups, then room for the rest of them,
//! 4. the highest position among its preferred owners,
//! 5. the lowest load including the VM: the largest of the memory share, the vCPU share, and the guests' dirty rate
//!    as a share of the storage bandwidth,
//! 6. the fewest VMs, then the lowest node id.
//!
//! A hard affinity group is ranked as one unit: criteria 2 to 5 include the members that come along.
//!
//! A standby ignores affinity, and goes outside its primary's site or else its rack, if it can.
//!
//! For a takeover, nodes that would wait for the storage server's lease come after all others. Last come the nodes
//! on which the VM failed its [readiness test](crate::readiness). Forecasts, and migrations that the
//! cluster would begin by itself, do not choose those at all.
//!
//! VMs are never migrated to free up capacity.

mod reason;
mod reserve;
mod spread;
mod together;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::capability::{ADDRESS_FILTER, FAULT_TOLERANCE, NETWORKS};
use bellwether_types::{NodeId, Processor, Strength, TaskId, VmId};

use self::spread::Spread;
use self::together::{AffinityPeers, Fit};
use super::cpu::Need;
use super::topology::Position;
use crate::readiness::FullStorage;
use crate::standby;
use crate::state::{Members, Node, NodeLoad, Place, State, Vm, nodes_of};
use crate::storage::ceph::Health;
use crate::storage::lun::Lun;
use crate::tasks::task::{Task, TaskKind};
use crate::vm::hardware::needs::{reserved_mib, unmet};

pub use self::reason::{Choice, NoNode, Reason};
pub use self::reserve::{Reserve, ReserveError, Shortage, admit, reserve_warnings};
pub(crate) use self::reserve::{check_reserve, check_reserve_for_standby};
pub use self::spread::Crowding;
pub(crate) use self::together::destination;

/// How many rejected nodes a placement decision lists by name. The rest are only counted.
const NAMED_MAX: usize = 4;

/// A request to place one VM.
#[derive(Clone, Debug)]
pub struct PlacementRequest<'a> {
    pub vm: &'a Vm,
    /// The only eligible node, if the request names one.
    pub wanted: Option<NodeId>,
    /// Nodes on which this task has failed already.
    pub tried: &'a BTreeSet<NodeId>,
    /// The node that the VM is leaving.
    pub leaving: Option<NodeId>,
    /// The task that needs the node. The capacity that it has already reserved counts as free.
    pub task: Option<TaskId>,
}

impl<'a> PlacementRequest<'a> {
    /// The request for a task that needs a node for its VM.
    pub fn of(task: &'a Task, vm: &'a Vm) -> Self {
        let leaving = match task.kind {
            TaskKind::Migrate | TaskKind::Protect => vm.runs_on(),
            _ => None,
        };
        Self { vm, wanted: task.wanted, tried: &task.tried, leaving, task: Some(task.id) }
    }
}

/// A node's free memory and vCPUs, and the load of its VMs.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Free {
    pub memory_mib: u64,
    pub vcpus: u32,
    pub vms: usize,
    /// The sum of the measured dirty rates of the node's guests, in ten-thousandths of the storage bandwidth.
    pub dirty_permyriad: u64,
}

/// A node's free capacity. VMs that are on their way to it count as placed.
pub fn free(state: &State, node: &Node) -> Free {
    left(node, state.used_on(node.id))
}

fn left(node: &Node, used: NodeLoad) -> Free {
    Free {
        memory_mib: node.memory_mib.saturating_sub(used.memory_mib),
        vcpus: node.vcpus.saturating_sub(used.vcpus),
        vms: used.vms,
        dirty_permyriad: used.dirty_permyriad,
    }
}

/// Chooses a node for one VM, or gives each node's reason for being rejected.
pub fn choose(state: &State, request: &PlacementRequest<'_>) -> Result<Choice, NoNode> {
    Planner::new(state).choose(request)
}

/// Checks again the node that was just chosen for a task. Returns why the node is no longer eligible, for example
/// because another VM has taken the capacity.
pub(crate) fn taken(state: &State, task: &Task, vm: &Vm, node: NodeId) -> Option<String> {
    let node = state.nodes.get(&node)?;
    let candidate = Candidate::new(node, state.used_on(node.id), state.index.position(node.id));
    let (planner, request) = (Planner::of(state, vec![candidate]), PlacementRequest::of(task, vm));
    let (demand, together) = planner.needs(&request, Some(task.kind));
    let judged = planner.rank(planner.nodes.first()?, &request, &demand, &together);
    judged
        .err()
        .map(|reason| format!("{} was selected, but is no longer eligible ({reason})", node.name))
}

/// Each node's free capacity, or why it is not eligible. Used to explain a placement.
pub fn judge(state: &State, request: &PlacementRequest<'_>) -> Vec<(NodeId, Result<Free, Reason>)> {
    let planner = Planner::new(state);
    let (demand, together) = (planner.demand(request.vm), planner.together(request));
    let verdict = |candidate: &Candidate<'_>| {
        let judged = planner.rank(candidate, request, &demand, &together);
        (candidate.node.id, judged.map(|_| left(candidate.node, candidate.used)))
    };
    planner.nodes.iter().map(verdict).collect()
}

/// One round of planning: each choice reduces the capacity left for the next ones.
pub struct Planner<'a> {
    state: &'a State,
    nodes: Vec<Candidate<'a>>,
    /// Members of anti-affinity groups that this round has placed.
    placed: BTreeMap<&'a str, BTreeMap<NodeId, Members>>,
    /// Nodes that cannot shut a failed runner out of the storage.
    limited_to_locks: BTreeSet<NodeId>,
    /// Members of affinity groups that have capacity reserved on a node, each with that node. Such a VM was either
    /// placed in this planning round, or is waiting to migrate to the rest of its group.
    going: BTreeMap<VmId, NodeId>,
    /// Nodes whose loss is being planned for.
    assumed_lost: BTreeSet<NodeId>,
    /// Whether a failed readiness test rules a node out. True in a forecast, which makes no real attempt that could
    /// disprove the test.
    are_findings_certain: bool,
}

#[derive(Clone)]
struct Candidate<'a> {
    node: &'a Node,
    used: NodeLoad,
    position: Position,
    /// Why the node cannot use the shared storage, if it cannot.
    no_storage: Option<&'a str>,
    processor: Option<&'a Processor>,
}

/// The members of a VM's own anti-affinity groups on a node.
#[derive(Clone, Copy, Default)]
struct AntiAffinityPeers<'a> {
    others: u32,
    /// An anti-affinity group that this VM shares with a VM on the node, and that is a hard rule for either of them.
    hard: Option<&'a str>,
}

type Neighbours<'a> = BTreeMap<NodeId, AntiAffinityPeers<'a>>;

/// A VM's placement requirements beyond its specification, computed once for all nodes.
struct Demand<'a> {
    near: Neighbours<'a>,
    spread: Spread,
    processor: Need<'a>,
    dirty_permyriad: u64,
    /// The LUNs that have the VM's claim or its disks.
    luns: Vec<&'a Lun>,
    /// The health of managed Ceph, if a node must have mounted that.
    ceph: Option<&'a Health>,
    needs_networks: bool,
    needs_address_filter: bool,
    avoided: Option<&'a BTreeSet<NodeId>>,
    /// The node whose load includes the VM already.
    reserved_on: Option<NodeId>,
    /// The nodes on which the VM failed its readiness test.
    findings: Option<&'a BTreeMap<NodeId, String>>,
    are_findings_certain: bool,
    /// In a forecast: why the VM's storage cannot be written.
    full_storage: Option<&'a FullStorage>,
    /// For a standby: the position of its primary's node.
    primary: Option<Position>,
}

/// A node's rank for one VM. Lower is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Rank {
    has_finding: bool,
    waits_for_lease: bool,
    /// For a standby: whether the node is in its primary's site, and in its rack.
    beside_primary: (bool, bool),
    hard_affinity: u8,
    neighbours: Crowding,
    soft_affinity: (Reverse<usize>, bool),
    /// The sum of `preference` over the VM and the members of its hard affinity group that come along.
    group_preference: usize,
    preference: usize,
    load_permyriad: u64,
    vms: usize,
    node: NodeId,
}

/// The two best eligible nodes, and the reasons for the rejected ones.
#[derive(Default)]
struct Ballot {
    best: Option<(Rank, usize)>,
    next: Option<(Rank, usize)>,
    /// The rejected nodes. All are recorded until an eligible node is found, and after that at most `NAMED_MAX`.
    refused: Vec<(String, Reason)>,
    refused_count: usize,
}

impl Ballot {
    fn stand(&mut self, rank: Rank, index: usize) {
        if self.best.is_none_or(|(best, _)| rank < best) {
            (self.next, self.best) = (self.best, Some((rank, index)));
        } else if self.next.is_none_or(|(next, _)| rank < next) {
            self.next = Some((rank, index));
        }
    }

    fn refuse(&mut self, node: &str, reason: Reason) {
        self.refused_count += 1;
        if self.best.is_none() || self.refused.len() < NAMED_MAX {
            self.refused.push((node.to_owned(), reason));
        }
    }
}

impl<'a> Planner<'a> {
    pub fn new(state: &'a State) -> Self {
        let mut loads = state.index.loads().peekable();
        let mut positions = state.index.positions.iter().peekable();
        let nodes = state.nodes.values().map(|node| {
            while loads.next_if(|(id, _)| *id < node.id).is_some() {}
            let used = loads.next_if(|(id, _)| *id == node.id).map(|(_, load)| load);
            let position = positions.next_if(|(id, _)| **id == node.id).map(|(_, it)| *it);
            Candidate::new(node, used.unwrap_or_default(), position.unwrap_or_default())
        });
        Self::of(state, nodes.collect())
    }

    fn of(state: &'a State, nodes: Vec<Candidate<'a>>) -> Self {
        let mut planner = Self {
            state,
            nodes,
            placed: BTreeMap::new(),
            limited_to_locks: BTreeSet::new(),
            going: BTreeMap::new(),
            assumed_lost: BTreeSet::new(),
            are_findings_certain: state.readiness.are_findings_certain,
        };
        planner.reserve_for_followers();
        planner
    }

    /// A planner that assumes that the node `lost` has failed, to predict the failover of its VMs.
    pub(crate) fn without(state: &'a State, lost: NodeId) -> Self {
        let mut planner =
            Self { assumed_lost: [lost].into(), are_findings_certain: true, ..Self::new(state) };
        planner.nodes.retain(|candidate| candidate.node.id != lost);
        planner
    }

    /// Makes the planner rank the nodes in `limited_to_locks` last for VMs whose runner is revoked, because those nodes
    /// cannot shut the old runner out of the storage.
    pub(crate) fn avoiding_for_takeovers(self, limited_to_locks: BTreeSet<NodeId>) -> Self {
        Self { limited_to_locks, ..self }
    }

    /// Selects the node for one VM, without reserving capacity there.
    pub fn choose(&self, request: &PlacementRequest<'_>) -> Result<Choice, NoNode> {
        let kind = request.task.and_then(|id| self.state.tasks.get(&id)).map(|task| task.kind);
        self.choose_for(request, kind)
    }

    /// Like [`Self::choose`], for a task of this kind that need not have begun.
    pub(crate) fn choose_for(
        &self,
        request: &PlacementRequest<'_>,
        kind: Option<TaskKind>,
    ) -> Result<Choice, NoNode> {
        let name = &request.vm.spec.name;
        let barred = self.state.barred_in(request.vm, kind);
        let waits_for = waits_for(self.state, request.vm);
        if barred.is_some() || waits_for.is_some() {
            return Err(NoNode { vm: name.clone(), barred, waits_for, reasons: Vec::new() });
        }
        let (demand, together) = self.needs(request, kind);
        let mut ballot = Ballot::default();
        for (index, candidate) in self.nodes.iter().enumerate() {
            match self.rank(candidate, request, &demand, &together) {
                Ok(rank) => ballot.stand(rank, index),
                Err(reason) => ballot.refuse(&candidate.node.name, reason),
            }
        }
        match ballot.best {
            Some((rank, index)) => {
                let affinity =
                    together.explain(rank.node, rank.hard_affinity == 0, request.leaving.is_some());
                Ok(Choice { affinity, ..self.explain(request.vm, rank, index, ballot) })
            }
            None => Err(NoNode {
                vm: name.clone(),
                barred: None,
                waits_for: None,
                reasons: ballot.refused,
            }),
        }
    }

    /// Ranks a node for a VM and its affinity groups, or returns why it is not eligible.
    fn rank(
        &self,
        candidate: &Candidate<'_>,
        request: &PlacementRequest<'_>,
        demand: &Demand<'_>,
        together: &AffinityPeers<'_>,
    ) -> Result<Rank, Reason> {
        let rank = candidate.judge(request, demand)?;
        if together.is_empty() {
            return Ok(rank);
        }
        let Fit { hard, soft, companions } = self.fit(candidate, request, together)?;
        Ok(Rank {
            hard_affinity: hard,
            neighbours: rank.neighbours.plus(companions.neighbours),
            soft_affinity: soft,
            group_preference: rank.preference + companions.preference,
            load_permyriad: rank.load_permyriad.max(companions.load_permyriad),
            ..rank
        })
    }

    fn explain(&self, vm: &Vm, rank: Rank, index: usize, mut ballot: Ballot) -> Choice {
        let Candidate { node, mut used, .. } = self.nodes[index];
        // Capacity that is reserved for this VM counts as free.
        if self.going.get(&vm.id) == Some(&node.id) {
            used.memory_mib = used.memory_mib.saturating_sub(reserved_mib(&vm.spec));
            used.vcpus = used.vcpus.saturating_sub(vm.spec.vcpus);
        }
        let name = |(_, index): (Rank, usize)| self.nodes[index].node.name.clone();
        ballot.refused.truncate(NAMED_MAX);
        let is_spread =
            !vm.rules.anti_affinity.is_empty() && !self.state.index.positions.is_empty();
        Choice {
            node: node.id,
            name: node.name.clone(),
            free: left(node, used),
            total: (node.memory_mib, node.vcpus),
            preference: vm.rules.preferred_owners.get(rank.preference).map(|_| rank.preference),
            neighbours: rank.neighbours,
            affinity: String::new(),
            spread_to: if is_spread {
                Some(self.state.topology.of(&node.name).clone())
            } else {
                None
            },
            next_best: ballot.next.map(name),
            others: self.nodes.len() - ballot.refused_count - 1,
            refused: ballot.refused,
            refused_count: ballot.refused_count,
        }
    }

    /// Like [`Self::choose`], but builds no explanation and ignores start dependencies.
    fn choose_place(&self, request: &PlacementRequest<'_>) -> Option<NodeId> {
        let (demand, together) = (self.demand(request.vm), self.together(request));
        let ranks =
            self.nodes.iter().filter_map(|it| self.rank(it, request, &demand, &together).ok());
        ranks.min().map(|rank| rank.node)
    }

    /// Reserves the capacity of a VM and its hard affinity group on a node for the rest of the round.
    pub fn take(&mut self, node: NodeId, vm: &'a Vm) {
        if vm.profile.affinity.is_empty() {
            return self.reserve(node, vm);
        }
        self.take_member(node, vm);
        for other in self.companions(vm, node, self.running_on(vm).is_some()) {
            self.take_member(node, other);
        }
    }

    fn reserve(&mut self, node: NodeId, vm: &'a Vm) {
        let Ok(index) = self.nodes.binary_search_by_key(&node, |candidate| candidate.node.id)
        else {
            return;
        };
        self.nodes[index].add(vm);
        for (group, strength) in &vm.rules.anti_affinity {
            let members = self.placed.entry(group).or_default().entry(node).or_default();
            members.all += 1;
            members.hard += u32::from(*strength == Strength::Hard);
        }
    }

    /// How many VMs of this VM's anti-affinity groups are on a node, in its rack and in its site.
    fn neighbours_on(&self, vm: &Vm, node: NodeId) -> Crowding {
        let near = self.neighbours(vm);
        let on_node = near.get(&node).map_or(0, |near| near.others);
        Spread::new(self.state, &near).at(self.state.index.position(node), on_node)
    }

    fn needs<'v>(
        &'v self,
        request: &PlacementRequest<'v>,
        kind: Option<TaskKind>,
    ) -> (Demand<'v>, AffinityPeers<'v>) {
        let demand = self.demand(request.vm);
        let primary = match request.leaving {
            Some(primary) if kind == Some(TaskKind::Protect) => primary,
            _ => return (demand, self.together(request)),
        };
        let (primary, avoided) =
            (Some(self.state.index.position(primary)), Some(&self.limited_to_locks));
        (
            Demand { primary, avoided, are_findings_certain: true, ..demand },
            AffinityPeers::default(),
        )
    }

    fn demand<'v>(&'v self, vm: &'v Vm) -> Demand<'v> {
        let near = self.neighbours(vm);
        Demand {
            spread: Spread::new(self.state, &near),
            near,
            processor: vm.cpu_need(self.state.version),
            dirty_permyriad: vm.dirty_permyriad(),
            luns: self.state.live_luns().filter(|it| self.state.uses_lun(vm, it)).collect(),
            ceph: self.state.ceph_to_place(vm),
            needs_networks: self.state.needs_networks(vm),
            needs_address_filter: self.state.needs_address_filter(vm),
            avoided: if matches!(vm.place, Place::Revoked(_)) {
                Some(&self.limited_to_locks)
            } else {
                None
            },
            reserved_on: self
                .going
                .get(&vm.id)
                .copied()
                .or(vm.standby.as_ref().map(|it| it.vmm.node)),
            primary: None,
            findings: self.state.readiness.findings.get(&vm.id),
            are_findings_certain: self.are_findings_certain,
            full_storage: self.state.readiness.on_full_storage.get(&vm.id),
        }
    }

    /// Where the other members of a VM's anti-affinity groups are.
    fn neighbours<'v>(&self, vm: &'v Vm) -> Neighbours<'v> {
        let mut near = Neighbours::new();
        if vm.rules.anti_affinity.is_empty() {
            return near;
        }
        let task = vm.task.and_then(|id| self.state.tasks.get(&id));
        // Check whether the index includes this VM: a VM is taken out of the index while a command changes it.
        let counted = self.state.index.named(&vm.spec.name) == Some(vm.id);
        let own: Vec<NodeId> = if counted { nodes_of(vm, task).collect() } else { Vec::new() };
        let reserved = self.going.get(&vm.id).filter(|to| nodes_of(vm, task).all(|at| at != **to));
        for (group, strength) in &vm.rules.anti_affinity {
            let hard = u32::from(*strength == Strength::Hard);
            let known = self.state.index.members(group).into_iter().flatten();
            let without = |is_own: bool, members: &Members| {
                if is_own {
                    Members { all: members.all - 1, hard: members.hard - hard }
                } else {
                    *members
                }
            };
            let known = known.map(|(node, members)| (*node, without(own.contains(node), members)));
            let placed = self.placed.get(group.as_str()).into_iter().flatten();
            let placed = placed.map(|(node, it)| (*node, without(reserved == Some(node), it)));
            for (node, members) in known.chain(placed) {
                let entry = near.entry(node).or_default();
                entry.others += members.all;
                if members.all > 0 && (hard > 0 || members.hard > 0) {
                    entry.hard = Some(group);
                }
            }
        }
        near
    }
}

impl<'a> Candidate<'a> {
    fn new(node: &'a Node, used: NodeLoad, position: Position) -> Self {
        let (no_storage, processor) = (node.storage_refusal(), node.processor.as_ref());
        Self { node, used, position, no_storage, processor }
    }

    fn add(&mut self, vm: &Vm) {
        self.used.memory_mib += reserved_mib(&vm.spec);
        self.used.vcpus += vm.spec.vcpus;
        self.used.vms += 1;
        self.used.dirty_permyriad += vm.dirty_permyriad();
    }

    /// Ranks this node, or returns why it is not eligible.
    fn judge(&self, request: &PlacementRequest<'_>, demand: &Demand<'_>) -> Result<Rank, Reason> {
        let (node, spec) = (self.node, &request.vm.spec);
        refuse_outright(node, request)?;
        if let Some(why) = self.no_storage {
            return Err(Reason::NoStorage { why: why.to_owned() });
        }
        if let Some(lun) = demand.luns.iter().find(|it| !it.is_mounted_on(node)) {
            return Err(Reason::NoStorage { why: format!("LUN {} is not mounted yet", lun.wwid) });
        }
        if demand.ceph.is_some_and(|it| !it.was_last_mounted_on(node)) {
            return Err(Reason::NoStorage { why: "Ceph is not mounted yet".to_owned() });
        }
        if let Some(why) = demand.processor.refusal(self.processor) {
            return Err(Reason::Processor { why });
        }
        if let Some(need) = unmet(spec, !request.vm.resumes(request.leaving.is_some()), node) {
            return Err(Reason::Hardware(need));
        }
        if let Some(capability) = request.vm.lacking_on(node, request.leaving.is_some()) {
            return Err(Reason::TooOld { capability: capability.to_owned() });
        }
        if demand.primary.is_some() && !standby::is_supported(node) {
            return Err(Reason::TooOld { capability: FAULT_TOLERANCE.to_owned() });
        }
        if demand.needs_networks && !node.capabilities.contains(NETWORKS) {
            return Err(Reason::NoNetworks);
        }
        if demand.needs_address_filter && !node.capabilities.contains(ADDRESS_FILTER) {
            return Err(Reason::TooOld { capability: ADDRESS_FILTER.to_owned() });
        }
        let full_storage = match demand.full_storage {
            Some(full) if !full.can_migrate || request.leaving.is_none() => Some(&full.why),
            _ => None,
        };
        let finding = demand.findings.and_then(|it| it.get(&node.id)).or(full_storage);
        let is_optional = request.task.is_none() && request.leaving.is_some();
        if let Some(why) = finding
            && (is_optional || demand.are_findings_certain)
        {
            return Err(Reason::FailedTest { why: why.clone() });
        }
        let near = demand.near.get(&node.id).copied().unwrap_or_default();
        if let Some(group) = near.hard {
            return Err(Reason::Apart { group: group.to_owned() });
        }
        let needed_mib = reserved_mib(spec);
        let (memory_mib, vcpus) = if demand.reserved_on == Some(node.id) {
            (self.used.memory_mib, self.used.vcpus)
        } else {
            (self.used.memory_mib + needed_mib, self.used.vcpus + spec.vcpus)
        };
        let free = left(node, self.used);
        if memory_mib > node.memory_mib {
            return Err(Reason::Memory { free_mib: free.memory_mib, needed_mib });
        }
        if vcpus > node.vcpus {
            return Err(Reason::Vcpus { free: free.vcpus, needed: spec.vcpus });
        }
        let memory_share = memory_mib * 10_000 / node.memory_mib.max(1);
        let vcpu_share = u64::from(vcpus) * 10_000 / u64::from(node.vcpus.max(1));
        let dirty_share = self.used.dirty_permyriad + demand.dirty_permyriad;
        let preference = request.vm.rules.preference(node.id);
        Ok(Rank {
            has_finding: finding.is_some(),
            waits_for_lease: demand.avoided.is_some_and(|nodes| nodes.contains(&node.id)),
            beside_primary: demand
                .primary
                .map_or((false, false), |it| (it.site == self.position.site, it == self.position)),
            hard_affinity: 0,
            neighbours: demand.spread.at(self.position, near.others),
            soft_affinity: Default::default(),
            group_preference: preference,
            preference,
            load_permyriad: memory_share.max(vcpu_share).max(dirty_share),
            vms: self.used.vms,
            node: node.id,
        })
    }
}

/// The checks that do not depend on capacity.
fn refuse_outright(node: &Node, request: &PlacementRequest<'_>) -> Result<(), Reason> {
    if request.wanted.is_some_and(|wanted| wanted != node.id) {
        return Err(Reason::NotWanted);
    }
    if node.is_witness() {
        return Err(Reason::Witness);
    }
    if !node.is_online() {
        return Err(Reason::NotOnline(node.phase(0).as_str()));
    }
    if node.cordoned {
        return Err(Reason::Cordoned);
    }
    if node.quarantined_until.is_some() {
        return Err(Reason::Quarantined);
    }
    if !request.vm.may_run_on(node.id) {
        return Err(Reason::NotAnOwner);
    }
    if request.leaving == Some(node.id) {
        return Err(Reason::Leaving);
    }
    if request.tried.contains(&node.id) { Err(Reason::TriedBefore) } else { Ok(()) }
}

/// The placement order: higher priority first, then the larger VM, because it fits in fewer places.
pub fn urgency(vm: &Vm) -> impl Ord + use<> {
    let size = Reverse((vm.spec.memory_mib, vm.spec.vcpus));
    (Reverse(vm.spec.priority), size, vm.id)
}

/// Describes the start dependency that this VM is waiting for, if any.
fn waits_for(state: &State, vm: &Vm) -> Option<String> {
    if vm.place.runner().is_some() || vm.rules.start_after.is_empty() {
        return None;
    }
    let Some(missing) = state.start_dependencies(vm).find(|other| !state.is_up(*other)) else {
        // A guest that only resumes has found its dependencies already.
        if vm.resumes(false) {
            return None;
        }
        let mut others = state.start_dependencies(vm);
        let name = state.vm_name(others.find(|other| state.awaits_application(*other))?);
        return Some(format!(
            "{name}, whose application has not passed its check; see `bell vm show {name}`"
        ));
    };
    let name = state.vm_name(missing);
    Some(match state.vms.get(&missing).map(|other| other.desired) {
        Some(crate::Desired::Running) => format!("{name}, which is not running yet"),
        _ => format!("{name}, which is stopped; start it with `bell vm start {name}`"),
    })
}
