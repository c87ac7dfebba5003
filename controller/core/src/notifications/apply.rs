//! Commands that change notification targets and record deliveries. See [`crate::notifications`].

use bellwether_types::text::shorten;

use super::{Delivery, NotificationChange, Target, TargetSettings};
use crate::apply::{Applied, EventSubject};
use crate::command::Outcome;
use crate::state::{Level, State};

const ERROR_CHARS_MAX: usize = 1_000;
/// The shortest interval between warnings about a failing target. Such a warning is itself sent as a notification, so
/// without this limit two unreliable targets could keep each other busy.
const WARNING_INTERVAL_MS: u64 = 3_600_000;

impl State {
    pub(crate) fn change_notifications(&mut self, at: u64, change: NotificationChange) -> Applied {
        match change {
            NotificationChange::Set { name, settings } => self.set_target(at, name, settings),
            NotificationChange::Delete { name } => {
                self.notifications.get(&name)?;
                self.notifications.targets.remove(&name);
                self.done(at, format!("notification target {name} was removed"))
            }
            NotificationChange::Delivered { name, cursor, dropped, reported } => {
                let Some(Target { delivery, .. }) = self.notifications.targets.get_mut(&name)
                else {
                    return Ok(Outcome::Unchanged);
                };
                delivery.cursor = delivery.cursor.max(cursor);
                delivery.dropped_reported =
                    delivery.dropped_reported.max(dropped).min(delivery.dropped);
                (delivery.sent_at, delivery.error) = (at, None);
                delivery.reported = reported;
                Ok(Outcome::Done)
            }
            NotificationChange::Failed { name, error } => {
                Ok(self.note_undelivered(at, &name, &error))
            }
            NotificationChange::WarnOfCertificate { text } => {
                self.event(at, Level::Warn, EventSubject::default(), text);
                Ok(Outcome::Done)
            }
            NotificationChange::NoteController { id, is_reachable } => {
                Ok(self.note_controller(at, id, is_reachable))
            }
        }
    }

    fn note_controller(&mut self, at: u64, id: u64, is_reachable: bool) -> Outcome {
        let Some(name) = self.controllers.get(&id).map(|member| &member.name) else {
            return Outcome::Unchanged;
        };
        let lost = &mut self.notifications.lost_controllers;
        let (level, text) = match is_reachable {
            true if lost.remove(&id) => {
                (Level::Info, format!("controller {name} is reachable again"))
            }
            false if lost.insert(id) => (
                Level::Warn,
                format!("controller {name} is unreachable; bring it back before another fails"),
            ),
            _ => return Outcome::Unchanged,
        };
        let incident = self.incident_of_controller(at, id, !is_reachable);
        self.event(at, level, EventSubject::incident(incident), text);
        Outcome::Done
    }

    fn set_target(&mut self, at: u64, name: String, settings: TargetSettings) -> Applied {
        self.notifications.check(&name, &settings)?;
        let old = self.notifications.targets.get(&name);
        let verb = if old.is_some() { "changed" } else { "added" };
        // The new settings may select more events than the old ones. To keep them from selecting older events, continue
        // sending at the first event that is still queued for this notification target. If none is queued, continue
        // after the event that reports this change.
        let first = old.and_then(|old| old.waiting(self).next());
        let cursor = first.map_or(self.next_event, |event| event.seq - 1);
        let kept = old.map(|old| old.delivery.clone()).unwrap_or_default();
        let delivery = Delivery { cursor, error: None, warned_at: None, ..kept };
        let text = format!("notification target {name} was {verb}");
        self.notifications.targets.insert(name, Target { settings, delivery });
        self.bind_vm_names();
        self.done(at, text)
    }

    fn note_undelivered(&mut self, at: u64, name: &str, error: &str) -> Outcome {
        let delivery = self.notifications.targets.get_mut(name).map(|target| &mut target.delivery);
        let Some(delivery) = delivery.filter(|it| it.error.is_none()) else {
            return Outcome::Unchanged;
        };
        let error = shorten(error, ERROR_CHARS_MAX);
        let text = format!(
            "notifications to {name} fail and are retried: {error}; see `bell notify list`"
        );
        delivery.error = Some(error);
        if delivery.warned_at.is_none_or(|then| at.abs_diff(then) >= WARNING_INTERVAL_MS) {
            delivery.warned_at = Some(at);
            self.event(at, Level::Warn, EventSubject::default(), text);
        }
        Outcome::Done
    }

    /// Removes the oldest event from the log, and counts it as dropped for each target that had not received it yet.
    pub(crate) fn drop_oldest_event(&mut self) {
        let Some(event) = self.events.pop_front() else { return };
        for Target { settings, delivery } in self.notifications.targets.values_mut() {
            if event.seq > delivery.cursor && settings.filter.matches(&event) {
                delivery.dropped += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::directories::ServerSecret;
    use crate::command::Change;
    use crate::notifications::{Channel, EventFilter, WebhookSettings};
    use crate::state::EVENTS_MAX;
    use crate::version;

    const NAME: &str = "chat";

    fn filter(level: Level) -> EventFilter {
        EventFilter {
            level,
            nodes: vec![],
            vm_ids: [].into(),
            vms: vec![],
            pools: vec![],
            text: String::new(),
        }
    }

    fn webhook(url: &str, secret: &str) -> Channel {
        let [url, secret] = [url, secret].map(|value| ServerSecret { value: value.into() });
        Channel::Webhook(WebhookSettings { url, secret, headers: Vec::new() })
    }

    fn set(state: &mut State, filter: EventFilter) {
        let settings =
            TargetSettings { channel: webhook("a/1", ""), ca_pem: String::new(), filter };
        state.set_target(1, NAME.into(), settings).unwrap();
    }

    fn waiting(state: &State) -> Vec<&str> {
        state.notifications.targets[NAME].waiting(state).map(|it| it.text.as_str()).collect()
    }

    fn deliver(state: &mut State, dropped: u64) {
        let change = NotificationChange::Delivered {
            name: NAME.into(),
            cursor: state.next_event - 1,
            dropped,
            reported: [].into(),
        };
        state.change_notifications(2, change).unwrap();
    }

    #[test]
    fn all_parts_of_a_filter_must_match() {
        let mut state = State::default();
        set(
            &mut state,
            EventFilter { nodes: vec!["n1".into()], text: "LOST".into(), ..filter(Level::Warn) },
        );
        state.event(1, Level::Info, EventSubject::node("n1"), "lost 1");
        state.event(1, Level::Warn, EventSubject::node("n2"), "lost 2");
        state.event(1, Level::Warn, EventSubject::node("n1"), "found");
        state.event(1, Level::Error, EventSubject::node("n1"), "Lost 3");
        assert_eq!(waiting(&state), ["Lost 3"]);
    }

    #[test]
    fn a_pool_matches_events_that_name_no_existing_vm() {
        let mut state = State::default();
        set(&mut state, EventFilter { pools: vec!["dev".into()], ..filter(Level::Info) });
        state.done_in(1, "dev", "ours".into()).unwrap();
        state.done_in(1, "other", "theirs".into()).unwrap();
        assert_eq!(waiting(&state), ["ours"]);
    }

    #[test]
    fn new_settings_keep_queued_events_and_add_no_earlier_ones() {
        let mut state = State::default();
        state.event(1, Level::Error, EventSubject::default(), "before");
        set(&mut state, filter(Level::Error));
        state.event(1, Level::Warn, EventSubject::default(), "skipped");
        state.event(1, Level::Error, EventSubject::default(), "waits");
        set(&mut state, filter(Level::Warn));
        assert_eq!(waiting(&state), ["waits"]);
    }

    #[test]
    fn only_undelivered_matching_events_count_as_dropped() {
        let mut state = State::default();
        set(&mut state, filter(Level::Warn));
        state.event(1, Level::Warn, EventSubject::default(), "sent");
        deliver(&mut state, 0);
        state.event(1, Level::Warn, EventSubject::default(), "dropped");
        for _ in 0..2 * EVENTS_MAX {
            state.event(1, Level::Info, EventSubject::default(), "noise");
        }
        assert_eq!(state.notifications.targets[NAME].delivery.dropped, 1);
        deliver(&mut state, 1);
        assert_eq!(state.notifications.targets[NAME].delivery.dropped_reported, 1);
    }

    #[test]
    fn an_unreliable_target_raises_one_warning_an_hour() {
        let mut state = State::default();
        set(&mut state, filter(Level::Warn));
        for at in [5, 6, 7, 5 + WARNING_INTERVAL_MS] {
            assert_eq!(state.note_undelivered(at, NAME, "down"), Outcome::Done);
            assert_eq!(state.note_undelivered(at, NAME, "still down"), Outcome::Unchanged);
            deliver(&mut state, 0);
        }
        assert_eq!(state.events.iter().filter(|it| it.level == Level::Warn).count(), 2);
    }

    #[test]
    fn headers_need_version_4_and_never_follow_a_webhook_to_another_server() {
        let old = Channel::Webhook(WebhookSettings {
            url: ServerSecret { value: "a/1".into() },
            headers: vec![ServerSecret { value: "X-Key: hunter2".into() }],
            ..WebhookSettings::default()
        });
        for (url, version) in [("a/2", version::WEBHOOK_HEADERS), ("b/1", version::ACCESS)] {
            let mut channel = webhook(url, "");
            channel.keep_secrets(&old, |url| url[..1].to_owned());
            assert_eq!(channel.has_headers(), url == "a/2");
            let settings =
                TargetSettings { channel, ca_pem: String::new(), filter: filter(Level::Warn) };
            let change = NotificationChange::Set { name: NAME.into(), settings };
            assert_eq!(Change::Notification(change).min_version(), version);
        }
    }

    #[test]
    fn a_webhook_keeps_its_secrets_only_on_the_same_server() {
        let kept = |url: &str| {
            let mut new = webhook(url, "");
            new.keep_secrets(&webhook("a/1", "key"), |url| url[..1].to_owned());
            new
        };
        assert_eq!([kept(""), kept("a")], [webhook("a/1", "key"), webhook("a/1", "key")]);
        assert_eq!([kept("a/2"), kept("b/1")], [webhook("a/2", "key"), webhook("b/1", "")]);
    }
}
