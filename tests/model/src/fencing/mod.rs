//! Exhaustive models of fencing at the storage.
//!
//! [`files`] has no clocks. It shows that disks are safe no matter when their owners change. [`promise`] has clocks,
//! and shows that the old guest has stopped before the new one starts.

pub mod files;
pub mod promise;

/// Once a runner holds the claim and the disk, no earlier runner can write the disk.
pub const ONE_WRITER: &str = "one writer";
/// By the time the leader commits a new runner, the old runner's guest is already paused.
pub const ONE_GUEST: &str = "one guest";
/// If a runner writes its claim whenever it can reach the storage, no node decides to shut that runner out.
pub const WRITER_STAYS: &str = "a writing holder stays";
