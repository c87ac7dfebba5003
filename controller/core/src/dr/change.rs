//! The commands of disaster recovery. A command that names an outdated generation or attempt is refused.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::vm::Spec;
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
    /// Sets the key with which this cluster calls other sites. Ignored if it already has one.
    SetKey {
        key: SiteKey,
    },
    Invite {
        hash: [u8; 32],
        invitation: Invitation,
    },
    /// Adds a site, or renews a pairing. If the command names an invitation, the invitation must be valid, and it
    /// supplies the site's name and quota.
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

    /// Creates a replication at generation 1. This site is the owner if `is_home` is true. Otherwise it holds the
    /// replica, which must fit the quota that this site has set for the other site's replicas.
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
    /// Changes a replication's settings. An operator requests this at the owner site, which passes it on to the
    /// replica.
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
    /// Sets the files of a replica. Refused if the replica would grow beyond the other site's quota in this cluster.
    SetFiles {
        id: ReplicationId,
        generation: u64,
        vms: BTreeMap<VmId, ReplicaVm>,
    },
    /// Adds VMs to [`Replication::joining`](super::Replication::joining). The owner site commits this before the
    /// replica's site does.
    AddVms {
        id: ReplicationId,
        generation: u64,
        vms: BTreeMap<VmId, ReplicaVm>,
    },
    /// A recovery point that contains these VMs is durable. The replica commits this before the owner does.
    Joined {
        id: ReplicationId,
        generation: u64,
        vms: BTreeSet<VmId>,
    },
    /// Removes VMs that were still joining a group, because the replica site has refused them or the owner site no
    /// longer replicates them.
    Withdraw {
        id: ReplicationId,
        generation: u64,
        vms: BTreeSet<VmId>,
        why: String,
    },
    /// Raises an event about the RPO: either that it is being missed, with `why` as the reason, or that it is being met
    /// again.
    NoteRpo {
        id: ReplicationId,
        is_missed: bool,
        why: String,
    },
    /// At the replica: records whether the owner site has answered without listing the replication.
    NoteForgotten {
        id: ReplicationId,
        generation: u64,
        is_forgotten: bool,
    },
    /// Records a site's first answer since a recovery. It listed `unknown` replications that this state lacks.
    CompareSite {
        site: ClusterId,
        unknown: u64,
    },
    /// Changes the role from `Owner` to `Disabling`.
    Disable {
        id: ReplicationId,
    },
    /// Changes the role to `Removing`. If this site may run the VMs, they outlast the replication. In the role
    /// `Replica` or `Leaving`, this site's VMs are deleted with the replication, unless they have checkpoints.
    Remove {
        id: ReplicationId,
        generation: u64,
    },
    Removed {
        id: ReplicationId,
    },

    /// Marks every replication that this site owns as unconfirmed, because the site was down.
    Doubt,
    /// An operator confirms that this site still owns the replication.
    Confirm {
        id: ReplicationId,
        by: String,
    },
    /// Records the replication's state as the other site reports it. `is_fresh` means that this leader asked for the
    /// report after the last `Doubt` command. A fresh report without a newer generation also confirms that this site is
    /// still the owner.
    Learn {
        id: ReplicationId,
        view: PeerView,
        is_fresh: bool,
    },

    /// Begins a switchover. `attempt` must be one more than the last attempt.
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
    /// Offers the VMs to the other site. Refused unless each VM is stopped or sealed, and its epoch has not changed
    /// since the final recovery point was read.
    Surrender {
        id: ReplicationId,
        attempt: u64,
        epochs: BTreeMap<VmId, Epoch>,
    },
    /// Records that the replica has the final recovery point of a switchover.
    Prepare {
        id: ReplicationId,
        generation: u64,
        prepared: Prepared,
    },
    /// The replica site's final answer to a surrender. The site takes the next generation if it has committed `Prepare`
    /// for this attempt and there is no `objection`. Otherwise it records a refusal.
    Accept {
        id: ReplicationId,
        generation: u64,
        attempt: u64,
        objection: Option<String>,
    },
    /// Makes this site the owner of the next generation, without the other site's consent. Allowed in the roles
    /// `Replica` and `Surrendered`. In the role `Surrendered`, the site keeps using its own disks.
    Failover {
        id: ReplicationId,
        generation: u64,
        number: u64,
        start: bool,
        by: String,
        /// See [`Role::Arriving`](super::Role::Arriving).
        quarantines: BTreeMap<VmId, Quarantine>,
        /// The VMs in the recovery point `number`. The failover is refused if the group has meanwhile gained a VM that
        /// is not listed here. An empty set skips that check.
        vms: BTreeSet<VmId>,
    },
    SetArrivalPlan {
        id: ReplicationId,
        plan: Encoded,
    },
    /// Records that the replica's files now match the recovery point `point`.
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
    /// All VMs have been created at this site, so the role changes from `Arriving` to `Owner`.
    Arrived {
        id: ReplicationId,
        generation: u64,
    },
    /// Restarts a stopped or saved VM after an aborted switchover, by setting its desired state to running. The VM must
    /// be listed in `Replication::to_resume`.
    Resume {
        id: ReplicationId,
        vm: VmId,
    },
    /// Changes the role from `Leaving` to `Replica`, and records the replica's files.
    Left {
        id: ReplicationId,
        generation: u64,
        vms: BTreeMap<VmId, ReplicaVm>,
    },

    /// Records this cluster's vote as a witness. Repeating the last vote changes nothing. Any other vote is refused
    /// unless it has a higher generation and is for the same pair of sites.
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
    /// Adds the report of a recovery plan's run, or replaces the one with that number. An event is raised when the run
    /// has ended, or has failed with `error`.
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
            Self::Create { settings, .. } | Self::Configure { settings, .. }
                if settings.are_backups_optional =>
            {
                version::SITE_SAFEGUARDS
            }
            Self::Invite { invitation, .. } if invitation.only_mapped_networks => {
                version::SITE_SAFEGUARDS
            }
            Self::NoteForgotten { .. } | Self::CompareSite { .. } => version::SITE_SAFEGUARDS,
            Self::AddVms { .. } | Self::Joined { .. } | Self::Withdraw { .. } => version::BY_ID,
            Self::Failover { quarantines, vms, .. }
                if !quarantines.is_empty() || !vms.is_empty() =>
            {
                version::BY_ID
            }
            _ => version::DR,
        }
    }

    /// The VM whose record this command can change.
    pub(crate) fn vm(&self) -> Option<VmId> {
        match self {
            Self::Install { vm, .. } => Some(vm.id),
            Self::Resume { vm, .. } => Some(*vm),
            _ => None,
        }
    }
}

/// Changes to a paired site. Fields that are not set keep their values.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct SiteEdit {
    /// The site's new addresses, and whether an operator chose them.
    pub addresses: Option<(Vec<String>, bool)>,
    pub quota_bytes: Option<u64>,
    pub bytes_per_s: Option<u64>,
    /// An empty value removes a mapping.
    pub storages: BTreeMap<String, String>,
    pub networks: BTreeMap<String, String>,
    pub only_mapped_networks: Option<bool>,
}

/// Creates a VM that arrives from the other site, or updates this site's stopped copy of that VM.
#[derive(Clone, PartialEq, Debug)]
pub struct Install {
    pub id: VmId,
    pub spec: Spec,
    /// The hardware changes that are pending until the VM's next stop. Empty before cluster version 3.
    pub changes: Vec<HardwareChange>,
    pub rules: VmRules,
    pub arbiter: Arbiter,
    pub profile: Profile,
    /// The replica's files that become managed volumes, by path.
    pub volumes: BTreeMap<String, Volume>,
    /// The VM's epoch here is raised to at least this.
    pub epoch: Epoch,
    pub memory: Option<Memory>,
    pub start: bool,
}

/// The saved memory that arrived with a VM in a warm switchover.
#[derive(Clone, PartialEq, Debug)]
pub struct Memory {
    pub file: StateFileRef,
    pub shown: Option<Processor>,
    pub needs: BTreeSet<String>,
}
