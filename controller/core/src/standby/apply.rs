//! The commands and transitions that record and forget standbys.

use bellwether_types::vm::Spec;
use bellwether_types::{Epoch, VmId};

use super::{FaultTolerance, Standby, Unprotected};
use crate::apply::EventSubject;
use crate::command::Outcome;
use crate::saga::transition::{Next, Transition};
use crate::state::{Level, Place, Runner, State, Vm};
use crate::tasks::task::{Attempt, Step, StepEvent, Task, TaskKind};

/// A standby that is lost sooner than this counts as a failure, which delays the next one.
const STABLE_MS: u64 = 60_000;

/// The settings with which a standby is made. If they change, it must be replaced.
#[derive(PartialEq)]
pub(crate) struct Basis(FaultTolerance, Spec);

impl Basis {
    /// `None` if fault tolerance is off.
    pub(crate) fn of(vm: &Vm) -> Option<Self> {
        let setting = Some(vm.profile.fault_tolerance).filter(|it| it.is_on())?;
        let mut spec = vm.spec.clone();
        // No VMM depends on these, and the leader sets the balloon again after a takeover.
        spec.name.clear();
        spec.possible_owners.clear();
        spec.priority = Default::default();
        spec.options.memory_target_mib = None;
        // The leader copies these from the running VMM, and only a boot reads them.
        spec.ext.keeps_firmware = false;
        spec.ext.clock_offset_minutes = 0;
        Some(Self(setting, spec))
    }
}

impl Vm {
    fn note_unprotected(&mut self, at: u64, why: String, failures: u32, has_failed: bool) {
        self.unprotected = Some(Unprotected { why, at, failures, has_failed });
    }

    fn standby_failures(&self) -> u32 {
        self.unprotected.as_ref().map_or(0, |it| it.failures)
    }
}

/// Whether the primary ends its syncs for a task of this kind.
fn suspends(kind: TaskKind) -> bool {
    use TaskKind::{Checkpoint, Migrate, MoveDisk, Plug};
    kind.is_save() || matches!(kind, Migrate | Checkpoint | Plug | MoveDisk)
}

impl State {
    /// Runs after every command on a VM, and forgets a standby that must not or cannot take over any more.
    pub(crate) fn settle_standby(&mut self, at: u64, id: VmId, before: Option<Basis>) {
        let Some(vm) = self.vms.get(&id) else { return };
        if before.is_none() && vm.standby.is_none() && vm.unprotected.is_none() {
            return;
        }
        let basis = Basis::of(vm);
        let task = vm.task.and_then(|task| self.tasks.get(&task));
        let is_outdated = basis.is_none() || basis != before;
        let mut vm = vm.clone();
        if basis.is_none() || vm.place.runner().is_none() {
            vm.unprotected = None;
        }
        if let Some(task) = task.filter(|task| is_outdated && task.kind == TaskKind::Protect) {
            let task = Task { is_cancelled: true, ..task.clone() };
            let error = "cancelled by a change of the VM's settings".to_owned();
            return self.settle(at, task, vm, Next::Failed(error));
        }
        let mut suspended_for = None;
        vm.standby = vm.standby.take().filter(|standby| match (&vm.place, task) {
            (Place::Revoked(old), _) => old.epoch == standby.primary,
            (Place::Runner(runner), Some(task)) if *runner == standby.vmm => {
                matches!(task.step, Step::Activate { .. })
            }
            (Place::Runner(runner), _) if runner.epoch == standby.primary && basis.is_some() => {
                suspended_for = match task {
                    Some(task) if suspends(task.kind) => Some(task.kind.noun()),
                    _ if is_outdated => Some("change of its settings"),
                    _ => None,
                };
                suspended_for.is_none()
            }
            _ => false,
        });
        let suspension = suspended_for.map(|it| format!("suspended for the {it}"));
        if let Some(text) = &suspension {
            // Delay the next standby after a change of the settings, so that the primary gets the change first.
            vm.note_unprotected(
                at,
                format!("its fault tolerance is {text}"),
                is_outdated.into(),
                false,
            );
        }
        let name = vm.spec.name.clone();
        let task = vm.task;
        self.vms.insert(id, vm);
        if let Some(text) = suspension {
            let text = format!("the fault tolerance of VM {name} is {text}; a new standby follows");
            if let Some(task) = task.and_then(|task| self.tasks.get_mut(&task)) {
                task.say(at, &text);
            }
            self.event(at, Level::Info, EventSubject { task, ..EventSubject::vm(id) }, text);
        }
    }

    /// Records that the standby with the epoch `lost` is gone, or without one that no standby can be made.
    pub(crate) fn note_no_standby(
        &mut self,
        at: u64,
        id: VmId,
        lost: Option<Epoch>,
        why: String,
        is_planned: bool,
    ) -> Outcome {
        let applies = |vm: &&mut Vm| {
            let primary = vm.standby.as_ref().map(|it| it.primary);
            vm.place.runner().is_some_and(|it| primary.is_none_or(|primary| primary == it.epoch))
                && vm.profile.fault_tolerance.is_on()
                && vm.standby.as_ref().map(|it| it.vmm.epoch) == lost
        };
        let Some(vm) = self.vms.get_mut(&id).filter(applies) else { return Outcome::Unchanged };
        let name = &vm.spec.name;
        let lost_node = vm.standby.as_ref().map(|it| it.vmm.node);
        let (text, failures) = match vm.standby.take() {
            Some(_) if is_planned => {
                (Some(format!("the fault tolerance of VM {name} is suspended: {why}")), 0)
            }
            Some(it) => {
                let failures = if at.abs_diff(it.since) < STABLE_MS { it.failures + 1 } else { 0 };
                (Some(format!("VM {name} has lost its standby: {why}")), failures)
            }
            None if vm.unprotected.as_ref().is_some_and(|it| it.has_failed) => (None, 0),
            None => (Some(format!("VM {name} has no standby: {why}")), 0),
        };
        vm.note_unprotected(at, why, failures, lost.is_none());
        if let Some(text) = text {
            let level = if is_planned { Level::Info } else { Level::Warn };
            let incident =
                lost_node.and_then(|node| self.incidents.open().find(|it| it.node == Some(node)));
            let about = EventSubject { incident: incident.map(|it| it.id), ..EventSubject::vm(id) };
            self.event(at, level, about, text);
        }
        Outcome::Done
    }
}

impl Transition<'_> {
    /// Handles the result of the steps `PreCopy` and `Protect` of a task that makes a standby.
    pub(crate) fn protected(&mut self, attempt: Attempt, event: StepEvent) -> Next {
        let boot_id = self.state.nodes.get(&attempt.node).and_then(|node| node.boot_id);
        match (&self.task.step, event, self.vm.place.runner().zip(boot_id)) {
            (Step::PreCopy(_), StepEvent::PreCopied { measures }, _) => {
                self.task.measures.extend(measures);
                Next::Step(Step::Protect(attempt))
            }
            (Step::Protect(_), StepEvent::Protected, Some((primary, boot_id))) => {
                let vmm = Runner { node: attempt.node, epoch: attempt.epoch, boot_id };
                let primary = primary.epoch;
                let failures = self.vm.standby_failures();
                let task = self.task.id;
                let since = self.at;
                self.vm.standby = Some(Standby { vmm, primary, task, since, failures });
                self.vm.unprotected = None;
                let node = self.state.node_name(attempt.node);
                Next::Done(format!("VM {} has a standby on {node}", self.vm.spec.name))
            }
            (_, event, _) => self.attempt_failed(attempt, event),
        }
    }

    /// Records why a standby could not be made.
    pub(crate) fn not_protected(&mut self, why: String) {
        let failures = self.vm.standby_failures().saturating_add(1);
        self.vm.note_unprotected(self.at, why, failures, true);
    }

    /// Ends a task that has not made a standby, with the error of its last attempt if it had one.
    pub(crate) fn give_up_standby(&mut self, reason: String) -> Next {
        if self.task.tried.is_empty() {
            self.not_protected(reason.clone());
        }
        let why = self.vm.unprotected.as_ref().map_or(&reason, |it| &it.why);
        Next::Failed(format!("VM {} has no standby: {why}", self.vm.spec.name))
    }

    /// Sends a failover to the VM's standby, if it has one.
    pub(crate) fn turn_to_standby(&mut self) -> Option<Next> {
        let attempt = self.vm.successor()?.attempt();
        let node = attempt.node;
        if self.task.destination.replace(node).is_none() {
            let name = self.state.node_name(node);
            self.say(format!("the standby on {name} takes over, epoch {}", attempt.epoch));
        }
        let why = "its standby there continues the guest".to_owned();
        self.vm.to_place = Some(self.placement_on(node, Some(false), why));
        self.vm.to_show.clone_from(&self.vm.shown);
        Some(Next::Step(Step::TakeOver(attempt)))
    }

    /// Handles a standby's takeover that has not got the locks. The next attempt needs a fence proof of its own.
    pub(crate) fn standby_not_locked(&mut self, attempt: Attempt, event: StepEvent) -> Next {
        self.task.proof = None;
        let StepEvent::Busy { holder } = event else {
            self.vm.standby = None;
            return self.attempt_failed(attempt, event);
        };
        // Keep the standby: its primary may still be alive, and may be reinstated.
        self.task.step = Step::Choose;
        Next::Later(crate::saga::steps::locks_held_by(&holder))
    }
}
