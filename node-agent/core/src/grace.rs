//! Decides when the new server of a LUN ends its grace period, in which NFS clients reclaim their locks.
//!
//! No file can be opened until then, so no VM can start. But a host that has not reclaimed its locks loses them, and
//! its VMs must not execute beside their successors.

use bellwether_types::lun::LunTimes;

/// A host that has not reclaimed its locks yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Awaited {
    /// Whether its kernel has answered on the storage network since the server began to send.
    pub has_answered: bool,
    /// Whether the leader has lost it, and each of its VMs has a pause promise, for which a failover waits.
    pub is_lost_with_promises: bool,
}

impl Awaited {
    /// Whether the grace period may end without this host, `waited_ms` after the server began to send.
    pub fn may_be_dropped(self, waited_ms: u64, times: LunTimes) -> bool {
        // A VMM without a promise pauses its guest when its storage has been silent for almost the NFS lease.
        let wait_ms = if self.is_lost_with_promises { times.search_ms } else { times.nfs_lease_ms };
        !self.has_answered && waited_ms >= wait_ms
    }
}
