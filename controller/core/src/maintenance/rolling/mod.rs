//! Rolling maintenance: a cluster task that takes the hosts through these steps, one host at a time.
//!
//! ```text
//!   Check --> MoveLeadership --> Drain --> Run --> Reboot --> Validate --> Return --> the next host, or done
//!     ^                                   (each only if requested)
//!     |
//!     \---- resume, as a new attempt ---- failed <---- any step fails or times out
//! ```
//!
//! The step is replicated, so a new leader repeats it. That is safe, because an agent runs a command at most once for
//! each attempt. When a failed maintenance is resumed, the current host is checked and drained again, but a command or
//! reboot that succeeded is not repeated.

pub(crate) mod apply;
mod next;
mod plan;

use bellwether_types::{BootId, NodeId, TaskId};

use crate::command::Rejection;
use crate::state::State;

pub use self::next::{Action, Controllers, next_action};
pub use self::plan::{
    DrainObstacle, HostPlan, QuorumRisk, check_capacity, check_quorum, order, plan_hosts,
};

/// How long a step may wait, unless the request says otherwise.
pub const STEP_TIMEOUT_MS: u64 = 1_800_000;
pub const STEP_TIMEOUTS_MS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;

/// The work to do on each host.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct HostWork {
    /// The name of a command in each host's `agent.toml`.
    pub command: Option<String>,
    pub reboot: bool,
    pub step_timeout_ms: u64,
}

impl HostWork {
    pub fn check(&self) -> Result<(), Rejection> {
        if self.command.is_none() && !self.reboot {
            return Err(Rejection::invalid("there is nothing to do: name a command, or reboot"));
        }
        if let Some(name) = &self.command {
            bellwether_types::host_command::check_command_name(name).map_err(Rejection::invalid)?;
        }
        if STEP_TIMEOUTS_MS.contains(&self.step_timeout_ms) {
            Ok(())
        } else {
            Err(Rejection::invalid("the step timeout must be between 1 s and 24 h"))
        }
    }
}

impl std::fmt::Display for HostWork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (&self.command, self.reboot) {
            (Some(name), true) => write!(f, "run {name} and reboot"),
            (Some(name), false) => write!(f, "run {name}"),
            (None, _) => f.write_str("reboot"),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum HostStep {
    Check,
    MoveLeadership,
    Drain,
    Run,
    Reboot,
    Validate,
    Return,
}

impl HostStep {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Check => "check",
            Self::MoveLeadership => "move-leadership",
            Self::Drain => "drain",
            Self::Run => "run",
            Self::Reboot => "reboot",
            Self::Validate => "validate",
            Self::Return => "return",
        }
    }
}

/// A maintenance that is under way, or has failed and can be resumed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Maintenance {
    pub task: TaskId,
    /// The start time. It distinguishes this task from another with the same number, which can exist after a restore
    /// from a backup.
    pub begun_at: u64,
    pub work: HostWork,
    /// The hosts that are not done, the current one first. Never empty.
    pub hosts: Vec<NodeId>,
    pub hosts_done: u32,
    pub step: HostStep,
    /// Counts the steps, so that a late result is ignored.
    pub step_no: u32,
    /// Counts the attempts on the current host. It rises each time the maintenance is resumed after a failure.
    pub attempt: u32,
    /// Whether the command has succeeded on the current host.
    pub has_run: bool,
    /// The boot ID that the current host had before its reboot.
    pub reboot_from: Option<BootId>,
    /// The current host, if this task has drained it and so must return it to service.
    pub drained: Option<NodeId>,
    /// The operator who asked to stop after the current host.
    pub cancelled_by: Option<String>,
}

impl Maintenance {
    pub fn host(&self) -> Option<NodeId> {
        self.hosts.first().copied()
    }

    /// The timeout of the current step. The checks before and after the work get less time, because the problems that
    /// they find seldom go away by themselves.
    pub fn timeout_ms(&self) -> u64 {
        match self.step {
            HostStep::Check | HostStep::MoveLeadership => self.work.step_timeout_ms.min(60_000),
            HostStep::Validate => self.work.step_timeout_ms.min(300_000),
            _ => self.work.step_timeout_ms,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MaintainChange {
    Begin {
        work: HostWork,
        hosts: Vec<NodeId>,
        by: String,
    },
    /// Continues the maintenance that has failed, with another step timeout if one is given.
    Resume {
        step_timeout_ms: Option<u64>,
        by: String,
    },
    /// Reports an event of the maintenance's current step. Ignored unless the task is under way and `step_no` is the
    /// number of its current step.
    Advance {
        task: TaskId,
        step_no: u32,
        event: HostEvent,
    },
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HostEvent {
    Passed,
    /// Logs why the step takes long.
    Waiting {
        reason: String,
    },
    /// If the host command failed, `output` has its last lines.
    Failed {
        error: String,
        output: Vec<String>,
    },
}

impl State {
    /// The maintenance that is under way.
    pub fn running_maintenance(&self) -> Option<&Maintenance> {
        let maintenance = self.maintenance.as_ref()?;
        let task = self.cluster_tasks.get(&maintenance.task)?;
        if task.outcome.is_some() {
            return None;
        }
        Some(maintenance)
    }

    /// Whether a rolling maintenance is currently servicing this host, so that the host's agent and controller may be
    /// down.
    pub fn is_being_maintained(&self, node: NodeId) -> bool {
        self.running_maintenance().is_some_and(|it| {
            it.host() == Some(node) && (HostStep::Run..=HostStep::Validate).contains(&it.step)
        })
    }

    /// Refuses to begin or resume a maintenance while other work on the whole cluster is under way.
    pub fn check_may_maintain(&self) -> Result<(), Rejection> {
        if let Some(Maintenance { task, .. }) = self.running_maintenance() {
            return Err(Rejection::conflict(format!(
                "a maintenance is under way (task {task}); wait for it, or run `bell task cancel {task}`"
            )));
        }
        match &self.shutdown.cluster {
            Some(_) if self.is_shut_down() => {
                Err(Rejection::conflict(crate::maintenance::shutdown::SHUT_DOWN))
            }
            Some(start) => Err(Rejection::conflict(format!(
                "the cluster is starting (task {}); wait until that has ended",
                start.task
            ))),
            None => Ok(()),
        }
    }

    /// The maintenance that has failed, if it can be resumed now.
    pub fn resumable_maintenance(&self) -> Result<&Maintenance, Rejection> {
        self.check_may_maintain()?;
        let failed =
            self.maintenance.as_ref().filter(|it| self.cluster_tasks.contains_key(&it.task));
        failed.ok_or_else(|| {
            Rejection::conflict(
                "there is no failed maintenance to resume; begin one with --run or --reboot",
            )
        })
    }
}
