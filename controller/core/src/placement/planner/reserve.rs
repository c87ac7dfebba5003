//! Admission control: whether the cluster would still have its reserved failover capacity with one more VM running.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bellwether_types::{NodeId, RestartPolicy};

use super::{NoNode, PlacementRequest, Planner, free};
use crate::placement::topology::DomainKind;
use crate::state::{Node, State, Vm};
use crate::vm::hardware::needs::reserved_mib;

/// Why a VM would use the reserved failover capacity.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReserveError {
    /// The VM has no node even before one is lost.
    #[error("{reserve}; {cause}")]
    NoNode { reserve: Reserve, cause: Box<NoNode> },
    #[error("{0}")]
    Shortage(Box<Shortage>),
}

/// Rejects a VM that would use the reserved failover capacity; the error gives the numbers. Nothing is rejected
/// without a reserve, or if the VM is already running. Start dependencies are ignored here.
pub fn admit(state: &State, vm: &Vm) -> Result<(), ReserveError> {
    if vm.place.runner().is_some() {
        return Ok(());
    }
    let lost = usize::try_from(state.settings.reserve_nodes).unwrap_or(usize::MAX);
    let first = if lost > 0 {
        Reserve::Nodes(lost)
    } else if let Some(domain) = state.topology.reserve {
        Reserve::Domain(domain)
    } else {
        return Ok(());
    };
    let tried = BTreeSet::new();
    let request = PlacementRequest { vm, wanted: None, tried: &tried, leaving: None, task: None };
    let planner = Planner::new(state);
    let home = match (planner.choose_place(&request), planner.choose(&request)) {
        (Some(home), _) => home,
        (None, Err(no)) => {
            return Err(ReserveError::NoNode { reserve: first, cause: Box::new(no) });
        }
        (None, Ok(choice)) => choice.node,
    };
    check_reserve(state, vm, home)
}

/// A warning for each reserve that no VM can meet, because the loss that it provides for would leave no node.
pub fn reserve_warnings(state: &State) -> Vec<String> {
    let lost = usize::try_from(state.settings.reserve_nodes).unwrap_or(usize::MAX);
    let mut impossible = Vec::new();
    if lost > 0 && lost >= state.compute_nodes().count() {
        impossible.push(Reserve::Nodes(lost));
    }
    if let Some(kind) = state.topology.reserve {
        for domain in state.topology.domains(kind) {
            let nodes = state.nodes_in(&domain);
            if state.compute_nodes().all(|node| nodes.contains(&node.id)) {
                impossible.push(Reserve::Domain(kind));
                break;
            }
        }
    }
    let warning = |reserve: Reserve| {
        format!(
            "{reserve}, which would leave no node, so it refuses to start VMs; lower the reserve, or add nodes"
        )
    };
    impossible.into_iter().map(warning).collect()
}

/// Checks that the failover reserve would hold with `vm` on the node `home`. `state` must not count the VM on any node.
pub(crate) fn check_reserve(state: &State, vm: &Vm, home: NodeId) -> Result<(), ReserveError> {
    check(&Loss { state, newcomer: vm, home, is_standby: false })
}

/// Checks that the failover reserve would hold with a standby of the running `vm` on the node `home`.
pub(crate) fn check_reserve_for_standby(
    state: &State,
    vm: &Vm,
    home: NodeId,
) -> Result<(), ReserveError> {
    check(&Loss { state, newcomer: vm, home, is_standby: true })
}

fn check(loss: &Loss<'_>) -> Result<(), ReserveError> {
    let state = loss.state;
    let lost = usize::try_from(state.settings.reserve_nodes).unwrap_or(usize::MAX);
    if lost > 0 {
        for set in loss.sets(lost) {
            loss.survives(&set).map_err(|stuck| {
                let names: Vec<String> = set.iter().map(|node| state.node_name(*node)).collect();
                loss.shortage(Reserve::Nodes(set.len()), &names.join(", "), &set, stuck)
            })?;
        }
    }
    if let Some(kind) = state.topology.reserve {
        for domain in state.topology.domains(kind) {
            let set = state.nodes_in(&domain);
            loss.survives(&set).map_err(|stuck| {
                loss.shortage(Reserve::Domain(kind), &domain.to_string(), &set, stuck)
            })?;
        }
    }
    Ok(())
}

/// The kind of failure for which capacity is reserved.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reserve {
    Nodes(usize),
    Domain(DomainKind),
}

impl fmt::Display for Reserve {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (loss, option) = match self {
            Self::Nodes(1) => ("1 node".to_owned(), "nodes"),
            Self::Nodes(lost) => (format!("{lost} nodes"), "nodes"),
            Self::Domain(kind) => (format!("any one {}", kind.as_str()), "domain"),
        };
        write!(
            f,
            "{} for the loss of {loss} (`bell cluster set --reserve-{option}`)",
            crate::legacy::RESERVES_CAPACITY
        )
    }
}

/// The numbers of a failure after which a VM would fit on no node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Shortage {
    reserve: Reserve,
    /// The VM that is being placed, or whose standby is.
    newcomer: String,
    is_standby: bool,
    /// The nodes or the fault domain that would fail.
    failed: String,
    /// The first VM that would fit nowhere.
    stuck: String,
    is_newcomer_stuck: bool,
    stuck_size: Size,
    /// The memory and vCPUs that all VMs need.
    wanted: Size,
    nodes_left: usize,
    /// The memory and vCPUs of the remaining nodes.
    left: Size,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Size {
    memory_mib: u64,
    vcpus: u64,
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { reserve, newcomer, failed, stuck, nodes_left, .. } = self;
        let what = if self.is_standby { "a standby of VM" } else { "VM" };
        let also = if self.is_newcomer_stuck { "" } else { " any more" };
        write!(
            f,
            "{reserve}: with {what} {newcomer} running, if {failed} failed, VM {stuck} ({} MiB, {} vCPUs) would not \
             fit on any node{also}. The VMs would need {} MiB and {} vCPUs in total, and the {nodes_left} \
             remaining nodes have {} MiB and {} vCPUs",
            self.stuck_size.memory_mib,
            self.stuck_size.vcpus,
            self.wanted.memory_mib,
            self.wanted.vcpus,
            self.left.memory_mib,
            self.left.vcpus,
        )
    }
}

struct Loss<'a> {
    state: &'a State,
    newcomer: &'a Vm,
    /// The node on which the VM that is being placed (`newcomer`) would run.
    home: NodeId,
    /// Whether `newcomer` runs already, and only its standby is being placed.
    is_standby: bool,
}

impl<'a> Loss<'a> {
    /// The sets of nodes whose simultaneous failure is checked, each of size `lost`. If `lost` is 1, every node is
    /// checked. Otherwise the sets are the nodes with the most memory in use, and the nodes with the most memory in
    /// total.
    fn sets(&self, lost: usize) -> Vec<BTreeSet<NodeId>> {
        let mut usable: Vec<&Node> = self.state.nodes.values().filter(|n| n.is_usable()).collect();
        if lost == 1 {
            return usable.iter().map(|node| [node.id].into()).collect();
        }
        let mut heaviest = |key: &dyn Fn(&Node) -> u64| {
            usable.sort_by_key(|node| (std::cmp::Reverse(key(node)), node.id));
            usable.iter().take(lost).map(|node| node.id).collect()
        };
        let used = |node: &Node| node.memory_mib - free(self.state, node).memory_mib;
        vec![heaviest(&used), heaviest(&|node| node.memory_mib)]
    }

    /// Finds a new node for each VM on the lost nodes. The error is the first VM that fits nowhere.
    fn survives(&self, lost: &BTreeSet<NodeId>) -> Result<(), &'a Vm> {
        let displaced = self.displaced(lost);
        if self.fits_for_certain(lost, &displaced) {
            return Ok(());
        }
        // Check only capacity here. A VM that could not fail over for another reason must not block the starts of all
        // other VMs.
        let mut planner = Planner {
            assumed_lost: lost.clone(),
            are_findings_certain: false,
            ..Planner::new(self.state)
        };
        if !lost.contains(&self.home) {
            planner.take(self.home, self.newcomer);
        }
        for vm in displaced {
            // Marking the lost nodes as tried excludes them.
            let request =
                PlacementRequest { vm, wanted: None, tried: lost, leaving: None, task: None };
            match planner.choose_place(&request) {
                Some(node) => planner.take(node, vm),
                None => return Err(vm),
            }
        }
        Ok(())
    }

    /// The VMs that would have to fail over, in failover order.
    fn displaced(&self, lost: &BTreeSet<NodeId>) -> Vec<&'a Vm> {
        let mut vms: Vec<&Vm> = lost.iter().flat_map(|node| self.state.vms_of(*node)).collect();
        match (self.is_standby, lost.contains(&self.home)) {
            (false, true) => vms.push(self.newcomer),
            (true, false) => vms.retain(|vm| vm.id != self.newcomer.id),
            _ => {}
        }
        vms.retain(|vm| vm.spec.restart == RestartPolicy::Restart);
        vms.retain(|vm| vm.standby.as_ref().is_none_or(|it| lost.contains(&it.vmm.node)));
        vms.sort_by_key(|vm| super::urgency(vm));
        vms
    }

    /// A shortcut that needs no planning: whether the displaced VMs would fit even if each were as large as the
    /// largest.
    fn fits_for_certain(&self, lost: &BTreeSet<NodeId>, displaced: &[&Vm]) -> bool {
        let newest = self.state.newest_revision();
        let ruled = |vm: &&Vm| {
            !(vm.spec.possible_owners.is_empty()
                && vm.rules.anti_affinity.is_empty()
                && vm.profile.affinity.is_empty())
                || vm.spec.options.hardware.is_pc()
                || vm.spec.ext.revision > newest
        };
        if displaced.iter().any(ruled) {
            return false;
        }
        let memory = displaced.iter().map(|vm| vm.spec.memory_mib).max().unwrap_or(1).max(1);
        let vcpus = displaced.iter().map(|vm| vm.spec.vcpus).max().unwrap_or(1).max(1);
        let others = self.state.nodes.values().filter(|n| n.is_usable() && !lost.contains(&n.id));
        let slots = others.map(|node| {
            let free = free(self.state, node);
            let taken = if node.id == self.home { reserved_mib(&self.newcomer.spec) } else { 0 };
            let by_memory = free.memory_mib.saturating_sub(taken) / memory;
            let taken = if node.id == self.home { self.newcomer.spec.vcpus } else { 0 };
            by_memory.min(u64::from(free.vcpus.saturating_sub(taken) / vcpus))
        });
        slots.sum::<u64>() >= displaced.len() as u64
    }

    fn shortage(
        &self,
        reserve: Reserve,
        failed: &str,
        lost: &BTreeSet<NodeId>,
        vm: &Vm,
    ) -> ReserveError {
        let left: Vec<&Node> = self
            .state
            .nodes
            .values()
            .filter(|node| node.is_usable() && !lost.contains(&node.id))
            .collect();
        let (memory, vcpus) = self.wanted();
        ReserveError::Shortage(Box::new(Shortage {
            reserve,
            newcomer: self.newcomer.spec.name.clone(),
            is_standby: self.is_standby,
            failed: failed.to_owned(),
            stuck: vm.spec.name.clone(),
            is_newcomer_stuck: vm.id == self.newcomer.id,
            stuck_size: Size { memory_mib: reserved_mib(&vm.spec), vcpus: vm.spec.vcpus.into() },
            wanted: Size { memory_mib: memory, vcpus },
            nodes_left: left.len(),
            left: Size {
                memory_mib: left.iter().map(|node| node.memory_mib).sum(),
                vcpus: left.iter().map(|node| u64::from(node.vcpus)).sum(),
            },
        }))
    }

    /// The memory and vCPUs that all running VMs and the new VM need.
    fn wanted(&self) -> (u64, u64) {
        let loads: BTreeMap<_, _> = self.state.index.loads().collect();
        let memory = loads.values().map(|load| load.memory_mib).sum::<u64>();
        let vcpus = loads.values().map(|load| u64::from(load.vcpus)).sum::<u64>();
        let newcomer = &self.newcomer.spec;
        (memory + reserved_mib(newcomer), vcpus + u64::from(newcomer.vcpus))
    }
}
