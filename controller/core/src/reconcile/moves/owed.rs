//! Migrations whose destination is already recorded in the state: a VM returns to its node after a drain, or follows
//! another member of its hard affinity group. Each migration either happens or is given up with a reason.

use std::collections::BTreeSet;

use bellwether_types::{NodeId, VmId};

use super::{Round, Target, may_move, obstacle};
use crate::command::Change;
use crate::placement::planner::{Reason, destination};
use crate::placement::returns::{Follower, PlacementChange};
use crate::state::{Desired, State, Vm};
use crate::tasks::task::TaskKind;

/// How long a blocked migration may go without progress before it is given up. This is longer than the backoff after a
/// failed migration, and longer than the lease of an NFS server.
const BLOCKED_TIMEOUT_MS: u64 = 180_000;

impl<'a> Round<'a> {
    /// Begins the migrations of VMs that must follow their hard affinity group. They wait until the member that moved
    /// first has arrived, so that the group stays together if that first migration fails.
    pub(super) fn followers(&mut self) -> Vec<Change> {
        let state = self.state;
        let follow = |(id, follower): (&VmId, &Follower)| {
            let vm = state.vms.get(id)?;
            let leader = state.vms.get(&follower.leader)?;
            if destination(state, leader).is_some() || destination(state, vm).is_some() {
                return None;
            }
            // Give up migrating a VM whose start dependency is stopped. Otherwise its pending migration would block
            // further migrations of its affinity group until an operator acts.
            if let Some(stopped) = stopped_dependency(state, vm) {
                let why = format!("its start waits for VM {}, which is stopped", stopped.spec.name);
                let change = PlacementChange::GiveUp { vm: *id, node: follower.node, why };
                return Some(Change::Placement(change));
            }
            // Enforcement can move the group again only when this VM no longer follows it.
            if state.policy.enforce_rules && has_failed_to_start(state, vm, follower.node) {
                let why = "it failed to start there".to_owned();
                let change = PlacementChange::GiveUp { vm: *id, node: follower.node, why };
                return Some(Change::Placement(change));
            }
            let because = format!("it follows VM {} of its hard affinity group", leader.spec.name);
            let is_free = may_move(state, vm, self.now);
            self.owed(vm, follower.node, follower.since, is_free, because)
        };
        state.placement.followers.iter().filter_map(follow).collect()
    }

    pub(super) fn returns(&mut self) -> Vec<Change> {
        let state = self.state;
        let due = |id: &VmId| Some((state.vms.get(id)?, state.return_due(*id)?));
        let mut due: Vec<(&Vm, NodeId)> = state.placement.origins.keys().filter_map(due).collect();
        due.sort_by_key(|(vm, _)| (std::cmp::Reverse(vm.spec.priority), vm.id));
        let go_back = |(vm, node): (&'a Vm, NodeId)| {
            let is_held = state.is_return_automatic(vm.id, node) && self.is_suspended(vm);
            if is_held || self.group_is_moving(vm) {
                return None;
            }
            let because = format!("it returns to {}, which was drained", state.node_name(node));
            let is_free = self.group_may_move(vm);
            self.owed(vm, node, state.placement.progress_at, is_free, because)
        };
        due.into_iter().filter_map(go_back).collect()
    }

    /// Returns the change that begins the VM's migration to `node`, or that gives this migration up. `None` means that
    /// the VM must wait.
    fn owed(
        &mut self,
        vm: &'a Vm,
        node: NodeId,
        since: u64,
        is_free: bool,
        because: String,
    ) -> Option<Change> {
        let has_slot = !vm.runs_on().into_iter().chain([node]).any(|node| self.is_busy(node));
        if !has_slot || self.is_moving(vm) {
            return None;
        }
        let (why, is_final) = if is_free {
            let Err(none) = self.choose(vm, Some(node)) else {
                return Some(self.begin(vm, Target::named(node), because));
            };
            let name = self.state.node_name(node);
            let is_quiet = self.moving.values().all(|moving| *moving == 0);
            match none.reasons.iter().find(|(refused, _)| *refused == name) {
                Some((_, why)) => {
                    (format!("the node is not eligible ({why})"), is_quiet && !is_transient(why))
                }
                None => (none.why(), true),
            }
        } else {
            match obstacle(self.state, vm, self.now).or_else(|| self.group_obstacle(vm)) {
                Some(why) => (why, true),
                None => (self.why_not_free(vm), false),
            }
        };
        // Use `abs_diff`, because `since` may come from another leader's clock, and so lie in the future.
        let gives_up = is_final || self.now.abs_diff(since) > BLOCKED_TIMEOUT_MS;
        if !gives_up {
            return None;
        }
        Some(Change::Placement(PlacementChange::GiveUp { vm: vm.id, node, why }))
    }

    fn why_not_free(&self, vm: &Vm) -> String {
        match vm.task.and_then(|id| self.state.tasks.get(&id)) {
            Some(task) => format!("it is busy with task {} ({})", task.id, task.kind.as_str()),
            None if vm.runs_on().is_none() => "it is not running".to_owned(),
            None => "it, or another VM of its hard affinity group, cannot migrate now".to_owned(),
        }
    }
}

fn has_failed_to_start(state: &State, vm: &Vm, node: NodeId) -> bool {
    let Some(task) = vm.task.and_then(|id| state.tasks.get(&id)) else { return false };
    matches!(task.kind, TaskKind::Start | TaskKind::Restore | TaskKind::Failover)
        && task.tried.contains(&node)
}

/// A stopped VM that keeps this VM from starting: a start dependency, either direct or through other waiting VMs.
fn stopped_dependency<'a>(state: &'a State, vm: &'a Vm) -> Option<&'a Vm> {
    let mut waiting = vec![vm];
    let mut seen = BTreeSet::new();
    while let Some(vm) = waiting.pop() {
        if vm.place.runner().is_some() {
            continue;
        }
        if vm.desired != Desired::Running {
            return Some(vm);
        }
        let unseen = state.start_dependencies(vm).filter(|id| seen.insert(*id));
        waiting.extend(unseen.filter_map(|id| state.vms.get(&id)));
    }
    None
}

/// Whether a node may soon be eligible without any change of rules or load, as after a reboot.
fn is_transient(reason: &Reason) -> bool {
    matches!(reason, Reason::NotOnline(_) | Reason::NoStorage { .. } | Reason::NoNetworks)
}
