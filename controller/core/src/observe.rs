//! The agents' latest reports, kept only in the leader's memory. A new leader has none at first and returns
//! `NoReport`, so that a missing report is not mistaken for a missing VM.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Balloon, BootId, Epoch, NodeId, StandbyReport, VmId, VmState, VmmReason};

use crate::fencing::eviction::Evictions;
use crate::fencing::power::{FenceDeviceStatus, Holders};
use crate::fencing::shut_out::Methods;
use crate::fencing::storage_access::Witness;
use crate::fencing::watchdog::{self, LeaderTiming, NodeWatchdog};
use crate::members::voters::Voters;
use crate::placement::balance::Loads;
use crate::reconcile::is_expected;
use crate::state::{Node, Run, State, Vm};

/// An agent's report on one incarnation of a VM, that is, on the VMM that runs the VM under one epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VmReport {
    pub vm: VmId,
    pub epoch: Epoch,
    pub state: VmState,
    pub reason: String,
    pub memory_loaded_bytes: u64,
    pub memory_total_bytes: u64,
    /// Whether a guest agent is listening.
    pub guest_agent: bool,
    pub balloon: Option<Balloon>,
    pub standby: Option<StandbyReport>,
}

impl VmReport {
    /// Whether this report equals an earlier one. Statistics are ignored, because they change all the time.
    fn repeats(&self, known: &Self) -> bool {
        let Self { vm, epoch, state, reason, .. } = self;
        (vm, epoch, state, reason) == (&known.vm, &known.epoch, &known.state, &known.reason)
            && self.memory_loaded_bytes == known.memory_loaded_bytes
            && self.memory_total_bytes == known.memory_total_bytes
            && self.guest_agent == known.guest_agent
            && self.standby.as_ref().map(StandbyReport::key)
                == known.standby.as_ref().map(StandbyReport::key)
    }
}

/// The last report of one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeReport {
    pub boot_id: BootId,
    /// The leader's clock when the report came in, milliseconds.
    pub received_at: u64,
    /// Increases with every report of one boot, so that a delayed report is recognised as stale.
    pub nonce: u64,
    pub vms: Vec<VmReport>,
}

/// The last reports of all nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Observed {
    pub nodes: BTreeMap<NodeId, NodeReport>,
    /// The timing on which the time-based fence proofs depend. `None` on a controller that has never led.
    pub leader_timing: Option<LeaderTiming>,
    /// No lease of an earlier leader has started after this time. `None` stands for the election.
    pub last_earlier_grant: Option<u64>,
    /// Whether this controller has followed an earlier leader since it started.
    pub has_predecessor: bool,
    /// When this leader answered each renewal that came before [`Self::begin_leading`].
    pub early_renewals: BTreeMap<NodeId, u64>,
    /// When each node's latest renewal arrived. A busy leader may confirm it late, or not before it has timed
    /// out. It keeps the node from being suspected, and counts for nothing else.
    pub(crate) arrivals: BTreeMap<NodeId, u64>,
    /// The node on the previous leader's host, if this leader cannot connect to it. Its silence includes the election.
    pub lost_with_leader: Option<NodeId>,
    /// The fence devices that this leader can use.
    pub fence_devices: BTreeMap<NodeId, FenceDeviceStatus>,
    /// The storage fence agents that this leader can use. *On* means that the node may write to the storage.
    pub gates: BTreeMap<NodeId, FenceDeviceStatus>,
    /// The voting controllers, and which of them are reachable.
    pub voters: Voters,
    /// Whether the VMMs of unreachable hosts still write their claims, as observed during takeovers.
    pub holders: Holders,
    /// The nodes' reports on their own and each other's storage heartbeats.
    pub witness: Witness,
    /// The nodes' Ceph clients, and the attempts to evict them.
    pub evictions: Evictions,
    /// How each node and its VMs can be shut out of the storages.
    pub fencing: Methods,
    /// The VMs' measured use of CPU and memory.
    pub loads: Loads,
    /// For each node, the latest watchdog promise that this leader has proposed.
    promises: BTreeMap<NodeId, NodeWatchdog>,
    /// For each node, how its last report differed from the state when the report arrived.
    doubts: BTreeMap<NodeId, Discrepancies>,
}

/// The differences between a node's report and the state. Planning reads these differences instead of the reports, so a
/// planning round is cheap when there are none. If the state changes, the node's next report soon updates them. They
/// are only hints: code that acts on a difference checks it again.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Discrepancies {
    /// VMs that should run on the node, but are not reported as running.
    missing: BTreeSet<VmId>,
    /// VMMs that the state does not expect on the node.
    surplus: BTreeSet<(VmId, Epoch)>,
    /// VMs whose pause status differs from the state's record. The value is the reason why the VMM has paused the
    /// guest, or `None` if the VMM has resumed the guest.
    held: BTreeMap<VmId, Option<String>>,
    /// VMs whose reported balloon target differs from the configured one.
    asked: BTreeSet<VmId>,
}

impl Observed {
    /// Records a report, unless a newer one of the same boot is known. Returns whether anything changed.
    pub fn take(&mut self, node: NodeId, report: NodeReport, state: &State) -> bool {
        if self.has_newer(node, report.boot_id, report.nonce) {
            return false;
        }
        let known = self.nodes.get(&node);
        let same = |known: &NodeReport| {
            let mut pairs = report.vms.iter().zip(&known.vms);
            known.boot_id == report.boot_id
                && known.vms.len() == report.vms.len()
                && pairs.all(|(new, known)| new.repeats(known))
        };
        let is_new = !known.is_some_and(same);
        let doubts = Discrepancies::of(node, &report, state);
        let doubted = self.doubts.get(&node).is_some_and(|known| *known != doubts);
        if doubts == Discrepancies::default() {
            drop(self.doubts.remove(&node))
        } else {
            drop(self.doubts.insert(node, doubts))
        }
        self.nodes.insert(node, report);
        is_new || doubted
    }

    /// Whether a newer report from the same boot of the node is known. Reports are ordered by their nonces. A report
    /// with nonce 0 has no known order, and never counts as stale.
    pub(crate) fn has_newer(&self, node: NodeId, boot_id: BootId, nonce: u64) -> bool {
        let known = self.nodes.get(&node).filter(|known| known.boot_id == boot_id);
        nonce != 0 && known.is_some_and(|known| known.nonce > nonce)
    }

    /// Whether the watchdog promise in a renewal must be committed before a lease is granted.
    ///
    /// False if a newer renewal has arrived. True while a different promise is being committed, even if the reported
    /// promise equals the one in the state. Both promises are then committed, and in either order the state ends up
    /// with the one from the later renewal, which has the higher nonce.
    pub(crate) fn begins_to_commit(&mut self, node: &Node, reported: &NodeWatchdog) -> bool {
        let same_boot = |boot_id| reported.boot_id == boot_id;
        let report = self.nodes.get(&node.id).filter(|report| same_boot(report.boot_id));
        if report.is_some_and(|report| report.nonce > reported.nonce) {
            return false;
        }
        let begun = self.promises.get(&node.id).filter(|begun| same_boot(begun.boot_id));
        if watchdog::repeats(node, reported) && (begun.is_none() || begun == node.watchdog.as_ref())
        {
            return false;
        }
        self.promises.insert(node.id, reported.clone());
        true
    }

    /// The time of a node's last report, in any boot. The result is never earlier than `leading_since`, because
    /// the node may have reported to another leader until then.
    pub(crate) fn silent_since(&self, node: NodeId, leading_since: u64) -> u64 {
        let early = self.early_renewals.get(&node).copied().unwrap_or(0);
        self.nodes.get(&node).map_or(0, |report| report.received_at).max(early).max(leading_since)
    }

    /// When a node was last heard of. For one that has never reported to this leader, it is when the previous leader
    /// was, if this controller ran then.
    pub(crate) fn last_contact(&self, node: NodeId) -> Option<u64> {
        if let Some(report) = self.nodes.get(&node) {
            return Some(report.received_at);
        }
        let earlier = if self.has_predecessor { self.last_earlier_grant } else { None };
        earlier.max(self.early_renewals.get(&node).copied())
    }

    /// Discards all reports for a new leadership, before which no leader has been confirmed for `leaderless_ms`.
    pub fn begin_leading(&mut self, timing: LeaderTiming, leaderless_ms: u64) {
        *self = Self {
            last_earlier_grant: Some(timing.leading_since.saturating_sub(leaderless_ms)),
            leader_timing: Some(timing),
            early_renewals: self.nodes.iter().map(|(node, it)| (*node, it.received_at)).collect(),
            ..Self::default()
        };
    }

    /// The VMs that should be running, but that their node's last report does not show as running.
    pub(crate) fn missing(&self) -> impl Iterator<Item = VmId> {
        self.doubts.values().flat_map(|doubts| doubts.missing.iter().copied())
    }

    /// The VMs whose guest the VMM has paused or resumed, but for which the state does not record that yet. Each comes
    /// with the reason for the pause, or `None` if the guest was resumed.
    pub(crate) fn held(&self) -> impl Iterator<Item = (NodeId, VmId, Option<&str>)> {
        self.doubts.iter().flat_map(|(node, doubts)| {
            doubts.held.iter().map(|(vm, why)| (*node, *vm, why.as_deref()))
        })
    }

    /// The VMs whose reported balloon target differs from the configured one, so that it may have to be set again.
    pub fn asked_otherwise(&self) -> impl Iterator<Item = VmId> {
        self.doubts.values().flat_map(|doubts| doubts.asked.iter().copied())
    }

    /// Possible strays: the VMMs that the state did not expect when their nodes last reported.
    pub(crate) fn surplus(&self) -> impl Iterator<Item = (NodeId, VmId, Epoch)> {
        let of_node = |(node, doubts): (&NodeId, &Discrepancies)| {
            let node = *node;
            doubts.surplus.iter().map(move |(vm, epoch)| (node, *vm, *epoch)).collect::<Vec<_>>()
        };
        self.doubts.iter().flat_map(of_node)
    }
}

impl Discrepancies {
    fn of(node: NodeId, report: &NodeReport, state: &State) -> Self {
        let mut doubts = Self::default();
        let mut alive = Vec::with_capacity(report.vms.len());
        // Every running VM is reported twice a second, so this loop must be fast. A VM whose report matches
        // `state.index` is not looked up in `state.vms`.
        for seen in &report.vms {
            if state.index.run(node, seen.vm).is_some_and(|run| is_in_order(seen, run)) {
                alive.push(seen.vm);
                continue;
            }
            let Some(vm) = state.vms.get(&seen.vm).filter(|vm| is_runner(node, seen, vm)) else {
                if !is_expected(state, node, seen.vm, seen.epoch) {
                    doubts.surplus.insert((seen.vm, seen.epoch));
                }
                continue;
            };
            if matches!(life(seen.state), Seen::Alive | Seen::Unsure) {
                alive.push(vm.id);
            }
            if state.blocking_task(vm).is_none() {
                doubts.held.extend(held(seen, vm));
                if is_asked_otherwise(seen, vm) {
                    doubts.asked.insert(vm.id);
                }
            }
        }
        alive.sort_unstable();
        let of_this_boot = state.index.runs(node).filter(|(_, run)| run.boot_id == report.boot_id);
        let missing = of_this_boot.map(|(id, _)| id).filter(|id| alive.binary_search(id).is_err());
        Self { missing: missing.collect(), ..doubts }
    }
}

/// Whether the report on a running VM matches the state.
fn is_in_order(seen: &VmReport, run: Run) -> bool {
    seen.epoch == run.epoch
        && seen.state == VmState::Running
        && !run.is_held
        && seen.balloon.is_none_or(|balloon| balloon.target == run.asked_back_mib << 20)
}

fn is_runner(node: NodeId, seen: &VmReport, vm: &Vm) -> bool {
    vm.place.runner().is_some_and(|runner| runner.node == node && runner.epoch == seen.epoch)
}

fn is_asked_otherwise(seen: &VmReport, vm: &Vm) -> bool {
    let Some(balloon) = seen.balloon else { return false };
    life(seen.state) == Seen::Alive && vm.spec.asked_back_mib() << 20 != balloon.target
}

/// Compares the reported reason for a guest's pause with the recorded one. If they differ, returns the VM's ID and the
/// new reason, which is `None` if the pause has ended. Pauses by an administrator or by the lease are expected, and do
/// not count as pauses.
fn held(seen: &VmReport, vm: &Vm) -> Option<(VmId, Option<String>)> {
    let expected = [VmmReason::None, VmmReason::Administrator, VmmReason::Lease];
    let now = match seen.state {
        VmState::Paused if !expected.contains(&VmmReason::of(&seen.reason)) => {
            Some(seen.reason.clone())
        }
        VmState::Running | VmState::Paused => None,
        _ => return None,
    };
    if vm.held_for() == now.as_deref() {
        return None;
    }
    Some((seen.vm, now))
}

/// The observed status of one incarnation of a VM.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seen {
    /// The VMM runs the guest, or holds it paused.
    Alive,
    /// The VMM exists, but its guest has not started or is sealed.
    Waiting,
    /// The VMM has exited.
    Ended,
    /// The node's report does not list the VMM.
    Absent,
    /// The agent does not know the VMM's state. This must not trigger any action.
    Unsure,
    /// This leader has had no report of that node in that boot.
    NoReport,
}

impl Observed {
    /// The incarnation of a VM on a node, as last reported.
    pub fn report(&self, node: NodeId, vm: VmId, epoch: Epoch) -> Option<&VmReport> {
        self.nodes.get(&node)?.vms.iter().find(|report| report.vm == vm && report.epoch == epoch)
    }

    /// Updates the last report after an agent has confirmed a pause or resume, without waiting for its next report.
    pub fn note_paused(&mut self, node: NodeId, vm: VmId, epoch: Epoch, paused: bool) {
        let vms = self.nodes.get_mut(&node).map(|report| &mut report.vms);
        let known = vms.into_iter().flatten().find(|seen| seen.vm == vm && seen.epoch == epoch);
        if let Some(seen) = known.filter(|seen| life(seen.state) == Seen::Alive) {
            seen.state = if paused { VmState::Paused } else { VmState::Running };
        }
    }

    /// Whether a runner's guest is alive. Epochs are unique per VM and are given to one node only.
    pub fn vm(&self, vm: VmId, node: NodeId, boot: BootId, epoch: Epoch) -> Seen {
        match self.nodes.get(&node) {
            Some(report) if report.boot_id == boot => match self.report(node, vm, epoch) {
                Some(seen) => life(seen.state),
                None => Seen::Absent,
            },
            _ => Seen::NoReport,
        }
    }
}

fn life(state: VmState) -> Seen {
    match state {
        VmState::Running | VmState::Paused | VmState::Saving => Seen::Alive,
        VmState::Starting | VmState::Restoring | VmState::Saved | VmState::Stopping => {
            Seen::Waiting
        }
        VmState::Unknown => Seen::Unsure,
        VmState::Stopped | VmState::Failed => Seen::Ended,
    }
}
