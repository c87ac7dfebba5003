//! The ways in which a run with two sites fails.

use bellwether_core::dr::Role;

use crate::admin::AdminReply;

/// A broken invariant, or a run that does not get as far as it should.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    #[error("sites: at {site}, {finding}")]
    AtSite { site: &'static str, finding: String },
    #[error("sites: the setup did not finish")]
    SetupUnfinished,
    #[error("sites: a change of the setup ended with {0:?}")]
    SetupFailed(Option<Box<AdminReply>>),
    #[error("sites: the VM was not created")]
    VmNotCreated,
    #[error("sites: liveness: {why}")]
    NotConverged { why: String },
    #[error("the operation was not carried out")]
    NotCarriedOut,
    #[error("sites: a site has lost the replication")]
    ReplicationLost,
    #[error("sites: both own generation {generation}")]
    TwoOwners { generation: u64 },
    #[error("sites: both own a VM in generation {generation}")]
    SharedVm { generation: u64 },
    #[error("sites: the guest runs at a site whose role is {role:?}")]
    RunsWithoutOwning { role: Role },
    #[error("sites: a switchover brought {brought} of {written} records")]
    RecordsLost { brought: u64, written: u64 },
    #[error("sites: generation {old} runs after generation {new} has begun")]
    TwoWriters { old: u64, new: u64 },
}
