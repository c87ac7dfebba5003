//! Support code for the integration tests and benchmarks, on top of the cluster of `bellwether-demo`: test cases,
//! checks of a migration, measurements and the torture test.
#![forbid(unsafe_code)]
// This output is meant for the terminal and for test logs.
#![allow(clippy::print_stderr)]

pub mod backup;
pub mod cases;
pub mod ceph_hosts;
pub mod dr;
pub mod echo;
pub mod encryption;
pub mod file_server;
pub mod measure;
pub mod migration;
pub mod own_network;
pub mod report;
pub mod rest;
pub mod stalls;
pub mod torture;

pub use bellwether_demo::servers::{Server, tool};
pub use bellwether_demo::{
    Cluster, Guest, Options, StorageKind, Watch, admin, bell, binaries, clock, cluster, failpoints,
    guest, journal, lines, net, node, options, process, sites, storage, vmm, wait, wait_for, wan,
    watch,
};
pub use cases::Cases;
