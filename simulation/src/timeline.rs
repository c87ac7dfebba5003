//! The history of a run: where each VM ran and the state of each node, sampled ten times a second.

use std::collections::BTreeMap;

use bellwether_core::state::Desired;
use bellwether_core::{Place, State, Vm};
use bellwether_types::VmId;

use crate::kernel::MS;
use crate::world::World;

/// A VM's state at one moment.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VmSeen {
    /// The node whose VMM has the guest. The guest either runs, or was paused by the administrator.
    pub on: Option<u64>,
    /// Whether the guest runs: it is not paused, and its host is not frozen.
    pub up: bool,
    pub stopped: bool,
    pub saved: bool,
    pub paused: bool,
    /// Whether the cluster reports a reason why the VM does not run yet.
    pub pending: bool,
    /// Whether the cluster has given up restarting the VM.
    pub halted: bool,
}

/// A node's state at one moment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeSeen {
    pub phase: &'static str,
    pub quarantined: bool,
}

/// One sample: the state from this time until the next sample.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Moment {
    pub at_ms: u64,
    pub vms: BTreeMap<String, VmSeen>,
    pub nodes: BTreeMap<u64, NodeSeen>,
}

/// The start of a guest on a node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Begun {
    pub at_ms: u64,
    pub vm: String,
    pub node: u64,
    /// Whether the guest resumed with its memory, rather than booting from its disks.
    pub resumed: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Timeline {
    /// The samples. A sample is kept only if something has changed.
    pub moments: Vec<Moment>,
    pub begun: Vec<Begun>,
}

impl Timeline {
    /// Samples the world's state.
    pub fn look(&mut self, world: &World) {
        let at_ms = world.since_opening(world.kernel.now());
        let moment = world.committed(|state| moment(world, state, at_ms));
        let same = |last: &Moment| last.vms == moment.vms && last.nodes == moment.nodes;
        if !self.moments.last().is_some_and(same) {
            self.moments.push(moment);
        }
    }

    /// The state at a given time.
    pub fn at(&self, at_ms: u64) -> Option<&Moment> {
        self.moments.iter().rev().find(|moment| moment.at_ms <= at_ms)
    }

    /// The samples that are in effect during a time range, each with the number of milliseconds that it covers in that
    /// range.
    pub fn within(&self, from_ms: u64, to_ms: u64) -> impl Iterator<Item = (&Moment, u64)> {
        let ends = self.moments.iter().skip(1).map(|moment| moment.at_ms).chain([u64::MAX]);
        self.moments.iter().zip(ends).filter_map(move |(moment, end)| {
            let (begin, end) = (moment.at_ms.max(from_ms), end.min(to_ms));
            let seen = begin < end || (begin == end && from_ms == to_ms);
            seen.then(|| (moment, end.saturating_sub(begin)))
        })
    }
}

fn moment(world: &World, state: &State, at_ms: u64) -> Moment {
    let vms = state.vms.values().map(|vm| (vm.spec.name.clone(), seen(world, vm))).collect();
    let nodes = state.nodes.values().map(|node| {
        let phase = state.phase_of(node).as_str();
        (node.id.0, NodeSeen { phase, quarantined: node.quarantined_until.is_some() })
    });
    Moment { at_ms, vms, nodes: nodes.collect() }
}

fn seen(world: &World, vm: &Vm) -> VmSeen {
    let guest = guest_of(world, vm.id);
    let idle = vm.task.is_none() && guest.is_none();
    VmSeen {
        on: guest.map(|(node, ..)| node),
        up: guest.is_some_and(|(_, up, _)| up),
        paused: guest.is_some_and(|(.., paused)| paused),
        stopped: idle && vm.place == Place::Stopped && vm.desired == Desired::Stopped,
        saved: idle && matches!(vm.place, Place::Sealed { .. }) && vm.desired == Desired::Saved,
        pending: guest.is_none() && vm.pending.is_some(),
        halted: vm.halted.is_some(),
    }
}

/// The node that has a VM's guest, whether the guest runs there, and whether it is paused.
fn guest_of(world: &World, vm: VmId) -> Option<(u64, bool, bool)> {
    let oracle = world.oracle.borrow();
    let facts = oracle.vmms.iter().filter(|(process, fact)| {
        fact.vm == vm && (fact.open || fact.paused) && world.kernel.lives(**process)
    });
    let guests = facts.map(|(process, fact)| {
        let up = fact.open && !world.kernel.is_standing(*process);
        (fact.node.0, up, fact.paused)
    });
    // If there are several guests, prefer the running one.
    guests.max_by_key(|(_, up, _)| *up)
}

impl World {
    /// Milliseconds since the scenario's time zero.
    pub fn since_opening(&self, at: u64) -> u64 {
        at.saturating_sub(self.opened_at.get()) / MS
    }
}
