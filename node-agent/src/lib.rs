//! The Bellwether node agent. It runs VMM processes on the controllers' commands, reports their state, and holds the
//! node's lease.
//!
//! ```text
//!   controllers ---RPCs---> [service] --> [registry] --> [owner] one task for each VM --> VMM process
//!        ^                                                  |                                ^
//!        |                                                  v                                |
//!        +---- register, renew ---- [renewal] <-- [status_cache]        [session] lease page-+
//! ```
//!
//! - [`service`]: the Agent service (`agent.proto`), for controllers only.
//! - [`registry`], [`owner`]: route commands to each VM and execute them; decisions are in `bellwether-agent-core`.
//! - [`renewal`], [`session`], [`status_cache`]: registration, the lease, the epoch granted to each VM, and
//!   observations.
//! - [`fencing`]: the fencer's watchdog guarantee, and the leader's permission to pet the watchdog.
//! - [`launch`], [`process`], [`guests_group`], [`runtime_dir`], [`vmm`]: processes that outlive the agent.
//! - [`jail`], [`own_files`]: whether VMMs are jailed, their limits, and the files that no VM may have.
//! - [`heartbeat`]: the storage heartbeat, and handover when this node is isolated from the controllers.
//! - [`storage`], [`inspect`], [`owner_fencing`]: the shared storage, and how it fences this node.
//! - [`ceph`]: fencing on CephFS.
//! - `luns`: mounts and serves the SAN LUNs that are storages.
//! - [`host_commands`]: the commands and the reboot of a rolling maintenance.
//! - [`networks`]: the bridges, VXLAN, DHCP and firewall rules of managed networks.
//! - `backups`: starts the data movers, and relays their messages.
//!
//! *Ownership.* A VM's record belongs to its owner task, the lease to the renewal task, and the files in the runtime
//! directory to the running agent (it holds `agent.lock`). *Crashes.* SIGKILL of the agent affects only the agent. The
//! next agent finds each VMM by its directory, checks that the process is the one that was started there, and queries
//! its state.
#![forbid(unsafe_code)]

pub mod agent;
mod backups;
pub mod capacity;
pub mod ceph;
pub mod cli;
pub mod clock;
pub mod config;
mod daemon;
mod diagnostics;
mod failpoints;
pub mod fencing;
pub mod files;
mod guest_memory;
mod guests;
pub mod guests_group;
pub mod heartbeat;
pub mod host_commands;
pub mod inspect;
pub mod jail;
pub mod keys;
pub mod launch;
pub mod leave;
mod lookups;
mod luns;
mod migration;
pub mod networks;
pub mod node;
mod numa;
pub mod own_files;
pub mod owner;
pub mod owner_fencing;
pub mod process;
pub mod program;
mod recovery;
pub mod registry;
pub mod renewal;
mod reply_timeout;
pub mod runtime_dir;
mod saved_session;
pub mod service;
pub mod session;
pub mod status_cache;
pub mod storage;
pub mod terms;
mod usage;
pub mod vmm;
mod wire;
