//! Planned shutdowns: of the whole cluster, and of a host that was not drained.
//!
//! ```text
//!             cluster shutdown            every VM is dealt with, or cancelled
//!   running ------------------> Stopping --------------------------------------> Down
//!      ^                         ^    |  <-------------- cluster shutdown -------- |
//!      |        cluster shutdown |    | cluster start                              | cluster start
//!      |                         |    v                                            |
//!      \-- done, or cancelled -- Starting <----------------------------------------/
//! ```
//!
//! Both kinds *park* VMs: they take them down with ordinary tasks, and remember how to bring them back. Each step is
//! committed together with the task that it begins, so a new leader continues where the previous one stopped.
//!
//! ```text
//!   Waiting --> Saving -- failed --> ShuttingDown -- failed --> PoweringOff
//!                  \---------------------+--------------------------/
//!                                        v
//!                            Done or Failed -- start --> Waiting --> Starting --> Done or Failed
//! ```
//!
//! A host that shuts down is marked as [`Leaving`] and cordoned, so the drain migrates its VMs. VMs that cannot migrate
//! are parked, and start again as soon as a node can take them. The mark is removed when the host has rebooted.

pub(crate) mod apply;
mod cluster;
mod host;

use std::collections::BTreeMap;

use bellwether_types::{BootId, NodeId, TaskId, VmId};

use crate::command::Change;
use crate::observe::Observed;
use crate::saga::live_sealer;
use crate::state::{Place, State, Vm};
use crate::tasks::task::TaskKind;

pub use self::host::Departure;

/// How long a guest may take to shut down, unless the request says otherwise.
pub const GUEST_TIMEOUT_MS: u64 = 120_000;
/// How long `bell cluster start` waits for the node on which a VM ran before the shutdown, unless the request says
/// otherwise.
pub const NODE_TIMEOUT_MS: u64 = 60_000;
/// The longest timeout that a request may name.
pub const TIMEOUT_MS_MAX: u64 = 3_600_000;
/// How many VMs of one node are taken down or started at a time.
pub const PARALLEL: usize = 4;
/// The error for a start while the cluster is shut down.
pub const SHUT_DOWN: &str = "the cluster is shut down; start it with `bell cluster start`";

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Shutdown {
    /// Present from the beginning of `bell cluster shutdown` until the following `bell cluster start` has finished.
    pub cluster: Option<ClusterShutdown>,
    pub leaving: BTreeMap<NodeId, Leaving>,
    /// The VMs that a shutdown takes down and later restarts. During a cluster shutdown, these are all VMs that it
    /// affects. Otherwise they are the VMs that could not migrate off a host that is shutting down.
    pub parked: BTreeMap<VmId, Parked>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterShutdown {
    /// The shutdown task or, in the phase `Starting`, the start task.
    pub task: TaskId,
    pub phase: ShutdownPhase,
    pub mode: ShutdownMode,
    pub guest_timeout_ms: u64,
    pub node_timeout_ms: u64,
    /// Who requested the task. `since` is the time of the request.
    pub by: String,
    pub since: u64,
    pub auto_start: Option<AutoStart>,
}

/// Makes a cluster that is shut down start by itself when its hosts have rebooted, as after a power outage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AutoStart {
    /// The boots of the nodes that were online at the shutdown.
    pub boots: Vec<BootId>,
}

impl AutoStart {
    /// Whether the power has returned. One host that reboots while most others have yet to power off is no sign of
    /// that. But a host that never lost power, or never returns, must not keep the cluster down.
    fn is_due(&self, state: &State) -> bool {
        let mut rebooted = 0_usize;
        let mut still_up = 0_usize;
        for node in state.nodes.values().filter(|node| node.is_online()) {
            if node.boot_id.is_some_and(|boot| self.boots.contains(&boot)) {
                still_up += 1;
            } else if node.past_boots.iter().any(|boot| self.boots.contains(boot)) {
                rebooted += 1;
            }
        }
        rebooted > 0 && rebooted >= still_up
    }
}

impl ClusterShutdown {
    fn starts_by_itself_now(&self, state: &State) -> bool {
        self.phase == ShutdownPhase::Down
            && self.auto_start.as_ref().is_some_and(|it| it.is_due(state))
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShutdownPhase {
    Stopping,
    Down,
    Starting,
}

impl ShutdownPhase {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Stopping => "stopping",
            Self::Down => "down",
            Self::Starting => "starting",
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ShutdownMode {
    Save,
    ShutDown,
}

/// A node whose host is shutting down.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Leaving {
    pub node: NodeId,
    /// The boot in which the host announced its shutdown. The record applies only to this boot.
    pub boot_id: BootId,
    pub since: u64,
    /// How long the host waits for its VMs.
    pub timeout_ms: u64,
    /// The node was also drained independently of the shutdown, so it stays cordoned afterwards.
    pub is_drained: bool,
}

impl Leaving {
    /// Whether half of the timeout has passed. The second half is reserved for saving or shutting down the remaining
    /// VMs.
    fn is_too_late_to_migrate(&self, now: u64) -> bool {
        has_passed(self.since, self.timeout_ms / 2, now)
    }

    fn guest_timeout_ms(&self) -> u64 {
        GUEST_TIMEOUT_MS.min(self.timeout_ms / 4)
    }

    /// Whether the remaining time is only enough for a guest to shut down.
    fn is_too_late_to_save(&self, now: u64) -> bool {
        has_passed(self.since, self.timeout_ms - self.guest_timeout_ms(), now)
    }
}

/// A VM that a shutdown takes down.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Parked {
    pub vm: VmId,
    /// The node on which the VM ran; `None` if it was waiting for a node.
    pub node: Option<NodeId>,
    /// Whether to start the VM again. False if an operator was already stopping or saving the VM, or has asked for that
    /// since.
    pub returns: bool,
    pub stage: ParkStage,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ParkStage {
    Waiting,
    Saving,
    ShuttingDown,
    PoweringOff,
    Starting,
    Done,
    Failed(String),
}

impl ParkStage {
    pub fn is_final(&self) -> bool {
        matches!(self, Self::Done | Self::Failed(_))
    }

    /// The next way to take a running VM down. A paused guest cannot shut itself down.
    fn escalated(&self, vm: &Vm, mode: ShutdownMode) -> Self {
        match self {
            Self::Waiting if mode == ShutdownMode::Save || vm.paused => Self::Saving,
            Self::Waiting | Self::Saving if !vm.paused => Self::ShuttingDown,
            Self::Waiting | Self::Saving | Self::ShuttingDown => Self::PoweringOff,
            _ => Self::Failed("it could not be powered off".into()),
        }
    }

    /// The task that this stage begins.
    pub(crate) fn task(&self, vm: &Vm) -> Option<TaskKind> {
        match (self, &vm.place) {
            (Self::Saving, _) => Some(TaskKind::Save),
            (Self::ShuttingDown, _) => Some(TaskKind::Shutdown),
            (Self::PoweringOff, _) => Some(TaskKind::Stop),
            (Self::Starting, Place::Sealed { .. }) => Some(TaskKind::Restore),
            (Self::Starting, _) => Some(TaskKind::Start),
            (Self::Waiting | Self::Done | Self::Failed(_), _) => None,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ShutdownChange {
    /// `bell cluster shutdown`.
    Stop { mode: ShutdownMode, guest_timeout_ms: u64, by: String, auto_start: bool },
    /// `bell cluster start`.
    Start { node_timeout_ms: u64, by: String },
    /// Starts the cluster if the shutdown `task` has asked for an [`AutoStart`], and that is due.
    AutoStart { task: TaskId },
    /// Moves a VM to a stage, and begins the VM task that the stage needs. `task` is the cluster's shutdown or start
    /// task, or `None` if only the VM's host is shutting down. The command is ignored if `task` is no longer current.
    Step { task: Option<TaskId>, vm: VmId, stage: ParkStage },
    /// Ends a shutdown or start that has dealt with every VM.
    Finish { task: TaskId },
    /// A host is shutting down. It waits up to `timeout_ms` for its VMs to be migrated or parked.
    Leave { node: NodeId, boot_id: BootId, timeout_ms: u64 },
    /// The host has rebooted, or has not shut down after all.
    Back { node: NodeId, boot_id: BootId },
}

impl ShutdownChange {
    pub(crate) fn vm(&self) -> Option<VmId> {
        match self {
            Self::Step { vm, .. } => Some(*vm),
            _ => None,
        }
    }
}

impl State {
    /// True from the beginning of `cluster shutdown` until `cluster start`.
    pub fn is_shut_down(&self) -> bool {
        self.shutdown.cluster.as_ref().is_some_and(|it| it.phase != ShutdownPhase::Starting)
    }

    /// Whether a node's host has announced that it shuts down, and has not rebooted since.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        let boot_id = self.nodes.get(&node).and_then(|node| node.boot_id);
        self.shutdown.leaving.get(&node).is_some_and(|it| Some(it.boot_id) == boot_id)
    }

    /// Whether a cluster shutdown forbids this task to start the VM on a node. A migration in progress may still
    /// finish.
    pub(crate) fn is_kept_down(&self, vm: &Vm, kind: Option<TaskKind>) -> bool {
        let is_migrating = || kind == Some(TaskKind::Migrate) && live_sealer(self, vm).is_some();
        self.is_shut_down() && vm.place.runner().is_none() && !is_migrating()
    }

    /// Whether a shutdown may save this VM even if it is paused. A VM that is saved while paused stays paused when it
    /// is restored.
    pub(crate) fn saves_paused(&self, vm: &Vm) -> bool {
        let parked = self.shutdown.parked.get(&vm.id);
        parked.is_some_and(|it| it.stage == ParkStage::Saving) && !self.is_pinned_by_pause(vm)
    }

    /// The node on which a VM ran before a shutdown took it down.
    pub(crate) fn former_node(&self, vm: &Vm) -> Option<NodeId> {
        if vm.place.runner().is_some() {
            return None;
        }
        self.shutdown.parked.get(&vm.id)?.node
    }

    /// How long the VM's guest may take to shut down during a cluster or host shutdown. After that the VM is powered
    /// off.
    pub fn guest_timeout_ms(&self, vm: VmId) -> Option<u64> {
        let parked = self.shutdown.parked.get(&vm)?;
        if parked.stage != ParkStage::ShuttingDown {
            return None;
        }
        if let Some(shutdown) = &self.shutdown.cluster {
            return Some(shutdown.guest_timeout_ms);
        }
        let leaving = parked.node.and_then(|node| self.shutdown.leaving.get(&node));
        Some(leaving.map_or(GUEST_TIMEOUT_MS, Leaving::guest_timeout_ms))
    }
}

/// The commands that advance the shutdowns under way.
pub(crate) fn plan(state: &State, observed: &Observed, now: u64) -> Vec<Change> {
    let mut changes: Vec<_> = host::returns(state, now).into_iter().map(Change::Shutdown).collect();
    changes.extend(host::cancellations(state, now));
    match &state.shutdown.cluster {
        Some(shutdown) => changes.extend(cluster::plan(state, observed, shutdown, now)),
        None => changes.extend(host::plan(state, now).into_iter().map(Change::Shutdown)),
    }
    changes
}

/// Whether `period_ms` has passed since the time `since`. If another leader's clock wrote that time, it may lie in the
/// future, so the distance counts in either direction.
fn has_passed(since: u64, period_ms: u64, now: u64) -> bool {
    now.abs_diff(since) >= period_ms
}
