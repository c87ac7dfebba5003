//! Finds one migration after another, each with the largest gain that the rules allow.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{NodeId, VmId};

use super::{Load, Loads, Mode, Move, NodeBalance, rules};
use crate::placement::affinity::names_of;
use crate::placement::planner;
use crate::state::{Node, State, Vm};
use crate::vm::hardware::needs::reserved_mib;

/// CPU and memory: the indexes of an [`Amounts`].
const RESOURCES: [usize; 2] = [0, 1];
const NAMES: [&str; 2] = ["CPU", "memory"];
/// A migration must narrow the difference between its two nodes by at least this many percentage points.
const NARROWING_MIN: f64 = 1.0;
/// A migration must not raise its destination's load above this percentage, unless the source's load was even higher.
const FULL: f64 = 90.0;
/// The maximum number of candidate migrations that one load-balancing plan checks with the planner.
const TRIES_MAX: usize = 2_000;

/// CPU time per second in microseconds, and memory in KiB.
type Amounts = [f64; 2];

struct Host<'a> {
    node: &'a Node,
    capacity: Amounts,
    before: Amounts,
    used: Amounts,
    movable: Vec<Unit<'a>>,
}

/// The VMs that migrate together: one VM, followed by the running members of its hard affinity group.
#[derive(Default)]
struct Unit<'a> {
    vms: Vec<&'a Vm>,
    usage: Amounts,
    memory_mib: u64,
    vcpus: u32,
}

impl<'a> Unit<'a> {
    /// The unit that `vm` leads, if all its members are in `movable`, which has the usage of one host's movable VMs.
    fn led_by(state: &'a State, vm: &'a Vm, movable: &BTreeMap<VmId, Amounts>) -> Option<Self> {
        let mut unit = Self::default();
        for member in rules::group_led_by(state, vm)? {
            let usage = movable.get(&member.id)?;
            unit.usage = RESOURCES.map(|it| unit.usage[it] + usage[it]);
            unit.memory_mib += reserved_mib(&member.spec);
            unit.vcpus += member.spec.vcpus;
            unit.vms.push(member);
        }
        Some(unit)
    }
}

/// A possible migration. `unit` is an index into the source host's `movable`, and `to` is an index into `Search::hosts`.
struct Candidate {
    gain: f64,
    unit: usize,
    to: usize,
}

pub(super) struct Search<'a> {
    /// The cluster's state with the migrations planned so far. It borrows the real state until the first migration is
    /// tried.
    draft: Cow<'a, State>,
    hosts: Vec<Host<'a>>,
    left_out: Vec<NodeBalance>,
    /// The total capacity of all hosts.
    total: Amounts,
    threshold: f64,
    /// The pairs of source host and resource for which no migration was found.
    stuck: BTreeSet<(usize, usize)>,
    tries: usize,
}

impl<'a> Host<'a> {
    fn of(
        state: &'a State,
        node: &'a Node,
        loads: &Loads,
        mode: Mode,
        now: u64,
    ) -> Result<Self, &'static str> {
        if !node.is_online() {
            return Err("it is not online");
        }
        if node.cordoned || node.quarantined_until.is_some() || node.storage_refusal().is_some() {
            return Err("it is excluded from placement");
        }
        let cpus = loads.cpus(node.id, now).ok_or("it has no recent measurement")?;
        let cpus = f64::from(cpus.min(node.vcpus).max(1));
        let capacity = [cpus * 1e6, node.memory_mib.max(1) as f64 * 1024.0];
        let mut used = [0.0; 2];
        let mut movable = BTreeMap::new();
        for vm in state.vms_of(node.id) {
            let (usage, measured_ms) =
                loads.of_vm(vm.id, now).ok_or("one of its VMs has not been measured yet")?;
            let usage = [usage.cpu_us as f64, usage.memory_kib as f64];
            used = RESOURCES.map(|resource| used[resource] + usage[resource]);
            if rules::may_move(state, vm, mode, measured_ms, now) {
                movable.insert(vm.id, usage);
            }
        }
        let units = state.vms_of(node.id).filter_map(|vm| Unit::led_by(state, vm, &movable));
        let units = units.collect();
        Ok(Self { node, capacity, before: used, used, movable: units })
    }

    /// The load in percent, with `more` added.
    fn percent(&self, resource: usize, more: f64) -> f64 {
        (self.used[resource] + more).max(0.0) * 100.0 / self.capacity[resource]
    }

    fn load(&self, used: Amounts) -> Load {
        let [cpu, memory] = RESOURCES.map(|it| used[it].max(0.0) * 100.0 / self.capacity[it]);
        Load { cpu, memory }
    }
}

impl<'a> Search<'a> {
    pub fn new(state: &'a State, loads: &Loads, mode: Mode, now: u64) -> Self {
        let mut hosts = Vec::new();
        let mut left_out = Vec::new();
        for node in state.nodes.values() {
            match Host::of(state, node, loads, mode, now) {
                Ok(host) => hosts.push(host),
                Err(why) => left_out.push(NodeBalance { node: node.id, load: Err(why) }),
            }
        }
        Self {
            draft: Cow::Borrowed(state),
            total: RESOURCES.map(|it| hosts.iter().map(|host| host.capacity[it]).sum()),
            hosts,
            left_out,
            threshold: state.policy.balance_threshold().into(),
            stuck: BTreeSet::new(),
            tries: 0,
        }
    }

    /// If fewer than two nodes can take part in balancing, a message that says why.
    pub fn lacks_nodes(&self) -> Option<String> {
        if self.hosts.len() >= 2 {
            return None;
        }
        let first = self.left_out.first()?;
        let name = self.draft.node_name(first.node);
        let why = first.load.err()?;
        Some(format!("fewer than two nodes can take part; {name} cannot, because {why}"))
    }

    pub fn nodes(&self) -> Vec<NodeBalance> {
        let hosts = self.hosts.iter().map(|host| NodeBalance {
            node: host.node.id,
            load: Ok((host.load(host.before), host.load(host.used))),
        });
        let mut nodes: Vec<_> = hosts.chain(self.left_out.clone()).collect();
        nodes.sort_by_key(|it| it.node);
        nodes
    }

    pub fn is_balanced(&self) -> bool {
        self.overloaded().is_empty()
    }

    /// The hosts and resources that exceed the lowest load by more than the threshold; the largest excess first.
    fn overloaded(&self) -> Vec<(usize, usize)> {
        let mut found = Vec::new();
        for resource in RESOURCES {
            let loads = self.hosts.iter().map(|host| host.percent(resource, 0.0));
            let lowest = loads.clone().fold(f64::INFINITY, f64::min);
            found.extend(loads.enumerate().map(|(host, load)| (load - lowest, (host, resource))));
        }
        found.retain(|(excess, _)| *excess > self.threshold);
        found.sort_by(|a, b| b.0.total_cmp(&a.0));
        found.into_iter().map(|(_, source)| source).collect()
    }

    pub fn next_move(&mut self) -> Option<Move> {
        for (from, resource) in self.overloaded() {
            if self.stuck.contains(&(from, resource)) {
                continue;
            }
            for candidate in self.candidates(from, resource) {
                self.tries += 1;
                if self.tries > TRIES_MAX {
                    return None;
                }
                let to = self.id(candidate.to);
                let group = &self.hosts[from].movable[candidate.unit].vms;
                if rules::try_move(self.draft.to_mut(), group, to) {
                    return Some(self.take(from, resource, &candidate));
                }
            }
            self.stuck.insert((from, resource));
        }
        None
    }

    fn id(&self, host: usize) -> NodeId {
        self.hosts[host].node.id
    }

    /// The possible migrations from a host, the best first. On a tie, the unit with less memory comes first.
    fn candidates(&self, from: usize, resource: usize) -> Vec<Candidate> {
        let source = &self.hosts[from];
        let mut found = Vec::new();
        for (to, target) in self.hosts.iter().enumerate() {
            // Check the free capacity first, or idle but fully allocated nodes would use up `TRIES_MAX`.
            let free = planner::free(&self.draft, target.node);
            for (index, unit) in source.movable.iter().enumerate() {
                if unit.memory_mib <= free.memory_mib
                    && unit.vcpus <= free.vcpus
                    && unit.vms.iter().all(|vm| rules::may_go(vm, source.node.id, target.node.id))
                    && let Some(gain) = self.gain(source, target, resource, unit.usage)
                {
                    found.push(Candidate { gain, unit: index, to });
                }
            }
        }
        let memory_mib = |it: &Candidate| source.movable[it.unit].memory_mib;
        found.sort_by(|a, b| b.gain.total_cmp(&a.gain).then(memory_mib(a).cmp(&memory_mib(b))));
        found
    }

    /// By how much a migration lowers the sum of the squared loads; `None` if it is not worthwhile.
    fn gain(&self, from: &Host<'_>, to: &Host<'_>, resource: usize, usage: Amounts) -> Option<f64> {
        let gap = |moved: f64| from.percent(resource, -moved) - to.percent(resource, moved);
        let before = gap(0.0);
        let after = gap(usage[resource]);
        // The last condition rejects a migration that would reverse the load gap between the two nodes, with a new gap
        // of more than half the old one. Such a migration would be undone after the next small change in load.
        if before <= self.threshold || before - after < NARROWING_MIN || after < -before / 2.0 {
            return None;
        }
        let overfills = |it: usize| to.percent(it, usage[it]) > from.percent(it, 0.0).max(FULL);
        let squares = |it: usize, moved: f64| {
            let square = |host: &Host<'_>, more| host.percent(it, more).powi(2) * host.capacity[it];
            (square(from, -moved) + square(to, moved)) / self.total[it]
        };
        let gains = RESOURCES.map(|it| squares(it, 0.0) - squares(it, usage[it]));
        let gain: f64 = gains.iter().sum();
        // The balance of the other resource may get worse, but by at most half of the gain for this resource.
        let is_real = gain > 0.0 && gain >= gains[resource] / 2.0;
        if !is_real || RESOURCES.into_iter().any(overfills) {
            return None;
        }
        Some(gain)
    }

    fn take(&mut self, from: usize, resource: usize, candidate: &Candidate) -> Move {
        let Unit { mut vms, usage, .. } = self.hosts[from].movable.swap_remove(candidate.unit);
        let [source, target] = [(from, -1.0), (candidate.to, 1.0)].map(|(host, sign)| {
            let host = &mut self.hosts[host];
            let before = host.percent(resource, 0.0);
            host.used = RESOURCES.map(|it| host.used[it] + sign * usage[it]);
            format!(
                "from {before:.0}% to {:.0}% on {}",
                host.percent(resource, 0.0),
                host.node.name
            )
        });
        let mut why = format!("{} load goes {source}, and {target}", NAMES[resource]);
        let leader = vms.remove(0);
        if !vms.is_empty() {
            why += &format!("; its hard affinity group follows: {}", names_of(&vms));
        }
        let followers = vms.iter().map(|vm| vm.id).collect();
        Move { vm: leader.id, followers, from: self.id(from), to: self.id(candidate.to), why }
    }
}
