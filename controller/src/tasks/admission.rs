//! Begins a task, unless the table of exclusions refuses it.

use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::tasks::cluster_task::{ClusterTask, ClusterTaskKind};
use bellwether_core::tasks::exclusion::{Obstacle, Rule};
use bellwether_core::tasks::work::{Target, Work, WorkChange};
use bellwether_core::{Outcome, State, version};
use bellwether_failpoint as failpoint;
use bellwether_types::TaskId;
use tokio::time::timeout;
use tonic::Status;

use super::running::refused;
use super::task::Record;
use super::{Running, Task};
use crate::base::commit::{commit, refusal, until};
use crate::base::lock;

/// How long new work waits for work in its way that is already ending.
const ENDING_WAIT_MAX: Duration = Duration::from_secs(10);

/// What a task is about.
#[derive(Default)]
pub struct Begin {
    /// A noun phrase, such as "clone of VM a as b".
    pub subject: String,
    /// The pool whose users may see it; empty for none.
    pub pool: String,
    pub targets: Vec<Target>,
    /// The encoded request for the next leader, with IDs in place of names.
    pub request: Vec<u8>,
}

impl Task {
    /// Makes the work a task, unless other work excludes it. It does nothing for resumed work.
    pub async fn begin(&self, begin: Begin) -> Result<(), Status> {
        self.begin_with_step(begin, String::new()).await
    }

    /// The same, with the step that the first report names.
    pub async fn begin_with_step(
        &self,
        Begin { subject, pool, targets, request }: Begin,
        step: String,
    ) -> Result<(), Status> {
        if self.is_resumed {
            return Ok(());
        }
        let mut work = Work { targets: targets.into_iter().collect(), ..self.read(Work::clone) };
        work.request.iter_mut().for_each(|stored| stored.message.clone_from(&request));
        if let Err(obstacle) = self.admit(&subject, &work) {
            self.await_ending(&obstacle).await;
            self.admit(&subject, &work).map_err(|it| refused(&it))?;
        }
        // From now on no request can take them away.
        self.controller.state().check_targets(&work).map_err(refusal)?;
        work.request.take_if(|_| !self.keeps_running);
        let recorded = match self.controller.state().version {
            version::TASKS.. => Some(work),
            _ => work.operation.is_copy().then(|| work.for_version_2()),
        };
        if let Some(work) = recorded {
            let begin = WorkChange::Begin { subject, by: self.by.clone(), pool, work };
            let Outcome::Task(id) = commit(&self.controller, Change::Work(begin)).await? else {
                return Err(Status::internal("no task was begun"));
            };
            lock(&self.record).id = id;
        }
        let id = self.id();
        self.progress.update(|it| (it.task, it.step) = (Some(id.0), step));
        failpoint::hold("task.begun").await;
        Ok(())
    }

    /// Whether other work excludes it now.
    pub fn would_be_refused(&self, begin: &Begin) -> bool {
        let work =
            Work { targets: begin.targets.iter().cloned().collect(), ..self.read(Work::clone) };
        Running::obstacle(&self.controller, &work, Rule::Refused).is_some()
    }

    fn admit(&self, subject: &str, work: &Work) -> Result<(), Obstacle> {
        let _turn = lock(&Running::of(&self.controller).admission);
        if let Some(obstacle) = Running::obstacle(&self.controller, work, Rule::Refused) {
            return Err(obstacle);
        }
        *lock(&self.record) = Record { id: TaskId(0), subject: subject.into(), work: work.clone() };
        Ok(())
    }

    /// Lets a command be repeated at once after it was interrupted.
    async fn await_ending(&self, Obstacle { task, key, .. }: &Obstacle) {
        let is_over =
            |state: &State| state.any_task(*task).is_none_or(|it| it.has_ended()).then_some(());
        let ended = async {
            match Running::of(&self.controller).find(|work| work.key == *key) {
                Some(other) if other.canceller(&self.controller.state()).is_some() => {
                    drop(other.ended().await)
                }
                Some(_) => {}
                None => drop(until(&self.controller, is_over).await),
            }
        };
        let _refused_then = timeout(ENDING_WAIT_MAX, ended).await;
    }

    /// What the table of exclusions has this work wait for now.
    pub fn awaited(&self) -> Option<Obstacle> {
        let work = self.outline().work?;
        Running::obstacle(&self.controller, &work, Rule::Waits)
    }

    /// What the table of exclusions needs of it.
    pub(super) fn outline(&self) -> ClusterTask {
        let Record { id, subject, work } = &*lock(&self.record);
        let Work { operation, is_committed, .. } = *work;
        let (key, targets) = (work.key.clone(), work.targets.clone());
        let work = Some(Work { key, operation, targets, is_committed, ..Work::default() });
        ClusterTask {
            work,
            ..ClusterTask::new(*id, ClusterTaskKind::Work, subject.clone(), String::new(), 0)
        }
    }
}
