//! Suspension of failover and fencing, for the cluster or for single VMs.
//!
//! ```text
//!   on --- Suspend ---> suspended --- Resume (an operator) or Expire (the leader) ---> on
//!                        ^      |
//!                        +------+ Suspend: a new end
//! ```
//!
//! A suspension only withholds actions. It changes no lease, pause promise or fence proof, so safety does not
//! depend on it.
//!
//! | the VM's node | while suspended |
//! |---|---|
//! | is unreachable | the runner is not revoked, and the VM's task waits |
//! | has lost its storage | the VM stays there |
//! | has rebooted | the failover waits, unless the VM is to be stopped |
//! | is fenced | the failover goes ahead: an operator has confirmed it, or it was already powered off |
//!
//! A migration whose destination is lost after the seal resumes at the source, unless the destination may have been
//! told to run. Then only fencing can make it safe, and the migration waits.
//!
//! A failover that is under way finishes its current attempt, because that attempt may have shut the old runner out
//! already. It begins no further attempt. If the old runner returns, it is reinstated.

pub(crate) mod apply;

use std::collections::BTreeMap;

use bellwether_types::{NodeId, VmId};

use crate::command::Change;
use crate::dr::Replication;
use crate::saga::transition::is_from_another_clock;
use crate::state::{Liveness, Runner, State, Vm};

/// The shortest suspension.
pub const DURATION_MS_MIN: u64 = 1_000;
/// The longest suspension. It can be renewed.
pub const DURATION_MS_MAX: u64 = 24 * 3_600_000;
/// The most VMs that can have a suspension of their own.
pub const VMS_MAX: usize = 1_000;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Suspension {
    pub since: u64,
    pub until: u64,
    pub by: String,
}

impl Suspension {
    /// The remaining time. It never exceeds the requested duration, even if this leader's clock is behind that of the
    /// leader that began the suspension.
    pub fn remaining_ms(&self, now: u64) -> u64 {
        self.until.saturating_sub(now.max(self.since))
    }

    /// Whether the suspension has expired. A leader whose clock is far behind cannot tell how long the suspension has
    /// lasted, and treats it as expired.
    fn is_over(&self, now: u64) -> bool {
        self.until <= now || is_from_another_clock(self.since, now)
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ha {
    pub cluster: Option<Suspension>,
    pub vms: BTreeMap<VmId, Suspension>,
}

impl Ha {
    /// This VM's own suspension or, with `None`, the cluster's.
    pub fn get(&self, vm: Option<VmId>) -> Option<&Suspension> {
        vm.map_or(self.cluster.as_ref(), |vm| self.vms.get(&vm))
    }

    /// The VM's own suspension or the cluster's, whichever ends later.
    pub fn covering(&self, vm: VmId) -> Option<&Suspension> {
        self.cluster.iter().chain(self.vms.get(&vm)).max_by_key(|it| it.until)
    }

    /// The cluster's suspension, then those of VMs.
    pub fn all(&self) -> impl Iterator<Item = (Option<VmId>, &Suspension)> {
        let vms = self.vms.iter().map(|(vm, it)| (Some(*vm), it));
        self.cluster.iter().map(|it| (None, it)).chain(vms)
    }
}

/// A change to a suspension. If `vm` is `None`, it applies to the whole cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HaChange {
    Suspend {
        vm: Option<VmId>,
        duration_ms: u64,
        by: String,
    },
    Resume {
        vm: Option<VmId>,
        by: String,
    },
    /// Ends an expired suspension. Ignored if its end time has been changed meanwhile.
    Expire {
        vm: Option<VmId>,
        until: u64,
    },
}

/// How long an agent must refrain from handing its VMs over if it becomes isolated. The leader sends this in every
/// reply to a renewal.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct HandoverHold {
    pub all_ms: u64,
    pub vms: Vec<(VmId, u64)>,
}

impl State {
    /// Whether the cluster must not fail this VM over, or restart it for a missed heartbeat.
    pub fn failover_suspended(&self, vm: VmId, now: u64) -> bool {
        self.fencing_suspended(now) || self.ha.vms.get(&vm).is_some_and(|it| !it.is_over(now))
    }

    /// Whether the cluster must not act against any unreachable host.
    pub fn fencing_suspended(&self, now: u64) -> bool {
        self.is_shut_down() || self.ha.cluster.as_ref().is_some_and(|it| !it.is_over(now))
    }

    /// The seconds without a guest heartbeat after which the VMM restarts the guest; 0 for never.
    pub fn heartbeat_restart_s(&self, vm: &Vm, now: u64) -> u32 {
        if self.failover_suspended(vm.id, now) { 0 } else { vm.profile.heartbeat_restart_s }
    }

    /// Whether this site must not ask the witness site for permission to fail over a replication's VMs.
    pub fn site_failover_suspended(&self, replication: &Replication, now: u64) -> bool {
        replication.vms.keys().any(|vm| self.failover_suspended(*vm, now))
    }

    /// Whether a suspension delays the failover from this runner. The delay ends only when the end of the suspension is
    /// committed, not when its time expires. That way the planner and the task's executor reach the same answer without
    /// reading a clock.
    pub(crate) fn holds_failover(&self, vm: VmId, runner: &Runner) -> bool {
        let is_waiting = |node: &crate::Node| !matches!(node.liveness, Liveness::Fenced { .. });
        (self.is_shut_down() || self.ha.covering(vm).is_some())
            && self.nodes.get(&runner.node).is_some_and(is_waiting)
    }

    /// Whether the runner's node is unreachable, but the runner keeps the VM because failover is suspended.
    pub(crate) fn awaits_runner(&self, vm: VmId, runner: &Runner) -> bool {
        let is_silent =
            |node: &crate::Node| node.is_silent() && node.boot_id == Some(runner.boot_id);
        self.holds_failover(vm, runner) && self.nodes.get(&runner.node).is_some_and(is_silent)
    }

    /// Whether an unreachable node must not be evicted. That is so if fencing is suspended, or if failover is suspended
    /// for every VM on the node.
    pub(crate) fn withholds_eviction(&self, node: NodeId, now: u64) -> bool {
        let has_only_suspended = || {
            let mut suspended = self.vms_of(node).map(|vm| self.failover_suspended(vm.id, now));
            // Also require that no failover from this node is under way. A VM with a revoked runner counts in `used_on`
            // but not in `vms_of`, so the two counts would then differ.
            let others = || self.used_on(node).vms.saturating_sub(self.standbys_on(node).count());
            suspended.all(|it| it) && self.vms_of(node).count() == others().max(1)
        };
        self.fencing_suspended(now) || has_only_suspended()
    }

    /// Describes a suspension. Returns text to append to the word "failover", and the `bell` command that ends the
    /// suspension.
    pub fn describe_suspension(
        &self,
        vm: Option<VmId>,
        suspension: &Suspension,
        now: u64,
    ) -> (String, String) {
        let (minutes, by) = (suspension.remaining_ms(now).div_ceil(60_000), &suspension.by);
        let rest = format!("suspended for another {minutes} min, by {by}");
        match vm.map(|vm| self.vm_name(vm)) {
            Some(vm) => (format!("of VM {vm} is {rest}"), format!("bell cluster ha on --vm {vm}")),
            None => (format!("and fencing are {rest}"), "bell cluster ha on".into()),
        }
    }

    /// How long a node must not hand its VMs over, to send in the reply to its lease renewal.
    pub fn handover_hold(&self, node: NodeId, now: u64) -> HandoverHold {
        let all_ms = if self.is_shut_down() {
            DURATION_MS_MAX
        } else {
            self.ha.cluster.as_ref().map_or(0, |it| it.remaining_ms(now))
        };
        let runs_there = |vm: &VmId| {
            self.vms.get(vm).and_then(|vm| vm.place.runner()).is_some_and(|it| it.node == node)
        };
        let vms = self.ha.vms.iter().filter(|(vm, _)| runs_there(vm));
        HandoverHold { all_ms, vms: vms.map(|(vm, it)| (*vm, it.remaining_ms(now))).collect() }
    }
}

/// The commands that end the suspensions whose time is over, or whose VM was deleted.
pub(crate) fn expiries(state: &State, now: u64) -> impl Iterator<Item = Change> {
    let is_deleted = |vm: Option<VmId>| vm.is_some_and(|vm| !state.vms.contains_key(&vm));
    let over = state.ha.all().filter(move |(vm, it)| it.is_over(now) || is_deleted(*vm));
    over.map(|(vm, it)| Change::Ha(HaChange::Expire { vm, until: it.until }))
}
