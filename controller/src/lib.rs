//! The controller's I/O shell: sockets, clocks and tasks around the pure core.
//!
//! ```text
//!   administrators, agents --> forward (to the leader) --> api --> propose --> Raft
//!                                                           |
//!   leader only:  lead::run --> plan, executors, strays, membership --> commands to agents
//! ```
#![forbid(unsafe_code)]

mod api;
mod backup;
pub mod certificates;
mod clock;
mod config;
mod controller;
mod dr;
mod files;
mod forward;
mod inventory;
mod lead;
mod links;
mod serve;
mod storage_probe;

pub use config::{ConfigError, ControllerConfig};
pub use serve::{Removed, run};
