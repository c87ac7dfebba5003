//! A switchover and a failover as tasks. They run the same steps as the real controller, but omit its checks and
//! reports.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::Log;
use bellwether_controller_steps::dr::{self as steps, Choice, Failover, Switch};
use bellwether_controller_steps::work::{Begin, Running};
use bellwether_core::command::Change;
use bellwether_core::dr::Replication;
use bellwether_core::tasks::work::{Operation, Target, WorkStep};

use super::ID;
use super::lead::{Lead, Result, refused};
use crate::work::{Task, step};

/// The request text that marks a switchover as cold.
pub const COLD: &str = "cold";
const GENERATION_STEP: &str = "generation";
const TAKEN_STEP: &str = "take the ownership";
const BLOCKED_WAIT_MS_MAX: u64 = 15_000;

impl Lead {
    pub async fn run_job(&self, running: &Running<Task>, task: &Task, message: &str) -> Result<()> {
        let (own, operation) = (self.own()?, task.read(|work| work.operation));
        let vms = own.vms.keys().copied().map(Target::Vm);
        let targets = vms.chain([Target::Replication(own.id.clone())]).collect();
        let (subject, request) = (operation.as_str().into(), message.into());
        running.begin(task, Begin { subject, targets, request, ..Begin::default() }).await?;
        if operation == Operation::SiteFailover {
            return self.force_failover(task).await;
        }
        let first = task.value(GENERATION_STEP).and_then(|it| it.try_into().ok());
        let generation = first.map_or(own.generation, u64::from_le_bytes);
        if first.is_none() {
            let value = generation.to_le_bytes().into();
            task.take(WorkStep { value, ..step(GENERATION_STEP, false) }, None).await?;
        }
        if task.is_resumed && steps::await_last_attempt(self, ID, generation).await?.is_some() {
            return Ok(());
        }
        task.check_recent()?;
        let own = task.unless_cancelled(self.await_turn(running, task, message == COLD)).await?;
        let switch =
            Switch::new(own.attempt + 1, message == COLD, &task.by, own.vms.keys().copied());
        steps::switch_over(self, task, &own, &Arc::new(switch), pending()).await.map(drop)
    }

    async fn await_turn(
        &self,
        running: &Running<Task>,
        task: &Task,
        is_cold: bool,
    ) -> Result<Replication> {
        let deadline = self.now_ms() + BLOCKED_WAIT_MS_MAX;
        loop {
            let own = self.own()?;
            steps::refusal(&self.state(), &own, is_cold).map(refused).map_or(Ok(()), Err)?;
            match running.awaited(task).map(|it| it.text).or_else(|| steps::blocker(&own)) {
                None => return Ok(own),
                Some(why) if self.now_ms() >= deadline => return Err(refused(why)),
                Some(_) => self.sleep(Duration::from_millis(100)).await,
            }
        }
    }

    /// A failover to the newest point.
    pub async fn plan_failover(&self, by: &str) -> Result<Failover> {
        let read_point = async {
            let point = self.site().files.get().point;
            point.map(|_| <_>::default()).ok_or_else(|| refused("there is no point"))
        };
        let choice = Choice { has_point: false, start: true, by };
        steps::plan_failover(self, &self.own()?.without_joining(), choice, read_point).await
    }

    async fn force_failover(&self, task: &Task) -> Result<()> {
        if task.value(TAKEN_STEP).is_some() {
            return Ok(());
        }
        task.check_recent()?;
        let Failover { change, awaited, .. } = self.plan_failover(&task.by).await?;
        let Some(change) = change else { return Ok(()) };
        self.part.pair.forced.borrow_mut().extend(awaited);
        task.take(step(TAKEN_STEP, true), Some(Change::Dr(change))).await.map(drop)
    }
}
