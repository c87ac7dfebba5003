//! What a leader does, step by step. The controller and the simulator both run this code, and the simulator tests it.
//!
//! `bellwether-core` decides what comes next. This crate sequences the calls, waits and commits that carry it out.
//! It does no I/O and needs no particular async runtime: each side implements [`Leader`] and [`Agents`] for the tasks
//! of VMs, and [`Log`] for long work and, with [`dr::Site`], for disaster recovery.
#![forbid(unsafe_code)]
#![allow(
    async_fn_in_trait,
    reason = "the futures are Send in the controller, and not in the simulator"
)]

mod commands;
pub mod dr;
mod executor;
mod io;
mod log;
mod maintain;
mod progress;
mod rounds;
mod strays;
mod watch;
pub mod work;

pub use executor::Executor;
pub use io::{Agents, Leader, Locks, Result, Sealed};
pub use log::{Cause, Log, commit, until};
pub use maintain::{CommandState, HostCommand, Hosts, maintain};
pub use progress::Progress;
pub use rounds::{Rounds, TICK};
pub use strays::release_stray;
