//! Detects CephFS mounts, and the errors that show that Ceph has evicted this host.

use std::fs::File;
use std::io;
use std::time::Duration;

use bellwether_broker::fs::mount::{CEPH_FUSE, has_type};

/// Ceph's default `session_timeout`. Once a client has been silent for this long, the metadata server may evict it if
/// another client wants its locks.
pub const CEPH_SESSION_TIMEOUT: Duration = Duration::from_secs(60);

/// Whether a file is on CephFS. Only reads `/proc`.
pub(crate) fn is_on_cephfs(file: &File) -> io::Result<bool> {
    has_type(file, is_cephfs)
}

/// Whether this type from the mount table is one of Ceph's two clients.
pub fn is_cephfs(fs_type: &str) -> bool {
    matches!(fs_type, "ceph" | CEPH_FUSE)
}

/// Whether an error from a locked file on CephFS means that the client was evicted. If a client merely cannot reach
/// Ceph, its calls block instead of failing. An evicted client returns ESHUTDOWN at first. After it has dropped its
/// session and locks, it returns one of the other errors listed here.
pub(crate) fn is_evicted(error: &io::Error) -> bool {
    use libc::{EACCES, EBADF, EIO, ENOTCONN, ESHUTDOWN, ESTALE};
    matches!(error.raw_os_error(), Some(ESHUTDOWN | EACCES | EBADF | EIO | ENOTCONN | ESTALE))
}
