//! The names of the parts of managed Ceph.

use crate::NodeId;

/// The name of the file system.
pub const FILE_SYSTEM: &str = "bellwether";
/// The Ceph user of Ceph's own tools. All hosts have its key, which changes when a host is removed.
pub const ADMIN_USER: &str = "client.admin";
/// The Ceph user that mounts the file system on hosts that have no key of their own.
pub const SHARED_MOUNT_USER: &str = "client.bellwether";
/// The length of the secret in a key.
pub const SECRET_BYTES: usize = 16;
/// The header before the secret in a key: its type (AES), its time of creation, and its length.
pub const KEY_HEADER: [u8; 12] = [1, 0, 1, 0, 0, 0, 0, 0, 0, 0, 16, 0];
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

/// The Ceph user of a node's agent and mount.
#[must_use]
pub fn host_user(node: NodeId) -> String {
    format!("client.{}", host_name(node))
}

/// The keyring of a user that has all rights. `key` is in Base64.
#[must_use]
pub fn keyring_with_all_rights(user: &str, key: &str) -> String {
    let rights = ["mon", "mgr", "osd", "mds"].map(|it| format!("caps {it} = \"allow *\"\n"));
    format!("[{user}]\nkey = {key}\n{}", rights.concat())
}
