//! Commits changes, waits for them, and turns refusals into the statuses of the API.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::{Cause, Log};
use bellwether_core::command::Change;
use bellwether_core::{Outcome, Rejection, RejectionKind, State, version};
use bellwether_member::not_started;
use bellwether_raft::{ConfirmedLeadership, ProposeError};
use tonic::Status;

use super::controller::Controller;

/// Confirms with a quorum that this controller is still the leader. A partitioned leader does not know what the others
/// have decided since, so its clients must try another controller.
pub async fn confirm(controller: &Controller) -> Result<ConfirmedLeadership, Status> {
    let confirmed = controller.raft.confirm_leadership().await;
    confirmed.map_err(|error| not_started(error.to_string()))
}

/// Refuses a request that needs users or the audit log while the cluster version is too low for them.
pub fn require_access(controller: &Controller) -> Result<(), Status> {
    version::require(&controller.state(), &controller.support(None), version::ACCESS)
        .map_err(refusal)
}

/// Commits a change, and converts a rejection or a failed proposal into a status.
pub async fn commit(controller: &Controller, change: Change) -> Result<Outcome, Status> {
    match controller.propose(change).await {
        Ok(Outcome::Rejected(rejection)) => Err(rejected(&rejection)),
        Ok(outcome) => Ok(outcome),
        Err(error) => Err(not_proposed(controller, &error)),
    }
}

/// Converts a rejection into a status. Unlike [`rejected`], it takes the rejection by value, which suits `map_err`.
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

/// Waits until `test` returns `Some` for the replicated state.
pub async fn until<T>(
    controller: &Controller,
    mut test: impl FnMut(&State) -> Option<T>,
) -> Result<T, Status> {
    let mut states = controller.raft.watch_state();
    loop {
        if let Some(found) = test(&controller.state()) {
            return Ok(found);
        }
        states.changed().await.map_err(|_| stopping())?;
    }
}

fn stopping() -> Status {
    Status::aborted("this controller is stopping")
}

/// Adapts the controller to the interface used by the steps of disaster recovery and long-running tasks.
#[derive(Clone)]
pub struct Leading(pub Arc<Controller>);

impl Leading {
    pub fn of(controller: &Arc<Controller>) -> Self {
        Self(Arc::clone(controller))
    }
}

impl Log for Leading {
    type Error = Status;

    fn error(cause: Cause, text: String) -> Status {
        match cause {
            Cause::Aborted => Status::aborted(text),
            Cause::Refused => Status::failed_precondition(text),
            Cause::NotStarted => not_started(text),
            Cause::Invalid => Status::invalid_argument(text),
            Cause::TimedOut => Status::deadline_exceeded(text),
        }
    }

    fn rejected(rejection: Rejection) -> Status {
        refusal(rejection)
    }

    fn text(error: &Status) -> &str {
        error.message()
    }

    fn now_ms(&self) -> u64 {
        self.0.clock.now_ms()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn state(&self) -> impl Deref<Target = State> {
        self.0.state()
    }

    fn changed(&self) -> impl Future<Output = Result<(), Status>> + use<> {
        let mut states = self.0.raft.watch_state();
        states.mark_unchanged();
        async move { states.changed().await.map_err(|_| stopping()) }
    }

    async fn propose(&self, change: Change) -> Result<Outcome, Status> {
        self.0.propose(change).await.map_err(|error| not_proposed(&self.0, &error))
    }

    async fn failpoint(&self, name: &'static str) {
        bellwether_failpoint::hold(name).await;
    }
}
