//! Begins and ends suspensions of failover.

use bellwether_types::VmId;

use super::{DURATION_MS_MAX, DURATION_MS_MIN, HaChange, Suspension, VMS_MAX};
use crate::apply::{Applied, EventSubject};
use crate::command::{Outcome, Rejection};
use crate::state::{Level, State, Wait};
use crate::vm::profile::apply::no_vm;

impl State {
    pub(crate) fn change_ha(&mut self, at: u64, change: HaChange) -> Applied {
        match change {
            HaChange::Suspend { vm, duration_ms, by } => self.suspend(at, vm, duration_ms, by),
            HaChange::Resume { vm, by } => {
                Ok(self.unsuspend(at, vm, &format!("was ended by {by}")))
            }
            HaChange::Expire { vm, until } => Ok(match self.ha.get(vm) {
                Some(it) if it.until == until => self.unsuspend(at, vm, "has expired"),
                _ => Outcome::Unchanged,
            }),
        }
    }

    fn suspend(&mut self, at: u64, vm: Option<VmId>, duration_ms: u64, by: String) -> Applied {
        if !(DURATION_MS_MIN..=DURATION_MS_MAX).contains(&duration_ms) {
            return Err(Rejection::invalid(
                "failover can be suspended for 1 s to 24 h; for longer work, suspend it again before that ends",
            ));
        }
        if let Some(id) = vm {
            if !self.vms.contains_key(&id) {
                return Err(no_vm(id));
            }
            if self.ha.vms.len() >= VMS_MAX && !self.ha.vms.contains_key(&id) {
                return Err(Rejection::conflict(format!(
                    "failover is already suspended for {VMS_MAX} VMs, which is the limit; suspend it for the \
                     whole cluster instead"
                )));
            }
        }
        let text = format!("{by} suspended {} for {}", self.suspended(vm), duration(duration_ms));
        let suspension = Suspension { since: at, until: at.saturating_add(duration_ms), by };
        match vm {
            Some(id) => self.ha.vms.insert(id, suspension),
            None => self.ha.cluster.replace(suspension),
        };
        self.event(at, Level::Warn, EventSubject { vm, ..EventSubject::default() }, text);
        Ok(Outcome::Done)
    }

    fn unsuspend(&mut self, at: u64, vm: Option<VmId>, how: &str) -> Outcome {
        let ended = match vm {
            Some(id) => self.ha.vms.remove(&id),
            None => self.ha.cluster.take(),
        };
        if ended.is_none() {
            return Outcome::Unchanged;
        }
        let busy = self.active_tasks().map(|task| task.vm);
        for id in busy.filter(|id| self.ha.covering(*id).is_none()).collect::<Vec<_>>() {
            if let Some(vm) = self.vms.get_mut(&id) {
                vm.end_wait(&Wait::Suspension);
            }
        }
        if vm.is_none_or(|id| self.vms.contains_key(&id)) {
            let text = format!("the suspension of {} {how}", self.suspended(vm));
            self.event(at, Level::Info, EventSubject { vm, ..EventSubject::default() }, text);
        }
        Outcome::Done
    }

    fn suspended(&self, vm: Option<VmId>) -> String {
        match vm {
            Some(id) => format!("the failover of VM {}", self.vm_name(id)),
            None => "failover and fencing".into(),
        }
    }
}

/// Formats a duration in the largest unit that needs no fraction.
fn duration(ms: u64) -> String {
    match ms / 1_000 {
        seconds if seconds.is_multiple_of(3_600) => format!("{} h", seconds / 3_600),
        seconds if seconds.is_multiple_of(60) => format!("{} min", seconds / 60),
        seconds => format!("{seconds} s"),
    }
}
