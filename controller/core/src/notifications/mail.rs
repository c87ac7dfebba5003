//! When a mail target gets the events of an incident: in one mail when it has settled, and in one when it is over.

use super::{Channel, Target};
use crate::incidents::Incident;
use crate::state::{Event, Level, State};

/// The first mail waits this long after the detection, by when the loss of a controller is known.
pub const SETTLE_MS: u64 = 25_000;
/// It also waits this long after a VM runs again, by when that VM's lost protections are announced.
const AFTER_VM_MS: u64 = 20_000;
/// It waits no longer than this, whatever becomes of the VMs.
pub const HOLD_MS_MAX: u64 = 60_000;
/// Until this long after the detection, further warnings wait for the end of the incident, or for one another.
pub const AFTERMATH_MS: u64 = 300_000;

impl Target {
    pub fn is_mail(&self) -> bool {
        matches!(self.settings.channel, Channel::Mail(_))
    }

    /// The incidents that this target was told of, and that have ended since.
    pub fn ended<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a Incident> {
        let reported = self.delivery.reported.iter().filter_map(|id| state.incidents.get(*id));
        reported.filter(|it| self.is_mail() && !it.is_open())
    }

    /// Whether the next mail is to wait, because it would tell of an incident whose consequences are still unfolding.
    pub fn holds_mail(&self, state: &State, now: u64) -> bool {
        let new = self.waiting(state).filter_map(|event| event.incident);
        let new = new.filter(|id| self.is_mail() && !self.delivery.reported.contains(id));
        new.filter_map(|id| state.incidents.get(id)).any(|it| is_unfolding(it, now))
    }

    /// Whether there is something to send now. What only adds to a recent mail about an incident can wait.
    pub fn is_due(&self, state: &State, now: u64) -> bool {
        self.delivery.dropped > self.delivery.dropped_reported
            || self.ended(state).next().is_some()
            || self.waiting(state).any(|event| !self.defers(state, event, now))
    }

    fn defers(&self, state: &State, event: &Event, now: u64) -> bool {
        let reported =
            event.incident.filter(|id| self.is_mail() && self.delivery.reported.contains(id));
        let Some(incident) = reported.and_then(|id| state.incidents.get(id)) else { return false };
        event.level != Level::Error && now.abs_diff(incident.detected_at) < AFTERMATH_MS
    }
}

fn is_unfolding(incident: &Incident, now: u64) -> bool {
    let age_ms = now.abs_diff(incident.detected_at);
    let is_recent = |settled_at: u64| now.abs_diff(settled_at) < AFTER_VM_MS;
    let has_vms_in_motion = incident.waiting().next().is_some()
        || incident.vms.values().any(|vm| is_recent(vm.settled_at));
    incident.is_open() && age_ms < if has_vms_in_motion { HOLD_MS_MAX } else { SETTLE_MS }
}
