//! Fault tolerance: a VM keeps a standby on another node, which continues the guest after a failure (ADR 0059).
//!
//! ```text
//!   protect:   Choose --> Prepare --> PreCopy --> Protect --> done: Vm::standby is set
//!   failover:  Choose --> TakeOver(standby) --> Activate, from the last sync --> done
//!                ^           |      \-- fails --> Abandon: an ordinary failover follows
//!                \-- Busy ---/
//! ```
//!
//! A standby is a prepared VMM with an epoch of its own, and is not part of the VM's [`Place`]. It is recorded only while
//! its primary is the runner or the revoked runner, and until its own start has ended. A standby that is no longer
//! recorded is a stray. When that is released, the primary takes it out of the claim and continues alone.
//!
//! The record only says where to try. The claim decides whether the standby is current.

pub(crate) mod apply;
pub(crate) mod plan;
mod room;

use bellwether_types::capability::{FAULT_TOLERANCE, STANDBY};
use bellwether_types::vm::settings::{Field, Value};
use bellwether_types::{
    Arbiter, Epoch, NodeId, RestartPolicy, StandbyReport, SyncState, TaskId, VmState,
};

use crate::command::Rejection;
use crate::observe::Observed;
use crate::saga::transition::is_due;
use crate::state::{Desired, Liveness, Node, Place, Runner, State, Vm};
use crate::tasks::task::{Attempt, TaskKind};
use crate::vm::hardware::{HardwareChange, changed};

pub use self::plan::{Cost, NoStandby, choose, estimate};

/// How long a failover waits for a standby whose node has become unreachable. A boot elsewhere cannot be undone.
const NODE_AWAITED_MS: u64 = 5_000;

/// Whether a VM keeps a standby, and what happens if its guest outruns the link to it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum FaultTolerance {
    #[default]
    Off,
    SlowDown,
    /// The standby is given up, and a new one is tried later.
    Drop,
}

impl FaultTolerance {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::SlowDown => "slow-down",
            Self::Drop => "drop",
        }
    }

    pub fn from_word(word: &str) -> Option<Self> {
        [Self::Off, Self::SlowDown, Self::Drop].into_iter().find(|it| it.as_str() == word)
    }

    pub fn is_on(self) -> bool {
        self != Self::Off
    }
}

impl Field for FaultTolerance {
    fn to_value(&self) -> Option<Value> {
        Some(Value::Text(self.as_str().into()))
    }

    fn from_value(value: &Value) -> Option<Self> {
        Self::from_word(&String::from_value(value)?)
    }
}

/// A standby that its primary has named in the claim.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Standby {
    /// The runner that it becomes if it takes over.
    pub vmm: Runner,
    /// The epoch of its primary.
    pub primary: Epoch,
    /// The task that made it. The primary's reports carry this number.
    pub task: TaskId,
    pub since: u64,
    /// See [`Unprotected::failures`].
    pub failures: u32,
}

impl Standby {
    pub fn attempt(&self) -> Attempt {
        Attempt { node: self.vmm.node, epoch: self.vmm.epoch }
    }
}

/// Why a running, fault-tolerant VM has no standby.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Unprotected {
    pub why: String,
    pub at: u64,
    /// How many standbys in a row could not be made or did not last. The next one is delayed accordingly.
    pub failures: u32,
    /// Whether no new standby could be made. Otherwise one was lost or suspended, and the next has not been tried yet.
    pub has_failed: bool,
}

/// The state of a VM's fault tolerance, as users see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    Off,
    /// The VM is stopped or saved.
    Waiting,
    Starting(String),
    Failed(String),
    Ready(NodeId, StandbyReport),
}

/// Why a VM's own settings rule out a standby.
pub fn obstacle(vm: &Vm) -> Option<&'static str> {
    if vm.arbiter() == Arbiter::Lease {
        Some("fault tolerance needs the arbiter `storage`, not `lease`")
    } else if vm.spec.restart == RestartPolicy::Never {
        Some("fault tolerance needs the restart policy `restart`, not `never`")
    } else {
        None
    }
}

/// Refuses new rules and hardware that would rule out the standby of a fault-tolerant VM.
pub(crate) fn check_kept(vm: &Vm, next: &Vm, changes: &[HardwareChange]) -> Result<(), Rejection> {
    let is_possible = vm.profile.fault_tolerance.is_on() && obstacle(vm).is_none();
    if is_possible && let Some(why) = obstacle(&changed(next, changes)) {
        let text = format!("{why}; run `bell vm unprotect {}` first", vm.spec.name);
        return Err(Rejection::conflict(text));
    }
    Ok(())
}

/// Whether a node's agent and VMM support standbys.
pub(crate) fn is_supported(node: &Node) -> bool {
    [STANDBY, FAULT_TOLERANCE].iter().all(|name| node.capabilities.contains(*name))
}

impl Vm {
    /// Whether this attempt is the VM's standby, so that it continues the guest instead of booting it.
    pub fn is_standby(&self, attempt: Attempt) -> bool {
        self.standby.as_ref().is_some_and(|it| it.attempt() == attempt)
    }

    /// The standby to which the VM's failover goes, if it is failing over.
    pub(crate) fn successor(&self) -> Option<&Standby> {
        match self.place {
            Place::Revoked(_) => self.standby.as_ref(),
            _ => None,
        }
    }

    /// Until when the VM's failover still waits for the unreachable node of its standby.
    pub(crate) fn standby_awaited_until(&self, state: &State, now: u64) -> Option<u64> {
        match state.nodes.get(&self.standby.as_ref()?.vmm.node)?.liveness {
            Liveness::Unknown { since } => {
                Some(since + NODE_AWAITED_MS).filter(|at| !is_due(*at, now))
            }
            _ => None,
        }
    }

    /// The primary's latest report on the recorded standby.
    fn standby_report<'a>(&self, observed: &'a Observed) -> Option<&'a StandbyReport> {
        let runner = self.place.runner()?;
        let standby = self.standby.as_ref()?;
        let seen = observed.report(runner.node, self.id, standby.primary)?;
        let is_alive = matches!(seen.state, VmState::Running | VmState::Paused);
        seen.standby.as_ref().filter(|it| is_alive && it.generation == standby.task.0)
    }
}

impl State {
    /// The task that keeps an operator from changing a VM. One that only makes a standby does not: it starts again.
    pub fn blocking_task(&self, vm: &Vm) -> Option<TaskId> {
        if self.is_making_standby(vm) { None } else { vm.task }
    }

    /// The VMs whose standby is on this node.
    pub fn standbys_on(&self, node: NodeId) -> impl Iterator<Item = &Vm> {
        let vms = self.index.fault_tolerant().filter_map(|id| self.vms.get(&id));
        vms.filter(move |vm| vm.standby.as_ref().is_some_and(|it| it.vmm.node == node))
    }

    pub(crate) fn is_making_standby(&self, vm: &Vm) -> bool {
        vm.task.and_then(|id| self.tasks.get(&id)).is_some_and(|it| it.kind == TaskKind::Protect)
    }

    /// A standby counts as ready only while its primary reports that it is.
    pub fn standby_condition(&self, observed: &Observed, vm: &Vm) -> Condition {
        let starting = |why: &str| Condition::Starting(why.to_owned());
        if !vm.profile.fault_tolerance.is_on() {
            return Condition::Off;
        }
        if vm.desired != Desired::Running {
            return Condition::Waiting;
        }
        if vm.place.runner().is_none_or(|runner| crate::reconcile::is_lost(self, runner)) {
            return starting("the VM is not running yet");
        }
        if let Some(standby) = &vm.standby {
            return match (plan::why_lost(self, observed, vm, standby), vm.standby_report(observed))
            {
                (Some(loss), _) => Condition::Starting(loss.why),
                (None, Some(report)) if report.state == SyncState::Ready => {
                    Condition::Ready(standby.vmm.node, report.clone())
                }
                (None, Some(report)) if !report.reason.is_empty() => starting(&report.reason),
                (None, _) => starting("its primary has not reported on the standby yet"),
            };
        }
        match &vm.unprotected {
            _ if self.is_making_standby(vm) => starting("its memory is being copied to a standby"),
            Some(it) if it.has_failed => Condition::Failed(it.why.clone()),
            Some(it) => starting(&it.why),
            None => starting("a standby is about to be made"),
        }
    }
}
