//! Commits changes, waits for them, and turns refusals into errors.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::{Cause, Log};
use bellwether_core::Vm;
use bellwether_core::command::Change;
use bellwether_core::vm::profile::ProfileChange;
use bellwether_core::{Outcome, Rejection, RejectionKind, State, version};
use bellwether_raft::{ConfirmedLeadership, ProposeError};

use super::controller::Controller;
use crate::base::error::{Error, not_started};

/// Confirms with a quorum that this controller is still the leader. A partitioned leader does not know what the others
/// have decided since, so its clients must try another controller.
pub async fn confirm(controller: &Controller) -> Result<ConfirmedLeadership, Error> {
    let confirmed = controller.raft.confirm_leadership().await;
    confirmed.map_err(|error| not_started(error.to_string()))
}

/// Refuses a request that needs users or the audit log while the cluster version is too low for them.
pub fn require_access(controller: &Controller) -> Result<(), Error> {
    version::require(&controller.state(), &controller.support(None), version::ACCESS)
        .map_err(refusal)
}

/// Fails at cluster version 1, which has no catalog of volumes and networks. Call it before doing any work that the
/// catalog would have to record.
pub fn require_catalog(controller: &Controller) -> Result<(), Error> {
    let support = controller.support(None);
    version::require(&controller.state(), &support, version::CATALOG).map_err(refusal)
}

/// Fails with UNIMPLEMENTED below cluster version 3, as a leader of release 0.2 would. That error makes `bell` fall
/// back to the older calls.
pub fn require_tasks(controller: &Controller) -> Result<(), Error> {
    let support = controller.support(None);
    let required = version::require(&controller.state(), &support, version::TASKS);
    required.map_err(|rejection| Error::unsupported(rejection.text))
}

pub async fn change_profile(
    controller: &Controller,
    vm: &Vm,
    change: ProfileChange,
) -> Result<(), Error> {
    commit(controller, Change::Profile { vm: vm.id, change }).await.map(drop)
}

/// Commits a change, and converts a rejection or a failed proposal into an error.
pub async fn commit(controller: &Controller, change: Change) -> Result<Outcome, Error> {
    match controller.propose(change).await {
        Ok(Outcome::Rejected(rejection)) => Err(rejected(&rejection)),
        Ok(outcome) => Ok(outcome),
        Err(error) => Err(not_proposed(controller, &error)),
    }
}

/// Converts a rejection into an error. Unlike [`rejected`], it takes the rejection by value, which suits `map_err`.
pub fn refusal(rejection: Rejection) -> Error {
    rejected(&rejection)
}

pub fn rejected(rejection: &Rejection) -> Error {
    let text = rejection.text.clone();
    let error = match rejection.kind {
        RejectionKind::NotFound => Error::not_found(text),
        RejectionKind::AlreadyExists => Error::already_exists(text),
        RejectionKind::Conflict => Error::refused(text),
        RejectionKind::Invalid => Error::invalid(text),
        RejectionKind::Denied => Error::denied(text),
    };
    match rejection.field {
        Some(field) => error.with_field(field),
        None => error,
    }
}

pub fn not_proposed(controller: &Controller, error: &ProposeError) -> Error {
    match error {
        ProposeError::NotLeader { .. } => not_started("the leader has just changed"),
        ProposeError::OutcomeUnknown { .. } | ProposeError::Fatal(_) => {
            Error::unknown(format!("{error}; check the current state before retrying"))
        }
        ProposeError::TooLarge { .. } => Error::invalid(error.to_string()),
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
) -> Result<T, Error> {
    let mut states = controller.raft.watch_state();
    loop {
        if let Some(found) = test(&controller.state()) {
            return Ok(found);
        }
        states.changed().await.map_err(|_| stopping())?;
    }
}

/// Waits until `test` holds for the replicated state.
pub async fn until_true(
    controller: &Controller,
    mut test: impl FnMut(&State) -> bool,
) -> Result<(), Error> {
    until(controller, |state| if test(state) { Some(()) } else { None }).await
}

fn stopping() -> Error {
    Error::aborted("this controller is stopping")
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
    type Error = Error;

    fn error(cause: Cause, text: String) -> Error {
        match cause {
            Cause::Aborted => Error::aborted(text),
            Cause::Refused => Error::refused(text),
            Cause::NotStarted => not_started(text),
            Cause::Invalid => Error::invalid(text),
            Cause::TimedOut => Error::timed_out(text),
        }
    }

    fn rejected(rejection: Rejection) -> Error {
        refusal(rejection)
    }

    fn text(error: &Error) -> &str {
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

    fn changed(&self) -> impl Future<Output = Result<(), Error>> + use<> {
        let mut states = self.0.raft.watch_state();
        states.mark_unchanged();
        async move { states.changed().await.map_err(|_| stopping()) }
    }

    async fn propose(&self, change: Change) -> Result<Outcome, Error> {
        self.0.propose(change).await.map_err(|error| not_proposed(&self.0, &error))
    }

    async fn failpoint(&self, name: &'static str) {
        bellwether_failpoint::hold(name).await;
    }
}
