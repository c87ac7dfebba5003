//! Copies of a VM that are made while it keeps running here.
//!
//! A [`checkpoint`] is for reverting, a [`recovery_point`] is read by backups and replication, and a [`standby`]
//! continues the guest if this host fails.

pub mod checkpoint;
pub mod recovery_point;
pub mod standby;
