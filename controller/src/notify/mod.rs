//! Sends events by webhook and mail. [`bellwether_core::notifications`] keeps each target's place in the event log.

mod api;
mod batch;
mod convert;
mod sender;

use std::collections::BTreeMap;

use bellwether_core::notifications::Target;
use bellwether_outbound::Error as OutboundError;
use bellwether_proto::v1;
use parking_lot::{Mutex, MutexGuard};

use crate::base::controller::Controller;
use crate::base::error::Error;

pub use self::api::add_routes;
pub use self::sender::supervise_senders;

/// The latest error of each failing notification target. Only the first error of an outage is committed to the
/// replicated state.
#[derive(Default)]
pub struct Deliveries(Mutex<BTreeMap<String, String>>);

impl Deliveries {
    fn errors(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.0.lock()
    }

    fn last_error(&self, name: &str, target: &Target) -> Option<String> {
        let first = target.delivery.error.as_ref()?;
        Some(self.errors().get(name).unwrap_or(first).clone())
    }
}

/// All targets without their secrets, with the number of events that wait and the last error.
pub fn targets(controller: &Controller) -> Vec<v1::Notification> {
    let state = controller.state();
    let view = |(name, target): (&String, &Target)| v1::Notification {
        pending: target.waiting(&state).count() as u64,
        last_sent_ms: target.delivery.sent_at,
        last_error: controller.part::<Deliveries>().last_error(name, target).unwrap_or_default(),
        ..convert::shown(&state, name, &target.settings)
    };
    state.notifications.targets.iter().map(view).collect()
}

/// The targets whose last attempt failed: the name, the number of events that wait, and the error.
pub fn failing(controller: &Controller) -> Vec<(String, u64, String)> {
    let failing = targets(controller).into_iter().filter(|it| !it.last_error.is_empty());
    failing.map(|it| (it.name, it.pending, it.last_error)).collect()
}

/// Converts an error into the reply to an administrator. It is never UNAVAILABLE, which would mean that the cluster
/// itself is unavailable.
pub fn outbound_status(error: OutboundError) -> Error {
    match error {
        OutboundError::Invalid(text) => Error::invalid(text),
        OutboundError::Refused(text) => Error::not_found(text),
        OutboundError::Failed(text) => Error::refused(format!(
            "{text}; check the settings, and that the controllers can reach the server"
        )),
    }
}
