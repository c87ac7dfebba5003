//! `bell setup`, `bell join`, and the host token that links them.
//!
//! ```text
//!  check everything --> mark unfinished --> become a member --> start services --> wait --> remove the mark
//!        |                     |___________________ failure or Ctrl-C ____________________|
//!   list all problems                                      |
//!                                         undo this run's steps, newest first
//! ```
//!
//! Every step first checks what already exists. So if a run is killed, the next run completes the setup.

mod address;
mod admin;
mod ceph;
mod checks;
mod console;
mod create;
mod host;
mod host_token;
mod join;
mod lun;
mod network;
mod not_ready;
mod process;
mod run;
mod services;
mod set_address;
mod ticket;

use std::path::Path;

pub use create::setup;
pub use host_token::host_token;
pub use join::join;
pub use process::require_program;
pub use set_address::set_address;

use crate::exit::{Exit, Failure};

fn io_failure(what: &str, path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(Exit::Refused, format!("cannot {what} {}: {error}", path.display()))
}

fn conflict(message: impl Into<String>, remedy: impl Into<String>) -> Failure {
    Failure::new(Exit::Conflict, message).remedy(remedy)
}
