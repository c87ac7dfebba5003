//! Migrates running VMs that violate a hard rule, if the placement policy enforces rules.
//!
//! The planner accepts only a node where all hard rules hold, so each migration leaves fewer violations and none is
//! ever undone. VMs that are already leaving their node do not count as violations. After a migration fails,
//! `Vm::retry_at` delays the VM's next migration.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use bellwether_types::{NodeId, Strength};

use super::{Round, Target, obstacle};
use crate::command::Change;
use crate::placement::planner::NoNode;
use crate::placement::violations::{Rule, Violation};
use crate::state::{Desired, ENDED_TASKS_MAX, State, Vm};
use crate::tasks::task::TaskKind;

/// How often a hard affinity group migrates because one member keeps failing to start. The member may be unable to
/// start anywhere, and must not keep its group moving.
const RELOCATIONS_MAX: usize = 3;

/// A VM, where it is to go, and the rule that it violates.
struct Correction<'a> {
    vm: &'a Vm,
    to: Target,
    violation: Violation,
}

pub(super) fn is_needed(state: &State) -> bool {
    let index = &state.index.rules;
    let is_clean = index.split.is_empty() && index.misplaced.is_empty() && index.crowded.is_empty();
    state.policy.enforce_rules && (!is_clean || waiting_members(state).next().is_some())
}

/// Members of affinity groups that should run, and have not found a node.
fn waiting_members(state: &State) -> impl Iterator<Item = &Vm> {
    let waiting = state.active_tasks().filter(|task| task.is_waiting());
    waiting.filter_map(|task| state.vms.get(&task.vm)).filter(|vm| {
        !vm.profile.affinity.is_empty()
            && vm.pending.is_some()
            && vm.runs_on().is_none()
            && vm.desired == Desired::Running
    })
}

/// Why no migration can correct a VM's violation of a hard rule, or `None` if one can or is under way.
pub(crate) fn why_not_enforced(
    state: &State,
    vm: &Vm,
    violation: &Violation,
    now: u64,
) -> Option<String> {
    let round = Round::new(state, usize::MAX, now);
    let movable = match violation.rule {
        Rule::Owners => vec![vm],
        Rule::AntiAffinity => state.sharing(vm.runs_on()?, &violation.group),
        Rule::Affinity => running_group(state, vm),
    };
    let why_not = |vm: &Vm| {
        if round.is_suspended(vm) {
            return Some("failover is suspended; see `bell cluster status`".to_owned());
        }
        let held = obstacle(state, vm, now).or_else(|| round.group_obstacle(vm));
        held.or_else(|| Some(round.anywhere(vm).err()?.why()))
    };
    let can_move = |vm: &&Vm| round.group_is_moving(vm) || why_not(vm).is_none();
    if movable.iter().any(can_move) { None } else { why_not(vm) }
}

/// The running members of the VM's hard affinity group, including the VM itself if it is running.
fn running_group<'a>(state: &'a State, vm: &'a Vm) -> Vec<&'a Vm> {
    state.bound_to(vm).into_iter().chain([vm]).filter(|vm| vm.runs_on().is_some()).collect()
}

fn hard(rule: Rule, group: &str) -> Violation {
    Violation { rule, group: group.to_owned(), strength: Strength::Hard }
}

impl<'a> Round<'a> {
    /// Begins the migrations that correct violations. Possible owners are enforced before anti-affinity, because a VM
    /// that must leave its node anyway may correct both.
    pub(super) fn enforce(&mut self) -> Vec<Change> {
        let mut changes = Vec::new();
        let state = self.state;
        if !is_needed(state) {
            return changes;
        }
        for group in &state.index.rules.split {
            changes.extend(self.gather(group).map(|it| self.correct(it)));
        }
        for vm in state.index.rules.misplaced.iter().filter_map(|id| state.vms.get(id)) {
            changes.extend(self.leave(vm, hard(Rule::Owners, "")).map(|it| self.correct(it)));
        }
        for (node, group) in &state.index.rules.crowded {
            changes.extend(self.separate(*node, group).map(|it| self.correct(it)));
        }
        changes.extend(waiting_members(state).filter_map(|vm| self.make_room_for(vm)));
        changes
    }

    /// Moves a hard affinity group to another node if its current node cannot take the member `waiting`, which is
    /// waiting to start, or if that member has failed to start there.
    fn make_room_for(&mut self, waiting: &Vm) -> Option<Change> {
        let vm = self.state.bound_to(waiting).into_iter().find(|vm| self.may_correct(vm))?;
        let failed_on = self.failed_on(waiting, vm);
        self.choose_except(waiting, None, &failed_on).err().filter(NoNode::is_pinned)?;
        let to = if failed_on.is_empty() {
            self.anywhere(vm).ok()?
        } else {
            // Name the node, because the migration's task does not know where the other member has failed.
            Target::named(self.choose_except(vm, None, &failed_on).ok()?.node)
        };
        let name = &waiting.spec.name;
        let because = format!("its node cannot take VM {name} of its hard affinity group");
        Some(self.begin(vm, to, because))
    }

    /// The nodes that a group avoids because its member `waiting` has failed to start there. There are none if an
    /// operator has named that member's node, or if the group's `leader` has migrated too often during this start.
    fn failed_on(&self, waiting: &Vm, leader: &Vm) -> BTreeSet<NodeId> {
        let Some(start) = waiting.task.and_then(|id| self.state.tasks.get(&id)) else {
            return BTreeSet::new();
        };
        if start.tried.is_empty() || start.wanted.is_some() {
            return BTreeSet::new();
        }
        // A busy cluster forgets the group's earlier migrations. They can then no longer be counted.
        let later = self.state.tasks.values().filter(|it| it.id > start.id && it.outcome.is_some());
        let has_moved = leader.placed.as_ref().is_some_and(|it| it.task > start.id);
        if has_moved && later.clone().count() >= ENDED_TASKS_MAX {
            return BTreeSet::new();
        }
        // The task forgets its failures whenever it finds no node, so add the nodes that the group has left.
        let mut nodes = start.tried.clone();
        let mut relocations = 0;
        for task in later.filter(|it| it.vm == leader.id) {
            if task.kind == TaskKind::Migrate && task.outcome == Some(Ok(())) {
                nodes.extend(task.source);
                relocations += 1;
            }
        }
        if relocations < RELOCATIONS_MAX { nodes } else { BTreeSet::new() }
    }

    fn may_correct(&self, vm: &Vm) -> bool {
        self.may_begin(vm) && !self.is_suspended(vm)
    }

    fn correct(&mut self, correction: Correction<'a>) -> Change {
        let Correction { vm, to, violation } = correction;
        self.begin(vm, to, format!("it violates {violation}"))
    }

    fn leave(&self, vm: &'a Vm, violation: Violation) -> Option<Correction<'a>> {
        if !self.may_correct(vm) {
            return None;
        }
        Some(Correction { vm, to: self.anywhere(vm).ok()?, violation })
    }

    /// Picks one member of an anti-affinity group to migrate away: the one with the most hard violations, then with the
    /// smallest hard affinity group, then with the lowest priority.
    fn separate(&self, node: NodeId, group: &str) -> Option<Correction<'a>> {
        let mut members = self.state.sharing(node, group);
        let is_soft = |vm: &Vm| vm.rules.anti_affinity.get(group) == Some(&Strength::Soft);
        members.retain(|vm| !self.group_is_moving(vm));
        if members.len() < 2 || members.iter().all(|vm| is_soft(vm)) {
            return None;
        }
        members.sort_by_cached_key(|vm| {
            let violations = self.state.violations(vm);
            let hard = violations.iter().filter(|it| it.strength == Strength::Hard).count();
            let size = (vm.spec.priority, vm.spec.memory_mib, vm.id);
            (Reverse(hard), running_group(self.state, vm).len(), is_soft(vm), size)
        });
        members.into_iter().find_map(|vm| self.leave(vm, hard(Rule::AntiAffinity, group)))
    }

    /// Reunites a split affinity group on the node that has most of the members. One VM is migrated, and the others
    /// follow it. On a tie, the node to which a member moved most recently wins. So a successful migration is not
    /// undone because another member's migration has failed.
    fn gather(&self, group: &str) -> Option<Correction<'a>> {
        let state = self.state;
        let first = state.index.rules.members(group).find_map(|id| state.vms.get(&id))?;
        let members = running_group(state, first);
        if !members.iter().all(|vm| self.may_correct(vm)) {
            return None;
        }
        let on = |node: NodeId| members.iter().filter(move |vm| vm.runs_on() == Some(node));
        let mut nodes: Vec<NodeId> = state.nodes.keys().copied().collect();
        nodes.retain(|node| members.iter().all(|vm| vm.may_run_on(*node)));
        nodes.sort_by_cached_key(|node| {
            let latest = on(*node).filter_map(|vm| Some(vm.placed.as_ref()?.task)).max();
            Reverse((on(*node).count(), latest))
        });
        let (vm, node) = nodes.into_iter().find_map(|node| {
            let vm = members.iter().find(|vm| vm.runs_on() != Some(node))?;
            if !self.planner.accepts(vm, node) {
                return None;
            }
            Some((*vm, node))
        })?;
        if self.is_busy(node) {
            return None;
        }
        Some(Correction { vm, to: Target::named(node), violation: hard(Rule::Affinity, group) })
    }
}
