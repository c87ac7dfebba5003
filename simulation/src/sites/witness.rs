//! The witness site. It is modelled as a single copy of the replicated state, without a Raft log. Changes of its leader
//! are simulated.

use std::cell::{Cell, RefCell};
use std::future::pending;
use std::ops::Deref;
use std::time::Duration;

use bellwether_controller_steps::dr::{Answer, Claim, Timers, answer_claim};
use bellwether_controller_steps::{Cause, Log};
use bellwether_core::command::Change;
use bellwether_core::{Command, Outcome, Rejection, State};
use bellwether_types::ClusterId;

use super::lead::{Lead, Result};
use crate::wire::Status;

#[derive(Default)]
pub struct Witness {
    pub state: RefCell<State>,
    pub elections: Cell<u64>,
    timers: Timers,
    now_ms: Cell<u64>,
}

impl Witness {
    pub async fn answer(&self, caller: ClusterId, claim: Claim, now_ms: u64) -> Result<Answer> {
        self.now_ms.set(now_ms);
        answer_claim(self, &self.timers, self.elections.get() + 1, caller, claim).await
    }
}

/// The witness commits at once, and never waits.
impl Log for Witness {
    type Error = Status;

    fn error(cause: Cause, text: String) -> Status {
        Lead::error(cause, text)
    }

    fn rejected(rejection: Rejection) -> Status {
        Lead::rejected(rejection)
    }

    fn text(error: &Status) -> &str {
        Lead::text(error)
    }

    fn now_ms(&self) -> u64 {
        self.now_ms.get()
    }

    async fn sleep(&self, _: Duration) {}

    fn state(&self) -> impl Deref<Target = State> {
        self.state.borrow()
    }

    fn changed(&self) -> impl Future<Output = Result<()>> + use<> {
        pending()
    }

    async fn propose(&self, change: Change) -> Result<Outcome> {
        Ok(self.state.borrow_mut().apply(Command { at: self.now_ms(), change }))
    }
}
