//! The work that this controller is carrying out.

use std::ops::Deref;
use std::sync::Arc;

use bellwether_controller_steps::work::{self, Reservation};
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::TaskId;

use super::Task;
use crate::base::commit::Leading;
use crate::base::controller::Controller;
use crate::base::error::Error;

#[derive(Default)]
pub struct Running(work::Running<Task>);

impl Deref for Running {
    type Target = work::Running<Task>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Running {
    pub fn of(controller: &Controller) -> &Self {
        controller.part()
    }

    /// Keeps tasks that conflict with a request from beginning while the result is held; see
    /// [`work::Running::reserve`].
    pub async fn reserve(
        controller: &Arc<Controller>,
        operation: Operation,
        target: Target,
    ) -> Result<Reservation, Error> {
        let reservation =
            Self::of(controller).0.reserve(&Leading::of(controller), operation, target)?;
        failpoint::hold("request.reserved").await;
        Ok(reservation)
    }

    /// Reserves the name that a VM is to get.
    pub async fn reserve_name(
        controller: &Arc<Controller>,
        name: &str,
    ) -> Result<Reservation, Error> {
        Self::reserve(controller, Operation::Create, Target::NewVm(name.into())).await
    }

    /// Adds a running task's current progress to its description.
    pub fn describe(&self, task: &mut v1::Task) {
        let is_running = !task.operation.is_empty() && task.outcome == "running";
        if is_running && let Some(own) = self.with_id(TaskId(task.id)) {
            task.activity = own.progress.latest().step;
        }
    }
}
