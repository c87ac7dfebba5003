//! Exhaustive models of fencing at the storage.
//!
//! [`files`] has no clocks. It shows that disks are safe no matter when their owners change. [`promise`] has clocks,
//! and shows that the old guest has stopped before the new one starts. [`lost_host`] shows whom managed Ceph blocklists,
//! and [`succession`] from when a new leader may count its wait.

pub mod files;
pub mod lost_host;
pub mod promise;
pub mod succession;

/// Once a runner holds the claim and the disk, no earlier runner can write the disk.
pub const ONE_WRITER: &str = "one writer";
/// By the time the leader commits a new runner, the old runner's guest is already paused.
pub const ONE_GUEST: &str = "one guest";
/// If a runner writes its claim whenever it can reach the storage, no node decides to shut that runner out.
pub const WRITER_STAYS: &str = "a writing holder stays";
/// A host is blocklisted only if it has lost both networks while the other hosts could reach each other.
pub const LIVE_HOST_STAYS: &str = "a live host stays";
/// No earlier leader has granted a lease after the time from which a new leader counts.
pub const NO_LATER_LEASE: &str = "no later lease";
