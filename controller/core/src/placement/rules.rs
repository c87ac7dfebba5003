//! Changes to VM rules and cluster settings, and the checks that enforce them.

use std::collections::BTreeSet;

use bellwether_types::vm::{DiskSpec, Spec};
use bellwether_types::{
    ClusterPatch, NodeId, RestartLimit, RuleError, TaskId, VmId, VmPatch, VmRules,
};

use super::planner;
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, Place, State, Vm};
use crate::tasks::actor::Actor;
use crate::tasks::task::{TaskKind, TaskRequest};
use crate::version;
use crate::vm::hardware::{self, HardwareChange, drives, in_words};

impl State {
    /// Changes a VM. Changes to its rules apply at once. Changes to its hardware apply when the VM is off.
    pub(crate) fn reconfigure(
        &mut self,
        at: u64,
        id: VmId,
        name: Option<String>,
        patch: VmPatch,
        hardware: Vec<HardwareChange>,
    ) -> Applied {
        let volumes = self.new_nvram(&hardware);
        self.with_finished(&volumes, |state| state.change_vm(at, id, name, patch, hardware))
    }

    fn change_vm(
        &mut self,
        at: u64,
        id: VmId,
        name: Option<String>,
        patch: VmPatch,
        hardware: Vec<HardwareChange>,
    ) -> Applied {
        let Some(vm) = self.vms.get(&id) else {
            return Err(Rejection::not_found(format!("there is no VM {id}")));
        };
        self.check_replicated_hardware(id, &hardware)?;
        let (mut next, hardware) = changed_at_once(vm, patch, hardware);
        self.check_nodes_known(&vm.spec.name, &next.spec.possible_owners)?;
        self.check_rules(id, &vm.spec.name, &next.rules)?;
        self.check_affinity(&next)?;
        crate::standby::check_kept(vm, &next, &hardware)?;
        if let Some(name) = name.filter(|name| *name != vm.spec.name) {
            if self.version >= crate::version::BY_ID && !self.may_rename_copy(id, &name) {
                self.check_owned(id, "rename")?;
            }
            self.check_name_free(&name)?;
            next.spec.name = name;
        }
        if next.spec != vm.spec {
            next.spec.validate()?;
        }
        let is_changed = next != *vm;
        let text = if next.spec.name == vm.spec.name {
            format!("the rules of VM {} were changed", vm.spec.name)
        } else {
            format!("VM {} was renamed to {}", vm.spec.name, next.spec.name)
        };
        let grows = next.grow(&hardware)?;
        let changes = self.checked_hardware(&next, hardware)?;
        let size = &next.spec;
        let growth = format!(
            "VM {} grows to {} vCPUs and {} MiB of memory",
            size.name, size.vcpus, size.memory_mib
        );
        if grows {
            let changes = changes.clone().unwrap_or_else(|| next.changes.clone());
            self.check_growth(vm, &Vm { changes, ..next.clone() })?;
        }
        if next.spec.name != vm.spec.name {
            self.rename_replicated_vm(id, &next.spec.name);
        }
        self.vms.insert(id, next);
        if is_changed {
            self.event(at, Level::Info, EventSubject::vm(id), text);
        }
        if grows {
            self.event(at, Level::Info, EventSubject::vm(id), growth);
        }
        match changes {
            Some(changes) => self.change_hardware(at, id, changes),
            None if is_changed || grows => {}
            None => return Ok(Outcome::Unchanged),
        }
        Ok(Outcome::Done)
    }

    /// Runs those checks of a change that concern the resulting specification and rules. New disks need not exist yet.
    pub fn precheck_change(
        &self,
        vm: &Vm,
        patch: VmPatch,
        hardware: Vec<HardwareChange>,
    ) -> Result<(), Rejection> {
        let (mut next, hardware) = changed_at_once(vm, patch, hardware);
        self.check_rules(vm.id, &vm.spec.name, &next.rules)?;
        if next.spec != vm.spec {
            next.spec.validate()?;
        }
        let grows = next.grow(&hardware)?;
        let changes = hardware::merged(&next, &next.changes, hardware)?;
        if grows || changes != next.changes {
            self.check_runnable(&hardware::changed(&next, &changes).spec)?;
        }
        Ok(())
    }

    /// Checks that a specification is valid, and that some node has the size and the CPU for it.
    fn check_runnable(&self, spec: &Spec) -> Result<(), Rejection> {
        spec.validate()?;
        self.check_fits_somewhere(spec)?;
        self.check_model(spec)
    }

    /// Merges new hardware changes with the pending ones, and validates the result like a new VM. `None` if nothing is
    /// new.
    fn checked_hardware(
        &self,
        vm: &Vm,
        wanted: Vec<HardwareChange>,
    ) -> Result<Option<Vec<HardwareChange>>, Rejection> {
        let waiting = vm.changes.as_slice();
        let changes = hardware::merged(vm, waiting, wanted)?;
        if changes == waiting {
            return Ok(None);
        }
        let next = Vm { changes: changes.clone(), ..vm.clone() };
        self.check_networks(&next)?;
        vm.check_not_moving()?;
        vm.check_not_reverting()?;
        let spec = hardware::changed(vm, &changes).spec;
        if vm.profile.restoring.as_ref().is_some_and(|it| !it.fits(&spec.disks)) {
            vm.check_not_restoring("remove or change a disk of")?;
        }
        self.check_runnable(&spec)?;
        self.check_needs(&spec, Some(&hardware::changed(vm, waiting).spec))?;
        // A VMM of an earlier release would take a hotplugged file for a plain one.
        if next.has_encrypted_disk() && !vm.has_encrypted_disk() {
            self.check_can_encrypt()?;
        }
        self.check_can_plug_trunks(vm, &changes)?;
        drives::check_nvram(&spec)?;
        vm.check_stays_quarantined(&spec)?;
        self.check_disks_free(&spec)?;
        self.check_vm_quota(&next)?;
        Ok(Some(changes))
    }

    /// Applies hardware changes if the VM is off, and otherwise records them as pending.
    fn change_hardware(&mut self, at: u64, id: VmId, changes: Vec<HardwareChange>) {
        let Some(vm) = self.vms.get(&id) else { return };
        let (name, is_off) = (&vm.spec.name, self.is_off(vm));
        let text = match (changes.is_empty(), is_off) {
            (true, _) => format!("the pending changes of VM {name} were cancelled"),
            (false, true) => format!("VM {name} was reconfigured: {}", in_words(&changes)),
            (false, false) if changes.iter().any(|change| change.is_pluggable(vm)) => {
                format!(
                    "VM {name} has changes pending until hotplug or its next stop: {}",
                    in_words(&changes)
                )
            }
            (false, false) => {
                format!("VM {name} has changes pending until its next stop: {}", in_words(&changes))
            }
        };
        let mut changed = if is_off {
            Vm { changes: Vec::new(), ..hardware::changed(vm, &changes) }
        } else {
            Vm { changes, ..vm.clone() }
        };
        // If a disk was detached, another VM may now write to it. So raise the epoch, which invalidates any copy of
        // this VM's disks that is in progress.
        let is_kept = |old: &DiskSpec| changed.spec.disks.iter().any(|new| new.path == old.path);
        if self.version >= version::CATALOG && !vm.spec.disks.iter().all(is_kept) {
            changed.next_epoch();
        }
        self.vms.insert(id, changed);
        self.event(at, Level::Info, EventSubject::vm(id), text);
    }

    /// Applies the pending hardware changes if the VM has now been stopped on purpose.
    pub(crate) fn make_waiting_changes(&mut self, at: u64, id: VmId) {
        let Some(changes) = self.make_changes(id) else { return };
        let text = format!("VM {} was reconfigured: {}", self.vm_name(id), in_words(&changes));
        self.event(at, Level::Info, EventSubject::vm(id), text);
    }

    pub(crate) fn set_cluster(&mut self, at: u64, patch: ClusterPatch) -> Applied {
        let mut settings = self.settings;
        settings.change(patch);
        if let Err(error) = settings.validate() {
            let field = match error {
                RuleError::Exits(_) => "quarantine_exits",
                RuleError::Period(s) if s == settings.quarantine_window_s => "quarantine_window_s",
                _ => "quarantine_s",
            };
            return Err(Rejection::invalid(error.to_string()).with_field(field));
        }
        if settings == self.settings {
            return Ok(Outcome::Unchanged);
        }
        self.settings = settings;
        let text = "the cluster settings were changed";
        self.event(at, Level::Info, EventSubject::default(), text);
        Ok(Outcome::Done)
    }

    pub(crate) fn check_nodes_known(
        &self,
        vm: &str,
        owners: &BTreeSet<NodeId>,
    ) -> Result<(), Rejection> {
        match owners.iter().find(|owner| !self.nodes.contains_key(owner)) {
            None => Ok(()),
            Some(owner) => Err(Rejection::not_found(format!(
                "VM {vm}: invalid owner: there is no node {owner}; see `bell node list`"
            ))),
        }
    }

    /// Checks that the nodes and VMs that the rules name exist, and that the start dependencies have no cycle.
    pub(crate) fn check_rules(
        &self,
        id: VmId,
        name: &str,
        rules: &VmRules,
    ) -> Result<(), Rejection> {
        if let Err(error) = rules.validate() {
            let field = match error {
                RuleError::Group(_) | RuleError::TooManyGroups(_) => "anti_affinity",
                RuleError::PreferredTwice(_) => "preferred_owners",
                RuleError::TooManyDependencies(_) => "start_after",
                RuleError::Restarts(_) => "times",
                RuleError::Period(_) => "period_s",
                RuleError::Hours { .. } => "failback",
                RuleError::Downtime(_) => "downtime_ms",
                RuleError::Exits(_) => "quarantine_exits",
            };
            return Err(Rejection::invalid(format!("VM {name}: {error}")).with_field(field));
        }
        self.check_nodes_known(name, &rules.preferred_owners.iter().copied().collect())?;
        if let Some(other) =
            rules.start_after.iter().find(|o| **o != id && !self.vms.contains_key(o))
        {
            return Err(Rejection::not_found(format!(
                "VM {name}: there is no VM {other} to start after; see `bell vm list`"
            )));
        }
        match self.cycle(id, rules) {
            None => Ok(()),
            Some(path) => {
                let names: Vec<String> = path.iter().map(|vm| self.vm_name(*vm)).collect();
                Err(Rejection::invalid(format!(
                    "VM {name} would have a circular start dependency: {name} after {}",
                    names.join(" after ")
                )))
            }
        }
    }

    /// A cycle of start dependencies through the VM, if there is one.
    pub(crate) fn cycle(&self, id: VmId, rules: &VmRules) -> Option<Vec<VmId>> {
        let mut seen = BTreeSet::new();
        let mut paths: Vec<Vec<VmId>> = rules.start_after.iter().map(|next| vec![*next]).collect();
        while let Some(path) = paths.pop() {
            let last = *path.last()?;
            if last == id {
                return Some(path);
            }
            if !seen.insert(last) {
                continue;
            }
            for next in self.vms.get(&last).into_iter().flat_map(|vm| &vm.rules.start_after) {
                paths.push(path.iter().chain([next]).copied().collect());
            }
        }
        None
    }

    /// Rejects a new task that the VM's rules or the cluster's state forbid.
    pub(crate) fn check_begin(&self, request: &TaskRequest) -> Result<(), Rejection> {
        let Some(vm) = self.vms.get(&request.vm) else { return Ok(()) };
        let is_by_operator = request.actor() != Actor::Cluster;
        let ends_move = [TaskKind::Stop, TaskKind::Settle, TaskKind::Failover, TaskKind::MoveDisk];
        if !ends_move.contains(&request.kind) {
            vm.check_not_moving()?;
        }
        self.check_not_shut_down(vm, request.kind)?;
        if matches!(request.kind, TaskKind::Start | TaskKind::Restore) {
            // A revert that cannot finish leaves no saved memory, so such a restore is that of another checkpoint.
            if request.kind == TaskKind::Start || !vm.has_lost_revert() {
                vm.check_not_reverting()?;
            }
            self.check_no_replica_disk(vm)?;
        }
        match request.kind {
            TaskKind::Start | TaskKind::Restore if is_by_operator => {
                planner::admit(self, vm).map_err(|why| Rejection::conflict(why.to_string()))
            }
            TaskKind::Discard => self.check_checkpoints(request),
            TaskKind::Delete => {
                self.check_checkpoints(request)?;
                let waiting: Vec<String> =
                    self.index.dependents(vm.id).map(|id| self.vm_name(id)).collect();
                if waiting.is_empty() {
                    Ok(())
                } else {
                    Err(Rejection::conflict(format!(
                        "cannot delete VM {}: it is a start {}{}; remove the dependency with `bell vm set`",
                        vm.spec.name,
                        crate::legacy::DEPENDENCY_OF,
                        waiting.join(", ")
                    )))
                }
            }
            _ => Ok(()),
        }
    }

    /// Records the placement decision of a task that has ended, if the VM reached the chosen node. Otherwise the VM
    /// keeps its earlier decision.
    pub(crate) fn settle_placement(&mut self, id: VmId) {
        let Some(vm) = self.vms.get_mut(&id).filter(|vm| vm.task.is_none()) else { return };
        let Some(placed) = vm.to_place.take() else { return };
        // A revoked runner counts too: the VM may be running on an unreachable node.
        if let Place::Runner(runner) | Place::Revoked(runner) = &vm.place
            && runner.node == placed.node
        {
            vm.placed = Some(placed);
        }
    }

    /// Raises an event if the cluster has stopped restarting the VM.
    pub(crate) fn report_halt(&mut self, at: u64, vm: VmId, task: TaskId) {
        if let Some(reason) = self.vms.get(&vm).and_then(|vm| vm.halted.clone()) {
            self.event(at, Level::Error, EventSubject::task(vm, task), reason);
        }
    }
}

/// A copy of the VM with the patch and the changes that apply at once. Also returns the other changes.
fn changed_at_once(
    vm: &Vm,
    patch: VmPatch,
    changes: Vec<HardwareChange>,
) -> (Vm, Vec<HardwareChange>) {
    let (immediate, others): (Vec<_>, Vec<_>) =
        changes.into_iter().partition(HardwareChange::is_immediate);
    (hardware::changed(&ruled(vm, patch), &immediate), others)
}

/// A copy of the VM with the patch applied to its rules.
pub fn ruled(vm: &Vm, patch: VmPatch) -> Vm {
    let mut next = vm.clone();
    if let Some(owners) = &patch.possible_owners {
        next.spec.possible_owners.clone_from(owners);
    }
    next.spec.priority = patch.priority.unwrap_or(next.spec.priority);
    next.spec.restart = patch.restart.unwrap_or(next.spec.restart);
    next.rules.change(patch);
    next
}

/// When an operator starts the VM, resets its count of automatic restarts and clears `Vm::halted`.
pub(crate) fn reset_on_operator_start(vm: &mut Vm, request: &TaskRequest) {
    let starts = matches!(request.kind, TaskKind::Start | TaskKind::Restore);
    if starts && request.actor() != Actor::Cluster {
        vm.halted = None;
        vm.restarts.clear();
        vm.quick_reboots = 0;
    }
}

/// Counts an automatic restart. At the restart limit it returns false instead, and halts the VM until an operator
/// starts it.
pub(crate) fn may_restart(at: u64, vm: &mut Vm) -> bool {
    let Some(limit) = vm.rules.restart_limit else { return true };
    vm.restarts.retain(|restart| counts(limit, *restart, at));
    if vm.has_restarts_left(at) {
        vm.restarts.push(at);
        return true;
    }
    vm.halted = Some(format!(
        "VM {0} stopped again after it was restarted {1} times within {2} s, which is its restart limit; it \
         stays stopped until you run `bell vm start {0}`",
        vm.spec.name, limit.times, limit.period_s
    ));
    false
}

/// Whether a restart is still within the period of the limit.
fn counts(limit: RestartLimit, restart: u64, now: u64) -> bool {
    now.saturating_sub(restart) < limit.period_s.saturating_mul(1_000)
}

impl Vm {
    /// Whether its restart limit allows one more restart now.
    pub(crate) fn has_restarts_left(&self, now: u64) -> bool {
        self.rules.restart_limit.is_none_or(|limit| {
            let counted = self.restarts.iter().filter(|restart| counts(limit, **restart, now));
            counted.count() < usize::try_from(limit.times).unwrap_or(usize::MAX)
        })
    }
}
