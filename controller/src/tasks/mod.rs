//! Long work that the leader carries out itself, and the RPCs for all tasks (ADR 0055).
//!
//! ```text
//!   request --> AdminApi::run_task --> Job::run --> Task::begin --> steps --> result
//!                                         ^
//!   next leader --> supervisor -----------/   with the stored request; `Task::recall` says what is done
//! ```
//!
//! A job is one function that checks its request, begins its task, and works. It must be safe to run again from the
//! start: what may happen only once is a step.

mod cancel;
mod job;
mod progress;
mod running;
pub mod service;
pub mod supervisor;
mod task;

pub use job::Job;
pub(crate) use job::job;
pub use progress::{Progress, Reply, Report};
pub use running::Running;
pub use task::{Begin, Step, Task};
