//! The I/O of `bellwether-controller-steps` in a real controller: Raft, tokio's timers and gRPC.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::Leader;
use bellwether_core::command::Change;
use bellwether_core::reconcile::Stray;
use bellwether_core::{Observed, State, Task, Timing};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_raft::ProposeError;
use bellwether_types::TaskId;
use futures::{StreamExt, TryStreamExt, stream};

use super::admission::Admission;
use super::commands::Commands;
use crate::base::agents::address;
use crate::base::agents::{SHORT, storage, within};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::pace;

/// The most commands of a round that are proposed concurrently.
const PROPOSALS_MAX: usize = 64;

/// This controller's leadership during one Raft term. There is no other leader in that term.
#[derive(Clone)]
pub struct Leadership {
    pub controller: Arc<Controller>,
    pub term: u64,
}

impl Leader for Leadership {
    type Agents = Commands;
    type ProposeError = ProposeError;
    type StrayError = Error;

    fn term(&self) -> u64 {
        self.term
    }

    fn timing(&self) -> &Timing {
        &self.controller.timing
    }

    fn now_ms(&self) -> u64 {
        self.controller.clock.now_ms()
    }

    async fn sleep(&self, duration: Duration) {
        tokio::time::sleep(duration).await;
    }

    fn state(&self) -> impl Deref<Target = State> {
        self.controller.state()
    }

    fn observed(&self) -> impl Deref<Target = Observed> {
        self.controller.observed()
    }

    fn note(&self, change: impl FnOnce(&mut Observed)) {
        self.controller.note(change);
    }

    fn next_change(&self) -> impl Future<Output = ()> + use<> {
        let mut states = self.controller.raft.watch_state();
        let mut reports = self.controller.watch_reports();
        states.mark_unchanged();
        let next_look =
            tokio::time::Instant::now() + pace::between_checks(&self.controller.state());
        async move {
            pace::wait_until(next_look).await;
            tokio::select! {
                _ = states.changed() => {}
                _ = reports.changed() => {}
            }
        }
    }

    fn still_leads(&self) -> bool {
        let status = self.controller.raft.status();
        status.is_leader() && status.term == self.term
    }

    async fn confirm(&self) -> bool {
        let confirmed = self.controller.raft.confirm_leadership().await;
        confirmed.inspect_err(|error| tracing::debug!(%error, "no quorum")).is_ok()
    }

    async fn propose(&self, change: Change) -> Result<(), ProposeError> {
        self.controller.propose(change).await.map(drop)
    }

    async fn admit_step(&self) {
        self.controller.part::<Admission>().admit_step().await;
    }

    async fn propose_step(&self, change: Change) -> Result<(), ProposeError> {
        self.controller.part::<Admission>().commit(self.propose(change)).await
    }

    async fn all(
        &self,
        proposals: Vec<impl Future<Output = Result<(), ProposeError>>>,
    ) -> Result<(), ProposeError> {
        stream::iter(proposals).buffered(PROPOSALS_MAX).try_collect().await
    }

    fn agents(&self, task: &Task) -> Commands {
        Commands::new(self, task)
    }

    async fn release_stray(&self, stray: Stray) -> Result<(), Error> {
        release_stray(self, stray).await
    }

    async fn remove_stray_state(&self, stray: Stray) -> Result<(), Error> {
        remove_stray_state(self, stray).await
    }

    fn forget_progress(&self, task: TaskId) {
        self.controller.forget_progress(task);
    }

    /// Triggers the failpoint of a task's command, such as `task.migrate.seal.before`.
    async fn failpoint(&self, task: &Task, order: &str, when: &str) {
        if failpoint::active() {
            failpoint::hold(&format!("task.{}.{order}.{when}", task.kind.as_str())).await;
        }
    }
}

pub async fn release_stray(leadership: &Leadership, stray: Stray) -> Result<(), Error> {
    let Leadership { controller, term } = leadership;
    let (mut agent, order) = address(controller, *term, stray.node, stray.vm, stray.epoch)?;
    agent.release(within(SHORT, v1::ReleaseRequest { order })).await.map(drop).map_err(Error::from)
}

pub async fn remove_stray_state(leadership: &Leadership, stray: Stray) -> Result<(), Error> {
    let Leadership { controller, term } = leadership;
    let (mut agent, order) = address(controller, *term, stray.node, stray.vm, stray.epoch)?;
    let storage = storage(&controller.state());
    let request = v1::RemoveStateRequest { order, storage, purge: false, checkpoints: None };
    agent.remove_state(within(SHORT, request)).await.map(drop).map_err(Error::from)
}
