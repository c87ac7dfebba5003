//! Hotplug of disks and NICs (ADR 0020).
//!
//! ```text
//!    Vm::changes: disk requested --plug--> the VMM reports its devices --> present: Vm::spec
//!                       ^                                              \-> absent:  pending until the VM stops
//!                       \-- the runner is lost midway: if the guest resumes, it keeps the devices that it
//!                           knows, and the VMM is then asked which those are
//! ```

use bellwether_types::{VmId, VmPatch};

use super::{HardwareChange, Plugged, in_words};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::saga::transition::{Next, Transition};
use crate::state::{Level, State, Vm};
use crate::tasks::task::{Step, StepEvent, Task, TaskKind, TaskRequest};
use crate::version::TASKS;
use crate::vm::hardware;

impl State {
    /// Changes a running VM, and begins the task that hotplugs what it can. Repeating a pending change begins the task
    /// again.
    pub(crate) fn reconfigure_now(
        &mut self,
        at: u64,
        request: TaskRequest,
        name: Option<String>,
        patch: VmPatch,
        hardware: Vec<HardwareChange>,
    ) -> Applied {
        let Some(vm) = self.vms.get(&request.vm) else {
            return Err(Rejection::not_found(format!("there is no VM {}", request.vm)));
        };
        if vm.place.runner().is_some()
            && let Some(task) = self.blocking_task(vm)
        {
            return Err(self.busy(&vm.spec.name, task));
        }
        let new_changes = vm.not_yet_pending(&hardware);
        let changed = self.reconfigure(at, request.vm, name, patch, new_changes)?;
        let id = request.vm;
        match self.begin_task(at, request, None) {
            Ok(task @ Outcome::Task(_)) => return Ok(task),
            Ok(_) => {}
            Err(refusal) => self.report_refused_hotplug(at, id, &refusal),
        }
        // The changes are recorded even without a hotplug, so the request has succeeded.
        Ok(changed)
    }

    /// Raises an event that says why a hotplug could not begin, for example because the VM was saved or lost its node
    /// after the request was checked. A VM that has stopped meanwhile already has its changes, and gets no event.
    fn report_refused_hotplug(&mut self, at: u64, id: VmId, refusal: &Rejection) {
        let Some(vm) = self.vms.get(&id).filter(|vm| self.version >= TASKS && vm.has_to_plug())
        else {
            return;
        };
        let text = format!(
            "the changes of VM {} were not hotplugged, and stay pending: {refusal}",
            vm.spec.name
        );
        self.event(at, Level::Warn, EventSubject::vm(id), text);
    }
}

impl Transition<'_> {
    /// Adds a step that queries the VMM's devices after a failover or a restore. If a hotplug was in progress when the
    /// old runner was lost, the resumed guest may or may not have the device. Only the new VMM knows.
    pub(crate) fn query_devices(&mut self, next: Next) -> Next {
        let text = match next {
            Next::Done(text) => text,
            other => return other,
        };
        let has_outlived = matches!(self.task.kind, TaskKind::Failover | TaskKind::Restore)
            && !matches!(self.task.step, Step::Plug { .. })
            && self.vm.place.runner().is_some();
        if !has_outlived || !self.vm.has_to_plug() {
            return Next::Done(text);
        }
        self.say(text);
        Next::Step(Step::Plug { ask: false })
    }

    /// Compares the pending hardware changes with the devices that the VMM reports, and applies the changes that have
    /// taken effect. The rest stay pending until the VM stops.
    pub(crate) fn plugged(&mut self, event: StepEvent) -> Next {
        let (has, problems) = match event {
            StepEvent::Plugged { has, problems } => (Some(has), problems),
            // The command was not executed, so the devices are unchanged.
            StepEvent::Failed { error, .. } => (None, vec![error]),
            _ => return Next::Ignore,
        };
        let waiting = std::mem::take(&mut self.vm.changes);
        let is_made = |change: &HardwareChange| {
            has.as_ref().is_some_and(|has: &Plugged| change.is_made(&self.vm, has))
        };
        let (made, left): (Vec<_>, Vec<_>) = waiting.into_iter().partition(is_made);
        self.vm = hardware::changed(&self.vm, &made);
        let late: Vec<_> = left.iter().filter(|it| it.is_pluggable(&self.vm)).cloned().collect();
        self.vm.changes = left;
        if !late.is_empty() && self.task.kind == TaskKind::Plug {
            self.warn(format!(
                "the hotplug failed, so the changes wait for the VM's next stop: {}",
                problems.join("; ")
            ));
        }
        Next::Done(result_text(&self.task, &self.vm, &made, &late, &problems))
    }
}

fn result_text(
    task: &Task,
    vm: &Vm,
    made: &[HardwareChange],
    late: &[HardwareChange],
    problems: &[String],
) -> String {
    let name = &vm.spec.name;
    let mut parts = Vec::new();
    if !made.is_empty() {
        parts.push(format!("VM {name} was reconfigured: {}", in_words(made)));
    }
    if !late.is_empty() && task.kind == TaskKind::Plug {
        let why = problems.join("; ");
        parts.push(format!(
            "VM {name} has changes pending until its next stop: {} (hotplug failed: {why})",
            in_words(late)
        ));
    }
    match (parts.is_empty(), task.log.last()) {
        // There is no hardware change to report, so keep the task's last log line as its result.
        (true, Some(before)) => before.text.clone(),
        _ => parts.join("; "),
    }
}
