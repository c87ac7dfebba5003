//! The commands of disaster recovery. One that names a generation or an attempt is refused once that has passed.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::vm::VmSpec;
use bellwether_types::{Arbiter, ClusterId, Epoch, Processor, StateFileRef, VmId, VmRules};

use super::{
    Automatic, Encoded, Invitation, PeerView, Prepared, ReplicaVm, ReplicationId, Settings, Site,
    SiteKey, Test, Vote,
};
use crate::storage::catalog::Volume;
use crate::version;
use crate::vm::hardware::HardwareChange;
use crate::vm::profile::{Profile, Quarantine};

#[derive(Clone, PartialEq, Debug)]
pub enum DrChange {
    /// Ignored if the cluster has a key.
    SetKey {
        key: SiteKey,
    },
    Invite {
        hash: [u8; 32],
        invitation: Invitation,
    },
    /// Adds a site, or renews a pairing. An invitation that is named must be valid, and gives the name and the quota.
    Pair {
        site: Site,
        invitation: Option<[u8; 32]>,
    },
    EditSite {
        site: ClusterId,
        edit: SiteEdit,
    },
    RemoveSite {
        site: ClusterId,
    },

    /// Creates a replication of generation 1: as its owner if `is_home`, or else as its replica, within the quota.
    Create {
        id: ReplicationId,
        name: String,
        peer: ClusterId,
        is_home: bool,
        vms: BTreeMap<VmId, ReplicaVm>,
        settings: Settings,
        seed_repository: String,
    },
    Announced {
        id: ReplicationId,
    },
    Seeded {
        id: ReplicationId,
    },
    /// From an operator at the owner, or from the owner at a replica.
    Configure {
        id: ReplicationId,
        generation: u64,
        name: String,
        settings: Settings,
        is_paused: bool,
    },
    SetAutomatic {
        id: ReplicationId,
        generation: u64,
        automatic: Option<Automatic>,
    },
    /// Sets the files of a replica, within the quota.
    SetFiles {
        id: ReplicationId,
        generation: u64,
        vms: BTreeMap<VmId, ReplicaVm>,
    },
    /// Adds VMs to [`Replication::joining`](super::Replication::joining): first at the owner, then at the replica.
    AddVms {
        id: ReplicationId,
        generation: u64,
        vms: BTreeMap<VmId, ReplicaVm>,
    },
    /// A point with these VMs is durable. The replica commits this before the owner.
    Joined {
        id: ReplicationId,
        generation: u64,
        vms: BTreeSet<VmId>,
    },
    /// Removes VMs that are still joining, because the other site does not have them in the replication.
    Withdraw {
        id: ReplicationId,
        generation: u64,
        vms: BTreeSet<VmId>,
        why: String,
    },
    /// An event says that the RPO is missed, with `why`, or met again.
    NoteRpo {
        id: ReplicationId,
        is_missed: bool,
        why: String,
    },
    /// `Owner` becomes `Disabling`.
    Disable {
        id: ReplicationId,
    },
    /// A role that may run the VMs becomes `Removing` and keeps them; `Replica` and `Leaving` become `Removing`.
    Remove {
        id: ReplicationId,
        generation: u64,
    },
    Removed {
        id: ReplicationId,
    },

    /// The site was down: every replication that it owns is unconfirmed.
    Doubt,
    /// An operator confirms the ownership.
    Confirm {
        id: ReplicationId,
        by: String,
    },
    /// What the other site has said. A view that `is_fresh`, because this leader asked for it after the last `Doubt`,
    /// also confirms the ownership.
    Learn {
        id: ReplicationId,
        view: PeerView,
        is_fresh: bool,
    },

    /// `attempt` is one above the last.
    BeginSwitchover {
        id: ReplicationId,
        attempt: u64,
        by: String,
    },
    AbortSwitchover {
        id: ReplicationId,
        attempt: u64,
        why: String,
    },
    /// Refused unless each VM is stopped or sealed, and has the epoch at which the final point was read.
    Surrender {
        id: ReplicationId,
        attempt: u64,
        epochs: BTreeMap<VmId, Epoch>,
    },
    /// A replica has the final point.
    Prepare {
        id: ReplicationId,
        generation: u64,
        prepared: Prepared,
    },
    /// Answers a surrender permanently: the replica takes the next generation if it has prepared this attempt and there
    /// is no `objection`, and otherwise records its refusal.
    Accept {
        id: ReplicationId,
        generation: u64,
        attempt: u64,
        objection: Option<String>,
    },
    /// Takes the next generation without consent, as a `Replica` or when `Surrendered`. The latter keeps its disks.
    Failover {
        id: ReplicationId,
        generation: u64,
        number: u64,
        start: bool,
        by: String,
        /// See [`Role::Arriving`](super::Role::Arriving).
        quarantines: BTreeMap<VmId, Quarantine>,
        /// The VMs of the point `number`, unless empty. Refused if another one has joined the group meanwhile.
        vms: BTreeSet<VmId>,
    },
    SetArrivalPlan {
        id: ReplicationId,
        plan: Encoded,
    },
    /// The files are those of `point`.
    Promoted {
        id: ReplicationId,
        generation: u64,
        point: Encoded,
        base_tokens: BTreeMap<String, String>,
    },
    Install {
        id: ReplicationId,
        generation: u64,
        vm: Box<Install>,
    },
    /// All VMs are installed: `Arriving` becomes `Owner`.
    Arrived {
        id: ReplicationId,
        generation: u64,
    },
    /// Makes a stopped or saved VM of `to_resume` want to run again.
    Resume {
        id: ReplicationId,
        vm: VmId,
    },
    /// `Leaving` becomes `Replica`, with these files.
    Left {
        id: ReplicationId,
        generation: u64,
        vms: BTreeMap<VmId, ReplicaVm>,
    },

    /// As a witness. Refused for a lower generation, and for other sites than those of the last vote.
    Vote {
        id: ReplicationId,
        vote: Vote,
    },

    SetPlan {
        name: String,
        definition: Encoded,
    },
    DeletePlan {
        name: String,
    },
    /// Adds a report, or replaces the one of that number. An event says that it has ended, or has failed with `error`.
    Report {
        number: u64,
        plan: String,
        is_drill: bool,
        has_ended: bool,
        error: String,
        report: Encoded,
    },
    SetTest {
        name: String,
        test: Test,
    },
    EndTest {
        name: String,
    },
}

impl DrChange {
    pub(crate) fn min_version(&self) -> u32 {
        match self {
            Self::AddVms { .. } | Self::Joined { .. } | Self::Withdraw { .. } => version::BY_ID,
            Self::Failover { quarantines, vms, .. }
                if !quarantines.is_empty() || !vms.is_empty() =>
            {
                version::BY_ID
            }
            _ => version::DR,
        }
    }

    /// The VM whose record this can change.
    pub(crate) fn vm(&self) -> Option<VmId> {
        match self {
            Self::Install { vm, .. } => Some(vm.id),
            Self::Resume { vm, .. } => Some(*vm),
            _ => None,
        }
    }
}

/// Changes what is set.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct SiteEdit {
    /// With whether an operator chose them.
    pub addresses: Option<(Vec<String>, bool)>,
    pub quota_bytes: Option<u64>,
    pub bytes_per_s: Option<u64>,
    /// An empty value removes a mapping.
    pub storages: BTreeMap<String, String>,
    pub networks: BTreeMap<String, String>,
    pub only_mapped_networks: Option<bool>,
}

/// Creates a VM that arrives, or updates the one that this site has kept.
#[derive(Clone, PartialEq, Debug)]
pub struct Install {
    pub id: VmId,
    pub spec: VmSpec,
    /// The changes that wait for its next stop. Empty before cluster version 3.
    pub changes: Vec<HardwareChange>,
    pub rules: VmRules,
    pub arbiter: Arbiter,
    pub profile: Profile,
    /// By path, the replica's files that become managed volumes.
    pub volumes: BTreeMap<String, Volume>,
    /// The VM's epoch here is raised to at least this.
    pub epoch: Epoch,
    pub memory: Option<Memory>,
    pub start: bool,
}

/// The memory that came with a VM.
#[derive(Clone, PartialEq, Debug)]
pub struct Memory {
    pub file: StateFileRef,
    pub shown: Option<Processor>,
    pub needs: BTreeSet<String>,
}
