//! The controller's I/O shell: sockets, clocks and tasks around the pure core.
//!
//! ```text
//!   administrators, agents --> forward (to the leader) --> guard --> api --> propose --> Raft
//!   browsers, scripts --> web --^                                  |
//!   leader only:  lead::run --> plan, executors, strays, membership --> commands to agents
//! ```
#![forbid(unsafe_code)]

mod api;
mod audit;
mod backup;
mod base;
mod certificates;
mod config;
mod consoles;
mod directory;
mod dr;
mod fencing;
mod forward;
mod guard;
mod identity;
mod incidents;
mod lead;
mod maintenance;
mod members;
mod monitor;
mod network;
mod notify;
pub mod program;
mod recovery;
mod sagas;
mod scope;
mod serve;
mod storage;
mod tasks;
mod transfer;
mod validate;
mod vms;
mod web;

pub use config::{ConfigError, ControllerConfig};
