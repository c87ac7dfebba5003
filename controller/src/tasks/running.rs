//! The work that this controller is carrying out.

use std::sync::{Arc, Mutex};

use bellwether_core::State;
use bellwether_core::tasks::exclusion::{Obstacle, Rule};
use bellwether_core::tasks::work::{Operation, Target, Work};
use bellwether_proto::v1;
use tonic::Status;

use super::Task;
use super::task::refused;
use crate::base::controller::Controller;
use crate::base::lock;

#[derive(Default)]
pub struct Running {
    tasks: Mutex<Vec<Arc<Task>>>,
    /// Held from the look at the table of exclusions until the new work has its targets.
    pub(super) admission: Mutex<()>,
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

    pub fn obstacle(&self, state: &State, work: &Work, rule: Rule) -> Option<Obstacle> {
        let local = Vec::from_iter(lock(&self.tasks).iter().map(|task| task.outline()));
        state.obstacle((work, rule), &local)
    }

    /// Refuses a request that is no task wherever the table of exclusions refuses `operation`.
    pub fn check_free(
        controller: &Controller,
        operation: Operation,
        target: Target,
    ) -> Result<(), Status> {
        let work = Work { operation, targets: [target].into(), ..Work::default() };
        let obstacle = Self::of(controller).obstacle(&controller.state(), &work, Rule::Refused);
        obstacle.map_or(Ok(()), |it| Err(refused(&it)))
    }

    /// Refuses the name of a VM that a task is to create.
    pub fn check_name_free(controller: &Controller, name: &str) -> Result<(), Status> {
        Self::check_free(controller, Operation::Create, Target::NewVm(name.into()))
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
