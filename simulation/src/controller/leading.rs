//! Adapts a `Leadership` to the interface that disaster recovery and long-running work need.

use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

use bellwether_controller_steps::{self as steps, Cause, Log};
use bellwether_core::command::Change;
use bellwether_core::{Outcome, Rejection, State};

use super::Leadership;
use crate::kernel::nanos;
use crate::sync::first;
use crate::wire::{Code, Status};
use crate::world::Shared;

/// One period of leadership together with `part`, the state that one feature keeps in the leader's memory.
pub struct Leading<T> {
    pub leadership: Leadership,
    pub part: T,
}

impl<T: 'static> Leading<T> {
    pub fn new(leadership: &Leadership, part: T) -> Self {
        Self { leadership: leadership.clone(), part }
    }

    pub fn world(&self) -> &Shared {
        &self.leadership.this.world
    }

    pub fn still_leads(&self) -> bool {
        steps::Leader::still_leads(&self.leadership)
    }

    pub async fn confirm(&self) -> bool {
        steps::Leader::confirm(&self.leadership).await
    }

    /// Runs `work` while this leadership lasts.
    pub fn spawn<R>(self: &Rc<Self>, work: impl AsyncFnOnce(Rc<Self>) -> R + 'static) {
        let lead = Rc::clone(self);
        self.world().kernel.spawn(self.leadership.this.process, async move {
            let changes = &lead.leadership.this.raft.changed;
            let deposed = changes.until(|| (!lead.still_leads()).then_some(()));
            lead.world().wakers.run(first(deposed, work(Rc::clone(&lead)))).await;
        });
    }
}

impl<T> Log for Leading<T> {
    type Error = Status;

    fn error(cause: Cause, text: String) -> Status {
        let code = match cause {
            Cause::Aborted => Code::Aborted,
            Cause::Refused | Cause::Invalid => Code::FailedPrecondition,
            Cause::NotStarted => Code::Unavailable,
            Cause::TimedOut => Code::DeadlineExceeded,
        };
        Status::new(code, text)
    }

    fn rejected(rejection: Rejection) -> Status {
        Status::new(Code::FailedPrecondition, rejection.text)
    }

    fn text(error: &Status) -> &str {
        &error.message
    }

    fn now_ms(&self) -> u64 {
        self.leadership.this.now_ms()
    }

    async fn sleep(&self, duration: Duration) {
        self.leadership.this.sleep(nanos(duration)).await;
    }

    fn state(&self) -> impl Deref<Target = State> {
        self.leadership.this.state()
    }

    fn changed(&self) -> impl Future<Output = Result<(), Status>> + use<T> {
        let raft = self.leadership.this.raft.clone();
        let seen = raft.applied();
        async move {
            raft.changed.until(|| (raft.applied() != seen).then_some(())).await;
            Ok(())
        }
    }

    async fn propose(&self, change: Change) -> Result<Outcome, Status> {
        self.leadership.this.commit(change).await.map(|(outcome, _)| outcome)
    }
}
