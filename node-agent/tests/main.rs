//! The integration tests, in one program so that they are linked only once.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod common;
mod guest_jobs;
mod host_backups;
mod host_files;
mod host_networks;
mod orders;
mod real_vmm;
mod safety;
mod supervision;
