//! Recovery from a lost quorum, and the record of configuration backups (ADR 0049).
//!
//! ```text
//!   old state -- begin_recovery, offline --> recovering -- Settle each VM, Adopt, Surveyed ----> running
//!                                                                                                 |   ^
//!                                             a node that was away: Settle, Surveyed for that node \--/
//! ```
//!
//! The old state may be arbitrarily far behind. The leader first shuts the lost controllers out, then collects a
//! [`Survey`] of the nodes and the storage, and commits the commands that [`reconcile`] derives from it. After a crash
//! it starts over: a VM that is settled twice gets the same place again.

mod access;
mod adopt;
pub(crate) mod apply;
mod contents;
mod doubt;
mod hardware;
mod reconstruct;
pub(crate) mod reverts;
mod sites;
mod survey;

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::vm::Spec;
use bellwether_types::{Arbiter, ClusterId, Epoch, NodeId, TaskId, VmId};

use crate::access::auth::Secret;
use crate::command::{Change, Rejection};
use crate::state::{Desired, Place, State, Vm};
use crate::storage::disk_move::DiskMove;

pub use access::{AccessList, SuspendedAccess};
pub use adopt::{Adoption, Fill, FoundCopy, FoundTestVm};
pub use contents::{Contents, FoundFile, adoption_of_added_storage};
pub use reconstruct::reconcile;
pub use sites::WitnessRecord;
pub use survey::{
    ClaimSeen, Claimed, Incarnation, Moved, NodeSurvey, StorageSurvey, Survey, is_overdue,
    is_ready, nodes_to_survey,
};

/// A recovery raises each VM's epoch by this much, to skip epochs that the lost controllers may have issued without a
/// trace. A failover that keeps retrying uses about one epoch per second. The margin cannot be much larger, because a
/// LUN reservation has only 32 bits for the epoch.
pub const EPOCH_MARGIN: u64 = 1_000_000;
/// How far a recovery advances the counters of tasks, events, incidents, members and networks, to skip numbers that the
/// lost controllers may have issued.
pub const TASK_MARGIN: u64 = 1_000_000;
pub const EVENT_MARGIN: u64 = 1_000_000;
pub const INCIDENT_MARGIN: u64 = 10_000;
pub const MEMBER_MARGIN: u64 = 1_000;
pub const NETWORK_MARGIN: u32 = 100;
/// The length of a recovery key.
pub const KEY_BYTES: usize = 32;

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Recovery {
    /// Encrypts the configuration backups, and wraps the keys of disks.
    pub key: Option<Secret>,
    /// The replaced keys. A key file may still need one, for example after its storage was rolled back.
    pub former_keys: Vec<Secret>,
    /// When the last backup under this key was written to the storage; 0 for never.
    pub backup_at: u64,
    /// Why the backup attempts since `backup_at` have failed.
    pub backup_error: Option<String>,
    /// The Raft term with which the last recovery began; 0 if there was none. Controllers with a lower term are
    /// refused.
    pub term: u64,
    pub began_at: u64,
    pub is_under_way: bool,
    /// The upper bound of the member IDs that the lost controllers may have issued. An unknown node with a lower ID may
    /// have joined in the lost part of the log.
    pub members_below: u64,
    /// The controllers that the recovery gave up as lost: each one's ID, and the `ADDRESS:PORT` of its Raft service.
    pub lost: BTreeSet<(u64, String)>,
    /// The nodes that have not been surveyed yet. They might be running VMs that the state does not know.
    pub unsurveyed: BTreeSet<NodeId>,
    /// Running VMs that the recovery found but could not add to the state. Their VMMs are not released as strays.
    pub spared: BTreeSet<VmId>,
    /// Checkpoints on the storage that the state does not know. They are not removed.
    pub kept_checkpoints: BTreeSet<(VmId, TaskId)>,
    /// A summary of what the last recovery found.
    pub summary: String,
    pub suspended: SuspendedAccess,
    /// The incomplete disks that a recovery found, and that still lack a VM or their source, by path.
    pub unfed: BTreeMap<String, Fill>,
    /// The disks that a recovery found to be replicas of another site's VMs, by path. Their VMs cannot start.
    pub replica_disks: BTreeSet<String>,
    /// The paired sites that have not answered since the recovery. They may have replications that the state lacks.
    pub uncompared_sites: BTreeSet<ClusterId>,
}

#[derive(Clone, PartialEq, Debug)]
pub enum RecoveryChange {
    SetKey {
        key: Secret,
        by: String,
    },
    NoteBackup {
        error: Option<String>,
    },
    /// These disks, which the state counts as incomplete, are complete or gone.
    EndFills {
        disks: BTreeSet<String>,
    },
    Settle(Box<ReconstructedVm>),
    Adopt(Adoption),
    ConfirmAccess {
        access: AccessList,
        by: String,
    },
    /// The state now reflects all VMs on these nodes. The first such command ends the recovery.
    Surveyed {
        nodes: BTreeSet<NodeId>,
        spared: BTreeSet<VmId>,
        /// The replicated VMs whose claim shows that they may have run at this site during the lost part of the log.
        /// Their replications are out of date, and are ended.
        arrived: BTreeSet<VmId>,
        next_task: u64,
        summary: String,
    },
}

/// A VM's state as reconstructed from the survey.
#[derive(Clone, PartialEq, Debug)]
pub struct ReconstructedVm {
    pub vm: VmId,
    pub epoch: Epoch,
    pub place: Place,
    pub desired: Desired,
    pub paused: bool,
    pub arbiter: Arbiter,
    /// The VM's hardware, as its agent reports it or as the disk moves recorded on the storage imply. Set only if the
    /// state from which the cluster was recovered has different hardware, or lacks the VM.
    pub spec: Option<Spec>,
    pub disk_move: Option<DiskMove>,
    /// Whether only an operator may restart the VM. The old state says that it should run, but no VMM was found, and
    /// the VM may have been stopped or given other disks since that state was written.
    pub halts: bool,
    /// Whether the VM is halted because the other site may have failed it over; see [`WitnessRecord`]. Never set before
    /// cluster version 4.
    pub may_run_elsewhere: bool,
    /// Whether the storage records a revert of the VM that has not ended. Never set before cluster version 4.
    pub is_partly_reverted: bool,
    /// Whether a guest may have run since the old state was written. True if the VM's claim records an attempt (an
    /// epoch) whose outcome the old state does not know.
    pub has_run: bool,
    /// The VM's checkpoints on the storage, by the task that took each.
    pub checkpoints: BTreeSet<TaskId>,
    /// For the event log: how the VM differs from the old state. Empty if the old state was right.
    pub note: String,
}

impl RecoveryChange {
    pub(crate) fn vm(&self) -> Option<VmId> {
        match self {
            Self::Settle(verdict) => Some(verdict.vm),
            Self::SetKey { .. }
            | Self::NoteBackup { .. }
            | Self::EndFills { .. }
            | Self::Adopt(_)
            | Self::ConfirmAccess { .. }
            | Self::Surveyed { .. } => None,
        }
    }

    pub(crate) fn min_version(&self) -> u32 {
        match self {
            Self::Settle(verdict) if verdict.may_run_elsewhere => crate::version::SITE_SAFEGUARDS,
            Self::Settle(verdict) if verdict.is_partly_reverted => crate::version::ADOPTION,
            Self::EndFills { .. } | Self::Adopt(_) | Self::ConfirmAccess { .. } => {
                crate::version::ADOPTION
            }
            Self::SetKey { .. }
            | Self::NoteBackup { .. }
            | Self::Settle(_)
            | Self::Surveyed { .. } => crate::version::MAINTENANCE,
        }
    }
}

impl Vm {
    /// The checkpoints with memory that a recovery has adopted as checkpoints of the disks, by the task that took each.
    pub(crate) fn adopted_checkpoints(&self) -> impl Iterator<Item = TaskId> {
        let copies = self.profile.checkpoints.iter().flat_map(|it| it.copies.values());
        copies.filter_map(|path| contents::task_of_copy(path)).map(TaskId)
    }
}

/// A Raft term higher than any that the lost controllers had or can reach. It includes the time, so that of two
/// recoveries from the same old state, the later gets the higher term. The term stays below 2^53, and so is exact in
/// JSON, for another two centuries.
pub fn term_after(old: u64, unix_s: u64) -> u64 {
    old.saturating_add(1 << 24).max(unix_s.saturating_mul(1 << 20))
}

impl State {
    /// Whether the state may be out of date. Until it is reconciled with the agents and the claims, nothing is
    /// planned, executed, released or cleaned up.
    pub fn is_recovering(&self) -> bool {
        self.recovery.is_under_way
    }

    /// Whether a VMM that the state does not expect must be left running anyway.
    pub(crate) fn spares(&self, node: NodeId, vm: VmId) -> bool {
        self.is_recovering()
            || self.recovery.unsurveyed.contains(&node)
            || self.recovery.spared.contains(&vm)
    }

    /// Whether a failover must not restart this VM, because after a recovery only an operator may; see
    /// [`ReconstructedVm::halts`].
    pub(crate) fn is_halted_by_recovery(&self, vm: &Vm) -> bool {
        self.recovery.term > 0 && vm.halted.is_some()
    }

    /// The VM's checkpoints with memory that exist on the storage, but were recorded only in the lost part of the log.
    pub fn unknown_checkpoints(&self, vm: VmId) -> impl Iterator<Item = TaskId> {
        let of_vm = (vm, TaskId(0))..=(vm, TaskId(u64::MAX));
        let adopted = self.vms.get(&vm).into_iter().flat_map(|it| it.adopted_checkpoints());
        self.recovery.kept_checkpoints.range(of_vm).map(|(_, task)| *task).chain(adopted)
    }

    /// Refuses commands that would act on an outdated state during a recovery. Members can still join, and users can
    /// log in.
    pub(crate) fn check_recovered(&self, change: &Change) -> Result<(), Rejection> {
        let is_harmless = || {
            matches!(
                change,
                Change::Recovery(_)
                    | Change::CreateToken { .. }
                    | Change::RedeemToken { .. }
                    | Change::CreateHostToken { .. }
                    | Change::RedeemTokenForBoth { .. }
                    | Change::RedeemTokenWithKey(_)
                    | Change::RegisterNode(_)
                    | Change::NodeUnknown { .. }
                    | Change::NodeOnline { .. }
                    | Change::ConfirmDown { .. }
                    | Change::NoteWatchdog { .. }
                    | Change::NoteProcessor { .. }
                    | Change::NoteCapabilities { .. }
                    | Change::Auth(_)
                    | Change::Audit(_)
                    | Change::Ha(_)
                    | Change::Identity(_)
            )
        };
        if !self.is_recovering() || is_harmless() {
            return Ok(());
        }
        Err(Rejection::conflict(
            "the cluster is recovering, and accepts no changes until it has compared its state with the nodes; \
             see `bell cluster status`",
        ))
    }
}
