//! The names by which agents and VMMs report what they can do, and the cluster version.

/// The highest cluster version that the controllers of this release support.
pub const CLUSTER_VERSION: u32 = 2;

/// Begins the name of something that a VMM writes into state files, and that a VMM without it cannot read.
pub const STATE_PREFIX: &str = "state:";

/// State files record which disk files they belong to.
pub const STATE_DISK_FILES: &str = "state:disk-files";

/// The capabilities of the VMM of this release.
pub const OF_VMM: &[&str] = &[STATE_DISK_FILES];
