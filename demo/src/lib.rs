//! Clusters of real processes on one machine, for the demo, the benchmark and the integration tests.
//!
//! ```text
//! Cluster ── Node 1..n ── bellwether-controller, bellwether-agent ── bellwether-vmm …
//!    │                        (own data directories, boot id, loopback address, logs)
//!    ├─ Admin, Bell           administration through gRPC and through the CLI
//!    ├─ Failpoints            hold or kill any process at a named step
//!    └─ Watch (one per VM)    every incarnation's console and status: what the guest saw, and
//!                             whether it ever ran twice
//! ```
//!
//! [`sites`] pairs two such clusters over a [`wan::Wan`].
//!
//! The harness kills only what it started: it finds processes by the cluster's temporary directory in their command
//! line or environment. A second process, the reaper, does the same if the harness dies, so that nothing is left
//! after a panic or a `kill -9`.
#![forbid(unsafe_code)]
// This output is meant for the terminal and for test logs.
#![allow(clippy::print_stderr)]

pub mod admin;
pub mod bell;
pub mod binaries;
pub mod boot_image;
pub mod clock;
pub mod cluster;
pub mod failpoints;
pub mod guest;
pub mod journal;
pub mod kvm;
pub mod lines;
pub mod net;
pub mod node;
pub mod options;
pub mod process;
pub mod reaper;
pub mod servers;
pub mod sites;
pub mod storage;
pub mod vmm;
pub mod wait;
pub mod wan;
pub mod watch;
mod web;

pub use cluster::Cluster;
pub use guest::Guest;
pub use options::{Options, StorageKind};
pub use wait::wait_for;
pub use watch::Watch;
