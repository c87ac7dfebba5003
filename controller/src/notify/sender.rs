//! The leader's tasks that send notifications. Each target has its own task, so that an unreachable target delays no
//! other.
//!
//! ```text
//!   wait for an event --> gather more --> send --> commit the cursor --> pause --> wait ...
//!                                          ^  \-- fails: commit the first error, back off --\
//!                                          \------------------------------------------------/
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_core::notifications::mail::HOLD_MS_MAX;
use bellwether_core::notifications::{Channel, NotificationChange, TargetSettings};
use bellwether_core::state::EVENTS_MAX;
use bellwether_outbound::{Error, Notice, mail, webhook};
use bellwether_types::backoff::Backoff;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::batch::{self, Batch};
use super::convert;
use crate::base::controller::Controller;
use crate::base::pace::Changes;
use crate::notify::Deliveries;

/// How often the targets and the event log are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long to wait after the first event, so that related events go into the same batch.
const GATHER_TIME: Duration = Duration::from_secs(2);
/// The pause after sending a mail. It is skipped if a full batch of events is waiting.
const MAIL_INTERVAL: Duration = Duration::from_secs(30);
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(300));

/// Runs a sender for each target, and replaces it when the target's settings change.
pub async fn supervise_senders(controller: Arc<Controller>) {
    // Dropping a `JoinSet` ends its task.
    let mut senders: BTreeMap<String, (TargetSettings, JoinSet<()>)> = BTreeMap::new();
    let mut changes = Changes::of(&controller);
    loop {
        let targets = controller.state().notifications.targets.clone();
        senders.retain(|name, (settings, _)| {
            targets.get(name).is_some_and(|it| it.settings == *settings)
        });
        controller.part::<Deliveries>().errors().retain(|name, _| senders.contains_key(name));
        for (name, target) in targets {
            senders.entry(name.clone()).or_insert_with(|| {
                let mut task = JoinSet::new();
                task.spawn(run(Arc::clone(&controller), name, target.settings.clone()));
                (target.settings, task)
            });
        }
        changes.rest(true, POLL_INTERVAL).await;
    }
}

async fn run(controller: Arc<Controller>, name: String, settings: TargetSettings) {
    let is_mail = matches!(settings.channel, Channel::Mail(_));
    loop {
        wait_for_events(&controller, &name).await;
        pause(&controller, &name, GATHER_TIME).await;
        hold(&controller, &name).await;
        let count = deliver(&controller, &name, &settings).await;
        if is_mail && count < batch::EVENTS_MAX {
            pause(&controller, &name, MAIL_INTERVAL).await;
        }
    }
}

/// Waits for `time`. Returns early if an unsent event is at risk of being dropped from the event log.
async fn pause(controller: &Controller, name: &str, time: Duration) {
    let end = Instant::now() + time;
    while Instant::now() < end && !is_urgent(&controller.state(), name) {
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits while a new incident unfolds, so that one mail can tell all of it.
async fn hold(controller: &Controller, name: &str) {
    let end = Instant::now() + Duration::from_millis(HOLD_MS_MAX);
    let holds = || {
        let (state, now_ms) = (controller.state(), controller.clock.now_ms());
        let target = state.notifications.targets.get(name);
        target.is_some_and(|it| it.holds_mail(&state, now_ms)) && !is_urgent(&state, name)
    };
    while Instant::now() < end && holds() {
        sleep(POLL_INTERVAL).await;
    }
}

fn next_batch(controller: &Controller, name: &str) -> Option<Batch> {
    let voters = controller.observed().voters.clone();
    Batch::next(&controller.state(), &voters, name)
}

/// Whether the event log is full and the oldest unsent event is in its older half, and so may be dropped soon.
fn is_urgent(state: &State, name: &str) -> bool {
    let oldest = state.notifications.targets.get(name).and_then(|it| it.waiting(state).next());
    oldest.is_some_and(|event| state.next_event.saturating_sub(event.seq) > EVENTS_MAX as u64 / 2)
}

async fn wait_for_events(controller: &Controller, name: &str) {
    let mut seen = None;
    loop {
        {
            let state = controller.state();
            let Some(target) = state.notifications.targets.get(name) else { return };
            // The end of an incident raises no event, and neither does the end of a deferral.
            let may_be_due = seen != Some(state.next_event) || !target.delivery.reported.is_empty();
            if may_be_due
                && (target.is_due(&state, controller.clock.now_ms()) || is_urgent(&state, name))
            {
                return;
            }
            seen = Some(state.next_event);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Sends the pending events, retrying until the target accepts them, and returns their number.
async fn deliver(controller: &Controller, name: &str, settings: &TargetSettings) -> usize {
    let mut backoff = RETRY;
    loop {
        let Some(Batch { notice, receipt }) = next_batch(controller, name) else {
            return 0;
        };
        match send(controller, settings, &notice).await {
            Ok(()) => {
                controller.part::<Deliveries>().errors().remove(name);
                if record(controller, receipt).await {
                    return notice.events.len();
                }
            }
            Err(error) => note_failure(controller, name, error.to_string()).await,
        }
        sleep(backoff.next_delay()).await;
    }
}

async fn note_failure(controller: &Controller, name: &str, error: String) {
    tracing::warn!(notification = name, %error, "cannot send a notification");
    controller.part::<Deliveries>().errors().insert(name.to_owned(), error.clone());
    let is_first =
        controller.state().notifications.get(name).is_ok_and(|it| it.delivery.error.is_none());
    if is_first {
        record(controller, NotificationChange::Failed { name: name.to_owned(), error }).await;
    }
}

async fn record(controller: &Controller, change: NotificationChange) -> bool {
    let outcome = controller.propose(Change::Notification(change)).await;
    outcome.inspect_err(|error| tracing::debug!(%error, "cannot record a delivery")).is_ok()
}

pub async fn send(
    controller: &Controller,
    settings: &TargetSettings,
    notice: &Notice,
) -> Result<(), Error> {
    match &settings.channel {
        Channel::Webhook(it) => {
            webhook::send(&convert::webhook(it), &settings.ca_pem, &controller.proxy, notice).await
        }
        Channel::Mail(it) => mail::send(&convert::mail(it), &settings.ca_pem, notice).await,
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::notifications::{Delivery, EventFilter, Target, WebhookSettings};
    use bellwether_core::state::{Event, Level};

    use super::*;

    #[test]
    fn an_event_is_urgent_once_half_of_the_log_is_newer() {
        let (mut state, level, text) = (State::default(), Level::Warn, String::new);
        let filter = EventFilter {
            level,
            nodes: vec![],
            vm_ids: [].into(),
            vms: vec![],
            pools: vec![],
            text: text(),
        };
        let channel = Channel::Webhook(WebhookSettings::default());
        let settings = TargetSettings { channel, ca_pem: text(), filter };
        let target = Target { settings, delivery: Delivery::default() };
        state.notifications.targets.insert("chat".into(), target);
        let event = Event {
            seq: 1,
            at: 0,
            level,
            vm: None,
            vm_id: None,
            node: None,
            task: None,
            text: text(),
            summary: None,
            pool: text(),
            incident: None,
        };
        state.events.push_back(event);
        for (newer, expected) in [(0, false), (EVENTS_MAX as u64 / 2, true)] {
            state.next_event = 2 + newer;
            assert_eq!(is_urgent(&state, "chat"), expected);
        }
    }
}
