//! Tests of the core against a model of nodes, storage and faults.

mod access;
mod auth;
mod backup;
mod catalog;
mod checkpoint;
mod dirtying;
mod discard;
mod dr;
mod eviction;
mod fence;
mod forecast;
mod hardware;
pub mod model;
mod packing;
mod pools;
mod pre_copy;
mod processor;
mod proof_only;
mod random;
mod removal;
mod rules;
mod scenarios;
mod sealed;
mod storage_fencing;
mod topology;
