//! Classifies a failed call by whether it may have been executed.
//!
//! ```text
//!  connect --no--> NotConnected, ServerRefused     nothing was sent
//!     |
//!  send ---no--> ClientRefused (TLS)               nothing was read
//!     |
//!  answer --no--> Lost                             unknown
//!     |
//!  a status: marked "not started" -> NotStarted    the peer says that it did nothing
//!            any other            -> Answered      its code says what it did
//! ```

use std::error::Error;
use std::time::Duration;

use bellwether_pki::refusal_by_peer;
use tonic::metadata::MetadataValue;
use tonic::{Code, ConnectError, Status};

use crate::legacy;

/// The metadata key with which a controller guarantees that it has not begun to execute the request.
const OUTCOME: &str = "bellwether-outcome";
const NOT_STARTED: &str = "not-started";

/// How long a controller waits for an election to end before it answers that there is no leader. A client's timeout
/// must be longer, or it never receives that reason.
pub const LEADER_WAIT_MAX: Duration = Duration::from_millis(2_500);

/// The status that a controller returns if it cannot serve a request now and has not begun to execute it. The client
/// may then safely ask another controller.
///
/// A bare UNAVAILABLE does not guarantee that. A controller that forwarded a request and lost the reply gets that code
/// too, and a retry could then execute the request twice.
pub fn not_started(reason: impl Into<String>) -> Status {
    let mut status = Status::unavailable(reason);
    status.metadata_mut().insert(OUTCOME, MetadataValue::from_static(NOT_STARTED));
    status
}

/// How far a failed call got.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallFailure {
    /// There was no connection, so nothing was sent.
    NotConnected(String),
    /// We refused the server's certificate, so nothing was sent.
    ServerRefused(String),
    /// The server refused our certificate, so it read nothing.
    ClientRefused(String),
    /// The peer itself sent the status, so the status code tells what the peer did.
    NotStarted(String),
    /// The peer itself sent the status, so the status code tells what the peer did with the request.
    Answered,
    /// The connection broke after the request was sent: the outcome is unknown.
    Lost(String),
}

impl CallFailure {
    /// Classifies the status of a call over [`bellwether_pki::connect_channel`].
    pub fn of(status: &Status) -> Self {
        // Only a status that was created locally has a source error. One from the peer has none.
        let Some(cause) = status.source() else { return Self::of_answer(status) };
        let unconnected = chain(cause).any(|error| error.is::<ConnectError>());
        let innermost = || {
            chain(cause)
                .last()
                .map(|it| legacy::without_tls_terms(it.to_string()))
                .unwrap_or_default()
        };
        match (unconnected, refusal_by_peer(cause)) {
            (true, Some(reason)) => Self::ServerRefused(reason),
            (true, None) => Self::NotConnected(innermost()),
            (false, Some(reason)) => Self::ClientRefused(reason),
            (false, None) => Self::Lost(innermost()),
        }
    }

    fn of_answer(status: &Status) -> Self {
        let marked = status.metadata().get(OUTCOME).is_some_and(|word| word == NOT_STARTED);
        if marked && status.code() == Code::Unavailable {
            Self::NotStarted(status.message().to_owned())
        } else {
            Self::Answered
        }
    }
}

/// Why a call has failed, without HTTP/2 jargon. This is only for display; decide by [`CallFailure`] and the code.
pub fn reason_of(status: &Status) -> String {
    match CallFailure::of(status) {
        CallFailure::NotConnected(reason)
        | CallFailure::ServerRefused(reason)
        | CallFailure::ClientRefused(reason)
        | CallFailure::NotStarted(reason) => reason,
        CallFailure::Lost(_) => legacy::LOST.into(),
        CallFailure::Answered => legacy::without_transport_terms(status),
    }
}

fn chain<'a>(first: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(first), |error| (**error).source())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_tls_close_notify_is_reported_as_a_closed_connection() {
        let error =
            std::io::Error::other("peer closed connection without sending TLS close_notify");
        let lost = CallFailure::Lost("the connection was closed unexpectedly".into());
        assert_eq!(CallFailure::of(&Status::from_error(error.into())), lost);
    }

    #[test]
    fn only_a_marked_status_counts_as_not_started() {
        let marked = not_started("no leader");
        assert_eq!(CallFailure::of(&marked), CallFailure::NotStarted("no leader".into()));
        assert_eq!(CallFailure::of(&Status::unavailable("no leader")), CallFailure::Answered);
    }
}
