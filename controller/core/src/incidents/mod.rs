//! Incidents: the unplanned loss of a host, with everything that follows from it (ADR 0067).
//!
//! ```text
//!   node unreachable, rebooted or without storage --\             /--> the host is back, removed or in maintenance,
//!                                                     +--> open --+
//!   controller unreachable --------------------------/             \--- and no VM waits: ended
//! ```
//!
//! A host has at most one open incident. No command names one: `apply` derives them from the other commands. They
//! raise no events, and decide nothing.

mod apply;

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Epoch, FenceProof, NodeId, TaskId, VmId};

use crate::access::auth::Shared;
use crate::members::voters::{Quorum, controller_on};
use crate::readiness::Protection;
use crate::state::State;
use crate::tasks::task::LogLine;

pub(crate) use apply::Loss;

/// How long a controller must be silent before it counts as lost. It is longer than a controller's restart takes.
pub const CONTROLLER_LOST_MS: u64 = 10_000;
/// How many ended incidents are kept.
pub const ENDED_MAX: usize = 100;
/// How many VMs the ended incidents may list together. The newest one is kept even if it has more.
pub const ENDED_VMS_MAX: usize = 5_000;

#[derive(Clone, PartialEq, Debug, Default)]
pub struct Incidents {
    /// The oldest first.
    pub all: Vec<Shared<Incident>>,
    pub last_id: u64,
}

/// How a host was lost. A later loss within one incident replaces the cause, unless only the controller is lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IncidentCause {
    Unreachable,
    Reboot,
    Storage,
    Controller,
}

impl IncidentCause {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unreachable => "unreachable",
            Self::Reboot => "reboot",
            Self::Storage => "storage",
            Self::Controller => "controller",
        }
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Incident {
    pub id: u64,
    pub host: String,
    pub node: Option<NodeId>,
    /// The controller on that host.
    pub controller: Option<u64>,
    pub cause: IncidentCause,
    /// When the host was last known to work before `detected_at`. Unknown if no controller ran at that time.
    pub last_contact: Option<u64>,
    /// When the loss in `cause` was committed.
    pub detected_at: u64,
    pub ended_at: Option<u64>,
    pub vms: BTreeMap<VmId, AffectedVm>,
    /// The events about the host itself.
    pub log: Vec<LogLine>,
    /// The protections that were announced as lost because of this incident. Empty once it has ended.
    pub exposed: BTreeSet<(VmId, Protection)>,
}

/// A VM that ran on the lost host.
#[derive(Clone, PartialEq, Debug)]
pub struct AffectedVm {
    pub id: VmId,
    /// Its name, pool and epoch at the loss.
    pub name: String,
    pub pool: String,
    pub epoch: Epoch,
    /// See [`Incident::last_contact`].
    pub last_contact: Option<u64>,
    /// Its latest failover.
    pub task: Option<TaskId>,
    pub proof: Option<FenceProof>,
    pub proven_at: u64,
    pub outcome: VmOutcome,
    /// When the outcome was decided.
    pub settled_at: u64,
    /// The name of the node on which it runs again.
    pub node: String,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VmOutcome {
    Waiting,
    /// It runs under a new epoch.
    Recovered,
    /// The host came back, and the VM had not left it.
    Stayed,
    /// Its restart policy, its restart limit, its guest or an operator has left it stopped, or it was deleted.
    Stopped,
}

impl VmOutcome {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Recovered => "recovered",
            Self::Stayed => "stayed",
            Self::Stopped => "stopped",
        }
    }
}

impl AffectedVm {
    /// The time from the last contact with its host until it ran again. Two leaders' clocks can disagree so much that
    /// there is none.
    pub fn downtime_ms(&self) -> Option<u64> {
        if self.outcome != VmOutcome::Recovered {
            return None;
        }
        self.settled_at.checked_sub(self.last_contact?)
    }
}

impl Incident {
    pub fn is_open(&self) -> bool {
        self.ended_at.is_none()
    }

    /// The last contact before its first loss, or else that loss's detection.
    pub fn began_at(&self) -> u64 {
        let contacts = self.vms.values().filter_map(|vm| vm.last_contact).chain(self.last_contact);
        contacts.chain(self.log.first().map(|line| line.at)).fold(self.detected_at, u64::min)
    }

    pub fn waiting(&self) -> impl Iterator<Item = &AffectedVm> {
        self.vms.values().filter(|vm| vm.outcome == VmOutcome::Waiting)
    }

    fn awaits(&self, vm: VmId) -> bool {
        self.vms.get(&vm).is_some_and(|it| it.outcome == VmOutcome::Waiting)
    }
}

impl Incidents {
    pub fn get(&self, id: u64) -> Option<&Incident> {
        self.all.iter().map(|it| &**it).find(|it| it.id == id)
    }

    /// The incidents that have not ended, the oldest first.
    pub fn open(&self) -> impl Iterator<Item = &Incident> {
        self.all.iter().map(|it| &**it).filter(|it| it.is_open())
    }

    /// The open incident of the host that has a node or a controller of this name.
    pub fn of_host(&self, state: &State, name: &str) -> Option<&Incident> {
        self.open().find(|it| {
            let controller = it.controller.and_then(|id| state.controllers.get(&id));
            it.host == name || controller.is_some_and(|member| member.name == name)
        })
    }

    /// The latest incident that keeps this VM down.
    pub fn awaiting(&self, vm: VmId) -> Option<&Incident> {
        self.open().filter(|it| it.awaits(vm)).last()
    }

    /// When the host that this failover leaves was last known to work.
    pub fn last_contact_before(&self, vm: VmId, task: TaskId) -> Option<u64> {
        let mut affected = self.all.iter().filter_map(|it| it.vms.get(&vm));
        affected.find(|it| it.task == Some(task))?.last_contact
    }
}

impl State {
    /// Whether a node is in maintenance or was shut down, so that nobody is to be alarmed if its host is off.
    pub fn is_expected_down(&self, id: NodeId) -> bool {
        let is_cordoned = self.nodes.get(&id).is_some_and(|node| node.cordoned);
        let is_planned = is_cordoned || self.is_off_by_shutdown(id) || self.is_being_maintained(id);
        is_planned && self.load_of(id) == 0
    }

    /// Whether a shutdown of the cluster or of the node's host explains that the node is away.
    pub fn is_off_by_shutdown(&self, id: NodeId) -> bool {
        self.is_shut_down() || self.is_leaving(id)
    }

    /// The open incident that records the loss of a node which is still missing.
    pub fn incident_of_lost(&self, node: NodeId) -> Option<&Incident> {
        self.incidents.open().find(|it| it.node == Some(node) && self.lacks_node(it))
    }

    /// Whether an incident's node is still unreachable, or without storage.
    pub fn lacks_node(&self, incident: &Incident) -> bool {
        let Some(node) = incident.node.and_then(|id| self.nodes.get(&id)) else { return false };
        incident.cause != IncidentCause::Controller
            && (!node.is_online() || node.has_lost_storage())
    }

    /// Whether an incident's controller is still unreachable.
    pub fn lacks_controller(&self, incident: &Incident) -> bool {
        incident.controller.is_some_and(|id| {
            self.controllers.contains_key(&id) && self.notifications.lost_controllers.contains(&id)
        })
    }

    /// The incident that explains why a protection of a VM is not ready. It explains neither what was announced before
    /// it began, nor a failed test.
    pub fn incident_behind(&self, vm: VmId, protection: Protection) -> Option<&Incident> {
        if !matches!(protection, Protection::Failover | Protection::Standby)
            || self.readiness.findings.contains_key(&vm)
        {
            return None;
        }
        if self.readiness.announced.contains(&(vm, protection)) {
            return self.incidents.open().find(|it| it.exposed.contains(&(vm, protection)));
        }
        let lost =
            self.controllers.keys().filter(|id| self.notifications.lost_controllers.contains(id));
        let voters = self.controllers.len();
        let is_fragile = !Quorum { left: voters - lost.count(), voters }.survives_a_loss();
        let weakens =
            |it: &&Incident| self.lacks_node(it) || (is_fragile && self.lacks_controller(it));
        self.incidents.awaiting(vm).or_else(|| self.incidents.open().filter(weakens).last())
    }

    /// The incident of a host that serves managed Ceph.
    pub fn incident_behind_ceph(&self) -> Option<&Incident> {
        self.incidents.open().find(|it| it.node.is_some_and(|node| self.serves_ceph(node)))
    }

    fn node_beside(&self, controller: u64) -> Option<NodeId> {
        let mut nodes = self.nodes.keys().copied();
        nodes.find(|node| controller_on(self, *node).is_some_and(|it| it.id == controller))
    }
}
