//! The broker: how a jailed process asks its jailer for files and privileged steps.
//!
//! A jailed VMM or data mover sees no files and has no capabilities. It inherits one socket from its jailer, which
//! checks every request against the [`Grants`] that the agent wrote, and replies with a result or a descriptor.
//!
//! Each [`Service`] has a client half that uses [`call`], and a server half that implements [`Serve`]. The functions in
//! [`fs`] work locally in a process without a jailer, so their callers need not know where they run.
//!
//! A jailer and its child may be of different releases, and messages are encoded by position. In the requests and
//! replies of every service, add variants only at the end, change none, and raise the version in `client.rs`.
#![deny(unsafe_code)]

mod client;
pub mod firmware;
pub mod fs;
mod grants;
pub mod host;
mod server;
mod stable_pages;
mod sys;
pub mod tcp;
mod vmm_files;
pub mod wire;

pub use client::{
    Confinement, call, connect_from_env, host_pid, is_jailed, is_runner, jailer_serves,
};
pub use grants::{DiskGrant, FileGrant, Grants, NicGrant, Reach, RunnerGrant};
pub use server::{Serve, Server, refused};
pub use sys::{inherited_socket, pass_socket, with_fsuid};
pub use vmm_files::vmm_files;

/// The part of the jailer that a request is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Service {
    Files,
    Locks,
    Taps,
    Keys,
    Lease,
    Host,
    Tpm,
}
