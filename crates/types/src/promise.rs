//! How the storage fences a runner, and what the runner records about when its guest stops.

use serde::{Deserialize, Serialize};

/// A runner's promise to pause its guest when it has neither a lease nor a recent write to its claim.
///
/// A successor that shuts the runner out of the storage reads this promise from the claim. It can then tell when the
/// old guest has stopped. Both durations are measured on the old runner's clock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct PausePromise {
    /// How long the guest may run after the start of a successful write to the claim. Never 0.
    pub pause_ms: u32,
    /// How long the guest may run past the runner's lease deadline. This is the start time of the claim write that
    /// recorded this promise, plus `pause_ms`, minus the lease deadline that applied at that write. A negative result
    /// is stored as 0. `u32::MAX` means that the runner had no lease.
    pub beyond_lease_ms: u32,
}

/// How a failed runner loses its access to the storage.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub enum FencingMethod {
    /// The runner's locks are released: when its process exits, or when its lease at the storage server expires.
    Locks,
    /// Another node changes the owner of the runner's files on NFS.
    Ownership,
    /// Ceph evicts and blocklists the runner's host.
    Eviction,
}

impl FencingMethod {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Locks => "locks",
            Self::Ownership => "ownership",
            Self::Eviction => "eviction",
        }
    }

    pub fn from_word(word: &str) -> Option<Self> {
        [Self::Locks, Self::Ownership, Self::Eviction].into_iter().find(|it| it.as_str() == word)
    }
}
