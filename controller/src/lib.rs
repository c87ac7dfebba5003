//! The controller's I/O shell: sockets, clocks and tasks around the pure core.
//!
//! ```text
//!   administrators, agents --> forward (to the leader) --> guard --> api --> propose --> Raft
//!   browsers, scripts --> web --^                                  |
//!   leader only:  lead::run --> plan, executors, strays, membership --> commands to agents
//! ```
#![forbid(unsafe_code)]

mod addresses;
mod api;
mod audit;
mod backup;
pub mod certificates;
mod clock;
mod config;
mod controller;
mod directory;
mod dr;
mod files;
mod forward;
mod guard;
mod identity;
mod inventory;
mod lead;
mod links;
mod monitor;
mod notify;
mod recovery;
mod scope;
mod serve;
mod storage_probe;
mod web;

pub use config::{ConfigError, ControllerConfig};
pub use recovery::cli::{Recover, Restore};
pub use serve::{Removed, run};
