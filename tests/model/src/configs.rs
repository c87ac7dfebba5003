//! The standard configurations. Each is small enough to explore exhaustively, and together they cover the model.

use crate::config::FaultKind::{
    AgentDies, HandOver, OperatorAsserts, PowerLoss, SealFails, StartFails, StorageRevokes,
    VmmDies, VmmStuck,
};
use crate::config::{Arbiter, Config};
use crate::ids::Epoch;
use crate::model::INVARIANTS;

/// Migration, save, restore and stop, with two faults at any moment.
pub const MOVES: Config = Config {
    name: "moves",
    arbiter: Arbiter::Storage,
    nodes: 2,
    vms: 1,
    epoch_max: Epoch(3),
    tasks_max: 1,
    faults_max: 2,
    direct: false,
    faults: &[VmmDies, PowerLoss, AgentDies, SealFails, StartFails],
    invariants: &INVARIANTS,
    flaw: None,
    tidy: true,
};

/// Failover among three nodes, with two faults, a server that revokes locks, and an operator who may be wrong.
pub const FAILOVER: Config = Config {
    name: "failover",
    arbiter: Arbiter::Storage,
    nodes: 3,
    vms: 1,
    epoch_max: Epoch(3),
    tasks_max: 0,
    faults_max: 2,
    direct: false,
    faults: &[VmmDies, PowerLoss, AgentDies, StorageRevokes, OperatorAsserts],
    invariants: &INVARIANTS,
    flaw: None,
    tidy: true,
};

/// The handover of a node that is cut off, during a failover or a migration.
pub const HANDOVER: Config = Config {
    name: "handover",
    arbiter: Arbiter::Storage,
    nodes: 2,
    vms: 1,
    epoch_max: Epoch(3),
    tasks_max: 1,
    faults_max: 2,
    direct: false,
    faults: &[HandOver, VmmDies, PowerLoss, StorageRevokes],
    invariants: &INVARIANTS,
    flaw: None,
    tidy: true,
};

/// Checks leases, the watchdog, and how long the leader waits before it accepts the watchdog as a fence proof.
pub const LEASE: Config = Config {
    name: "lease",
    arbiter: Arbiter::Lease,
    nodes: 2,
    vms: 1,
    epoch_max: Epoch(3),
    tasks_max: 0,
    faults_max: 1,
    direct: false,
    faults: &[VmmStuck, VmmDies, PowerLoss],
    invariants: &INVARIANTS,
    flaw: None,
    tidy: true,
};

/// Migration under leases.
pub const LEASE_MOVES: Config =
    Config { name: "lease moves", epoch_max: Epoch(2), tasks_max: 1, faults_max: 0, ..LEASE };

/// Two VMs that share a host, its lease and its watchdog. They are lost and fenced, but not restarted: `LEASE` covers
/// what follows a fence proof.
pub const LEASE_OF_TWO: Config = Config {
    name: "lease of two VMs",
    arbiter: Arbiter::Lease,
    nodes: 2,
    vms: 2,
    epoch_max: Epoch(1),
    tasks_max: 0,
    faults_max: 1,
    direct: false,
    faults: &[VmmStuck],
    invariants: &INVARIANTS,
    flaw: None,
    tidy: true,
};

/// Two VMs that share hosts, under the storage arbiter.
pub const STORAGE_OF_TWO: Config = Config {
    name: "storage of two VMs",
    arbiter: Arbiter::Storage,
    nodes: 2,
    vms: 2,
    epoch_max: Epoch(2),
    tasks_max: 0,
    faults_max: 1,
    direct: false,
    faults: &[PowerLoss],
    invariants: &INVARIANTS,
    flaw: None,
    tidy: true,
};

/// Migration over the network, with two faults at any moment.
pub const DIRECT: Config = Config {
    name: "direct",
    direct: true,
    faults: &[VmmDies, PowerLoss, AgentDies, StartFails, HandOver, StorageRevokes],
    ..MOVES
};

/// Migration over the network under leases.
pub const LEASE_DIRECT: Config = Config { name: "lease direct", direct: true, ..LEASE_MOVES };

pub const ALL: [Config; 9] = [
    MOVES,
    FAILOVER,
    HANDOVER,
    LEASE,
    LEASE_MOVES,
    LEASE_OF_TWO,
    STORAGE_OF_TWO,
    DIRECT,
    LEASE_DIRECT,
];
