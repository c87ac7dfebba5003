//! The replicated log and the clock, as the steps of disaster recovery and of long work use them.

use std::ops::Deref;
use std::pin::pin;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::{Outcome, Rejection, State};
use futures::future::{Either, select};

/// Access to the replicated log and the clock. Unlike [`Leader`](crate::Leader), it returns errors that can be sent to
/// a client.
pub trait Log {
    type Error;

    fn error(cause: Cause, text: String) -> Self::Error;
    fn rejected(rejection: Rejection) -> Self::Error;
    fn text(error: &Self::Error) -> &str;

    fn now_ms(&self) -> u64;
    async fn sleep(&self, duration: Duration);
    /// The replicated state. Do not hold it across an await.
    fn state(&self) -> impl Deref<Target = State>;
    /// Completes when the state has changed since this call. Fails if the controller is stopping.
    fn changed(&self) -> impl Future<Output = Result<(), Self::Error>> + use<Self>;
    /// Proposes a change, and waits for its outcome. After an error, the change may still be committed.
    async fn propose(&self, change: Change) -> Result<Outcome, Self::Error>;
    async fn failpoint(&self, _name: &'static str) {}
}

/// Why a step fails.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    /// The step was interrupted, and may succeed when it is repeated.
    Aborted,
    /// The cluster state does not allow the step.
    Refused,
    /// Nothing was done, and the caller should try the next leader.
    NotStarted,
    Invalid,
    TimedOut,
}

impl Cause {
    pub(crate) fn of<L: Log>(self, text: impl Into<String>) -> L::Error {
        L::error(self, text.into())
    }
}

/// Proposes a change. A rejection is an error.
pub async fn commit<L: Log>(log: &L, change: Change) -> Result<Outcome, L::Error> {
    match log.propose(change).await? {
        Outcome::Rejected(rejection) => Err(L::rejected(rejection)),
        outcome => Ok(outcome),
    }
}

/// Waits until `test` returns `Some` for the replicated state.
pub async fn until<L: Log, T>(
    log: &L,
    mut test: impl FnMut(&State) -> Option<T>,
) -> Result<T, L::Error> {
    loop {
        let changed = log.changed();
        if let Some(found) = test(&log.state()) {
            return Ok(found);
        }
        changed.await?;
    }
}

/// Waits until `test` holds for the replicated state.
pub(crate) async fn until_true<L: Log>(
    log: &L,
    mut test: impl FnMut(&State) -> bool,
) -> Result<(), L::Error> {
    until(log, |state| if test(state) { Some(()) } else { None }).await
}

/// Waits for the first of two futures, and drops the other. If both are ready, the left one wins.
pub(crate) async fn first<A, B>(
    left: impl Future<Output = A>,
    right: impl Future<Output = B>,
) -> Either<A, B> {
    match select(pin!(left), pin!(right)).await {
        Either::Left((value, _)) => Either::Left(value),
        Either::Right((value, _)) => Either::Right(value),
    }
}
