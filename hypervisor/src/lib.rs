//! The virtual machine monitor: one process, one VM.
//!
//! ```text
//!   api (tonic, unix socket)          lease thread (timer)
//!            | commands                   | hold / release
//!            v                            v
//!   driver: owns the lifecycle ------>  gate  <----- permit: epoch and deadline
//!            |                          ^   ^
//!            v                   enter  |   |  try_enter, may_submit
//!   machine: kvm, memory, devices -- vCPUs  disk workers
//! ```
//!
//! The VMM has no knowledge of the cluster, but enforces locally what the cluster relies on: the claim with its
//! epoch and the disk locks, held for the VMM's lifetime, and the lease deadline.
#![deny(unsafe_code)]

pub mod api;
pub mod barrier;
pub mod boot;
pub mod checkpoint;
pub mod claim_watch;
pub mod cli;
pub mod clock;
pub mod console_log;
pub mod devices;
pub mod direct;
pub mod driver;
pub mod exit;
pub mod gate;
pub mod guest_agent;
#[allow(unsafe_code)]
pub mod kvm;
pub mod layout;
pub mod lease;
pub mod locks;
pub mod machine;
pub mod nonce;
pub mod nvram;
pub mod pc;
pub mod periodic;
pub mod point;
pub mod precopy;
pub mod selftest;
pub mod silence;
pub mod snapshot;
pub mod standby;
pub mod status_cache;
pub mod throttle;
pub mod units;
pub mod vcpus;

pub use bellwether_lifecycle as lifecycle;
pub use bellwether_memory::GuestMemory;
