//! Maps an agent's reply to a command onto the outcome of a task step.

use bellwether_core::StepEvent;
use bellwether_core::saga::answer::{self, Failure, Kind};
use bellwether_core::tasks::task::Retry;
use tonic::{Code, Response, Status};

use super::commands::Result;
use crate::base::agents::kind;

pub fn refused(error: String) -> Failure {
    Failure::Refused { error, retry: Retry::OtherNode }
}

/// The kind of an agent's error, and its text for operators.
fn read(status: &Status) -> (Kind, String) {
    let error = status.message();
    match kind(status.code().into()) {
        Kind::Silent => (Kind::Silent, format!("{:?}: {error}", status.code())),
        kind => (kind, error.to_owned()),
    }
}

pub fn failure(status: Status) -> Failure {
    let (kind, error) = read(&status);
    answer::failure(kind, error)
}

/// The failure to report when the agent or the VMM does not implement a command.
pub fn unimplemented() -> Failure {
    refused("the node runs an older release that does not support this command".into())
}

/// Converts an agent's error like [`failure`], but explains UNIMPLEMENTED as a command that the node's older release
/// lacks.
pub fn unless_unknown_rpc(status: Status) -> Failure {
    match status.code() {
        Code::Unimplemented => unimplemented(),
        _ => failure(status),
    }
}

/// Unwraps the reply to an optional command. Returns `None` if the agent or the VMM does not implement the command.
pub fn if_implemented<T>(reply: std::result::Result<Response<T>, Status>) -> Result<Option<T>> {
    match reply {
        Ok(reply) => Ok(Some(reply.into_inner())),
        Err(status) if status.code() == Code::Unimplemented => Ok(None),
        Err(status) => Err(failure(status)),
    }
}

/// Interprets the error of a command that starts the guest. Only ABORTED proves that the guest has not run.
pub fn uncertain(status: Status) -> Result<StepEvent> {
    let (kind, error) = read(&status);
    let meaning = answer::uncertain(kind, error);
    if meaning == Ok(StepEvent::TimedOut) {
        tracing::warn!(%status, "cannot determine whether the guest ran");
    }
    meaning
}
