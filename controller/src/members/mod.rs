//! The controllers and nodes of the cluster: joining, leases, settings, upgrades and removal.

pub mod addresses;
pub mod cluster;
pub mod confirmations;
pub mod join;
pub mod leases;
pub mod leave;
pub mod nodes;
pub mod reachability;
pub mod removal;
pub mod upgrade;
pub mod voters;
