//! Commits changes, waits for them, and turns refusals into the statuses of the API.

use bellwether_core::command::Change;
use bellwether_core::{Outcome, Rejection, RejectionKind, version};
use bellwether_member::not_started;
use bellwether_raft::{ConfirmedLeadership, ProposeError};
use tonic::Status;

use super::controller::Controller;

/// Asks a quorum whether this controller still leads. One that was cut off knows nothing of what the others have
/// decided since: whoever asks it something is to go on to the next one.
pub async fn confirm(controller: &Controller) -> Result<ConfirmedLeadership, Status> {
    let confirmed = controller.raft.confirm_leadership().await;
    confirmed.map_err(|error| not_started(error.to_string()))
}

/// Refuses a request that needs users or the audit log while the cluster version is too low for them.
pub fn require_access(controller: &Controller) -> Result<(), Status> {
    version::require(&controller.state(), &controller.support(None), version::ACCESS)
        .map_err(refusal)
}

/// Commits a change and turns what cannot be answered into a status.
pub async fn commit(controller: &Controller, change: Change) -> Result<Outcome, Status> {
    match controller.propose(change).await {
        Ok(Outcome::Rejected(rejection)) => Err(rejected(&rejection)),
        Ok(outcome) => Ok(outcome),
        Err(error) => Err(not_proposed(controller, &error)),
    }
}

/// [`rejected`], for `map_err`.
pub fn refusal(rejection: Rejection) -> Status {
    rejected(&rejection)
}

pub fn rejected(rejection: &Rejection) -> Status {
    let text = rejection.text.clone();
    match rejection.kind {
        RejectionKind::NotFound => Status::not_found(text),
        RejectionKind::AlreadyExists => Status::already_exists(text),
        RejectionKind::Conflict => Status::failed_precondition(text),
        RejectionKind::Invalid => Status::invalid_argument(text),
        RejectionKind::Denied => Status::permission_denied(text),
    }
}

pub fn not_proposed(controller: &Controller, error: &ProposeError) -> Status {
    match error {
        ProposeError::NotLeader { .. } => not_started("the leader has just changed"),
        ProposeError::OutcomeUnknown { .. } | ProposeError::Fatal(_) => {
            Status::unknown(format!("{error}; check the current state before retrying"))
        }
        ProposeError::TooLarge { .. } => Status::invalid_argument(error.to_string()),
        ProposeError::NeedsVersion(needed) => {
            match version::require(&controller.state(), &controller.support(None), *needed) {
                Ok(()) => not_started("the cluster version has just been raised"),
                Err(refusal) => rejected(&refusal),
            }
        }
    }
}

/// Waits until `test` finds something in the replicated state.
pub async fn until<T>(
    controller: &Controller,
    mut test: impl FnMut(&bellwether_core::State) -> Option<T>,
) -> Result<T, Status> {
    let mut states = controller.raft.watch_state();
    loop {
        if let Some(found) = test(&controller.state()) {
            return Ok(found);
        }
        states.changed().await.map_err(|_| Status::aborted("this controller is stopping"))?;
    }
}
