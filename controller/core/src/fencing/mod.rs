//! The proofs that a lost runner can no longer write, and the suspension of failover.

mod confirmation;
pub mod eviction;
pub mod gate;
pub mod ha;
pub mod power;
pub mod shut_out;
pub mod storage_access;
pub mod watchdog;
