//! Indexes for queries that are too frequent to scan all VMs.
//!
//! The index is derived from the rest of the state and is not stored. A command touches at most one VM, whose entries
//! are removed before the command and added again after it, so that no other code needs to know about the index.
//! `State::invariants` compares it with a freshly built one.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use bellwether_types::{BootId, Epoch, NodeId, Strength, TaskId, VmId};

use super::rule_index::RuleIndex;
use super::{Place, State, Vm};
use crate::access::pools::Usage;
use crate::dr::{Replication, ReplicationId};
use crate::placement::topology::{Position, positions};
use crate::tasks::task::{Task, TaskKind};
use crate::vm::hardware::needs::reserved_mib;

/// The resources that the VMs of one node use.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct NodeLoad {
    pub memory_mib: u64,
    pub vcpus: u32,
    pub vms: usize,
    /// The sum of the VMs' dirty rates, in ten-thousandths of the storage bandwidth. It can exceed the bandwidth.
    pub dirty_permyriad: u64,
    /// The number of VMs that keep the node from being empty: VMs that it may run, VMs that it has sealed and still
    /// holds, and VMs that return to it if their migration fails.
    pub(crate) keep_it_busy: usize,
}

impl NodeLoad {
    const EMPTY: Self =
        Self { memory_mib: 0, vcpus: 0, vms: 0, dirty_permyriad: 0, keep_it_busy: 0 };
}

/// How many members of an anti-affinity group are on a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Members {
    pub all: u32,
    /// How many of these members have the group as a hard rule.
    pub hard: u32,
}

/// The fields of a running VM that each lease renewal reads. They are copied into the index for speed: there, the
/// entries of one node are adjacent, whereas the node's `Vm` records are scattered over the state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Run {
    pub boot_id: BootId,
    pub epoch: Epoch,
    /// Whether the state records that the VMM has paused the guest. [`Vm::held_for`] gives the reason.
    pub is_held: bool,
    pub asked_back_mib: u64,
}

/// A normalised path. Two keys are equal if their paths are equal, but keys compare faster, because they need no
/// parsing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct PathKey(OsString);

impl PathKey {
    fn of(path: &Path) -> Self {
        let mut normal = PathBuf::with_capacity(path.as_os_str().len());
        normal.extend(path.components());
        Self(normal.into_os_string())
    }
}

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Index {
    names: BTreeMap<String, VmId>,
    disks: BTreeMap<PathKey, BTreeSet<VmId>>,
    /// Pairs of a file and a VM that refers to it. Unlike `disks`, this includes the files of checkpoints.
    referrers: BTreeSet<(PathKey, VmId)>,
    loads: BTreeMap<NodeId, NodeLoad>,
    /// The site and rack of each labelled node. Rebuilt when a label changes, and when a node joins or is removed.
    pub(crate) positions: BTreeMap<NodeId, Position>,
    runs: BTreeMap<(NodeId, VmId), Run>,
    groups: BTreeMap<String, BTreeMap<NodeId, Members>>,
    /// Start dependencies, as pairs of a VM and a VM that starts after it.
    after: BTreeSet<(VmId, VmId)>,
    active: BTreeSet<TaskId>,
    ended: BTreeSet<TaskId>,
    /// How many VMs each boot of a node runs.
    runners: BTreeMap<(NodeId, BootId), u32>,
    /// VMs that need a task now or after a delay, and have no task that would block it.
    unsettled: BTreeSet<VmId>,
    /// VMs that should fail back to a more preferred owner.
    away: BTreeSet<VmId>,
    /// VMs whose disks are being filled from a backup.
    restoring: BTreeSet<VmId>,
    /// VMs with an unfinished disk move, even if the move's task has ended.
    moving_disks: BTreeSet<VmId>,
    sealed: BTreeSet<VmId>,
    fault_tolerant: BTreeSet<VmId>,
    /// The replication of each VM, even of one that has no `Vm` at this site.
    replicated: BTreeMap<VmId, ReplicationId>,
    pub(crate) pools: Usage,
    pub(crate) rules: RuleIndex,
}

/// The nodes on which a VM uses capacity: where it runs or may still run, where it is going, and where its standby is.
pub(crate) fn nodes_of(vm: &Vm, task: Option<&Task>) -> impl Iterator<Item = NodeId> {
    let at = match &vm.place {
        Place::Runner(runner) | Place::Revoked(runner) => Some(runner.node),
        Place::Sealed { sealer: Some(sealer), .. } if task.is_some() => Some(sealer.node),
        Place::Sealed { .. } | Place::Stopped => None,
    };
    let to = task.and_then(|task| task.step.attempt()).map(|attempt| attempt.node);
    let standby =
        vm.standby.as_ref().map(|it| it.vmm.node).filter(|it| ![at, to].contains(&Some(*it)));
    at.into_iter().chain(to.filter(|to| at != Some(*to))).chain(standby)
}

impl Index {
    /// Builds the index by scanning the whole state.
    pub fn of(state: &State) -> Self {
        let mut index =
            Self { positions: positions(state), pools: Usage::of(state), ..Self::default() };
        for vm in state.vms.values() {
            index.put_in(vm, state);
        }
        for task in state.tasks.values() {
            index.note_task(task);
        }
        for replication in state.dr.replications.values() {
            index.add_replication(replication);
        }
        index
    }

    pub(crate) fn add_replication(&mut self, replication: &Replication) {
        self.replicated.extend(replication.vms.keys().map(|vm| (*vm, replication.id.clone())));
    }

    pub(crate) fn remove_replication(&mut self, replication: &Replication) {
        for vm in replication.vms.keys() {
            self.replicated.remove(vm);
        }
    }

    pub(crate) fn replication_of(&self, vm: VmId) -> Option<&ReplicationId> {
        self.replicated.get(&vm)
    }

    /// Adds the entries of a VM and its task.
    pub(crate) fn put_in(&mut self, vm: &Vm, state: &State) {
        self.names.insert(vm.spec.name.clone(), vm.id);
        self.rules.put_in(vm);
        self.referrers
            .extend(vm.referenced_files().into_iter().map(|path| (PathKey::of(path), vm.id)));
        for disk in vm.all_disks() {
            self.disks.entry(PathKey::of(&disk.path)).or_default().insert(vm.id);
        }
        for other in &vm.rules.start_after {
            self.after.insert((*other, vm.id));
        }
        self.note_run(vm);
        if let Some(runner) = vm.place.runner() {
            *self.runners.entry((runner.node, runner.boot_id)).or_default() += 1;
        }
        if state.is_free(vm) && vm.is_unsettled() {
            self.unsettled.insert(vm.id);
        }
        if vm.is_away() {
            self.away.insert(vm.id);
        }
        if vm.profile.disk_move.is_some() {
            self.moving_disks.insert(vm.id);
        }
        if vm.profile.restoring.is_some() {
            self.restoring.insert(vm.id);
        }
        if matches!(vm.place, Place::Sealed { .. }) {
            self.sealed.insert(vm.id);
        }
        if vm.profile.fault_tolerance.is_on() {
            self.fault_tolerant.insert(vm.id);
        }
        let task = vm.task.and_then(|id| state.tasks.get(&id));
        for node in held_by(vm, task) {
            self.loads.entry(node).or_default().keep_it_busy += 1;
        }
        for node in nodes_of(vm, task) {
            let load = self.loads.entry(node).or_default();
            load.memory_mib += reserved_mib(&vm.spec);
            load.vcpus += vm.spec.vcpus;
            load.vms += 1;
            load.dirty_permyriad += vm.dirty_permyriad();
            for (group, strength) in &vm.rules.anti_affinity {
                let nodes = match self.groups.get_mut(group) {
                    Some(nodes) => nodes,
                    None => self.groups.entry(group.clone()).or_default(),
                };
                let members = nodes.entry(node).or_default();
                members.all += 1;
                members.hard += u32::from(*strength == Strength::Hard);
                self.rules.note_anti_affinity(group, node, *members);
            }
        }
    }

    /// Adds or updates the [`Run`] of a VM that has a runner.
    pub(crate) fn note_run(&mut self, vm: &Vm) {
        let Some(runner) = vm.place.runner() else { return };
        let run = Run {
            boot_id: runner.boot_id,
            epoch: runner.epoch,
            is_held: vm.held_for().is_some(),
            asked_back_mib: vm.spec.asked_back_mib(),
        };
        self.runs.insert((runner.node, vm.id), run);
    }

    /// Removes the entries that [`Index::put_in`] added.
    pub(crate) fn take_out(&mut self, vm: &Vm, state: &State) {
        self.names.remove(&vm.spec.name);
        self.rules.take_out(vm);
        for path in vm.referenced_files() {
            self.referrers.remove(&(PathKey::of(path), vm.id));
        }
        for disk in vm.all_disks() {
            let key = PathKey::of(&disk.path);
            if let Some(users) = self.disks.get_mut(&key) {
                users.remove(&vm.id);
                if users.is_empty() {
                    self.disks.remove(&key);
                }
            }
        }
        for other in &vm.rules.start_after {
            self.after.remove(&(*other, vm.id));
        }
        if let Some(runner) = vm.place.runner() {
            self.runs.remove(&(runner.node, vm.id));
            self.end_runner(runner.node, runner.boot_id);
        }
        self.unsettled.remove(&vm.id);
        self.away.remove(&vm.id);
        self.restoring.remove(&vm.id);
        self.moving_disks.remove(&vm.id);
        self.sealed.remove(&vm.id);
        self.fault_tolerant.remove(&vm.id);
        let task = vm.task.and_then(|id| state.tasks.get(&id));
        for node in held_by(vm, task) {
            self.lighten(node, |load| load.keep_it_busy -= 1);
        }
        for node in nodes_of(vm, task) {
            self.lighten(node, |load| {
                load.memory_mib -= reserved_mib(&vm.spec);
                load.vcpus -= vm.spec.vcpus;
                load.vms -= 1;
                load.dirty_permyriad -= vm.dirty_permyriad();
            });
            for (group, strength) in &vm.rules.anti_affinity {
                self.leave(group, node, *strength);
            }
        }
    }

    fn end_runner(&mut self, node: NodeId, boot_id: BootId) {
        let of = (node, boot_id);
        if let Some(count) = self.runners.get_mut(&of) {
            *count -= 1;
            if *count == 0 {
                self.runners.remove(&of);
            }
        }
    }

    fn lighten(&mut self, node: NodeId, change: impl FnOnce(&mut NodeLoad)) {
        if let Some(load) = self.loads.get_mut(&node) {
            change(load);
            if *load == NodeLoad::EMPTY {
                self.loads.remove(&node);
            }
        }
    }

    fn leave(&mut self, group: &str, node: NodeId, strength: Strength) {
        let Some(nodes) = self.groups.get_mut(group) else { return };
        if let Some(members) = nodes.get_mut(&node) {
            members.all -= 1;
            members.hard -= u32::from(strength == Strength::Hard);
            self.rules.note_anti_affinity(group, node, *members);
            if members.all == 0 {
                nodes.remove(&node);
            }
        }
        if nodes.is_empty() {
            self.groups.remove(group);
        }
    }

    /// Notes whether a task is under way or has ended.
    pub(crate) fn note_task(&mut self, task: &Task) {
        match task.outcome {
            None => self.active.insert(task.id),
            Some(_) => {
                self.active.remove(&task.id);
                self.ended.insert(task.id)
            }
        };
    }

    /// Removes and returns the oldest ended task, if there are more than `max`.
    pub(crate) fn pop_ended(&mut self, max: usize) -> Option<TaskId> {
        if self.ended.len() > max { self.ended.pop_first() } else { None }
    }

    pub(crate) fn named(&self, name: &str) -> Option<VmId> {
        self.names.get(name).copied()
    }

    /// The VMs that have a disk with this path.
    pub(crate) fn users_of(&self, disk: &Path) -> impl Iterator<Item = VmId> {
        self.disks.get(&PathKey::of(disk)).into_iter().flatten().copied()
    }

    pub(crate) fn named_after(&self, name: &str) -> impl Iterator<Item = VmId> + use<'_> {
        self.names.range::<str, _>((Bound::Excluded(name), Bound::Unbounded)).map(|(_, id)| *id)
    }

    pub(crate) fn referrers_of<'a>(&'a self, file: &'a Path) -> impl Iterator<Item = VmId> {
        let key = PathKey::of(file);
        let from = self.referrers.range((key.clone(), VmId::MIN)..);
        from.take_while(move |(path, _)| *path == key).map(|(_, vm)| *vm)
    }

    pub(crate) fn load(&self, node: NodeId) -> Option<&NodeLoad> {
        self.loads.get(&node)
    }

    pub(crate) fn position(&self, node: NodeId) -> Position {
        self.positions.get(&node).copied().unwrap_or_default()
    }

    /// The load of each node that has any, in the order of the node IDs.
    pub(crate) fn loads(&self) -> impl Iterator<Item = (NodeId, NodeLoad)> {
        self.loads.iter().map(|(node, load)| (*node, *load))
    }

    pub(crate) fn runs(&self, node: NodeId) -> impl Iterator<Item = (VmId, Run)> {
        let from = self.runs.range((node, VmId::MIN)..);
        from.take_while(move |((at, _), _)| *at == node).map(|((_, vm), run)| (*vm, *run))
    }

    pub(crate) fn run(&self, node: NodeId, vm: VmId) -> Option<Run> {
        self.runs.get(&(node, vm)).copied()
    }

    /// How many members of an anti-affinity group each node has.
    pub(crate) fn members(&self, group: &str) -> Option<&BTreeMap<NodeId, Members>> {
        self.groups.get(group)
    }

    /// The VMs that are started only after this one.
    pub(crate) fn dependents(&self, vm: VmId) -> impl Iterator<Item = VmId> {
        let first = (vm, VmId::MIN);
        self.after.range(first..).take_while(move |(of, _)| *of == vm).map(|(_, waits)| *waits)
    }

    /// Each node and boot ID under which at least one VM runs.
    pub(crate) fn runners(&self) -> impl Iterator<Item = (NodeId, BootId)> {
        self.runners.keys().copied()
    }

    /// VMs that need a task now or after a delay, and have no task that would block it.
    pub(crate) fn unsettled(&self) -> impl Iterator<Item = VmId> {
        self.unsettled.iter().copied()
    }

    /// VMs that should fail back to a more preferred owner.
    pub(crate) fn away(&self) -> impl Iterator<Item = VmId> {
        self.away.iter().copied()
    }

    pub(crate) fn restoring(&self) -> impl Iterator<Item = VmId> {
        self.restoring.iter().copied()
    }

    pub(crate) fn moving_disks(&self) -> impl Iterator<Item = VmId> {
        self.moving_disks.iter().copied()
    }

    pub(crate) fn sealed(&self) -> impl Iterator<Item = VmId> {
        self.sealed.iter().copied()
    }

    pub(crate) fn fault_tolerant(&self) -> impl Iterator<Item = VmId> {
        self.fault_tolerant.iter().copied()
    }

    pub(crate) fn active_tasks(&self) -> impl ExactSizeIterator<Item = TaskId> {
        self.active.iter().copied()
    }
}

/// The nodes that do not count as empty because of this VM. They include a migration's source, to which the VM can
/// return until the migration has ended.
fn held_by(vm: &Vm, task: Option<&Task>) -> impl Iterator<Item = NodeId> + use<> {
    let at = match &vm.place {
        Place::Runner(runner) => Some(runner.node),
        Place::Sealed { sealer: Some(sealer), .. } if vm.task.is_some() => Some(sealer.node),
        _ => None,
    };
    let source = task.filter(|task| task.kind == TaskKind::Migrate).and_then(|task| task.source);
    at.into_iter().chain(source.filter(|source| at != Some(*source)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_equal_if_and_only_if_their_paths_are() {
        let paths = ["/a/b", "//a//b/", "/a/./b", "/a/../a/b", "/ab", "a/b", "./a/b", "/", ".", ""];
        for one in paths.map(Path::new) {
            for other in paths.map(Path::new) {
                assert_eq!(
                    PathKey::of(one) == PathKey::of(other),
                    one == other,
                    "{one:?} {other:?}"
                );
            }
        }
    }
}
