//! The work that this controller is carrying out.

use std::sync::{Arc, Mutex, Weak};

use bellwether_core::State;
use bellwether_core::tasks::cluster_task::{ClusterTask, ClusterTaskKind};
use bellwether_core::tasks::exclusion::{Obstacle, Rule, with_remedy};
use bellwether_core::tasks::work::{Operation, Target, Work};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::TaskId;
use tonic::Status;

use super::Task;
use crate::base::controller::Controller;
use crate::base::lock;

#[derive(Default)]
pub struct Running {
    tasks: Mutex<Vec<Arc<Task>>>,
    reserved: Mutex<Vec<Weak<ClusterTask>>>,
    /// Held from the look at the table of exclusions until the new work has its targets.
    pub(super) admission: Mutex<()>,
}

/// Stands for a request in the table of exclusions. Keep it until the request has committed its change.
#[must_use]
pub struct Reservation {
    _outline: Arc<ClusterTask>,
}

pub(super) fn refused(Obstacle { task, text, .. }: &Obstacle) -> Status {
    Status::failed_precondition(with_remedy(text, *task))
}

impl Running {
    pub fn of(controller: &Controller) -> &Self {
        controller.part()
    }

    pub(super) fn add(&self, task: &Arc<Task>) {
        lock(&self.tasks).push(Arc::clone(task));
    }

    pub(super) fn remove(&self, task: &Task) {
        lock(&self.tasks).retain(|it| !std::ptr::eq(&raw const **it, task));
    }

    pub fn find(&self, is_it: impl Fn(&Work) -> bool) -> Option<Arc<Task>> {
        lock(&self.tasks).iter().find(|task| task.read(&is_it)).cloned()
    }

    /// Whether any work uses this, also work that an earlier leader has left to this one.
    pub fn uses(&self, state: &State, target: &Target) -> bool {
        let uses = |work: &Work| work.targets.contains(target);
        self.find(uses).is_some() || state.running_work().any(uses)
    }

    /// The first task or reservation for which the table of exclusions has this rule.
    pub(super) fn obstacle(controller: &Controller, work: &Work, rule: Rule) -> Option<Obstacle> {
        let running = Self::of(controller);
        let mut local = running.outlines();
        local.extend(
            lock(&running.reserved).iter().filter_map(|it| it.upgrade().as_deref().cloned()),
        );
        controller.state().obstacle((work, rule), &local)
    }

    fn outlines(&self) -> Vec<ClusterTask> {
        lock(&self.tasks).iter().map(|task| task.outline()).collect()
    }

    /// Refuses a request that is no task wherever the table of exclusions refuses `operation`. Otherwise it keeps
    /// such tasks from beginning. Two reservations do not exclude each other, because `apply` orders their commits.
    pub async fn reserve(
        controller: &Controller,
        operation: Operation,
        target: Target,
    ) -> Result<Reservation, Status> {
        let reservation = Self::of(controller).try_reserve(controller, operation, target)?;
        failpoint::hold("request.reserved").await;
        Ok(reservation)
    }

    /// Reserves the name that a VM is to get.
    pub async fn reserve_name(controller: &Controller, name: &str) -> Result<Reservation, Status> {
        Self::reserve(controller, Operation::Create, Target::NewVm(name.into())).await
    }

    fn try_reserve(
        &self,
        controller: &Controller,
        operation: Operation,
        target: Target,
    ) -> Result<Reservation, Status> {
        let work = Work { operation, targets: [target].into(), ..Work::default() };
        let _turn = lock(&self.admission);
        let local = self.outlines();
        if let Some(obstacle) = controller.state().obstacle((&work, Rule::Refused), &local) {
            return Err(refused(&obstacle));
        }
        let subject = "a request that is being committed".into();
        let task = ClusterTask::new(TaskId(0), ClusterTaskKind::Work, subject, String::new(), 0);
        let outline = Arc::new(ClusterTask { work: Some(work), ..task });
        let mut reserved = lock(&self.reserved);
        reserved.retain(|it| it.strong_count() > 0);
        reserved.push(Arc::downgrade(&outline));
        Ok(Reservation { _outline: outline })
    }

    /// Adds what a running task is doing now.
    pub fn describe(&self, task: &mut v1::Task) {
        let tasks = lock(&self.tasks);
        let own = tasks.iter().find(|it| !task.operation.is_empty() && it.id().0 == task.id);
        if let Some(own) = own.filter(|_| task.outcome == "running") {
            task.activity = own.progress.latest().step;
        }
    }
}
