//! Runs the `bell` binary as a process: against a mock server over mutual TLS, at a terminal, and without a server.

#![allow(clippy::unwrap_used)] // A helper that fails fails its test.

mod backup;
mod cluster;
mod disk;
mod dr;
mod init;
mod input;
mod many_vms;
mod provision;
mod support;
mod terminal;
mod vm_import;
