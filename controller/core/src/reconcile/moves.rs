//! Automatic migrations, in this order: members of a hard affinity group that follow another one, drains, returns
//! after a drain, the enforcement of hard rules, and failback to a VM's preferred owners. All migrations of a round
//! share one planner, so that they do not count on the same free capacity.
//!
//! While failover is suspended, a VM that migrates could be lost with its new host. So only those migrations begin that
//! an operator or a host's shutdown has asked for, and those that complete the move of a group.

mod enforce;
mod owed;

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Failback, NodeId, PreCopy, VmId};

use super::{Need, begin, is_lost};
use crate::command::Change;
use crate::config::Timing;
use crate::placement::planner::{Choice, NoNode, PlacementRequest, Planner};
use crate::saga::transition::is_due;
use crate::state::{ALL, Node, Placed, State, Vm};
use crate::tasks::task::TaskKind;

pub(crate) use enforce::why_not_enforced;

/// How long automatic migrations skip a VM after a migration was abandoned because of the guest's dirty rate.
const BUSY_GUEST_BACKOFF_MS: u64 = 600_000;

/// The migrations to begin now, a few at a time for each node that VMs leave or return to.
pub(super) fn moves(state: &State, timing: &Timing, now: u64) -> Vec<Change> {
    if state.is_shut_down() {
        return Vec::new();
    }
    let draining = state.nodes.values().filter(|node| node.cordoned && node.is_online());
    let draining = draining.filter(|node| !state.holds_drain(node.id, now));
    let mut leaving: Vec<&Vm> = draining.flat_map(|node| state.vms_of(node.id)).collect();
    let mut returning: Vec<&Vm> = state
        .index
        .away()
        .filter_map(|id| state.vms.get(&id))
        .filter(|vm| is_away(vm, now))
        .collect();
    let stays: Vec<Change> =
        leaving.iter().filter_map(|vm| stays(vm, obstacle(state, vm, now)?)).collect();
    leaving.retain(|vm| may_move(state, vm, now));
    returning.retain(|vm| may_move(state, vm, now));
    let owes = !state.placement.followers.is_empty() || !state.placement.origins.is_empty();
    if leaving.is_empty() && returning.is_empty() && !owes && !enforce::is_needed(state) {
        return stays;
    }
    leaving.sort_by_key(|vm| (std::cmp::Reverse(vm.spec.priority), vm.id));
    let mut round = Round::new(state, timing.drain_parallel, now);
    let mut changes = stays;
    changes.extend(round.followers());
    changes.extend(leaving.into_iter().filter_map(|vm| round.drain(vm)));
    changes.extend(round.returns());
    changes.extend(round.enforce());
    changes.extend(returning.into_iter().filter_map(|vm| round.failback(vm)));
    changes
}

/// The reason why a VM cannot leave its node until an operator changes something, if there is one.
fn obstacle(state: &State, vm: &Vm, now: u64) -> Option<String> {
    let name = &vm.spec.name;
    if state.is_pinned_by_pause(vm) {
        return Some(format!("it is paused; resume it with `bell vm resume {name}`"));
    }
    if is_too_busy(vm, now) {
        return Some(too_fast(vm));
    }
    None
}

/// Why a drain cannot migrate a running VM off its node, or `None` if it can.
pub(crate) fn why_it_stays(state: &State, vm: &Vm, now: u64) -> Option<String> {
    let tried = BTreeSet::new();
    let leaving = vm.runs_on();
    let request = PlacementRequest { vm, wanted: None, tried: &tried, leaving, task: vm.task };
    obstacle(state, vm, now).or_else(|| Some(Planner::new(state).choose(&request).err()?.why()))
}

/// The reason shown for a VM whose migration gives up because of its dirty rate.
pub(crate) fn too_fast(vm: &Vm) -> String {
    let name = &vm.spec.name;
    format!(
        "its dirty rate exceeds the storage bandwidth; accept a longer downtime with `bell vm set {name} \
         --pre-copy finish`, or throttle its vCPUs first with `--pre-copy slow-down`"
    )
}

/// The command that records why a VM cannot leave its node. `None` if the VM has a task, or already shows a reason.
fn stays(vm: &Vm, why: String) -> Option<Change> {
    let node = vm.runs_on()?;
    let is_new = vm.task.is_none() && vm.pending.is_none();
    if !is_new {
        return None;
    }
    Some(Change::Stays { vm: vm.id, node, why })
}

fn may_move(state: &State, vm: &Vm, now: u64) -> bool {
    let runs = vm.place.runner().is_some_and(|runner| !is_lost(state, runner));
    let is_free = state.is_free(vm) && obstacle(state, vm, now).is_none();
    runs && is_free && is_due(vm.retry_at, now)
}

/// Whether a migration recently gave up because the guest's dirty rate was too high. Each attempt writes all of the
/// guest's memory, so the next attempt is delayed.
fn is_too_busy(vm: &Vm, now: u64) -> bool {
    if vm.rules.pre_copy != PreCopy::GiveUp {
        return false;
    }
    let Some(known) = &vm.dirtying else { return false };
    // Use `abs_diff`, because the measurement's timestamp may come from another leader's clock, and so lie in the
    // future.
    known.permyriad() >= ALL && now.abs_diff(known.at) < BUSY_GUEST_BACKOFF_MS
}

/// Whether a VM may now fail back to a more preferred owner.
fn is_away(vm: &Vm, now: u64) -> bool {
    vm.is_away() && vm.rules.failback.allows(now)
}

fn is_migrating(state: &State, vm: &Vm) -> bool {
    let task = vm.task.and_then(|id| state.tasks.get(&id));
    task.is_some_and(|task| task.kind == TaskKind::Migrate)
}

struct Round<'a> {
    state: &'a State,
    now: u64,
    planner: Planner<'a>,
    /// For each node, the number of migrations in progress that leave it or that name it as their destination.
    moving: BTreeMap<NodeId, usize>,
    parallel: usize,
    /// The VMs whose migration this round begins.
    begun: BTreeSet<VmId>,
}

impl<'a> Round<'a> {
    fn new(state: &'a State, parallel: usize, now: u64) -> Self {
        let mut moving = BTreeMap::new();
        for task in state.active_tasks().filter(|task| task.kind == TaskKind::Migrate) {
            for node in task.source.into_iter().chain(task.wanted) {
                *moving.entry(node).or_default() += 1;
            }
        }
        Self { state, now, planner: Planner::new(state), moving, parallel, begun: BTreeSet::new() }
    }

    /// Migrates a VM off a draining node. If no node can take it, records the reason instead of beginning a task that
    /// would fail.
    fn drain(&mut self, vm: &'a Vm) -> Option<Change> {
        let source = vm.runs_on()?;
        if self.is_busy(source) || self.group_is_moving(vm) {
            return None;
        }
        if let Some(why) = self.group_obstacle(vm) {
            return stays(vm, why);
        }
        let because = format!("{} is draining", self.state.node_name(source));
        match self.anywhere(vm) {
            Ok(to) if self.may_begin(vm) => Some(self.begin(vm, to, because)),
            Ok(_) => None,
            Err(none) => stays(vm, none.why()),
        }
    }

    /// Migrates a VM to the best of its preferred owners that can take it.
    fn failback(&mut self, vm: &'a Vm) -> Option<Change> {
        if !self.group_may_move(vm) || self.is_suspended(vm) {
            return None;
        }
        let here = vm.runs_on()?;
        let better = &vm.rules.preferred_owners[..vm.rules.preference(here)];
        let usable = |node: &&NodeId| self.state.nodes.get(node).is_some_and(Node::is_online);
        let node = *better.iter().filter(usable).find(|node| self.takes_back(vm, here, **node))?;
        let because = format!("failback to its preferred owner {}", self.state.node_name(node));
        Some(self.begin(vm, Target::named(node), because))
    }

    /// Whether a VM may fail back to `node`. The VM's hard affinity group would move too. So the failback is refused if
    /// it would break a member's soft rule that holds now, if an operator placed a member, or if a member prefers the
    /// current node and would later fail back there.
    fn takes_back(&self, vm: &Vm, here: NodeId, node: NodeId) -> bool {
        let bound = self.state.bound_to(vm);
        let running = || bound.iter().filter(|other| other.runs_on().is_some());
        let objects = |other: &&Vm| {
            let is_worse = other.rules.preference(node) > other.rules.preference(here);
            other.placed.as_ref().is_some_and(Placed::is_operators_choice)
                || is_worse && other.rules.failback != Failback::Never
        };
        !self.is_busy(node)
            && !running().any(objects)
            && self.planner.keeps_soft_rules(vm, node)
            && self.choose(vm, Some(node)).is_ok()
    }

    fn choose(&self, vm: &Vm, wanted: Option<NodeId>) -> Result<Choice, NoNode> {
        self.choose_except(vm, wanted, &BTreeSet::new())
    }

    fn choose_except(
        &self,
        vm: &Vm,
        wanted: Option<NodeId>,
        tried: &BTreeSet<NodeId>,
    ) -> Result<Choice, NoNode> {
        self.planner.choose(&PlacementRequest {
            vm,
            wanted,
            tried,
            leaving: vm.runs_on(),
            task: None,
        })
    }

    /// Chooses a destination with the planner. If the VM cannot join the rest of its hard affinity group, falls back to
    /// any node that can take the whole group.
    fn anywhere(&self, vm: &Vm) -> Result<Target, NoNode> {
        let none = match self.choose(vm, None) {
            Ok(choice) => return Ok(Target { node: choice.node, is_named: false }),
            Err(none) => none,
        };
        if !none.is_pinned() {
            return Err(none);
        }
        let found = self.state.nodes.keys().copied().find(|node| self.planner.accepts(vm, *node));
        found.map(Target::named).ok_or(none)
    }

    fn begin(&mut self, vm: &'a Vm, to: Target, because: String) -> Change {
        let wanted = if to.is_named { Some(to.node) } else { None };
        self.planner.take(to.node, vm);
        self.begun.insert(vm.id);
        for node in vm.runs_on().into_iter().chain(wanted) {
            *self.moving.entry(node).or_default() += 1;
        }
        begin(vm, Need::new(TaskKind::Migrate, because), wanted)
    }

    /// Whether a VM and its hard affinity group can migrate now, and its node is below the limit of parallel
    /// migrations.
    fn may_begin(&self, vm: &Vm) -> bool {
        vm.runs_on().is_some_and(|node| !self.is_busy(node)) && self.group_may_move(vm)
    }

    fn group_may_move(&self, vm: &Vm) -> bool {
        let can_follow = |other: &Vm| {
            other.place.runner().is_none_or(|runner| is_lost(self.state, runner))
                || may_move(self.state, other, self.now)
        };
        may_move(self.state, vm, self.now)
            && !self.group_is_moving(vm)
            && self.state.bound_to(vm).into_iter().all(can_follow)
    }

    /// Whether the failover of a VM, or of a running member of its hard affinity group, is suspended.
    fn is_suspended(&self, vm: &Vm) -> bool {
        let mut group = self.state.bound_to(vm).into_iter().chain([vm]);
        group.any(|it| it.runs_on().is_some() && self.state.failover_suspended(it.id, self.now))
    }

    fn is_moving(&self, vm: &Vm) -> bool {
        self.begun.contains(&vm.id) || is_migrating(self.state, vm)
    }

    fn group_is_moving(&self, vm: &Vm) -> bool {
        let follows = |vm: &Vm| self.state.placement.followers.contains_key(&vm.id);
        self.state.bound_to(vm).into_iter().chain([vm]).any(|vm| self.is_moving(vm) || follows(vm))
    }

    /// Why another member of a VM's hard affinity group could not follow it.
    fn group_obstacle(&self, vm: &Vm) -> Option<String> {
        let mut running = self.state.bound_to(vm).into_iter().filter(|it| it.runs_on().is_some());
        running.find_map(|other| {
            let name = &other.spec.name;
            let why = obstacle(self.state, other, self.now)?;
            Some(format!("VM {name} of its hard affinity group cannot migrate: {why}"))
        })
    }

    fn is_busy(&self, node: NodeId) -> bool {
        self.moving.get(&node).is_some_and(|moving| *moving >= self.parallel)
    }
}

/// The planned destination of a migration. If `is_named` is false, the destination is tentative: the planner chooses
/// again once the task has begun.
#[derive(Clone, Copy)]
struct Target {
    node: NodeId,
    is_named: bool,
}

impl Target {
    fn named(node: NodeId) -> Self {
        Self { node, is_named: true }
    }
}
