//! Application monitoring. The VMM runs the checks. The cluster stores their settings and the last verdict.

use bellwether_types::vm::check_monitor_limits;
use bellwether_types::{Epoch, VmId};

use super::profile::check_text;
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State, Vm};

/// A command that the guest agent runs regularly. `ApplicationMonitor` in the API describes the fields.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Monitor {
    pub command: String,
    pub interval_s: u32,
    pub failures: u32,
    pub start_period_s: u32,
    pub restart: bool,
    pub delays_dependents: bool,
}

impl Default for Monitor {
    fn default() -> Self {
        Self {
            command: String::new(),
            interval_s: 30,
            failures: 3,
            start_period_s: 300,
            restart: false,
            delays_dependents: false,
        }
    }
}

impl Monitor {
    pub(crate) fn check(&self) -> Result<(), Rejection> {
        check_text("monitor's command", &self.command)?;
        check_monitor_limits(Some(self.interval_s), Some(self.failures), Some(self.start_period_s))
            .map_err(Rejection::invalid)
    }
}

/// The latest report on the application from the runner of `epoch`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Verdict {
    pub epoch: Epoch,
    pub is_healthy: bool,
}

impl Vm {
    /// Whether the last verdict on the application, under any runner, is a failure.
    pub fn has_failed_application(&self) -> bool {
        self.profile.application.is_some_and(|it| !it.is_healthy)
    }

    pub(crate) fn runs_under(&self, epoch: Epoch) -> bool {
        self.place.runner().is_some_and(|runner| runner.epoch == epoch)
    }
}

impl State {
    /// Whether the VMs that start after this one must wait for its application.
    pub fn awaits_application(&self, id: VmId) -> bool {
        let delays = |vm: &&Vm| vm.profile.monitor.as_ref().is_some_and(|it| it.delays_dependents);
        let Some(vm) = self.vms.get(&id).filter(delays) else { return false };
        // A forecast runs no guest, and assumes that the last verdict will be repeated.
        if self.readiness.are_findings_certain {
            return vm.has_failed_application();
        }
        !vm.profile.application.is_some_and(|it| it.is_healthy && vm.runs_under(it.epoch))
    }

    pub(crate) fn note_application(
        &mut self,
        at: u64,
        id: VmId,
        verdict: Verdict,
        detail: &str,
    ) -> Applied {
        let is_new = |vm: &&mut Vm| {
            vm.profile.monitor.is_some()
                && vm.runs_under(verdict.epoch)
                && vm.profile.application != Some(verdict)
        };
        let Some(vm) = self.vms.get_mut(&id).filter(is_new) else { return Ok(Outcome::Unchanged) };
        let had_failed = vm.has_failed_application();
        vm.profile.application = Some(verdict);
        let subject = format!("the application in VM {}", vm.spec.name);
        if !verdict.is_healthy {
            self.event(
                at,
                Level::Warn,
                EventSubject::vm(id),
                format!("{subject} has failed: {detail}"),
            );
        } else if had_failed {
            self.event(
                at,
                Level::Info,
                EventSubject::vm(id),
                format!("{subject} is healthy again"),
            );
        }
        Ok(Outcome::Done)
    }
}
