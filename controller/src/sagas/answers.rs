//! Maps an agent's reply to a command onto the outcome of a task step.

use bellwether_core::StepEvent;
use bellwether_core::saga::answer::{self, Failure, Kind};
use bellwether_core::tasks::task::Retry;
use tonic::{Code, Status};

use super::orders::Result;
use crate::base::agents::kind;

pub fn refused(error: String) -> Failure {
    Failure::Refused { error, retry: Retry::OtherNode }
}

/// The kind of an answer, and its text for people.
fn read(status: &Status) -> (Kind, String) {
    let error = status.message();
    match kind(status.code()) {
        Kind::Silent => (Kind::Silent, format!("{:?}: {error}", status.code())),
        kind => (kind, error.to_owned()),
    }
}

pub fn failure(status: Status) -> Failure {
    let (kind, error) = read(&status);
    answer::failure(kind, error)
}

/// The text of a refusal by somebody who does not know the order.
const UNIMPLEMENTED: &str = "the node runs an older release that does not support this command";

/// The same, and tells an order that the other side does not know.
pub fn unless_unknown_rpc(status: Status) -> Failure {
    match status.code() {
        Code::Unimplemented => refused(UNIMPLEMENTED.into()),
        _ => failure(status),
    }
}

/// For an order that a task can do without: none if [`unless_unknown_rpc`] has found it unknown.
pub fn if_implemented<T>(outcome: Result<T>) -> Result<Option<T>> {
    match outcome {
        Err(Failure::Refused { error, .. }) if error == UNIMPLEMENTED => Ok(None),
        outcome => outcome.map(Some),
    }
}

/// After an order that lets the guest run, only ABORTED says that it has not run.
pub fn uncertain(status: Status) -> Result<StepEvent> {
    let (kind, error) = read(&status);
    let meaning = answer::uncertain(kind, error);
    if meaning == Ok(StepEvent::TimedOut) {
        tracing::warn!(%status, "cannot determine whether the guest ran");
    }
    meaning
}
