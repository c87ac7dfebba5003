//! Whether each VM's protections would work now: failover, restore from a backup, and a start at the other site.
//!
//! For failover, the leader repeats this for each node ([`Survey`]):
//!
//! ```text
//!   plan the node's loss --> ask each chosen node to test its VM --> passed: the VM is ready
//!            ^                              |
//!            \---- commit a finding <-------/ failed
//! ```
//!
//! A *finding* records that a VM failed its test on a node. Only the findings are replicated, so that the planner still
//! has them when the leader's own host fails. A task tries a node with a finding last, but does try it: a finding can
//! be out of date, and must never keep a VM down. Forecasts and the cluster's own migrations treat that node as not
//! eligible.

pub(crate) mod apply;
mod survey;

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Arbiter, NodeId, VmId};

use crate::access::auth::Shared;
use crate::config::Timing;
use crate::fencing::power::FenceDeviceStatus;
use crate::fencing::watchdog;
use crate::members::voters::{Quorum, voter_on};
use crate::observe::Observed;
use crate::state::{State, Vm};

pub use survey::{NodeLossPlan, Probe, ProbeResult, Survey, disk_failure, obstacle};

/// The most failed readiness tests that are stored. Beyond this limit a VM is still reported as not ready, but the
/// planner does not learn of the failure.
pub const FINDINGS_MAX: usize = 20_000;
/// The most VMs in each list of one [`ReadinessChange`] command.
pub const BATCH_MAX: usize = 1_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Protection {
    Failover,
    Backup,
    Replication,
    Standby,
}

impl Protection {
    pub const ALL: [Self; 4] = [Self::Failover, Self::Backup, Self::Replication, Self::Standby];

    /// The action that this protection stands for, worded to complete "VM web is not ready to …".
    pub const fn action(self) -> &'static str {
        match self {
            Self::Failover => "fail over",
            Self::Backup => "be restored from a backup",
            Self::Replication => "start at the recovery site",
            Self::Standby => "continue on a standby",
        }
    }
}

/// Whether one way of recovering a VM, such as failover or a restore, would work. The texts are for an operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Status {
    /// The protection is not configured, or does not apply.
    Off(String),
    Ready(String),
    NotReady(String),
    Unknown(String),
}

impl Status {
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Off(_) => "off",
            Self::Ready(_) => "ready",
            Self::NotReady(_) => "not_ready",
            Self::Unknown(_) => "unknown",
        }
    }

    pub fn detail(&self) -> &str {
        let (Self::Off(text) | Self::Ready(text) | Self::NotReady(text) | Self::Unknown(text)) =
            self;
        text
    }

    pub const fn is_ready(&self) -> bool {
        matches!(self, Self::Ready(_))
    }

    /// Whether the status is `Ready`; `None` if this kind of recovery is not configured or does not apply (`Off`).
    pub const fn is_ready_if_configured(&self) -> Option<bool> {
        if matches!(self, Self::Off(_)) { None } else { Some(self.is_ready()) }
    }
}

/// The replicated part of the readiness results.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Readiness {
    /// Why a VM failed its last test on a node.
    pub findings: Shared<BTreeMap<VmId, BTreeMap<NodeId, String>>>,
    /// The VMs for which an event has reported that a kind of recovery (`Protection`) would fail.
    pub announced: Shared<BTreeSet<(VmId, Protection)>>,
    /// Whether a failed readiness test rules a node out. True only in a forecast's copy of the state, and not stored.
    pub are_findings_certain: bool,
    /// The VMs that no node can start because their storage is full. Filled only in a forecast's copy of the state,
    /// and not stored.
    pub on_full_storage: Shared<BTreeMap<VmId, FullStorage>>,
}

/// The effect of a full storage on one VM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FullStorage {
    /// The cause and the remedy.
    pub why: String,
    /// Whether the VM can still migrate, because that needs no free space on the full storage.
    pub can_migrate: bool,
}

impl Readiness {
    pub fn finding(&self, vm: VmId, node: NodeId) -> Option<&str> {
        self.findings.get(&vm)?.get(&node).map(String::as_str)
    }
}

/// The result of a VM's readiness test on a node. `problem` is why the VM could not start there; `None` removes the
/// recorded finding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Finding {
    pub vm: VmId,
    pub node: NodeId,
    pub problem: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReadinessChange {
    NoteFindings {
        findings: Vec<Finding>,
    },
    /// Raises events about one kind of protection. `lost` has the VMs for which it
    /// would now fail, with the reasons, and `regained` those for which it works again. The VMs in `ended` are
    /// forgotten without an event.
    Announce {
        protection: Protection,
        lost: Vec<(VmId, String)>,
        regained: Vec<VmId>,
        ended: Vec<VmId>,
    },
}

/// The facts about a host that determine the consequences of losing it, as the leader observes them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Host {
    /// The quorum that would remain without the host, if it runs a voting controller.
    pub quorum_without: Option<Quorum>,
    /// The time from the host's loss to a fence proof for VMs under the `lease` arbiter; `None` if there would be no
    /// proof after a power cut.
    pub fence_proof_ms: Option<u64>,
}

impl Host {
    pub fn of(state: &State, observed: &Observed, timing: &Timing, node: NodeId) -> Self {
        let proofs = state.nodes.get(&node).map(|node| watchdog::yields(observed, node, timing));
        let proofs = proofs.into_iter().flatten().filter(|it| it.arbiter == Arbiter::Lease);
        let has_bmc = observed.fence_devices.get(&node).is_some_and(FenceDeviceStatus::is_bmc);
        let proofs = proofs.filter(|it| !(has_bmc && it.proof == watchdog::BY_POWER));
        let voter = voter_on(state, observed, node);
        Self {
            quorum_without: voter.map(|id| observed.voters.without(&[id].into())),
            fence_proof_ms: proofs.filter_map(|it| it.after_ms).min(),
        }
    }
}

impl State {
    /// The command that deletes obsolete findings: those whose node has been removed, and those whose VM is no longer
    /// tested. `None` if there are none.
    pub fn obsolete_findings(&self) -> Option<ReadinessChange> {
        let is_active = |vm: &Vm| {
            survey::why_off(vm).is_none() && (vm.place.runner().is_some() || vm.task.is_some())
        };
        let all = self.readiness.findings.iter();
        let all = all.flat_map(|(vm, nodes)| nodes.keys().map(|node| (*vm, *node)));
        let obsolete = all.filter(|(vm, node)| {
            !self.nodes.contains_key(node) || !self.vms.get(vm).is_some_and(is_active)
        });
        let removals = obsolete.map(|(vm, node)| Finding { vm, node, problem: None });
        let findings = Vec::from_iter(removals.take(BATCH_MAX));
        if findings.is_empty() { None } else { Some(ReadinessChange::NoteFindings { findings }) }
    }
}
