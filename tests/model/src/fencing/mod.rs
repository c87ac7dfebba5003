//! Exhaustive models of fencing at the storage.
//!
//! [`files`] has no clocks. It shows that disks are safe no matter when their owners change. [`promise`] has clocks,
//! and shows that the old guest has stopped before the new one starts.

pub mod files;
pub mod promise;

/// Once a runner holds the claim and the disk, no earlier runner can write the disk.
pub const ONE_WRITER: &str = "one writer";
/// The old guest is paused when the leader commits its successor.
pub const ONE_GUEST: &str = "one guest";
/// No node decides to shut out a runner that keeps writing its claim whenever the storage is reachable.
pub const WRITER_STAYS: &str = "a writing holder stays";
