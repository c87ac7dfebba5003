//! Deterministic fault simulation of the real decision code.
//!
//! One thread runs a whole cluster on virtual time: controllers, agents, VMMs with guests, the network, shared storage,
//! fencers, watchdogs and fence devices. The product's own code makes the decisions: `bellwether-core` (state, sagas,
//! planner, reconciler, the leader's handling of messages and replies), `bellwether-agent-core` (admission, floors,
//! terms, leases, reports), `bellwether-claim` (the claim record) and `bellwether-lease` (the lease page). The runtime
//! around that code, which in the product is async code on tokio, gRPC, openraft and KVM, is modelled here;
//! docs/dev/simulation.md describes how.
//!
//! # A run
//!
//! A [`Scenario`] is data: a [`Cluster`], and [`Timed`] events, which are an administrator's [`Request`]s or
//! [`Fault`]s with their durations. [`run`] executes it and returns a [`Run`]: the decision log with virtual times,
//! a hash over every event, the coverage, and the [`RunResult`]. The same scenario gives the same run, bit for bit.
//!
//! ```
//! use bellwether_simulation::{Cluster, Event, Fault, RunResult, Scenario, Timed, run};
//!
//! let mut scenario = Scenario::calm(Cluster::of(3, &["web"]));
//! let fault = Fault::Power { node: 1, for_ms: 20_000 };
//! scenario.events.push(Timed { at_ms: 5_000, event: Event::Fault(fault) });
//! let result = run(&scenario);
//! assert_eq!(result.verdict, RunResult::Held);
//! assert!(result.log.iter().any(|line| line.text.starts_with("failover of VM web begins")));
//! ```
//!
//! Log lines with `source == "cluster"` are what `bell event list` would show. `task` has one line for each step of
//! each task, `admin` the operator's requests, `answer` the replies, and `fault` the injected faults.
//!
//! # Seeds
//!
//! [`Scenario::random`] generates the scenario of a seed. [`search::run_set`] runs many seeds, and
//! [`search::minimise`] removes events from a failing one until every remaining event is needed. `cargo xtask sim`
//! does both.
#![forbid(unsafe_code)]

mod access;
mod admin;
mod agent;
mod availability;
mod backups;
mod cancel;
pub mod ceph;
mod controller;
pub mod coverage;
pub mod crashes;
mod direct;
mod disk_move;
mod faults;
mod fencer;
mod incidents;
mod kernel;
mod linear;
pub mod lun;
mod maintain;
mod narrate;
mod net;
mod oracle;
mod pc;
mod placement;
mod provisioning;
mod raft;
mod random;
pub mod readiness;
pub mod recovery;
mod rng;
pub mod rotation;
pub mod run;
pub mod scenario;
pub mod script;
pub mod search;
mod shutdown;
pub mod sites;
mod standby;
mod storage;
mod sync;
pub mod timeline;
mod upgrade;
mod vmm;
mod wire;
pub mod work;
mod world;

pub use coverage::Coverage;
pub use maintain::Maintain;
pub use raft::DiskFault;
pub use run::{Line, Run, RunResult, run};
pub use scenario::{
    Cluster, Equipment, Event, Fault, FenceDeviceBehaviour, NodeSize, Opening, Request, Rules,
    Scenario, Timed, VmSetup, Watchdog,
};
pub use storage::StorageKind;
pub use upgrade::Install;
