//! The names of the parts of managed Ceph.

use crate::NodeId;

/// The name of the file system, and of the Ceph user that mounts it.
pub const FILE_SYSTEM: &str = "bellwether";
/// The name of the storage that an existing cluster gets, and of its directory in the file system.
pub const STORAGE: &str = "ceph";
/// The directory in the file system to which the default storage can move.
pub const DEFAULT_DIR: &str = "default";
/// The lifetime of our blocklist entries: ten years. If an entry expired while its host was still hung, the host could
/// wake up and finish its writes.
pub const BLOCKLIST_S: u64 = 315_360_000;

/// The name of a node's daemons and of its CRUSH bucket.
#[must_use]
pub fn host_name(node: NodeId) -> String {
    format!("bw{}", node.0)
}

/// The inverse of [`host_name`].
#[must_use]
pub fn node_of(host_name: &str) -> Option<NodeId> {
    host_name.strip_prefix("bw")?.parse().ok().map(NodeId)
}
