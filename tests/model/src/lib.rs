//! An exhaustive model of Bellwether's core protocols: leases and fencing, failover, migration, and the handover by
//! a node that is cut off. `docs/dev/model.md` describes what is modelled, what is omitted, and how to read a
//! counterexample.
#![forbid(unsafe_code)]

mod action;
mod agents;
mod clocks;
mod commits;
mod config;
pub mod configs;
mod explore;
mod faults;
pub mod fencing;
mod ids;
pub mod lun;
mod marks;
mod model;
mod set;
pub mod sites;
pub mod standby;
mod state;
mod tidy;

pub use action::{Action, Commit, Proof, VmmAct};
pub use config::{Arbiter, Config, FaultKind, Flaw};
pub use explore::{Counterexample, Report, explore};
pub use ids::{Boot, Epoch, NodeId, VmId};
pub use marks::{Mark, Marks};
pub use model::{INVARIANTS, MEMORY_KEPT, ONE_WRITER, Protocol, RESUMED_ONCE, UNKNOWN_IS_NOT_DEAD};
pub use state::State;
