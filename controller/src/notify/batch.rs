//! Chooses the events and the incidents of a target's next message.

use std::collections::BTreeSet;

use bellwether_core::State;
use bellwether_core::members::voters::Voters;
use bellwether_core::notifications::NotificationChange;
use bellwether_outbound::Notice;

use crate::base::view;
use crate::incidents::Seen;

pub const EVENTS_MAX: usize = 500;

pub struct Batch {
    pub notice: Notice,
    /// The change to commit once the target has accepted the batch.
    pub receipt: NotificationChange,
}

impl Batch {
    pub fn next(state: &State, voters: &Voters, name: &str) -> Option<Self> {
        let target = state.notifications.targets.get(name)?;
        let (filter, delivery) = (&target.settings.filter, &target.delivery);
        let events = Vec::from_iter(target.waiting(state).take(EVENTS_MAX));
        let cursor = events.last().map_or(delivery.cursor, |event| event.seq);
        let ended = BTreeSet::from_iter(target.ended(state).map(|it| it.id));
        let dropped = delivery.dropped.saturating_sub(delivery.dropped_reported);
        if events.is_empty() && ended.is_empty() && dropped == 0 {
            return None;
        }
        let mut ids = BTreeSet::from_iter(events.iter().filter_map(|it| it.incident));
        ids.extend(&ended);
        let incidents = Vec::from_iter(ids.into_iter().filter_map(|id| state.incidents.get(id)));
        let mut reported = &delivery.reported - &ended;
        reported.extend(incidents.iter().filter(|it| it.is_open()).map(|it| it.id));
        reported.retain(|id| target.is_mail() && state.incidents.get(*id).is_some());
        let summary = |it| Seen::covering(state, it, |vm| filter.covers(vm)).summary(voters);
        let notice = Notice {
            events: events.into_iter().map(view::event).collect(),
            incidents: incidents.into_iter().map(summary).collect(),
            dropped,
            ..empty_notice(state)
        };
        let (name, dropped) = (name.to_owned(), delivery.dropped);
        Some(Self {
            notice,
            receipt: NotificationChange::Delivered { name, cursor, dropped, reported },
        })
    }
}

/// A notice without events, which is sent as a test.
pub fn empty_notice(state: &State) -> Notice {
    let names = state.cluster.as_ref().map(|it| (it.name.clone(), it.id.to_string()));
    let (cluster, cluster_id) = names.unwrap_or_default();
    Notice { cluster, cluster_id, ..Notice::default() }
}
