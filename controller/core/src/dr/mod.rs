//! Disaster recovery: the paired sites, and which site may run each replicated VM (ADR 0043).
//!
//! ```text
//!            BeginSwitchover            Surrender               Learn: taken
//!   Owner ------------------> Switching ---------> Surrendered --------------> Leaving --> Replica
//!     ^ ^--- AbortSwitchover ----/                      |                         ^           |
//!     | \----------------------- Learn: refused --------/      Learn: a higher ---/           |
//!     |                                                        generation, in any role        |
//!     \------------------ Arrived ------------ Arriving <---- Accept, or Failover ------------/
//! ```
//!
//! The site at which replication was enabled owns the odd generations, and the other site the even ones. So two sites
//! never own the same generation, even if both fail over while the link is cut.
//!
//! Fields of the type [`Encoded`] hold messages of the public API, which `apply` does not look into, apart from the
//! names in a [`Plan`].

pub(crate) mod apply;
mod change;
mod duty;
mod plan;
mod query;
mod replication;
pub mod witness;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

use bellwether_types::{ClusterId, VmId};
pub use change::{DrChange, Install, Memory, SiteEdit};
pub use duty::{Duty, duty, prepare_deletion};
pub use plan::Plan;
pub(crate) use query::cannot_run;
pub use replication::{
    Automatic, PeerView, Prepared, ReplicaFile, ReplicaVm, Replication, ReplicationId, Role,
    Settings,
};

/// How many reports of recovery plans are kept.
pub const REPORTS_MAX: usize = 100;
/// The most VMs of one replication.
pub const VMS_MAX: usize = 32;

/// The guest value that has a VM's IP address from a recovery plan, for networks where the cluster serves no DHCP. Each
/// site keeps its own.
pub const ADDRESS_VALUE: &str = "dr.address";

/// An encoded Protocol Buffers message.
pub type Encoded = Vec<u8>;

#[derive(Clone, Default, PartialEq, Debug)]
pub struct Dr {
    /// The PEM key with which this cluster calls other sites. It is made for the first invitation or pairing.
    pub key: Option<SiteKey>,
    /// The invitations to pair, by the hash of the token's secret.
    pub invitations: BTreeMap<[u8; 32], Invitation>,
    pub sites: BTreeMap<ClusterId, Site>,
    pub replications: BTreeMap<ReplicationId, Replication>,
    /// The votes that this cluster has cast as a witness.
    pub votes: BTreeMap<ReplicationId, Vote>,
    pub plans: BTreeMap<String, Plan>,
    pub reports: VecDeque<Report>,
    pub tests: BTreeMap<String, Test>,
}

#[derive(Clone, PartialEq, Eq)]
pub struct SiteKey(pub String);

impl fmt::Debug for SiteKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SiteKey")
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Invitation {
    /// The name to give the invited site. If empty, the other cluster's own name is used.
    pub name: String,
    pub quota_bytes: u64,
    pub expires_at: u64,
    /// The addresses in the token, if the operator chose them.
    pub addresses: Vec<String>,
    /// The public key of the site that has used the invitation. That site may use it again.
    pub used_by: Option<Vec<u8>>,
    /// See [`Site::only_mapped_networks`].
    pub only_mapped_networks: bool,
}

/// A paired cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Site {
    pub id: ClusterId,
    pub name: String,
    pub ca_pin: String,
    pub public_key: Vec<u8>,
    /// The addresses of the site's controllers, as `HOST:PORT`.
    pub addresses: Vec<String>,
    /// Whether an operator chose the addresses. If so, they are not updated from what the site reports.
    pub has_fixed_addresses: bool,
    /// The quota for the site's replicas in this cluster; 0 for no limit. `bytes_per_s` likewise limits the rate of
    /// sending to the site.
    pub quota_bytes: u64,
    pub bytes_per_s: u64,
    /// Maps the site's storage names to those of this cluster. `networks` does the same for network names.
    pub storages: BTreeMap<String, String>,
    pub networks: BTreeMap<String, String>,
    /// If true, the site's VMs can use only mapped networks, and not a local network that merely has the same name.
    pub only_mapped_networks: bool,
}

/// A witness's vote: the newest generation of a replication between two other sites, and its owner.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Vote {
    pub generation: u64,
    pub owner: ClusterId,
    pub peer: ClusterId,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Report {
    pub number: u64,
    pub plan: String,
    pub has_ended: bool,
    /// An encoded `RecoveryReport`.
    pub report: Encoded,
}

/// The resources that a test failover has created or is about to create. They are recorded so that any leader can
/// remove them.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Test {
    pub vms: BTreeSet<VmId>,
    pub networks: BTreeSet<String>,
    /// When the test failover expires. It is 0 while the leader that began the test is still running it.
    pub expires_at: u64,
    /// For how long the test was to be kept. Unset once its removal has begun, and before cluster version 4.
    pub keep_ms: Option<u64>,
}
