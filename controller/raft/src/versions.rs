//! Tracks the cluster version in effect here, and the versions that the other controllers support.
//!
//! Every reply to a Raft call names its sender's release, so a leader learns its peers' releases from its heartbeats.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use bellwether_core::version;
use bellwether_encoding::Encoding;
use bellwether_proto::v1::RaftEnvelope;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The release that a controller runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Release {
    /// The release's version number. Empty for the first release, whose controllers do not report one.
    pub name: String,
    pub max_cluster_version: u32,
}

impl Release {
    pub(crate) fn own(max_cluster_version: u32) -> Self {
        Self { name: env!("CARGO_PKG_VERSION").to_owned(), max_cluster_version }
    }

    pub(crate) fn reply(&self, payload: Vec<u8>) -> RaftEnvelope {
        let (release, max_cluster_version) = (self.name.clone(), self.max_cluster_version);
        RaftEnvelope { payload, release, max_cluster_version, ..RaftEnvelope::default() }
    }
}

#[derive(Default)]
pub(crate) struct Versions {
    /// The highest cluster version that this controller has applied.
    cluster: AtomicU32,
    /// Each peer's release, and the time at which we sent the call whose reply named that release.
    peers: Mutex<BTreeMap<u64, (Instant, Release)>>,
}

impl Versions {
    pub fn note_cluster(&self, version: u32) {
        self.cluster.fetch_max(version, Ordering::Relaxed);
    }

    /// The encoding in which to write and send. Just after startup, this may be an older encoding than the log already
    /// uses. That is harmless, because both encodings can be read.
    pub fn encoding(&self) -> Encoding {
        Encoding::of_version(self.cluster.load(Ordering::Relaxed))
    }

    pub fn note_peer(&self, id: u64, asked_at: Instant, answer: &RaftEnvelope) {
        let max_cluster_version = answer.max_cluster_version.max(version::FIRST);
        let release = Release { name: answer.release.clone(), max_cluster_version };
        self.peers.lock().insert(id, (asked_at, release));
    }

    /// The releases of the peers that have answered a call sent at or after `since`. With `None`, every peer that has
    /// ever answered is included.
    pub fn peers(&self, since: Option<Instant>) -> BTreeMap<u64, Release> {
        let peers = self.peers.lock();
        let fresh = peers.iter().filter(|(_, (at, _))| Some(*at) >= since);
        fresh.map(|(id, (_, release))| (*id, release.clone())).collect()
    }
}
