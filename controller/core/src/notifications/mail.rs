//! Which events of an incident a mail target gets: one mail when the incident has settled, and one when it is over.

use super::{Channel, Target};
use crate::incidents::Incident;
use crate::state::{Event, Level, State};

/// The first mail waits this long after the detection, by when the loss of a controller and of protections is known.
pub const SETTLE_MS: u64 = 25_000;
/// It waits at most this long for the VMs to run again.
pub const HOLD_MS_MAX: u64 = 60_000;
/// A warning that comes later than this after the detection is news, and gets a mail of its own.
const AFTERMATH_MS: u64 = 300_000;

impl Target {
    pub fn is_mail(&self) -> bool {
        matches!(self.settings.channel, Channel::Mail(_))
    }

    /// Whether an event is left for the mail that ends its incident, because the first one has been sent.
    pub(crate) fn defers(&self, state: &State, event: &Event) -> bool {
        let told = event.incident.filter(|id| self.is_mail() && self.delivery.told.contains(id));
        let Some(incident) = told.and_then(|id| state.incidents.get(id)) else { return false };
        event.level != Level::Error && event.at.abs_diff(incident.detected_at) <= AFTERMATH_MS
    }

    /// The incidents that this target was told of, and that have ended since.
    pub fn ended<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a Incident> {
        let told = self.delivery.told.iter().filter_map(|id| state.incidents.get(*id));
        told.filter(|it| self.is_mail() && !it.is_open())
    }

    /// Whether the next mail is to wait, because it would tell of an incident whose consequences are still unfolding.
    pub fn holds_mail(&self, state: &State, now: u64) -> bool {
        let new = self.waiting(state).filter_map(|event| event.incident);
        let new = new.filter(|id| self.is_mail() && !self.delivery.told.contains(id));
        new.filter_map(|id| state.incidents.get(id)).any(|it| {
            let limit = if it.waiting().next().is_some() { HOLD_MS_MAX } else { SETTLE_MS };
            it.is_open() && now.abs_diff(it.detected_at) < limit
        })
    }
}
