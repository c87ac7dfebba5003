//! Executes the commands for one VM. The agent and the simulator both run this code, and the simulator tests it.
//!
//! `bellwether-agent-core` decides which commands are admitted. This crate orders the calls to the VMM and the writes
//! around them. That a guest may have run (`may_have_run`) is recorded before the VMM is called, and a raised floor is
//! recorded before the controller gets its reply. The crate does no I/O and needs no particular async runtime: the
//! agent and the simulator each implement [`Host`].
#![forbid(unsafe_code)]
#![allow(async_fn_in_trait, reason = "the futures are Send in the agent, and not in the simulator")]

mod error;
mod execute;
mod host;
mod lifecycle;
mod owner;

pub use error::{Code, Failure, Status, VmmError};
pub use host::{Command, Done, Host, Verb, Witnessed};
pub use owner::Owner;
