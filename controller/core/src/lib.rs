//! The pure core of the controller.
//!
//! The replicated [`State`] changes only through [`State::apply`], which is deterministic: the leader stamps the time
//! and ids into every [`Command`]. Pure functions of the state and the agents' reports decide what to do next:
//! [`reconcile::plan`] begins tasks and assigns nodes to those that are waiting, [`saga::next_action`] advances one
//! task by one step, and [`placement::planner::choose`] selects a node and explains why it rejected the others.
//! [`placement::forecast::forecast`] runs all of them on a copy of the state in virtual time. The code around this
//! crate does the I/O and feeds the results back.
//!
//! ```text
//!   agents' reports --> Observed --\
//!                                   +--> plan ----------> Command --> Raft --> apply --> State
//!   State -------------------------+--> next_action --> RPC to an agent ----> StepEvent --^
//! ```
#![forbid(unsafe_code)]

pub mod access;
mod apply;
pub mod backup;
pub mod command;
pub mod config;
pub mod dr;
pub mod fencing;
pub mod incidents;
mod invariants;
pub mod legacy;
pub mod maintenance;
pub mod members;
pub mod network;
pub mod notifications;
pub mod observe;
pub mod placement;
pub mod readiness;
pub mod reconcile;
pub mod recovery;
pub mod saga;
pub mod standby;
pub mod state;
pub mod storage;
pub mod tasks;
mod text;
pub mod version;
pub mod vm;

pub use command::{Command, Outcome, Rejection, RejectionKind};
pub use config::Timing;
pub use invariants::BrokenInvariant;
pub use network::apply::all_nics;
pub use observe::Observed;
pub use placement::rules::ruled;
pub use state::{Desired, Liveness, Member, Node, Place, Runner, State, Vm};
pub use storage::catalog::apply::check_size;
pub use tasks::actor::Actor;
pub use tasks::task::{Attempt, Step, StepEvent, Task, TaskKind};
pub use vm::checkpoint::Checkpoint;
pub use vm::hardware::HardwareChange;

#[cfg(test)]
mod tests;
