//! The evidence for a recovery, and when to collect it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bellwether_types::vm::Spec;
use bellwether_types::{
    Arbiter, BootId, Epoch, Handover, NodeId, StateFileRef, TaskId, VmId, VmState,
};

use super::contents::Contents;
use crate::config::Timing;
use crate::observe::NodeReport;
use crate::state::{Liveness, Runner, State};
use crate::storage::disk_move::{MoveVerb, Relocation};

/// After this many lease periods, every agent that reaches the storage has read there that it must refuse the lost
/// controllers. Every pause promise that was made under those controllers has expired, too.
const SHUT_OUT_LEASES: u64 = 2;
/// After this many lease periods, the recovery continues without the nodes that have not answered.
const NODES_LEASES_MAX: u64 = 5;

/// The evidence for a recovery. The nodes are asked first and the storage last, so that a claim is never older than a
/// node's answer.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct Survey {
    pub nodes: BTreeMap<NodeId, NodeSurvey>,
    pub storage: StorageSurvey,
}

/// One agent's answer to the survey.
#[derive(Clone, PartialEq, Debug)]
pub struct NodeSurvey {
    pub boot_id: BootId,
    pub incarnations: BTreeMap<VmId, Incarnation>,
    /// For each VM, the highest epoch that the node has released in this boot.
    pub floors: BTreeMap<VmId, Epoch>,
    /// The highest task number that the agent has stored.
    pub last_task: u64,
}

/// One VMM, as its agent reports it in the survey.
#[derive(Clone, PartialEq, Debug)]
pub struct Incarnation {
    pub epoch: Epoch,
    pub state: VmState,
    pub reason: String,
    /// The VMM was told to run its guest.
    pub may_have_run: bool,
    /// The state file that the VMM sealed, if the guest has not resumed since.
    pub sealed: Option<StateFileRef>,
    pub arbiter: Option<Arbiter>,
    /// `None` if an agent of an earlier release started the VMM.
    pub spec: Option<Spec>,
    /// The last command of a disk move that has not ended.
    pub moving: Option<(Relocation, MoveVerb)>,
}

/// The claims and files that a survey found on the shared storages.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct StorageSurvey {
    pub claims: BTreeMap<VmId, ClaimSeen>,
    pub state_files: BTreeSet<PathBuf>,
    /// The newest state file of each VM that may have come from another site. No claim names such a file.
    pub arrived_states: BTreeMap<VmId, StateFileRef>,
    pub checkpoints: BTreeSet<(VmId, TaskId)>,
    pub moves: BTreeMap<VmId, Vec<Moved>>,
    pub contents: Contents,
}

/// A disk move that was committed.
#[derive(Clone, PartialEq, Debug)]
pub struct Moved {
    /// The VM's epoch when the disk move began. A state in which the VM has a higher epoch already includes the move.
    pub epoch: Epoch,
    pub disk: Relocation,
}

#[derive(Clone, PartialEq, Debug)]
pub enum ClaimSeen {
    Unclaimed,
    Damaged,
    Claimed(Claimed),
}

#[derive(Clone, PartialEq, Debug)]
pub struct Claimed {
    pub by: Runner,
    pub is_locked: bool,
    /// Whether the guest of the runner `by` has shut down. A forced stop is not recorded.
    pub has_shut_down: bool,
    pub handover: Option<Handover>,
}

impl NodeSurvey {
    /// Builds the survey from an ordinary report, for an agent of an earlier release.
    pub fn of_report(report: &NodeReport) -> Self {
        let incarnations = report.vms.iter().map(|seen| {
            let incarnation = Incarnation {
                epoch: seen.epoch,
                state: seen.state,
                reason: seen.reason.clone(),
                may_have_run: !matches!(seen.state, VmState::Starting | VmState::Restoring),
                sealed: None,
                arbiter: None,
                spec: None,
                moving: None,
            };
            (seen.vm, incarnation)
        });
        let incarnations = incarnations.collect();
        Self { boot_id: report.boot_id, incarnations, floors: BTreeMap::new(), last_task: 0 }
    }
}

/// Whether to survey the nodes now. `shut_out_ms` is the time since an agent recorded on the storage that the lost
/// controllers must be refused.
pub fn is_ready(state: &State, timing: &Timing, shut_out_ms: u64) -> bool {
    let is_awaited = |liveness: &Liveness| matches!(liveness, Liveness::Unknown { .. });
    let are_all_here = !state.nodes.values().any(|node| is_awaited(&node.liveness));
    is_overdue(timing, shut_out_ms)
        || are_all_here && shut_out_ms >= SHUT_OUT_LEASES * timing.lease_ms
}

/// Whether to continue without the nodes that have not answered.
pub fn is_overdue(timing: &Timing, shut_out_ms: u64) -> bool {
    shut_out_ms >= NODES_LEASES_MAX * timing.lease_ms
}

/// The nodes that can be surveyed now, and have not been.
pub fn nodes_to_survey(state: &State) -> Vec<NodeId> {
    let is_online = |id: &NodeId| state.nodes.get(id).is_some_and(|node| node.is_online());
    state.recovery.unsurveyed.iter().copied().filter(is_online).collect()
}
