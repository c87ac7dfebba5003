//! Long work that the leader carries out itself, and the RPCs for all tasks (ADR 0055).
//!
//! ```text
//!   request --> run_task --> Job::run --> Task::begin --> steps --> result
//!                                         ^
//!   next leader --> supervisor -----------/   with the stored request; `Task::recall` says what is done
//! ```
//!
//! A job is one function that checks its request, begins its task, and does the work. It must be safe to run again from
//! the start. Anything that may happen only once is therefore recorded as a *step*. The commits of a task are in
//! [`bellwether_controller_steps::work`], which the simulator runs too.

mod attend;
pub mod cancel;
pub mod job;
mod loops;
mod progress;
mod running;
pub mod service;
pub mod supervisor;
mod task;

pub use bellwether_controller_steps::work::Begin;
pub use bellwether_proto::ProgressReply as Reply;
pub use job::Job;
pub(crate) use job::job;
pub use loops::Loops;
pub use progress::{Progress, Report};
pub use running::Running;
pub use task::{Step, Task};
