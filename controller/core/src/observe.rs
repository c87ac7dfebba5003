//! The agents' latest reports, kept only in the leader's memory. A new leader has none at first and returns
//! `NoReport`, so that a missing report is not mistaken for a missing VM.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Balloon, BootId, Epoch, NodeId, VmId, VmState, VmmReason};

use crate::fencing::eviction::Evictions;
use crate::fencing::power::{Holders, PowerSwitch};
use crate::fencing::shut_out::Methods;
use crate::fencing::storage_access::Witness;
use crate::fencing::watchdog::{self, LeaderTiming, NodeWatchdog};
use crate::members::voters::Voters;
use crate::placement::balance::Loads;
use crate::reconcile::is_expected;
use crate::state::{Node, Run, State, Vm};

/// One VMM incarnation as its agent sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VmReport {
    pub vm: VmId,
    pub epoch: Epoch,
    pub state: VmState,
    pub reason: String,
    pub memory_loaded_bytes: u64,
    pub memory_total_bytes: u64,
    /// An agent in the guest listens.
    pub guest_agent: bool,
    pub balloon: Option<Balloon>,
}

impl VmReport {
    /// Whether it says what an earlier one said. How a guest stands with its memory changes all the time.
    fn repeats(&self, known: &Self) -> bool {
        let Self { vm, epoch, state, reason, .. } = self;
        (vm, epoch, state, reason) == (&known.vm, &known.epoch, &known.state, &known.reason)
            && self.memory_loaded_bytes == known.memory_loaded_bytes
            && self.memory_total_bytes == known.memory_total_bytes
            && self.guest_agent == known.guest_agent
    }
}

/// The last report of one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeReport {
    pub boot_id: BootId,
    /// The leader's clock when the report came in, milliseconds.
    pub heard_at: u64,
    /// Grows with every report of one boot, so that one that was held up is not taken for news.
    pub nonce: u64,
    pub vms: Vec<VmReport>,
}

/// The last reports of all nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Observed {
    pub nodes: BTreeMap<NodeId, NodeReport>,
    /// The times on which proofs by waiting rest; none in a memory that never led.
    pub leader_timing: Option<LeaderTiming>,
    /// The fence devices that this leader can use.
    pub switches: BTreeMap<NodeId, PowerSwitch>,
    /// What this leader can shut a node out of the storage with: *on* is a node that may write there.
    pub gates: BTreeMap<NodeId, PowerSwitch>,
    /// Who has to be there for anything to be committed.
    pub voters: Voters,
    /// What take-overs have met of silent hosts' VMs.
    pub holders: Holders,
    /// What nodes say of the storage, and of each other by it.
    pub witness: Witness,
    /// The nodes' Ceph clients, and the attempts to evict them.
    pub evictions: Evictions,
    /// How each node and its VMs can be shut out of the storages.
    pub fencing: Methods,
    /// What the VMs use of CPU and memory.
    pub loads: Loads,
    /// By node, the word of its watchdog that this leader has begun to commit last.
    promises: BTreeMap<NodeId, NodeWatchdog>,
    /// By node, what of its last report does not fit the state of that moment.
    doubts: BTreeMap<NodeId, Doubts>,
}

/// What a report and the state disagree about. Planning looks at these and at nothing else that
/// was reported, so that a round costs nothing where all is well; the next report, which follows
/// soon, shows what the state has changed since. A doubt is no verdict: whoever acts looks again.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Doubts {
    /// VMs that the node is to run, and is not reported to.
    missing: BTreeSet<VmId>,
    /// Incarnations that the state has no place for.
    surplus: BTreeSet<(VmId, Epoch)>,
    /// VMs whose guest is held for a reason that the state does not know, or no longer held.
    held: BTreeMap<VmId, Option<String>>,
    /// VMs whose guest is asked for another part of its memory than it is to be.
    asked: BTreeSet<VmId>,
}

impl Observed {
    /// Takes note of a report, unless a newer one of the same boot is known. Answers whether it
    /// says anything that the last one did not.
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
        let is_news = !known.is_some_and(same);
        let doubts = Doubts::of(node, &report, state);
        let doubted = self.doubts.get(&node).is_some_and(|known| *known != doubts);
        match doubts == Doubts::default() {
            true => drop(self.doubts.remove(&node)),
            false => drop(self.doubts.insert(node, doubts)),
        }
        self.nodes.insert(node, report);
        is_news || doubted
    }

    /// Whether a newer word of the same boot is known than the one with this nonce; without one nobody can tell.
    pub(crate) fn has_newer(&self, node: NodeId, boot_id: BootId, nonce: u64) -> bool {
        let known = self.nodes.get(&node).filter(|known| known.boot_id == boot_id);
        nonce != 0 && known.is_some_and(|known| known.nonce > nonce)
    }

    /// Whether what a renewal says of its node's watchdog has to be committed before anything is granted
    /// on it. It need not if a newer renewal has come meanwhile. It has to although the state says the same, while
    /// another word is on its way there: the later one stays, in whatever order the two are committed.
    pub(crate) fn begins_to_commit(&mut self, node: &Node, said: &NodeWatchdog) -> bool {
        let same_boot = |boot_id| said.boot_id == boot_id;
        let report = self.nodes.get(&node.id).filter(|report| same_boot(report.boot_id));
        if report.is_some_and(|report| report.nonce > said.nonce) {
            return false;
        }
        let begun = self.promises.get(&node.id).filter(|begun| same_boot(begun.boot_id));
        if watchdog::repeats(node, said) && (begun.is_none() || begun == node.watchdog.as_ref()) {
            return false;
        }
        self.promises.insert(node.id, said.clone());
        true
    }

    /// Since when nothing was heard of a node, in whatever boot. Before it began to lead nobody could
    /// tell a leader anything.
    pub(crate) fn silent_since(&self, node: NodeId, leading_since: u64) -> u64 {
        self.nodes.get(&node).map_or(0, |report| report.heard_at).max(leading_since)
    }

    /// Forgets everything: a new leader knows nothing until it has been told.
    pub fn forget(&mut self) {
        *self = Self::default();
    }

    /// VMs that may have ended, as of the last reports.
    pub(crate) fn missing(&self) -> impl Iterator<Item = VmId> {
        self.doubts.values().flat_map(|doubts| doubts.missing.iter().copied())
    }

    /// What keeps guests from running, or no longer does, as far as the state does not say so.
    pub(crate) fn held(&self) -> impl Iterator<Item = (NodeId, VmId, Option<&str>)> {
        self.doubts.iter().flat_map(|(node, doubts)| {
            doubts.held.iter().map(|(vm, why)| (*node, *vm, why.as_deref()))
        })
    }

    /// VMs whose guest may have to be asked for another part of its memory.
    pub fn asked_otherwise(&self) -> impl Iterator<Item = VmId> {
        self.doubts.values().flat_map(|doubts| doubts.asked.iter().copied())
    }

    /// Incarnations that may be nobody's, as of the last reports.
    pub(crate) fn surplus(&self) -> impl Iterator<Item = (NodeId, VmId, Epoch)> {
        let of_node = |(node, doubts): (&NodeId, &Doubts)| {
            let node = *node;
            doubts.surplus.iter().map(move |(vm, epoch)| (node, *vm, *epoch)).collect::<Vec<_>>()
        };
        self.doubts.iter().flat_map(of_node)
    }
}

impl Doubts {
    fn of(node: NodeId, report: &NodeReport, state: &State) -> Self {
        let (mut doubts, mut alive) = (Self::default(), Vec::with_capacity(report.vms.len()));
        // Every running VM is reported twice a second, so one that is in order is looked up only in the index.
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
            if vm.task.is_none() {
                doubts.held.extend(held(seen, vm));
                doubts.asked.extend(is_asked_otherwise(seen, vm).then_some(vm.id));
            }
        }
        alive.sort_unstable();
        let of_this_boot = state.index.runs(node).filter(|(_, run)| run.boot_id == report.boot_id);
        let missing = of_this_boot.map(|(id, _)| id).filter(|id| alive.binary_search(id).is_err());
        Self { missing: missing.collect(), ..doubts }
    }
}

/// Whether a VM runs just as the state says.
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
    let balloon = seen.balloon.filter(|_| life(seen.state) == Seen::Alive);
    balloon.is_some_and(|balloon| vm.spec.asked_back_mib() << 20 != balloon.target)
}

/// Why a guest is held, if that is news. What its administrator or its lease does, is none.
fn held(seen: &VmReport, vm: &Vm) -> Option<(VmId, Option<String>)> {
    let expected = [VmmReason::None, VmmReason::Administrator, VmmReason::Lease];
    let now = match seen.state {
        VmState::Paused if !expected.contains(&VmmReason::of(&seen.reason)) => {
            Some(seen.reason.clone())
        }
        VmState::Running | VmState::Paused => None,
        _ => return None,
    };
    (vm.held_for() != now.as_deref()).then_some((seen.vm, now))
}

/// What is known of one incarnation of a VM.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Seen {
    /// It runs the guest, or holds it paused.
    Alive,
    /// It is there, and its guest has not begun, or stands sealed.
    Waiting,
    /// It has ended.
    Ended,
    /// The node has reported and did not name it.
    Absent,
    /// Its agent cannot say. That is no reason to do anything.
    Unsure,
    /// This leader has had no report of that node in that boot.
    NoReport,
}

impl Observed {
    /// The incarnation of a VM on a node, as last reported.
    pub fn report(&self, node: NodeId, vm: VmId, epoch: Epoch) -> Option<&VmReport> {
        self.nodes.get(&node)?.vms.iter().find(|report| report.vm == vm && report.epoch == epoch)
    }

    /// An agent has answered that it paused or resumed a guest; its next report would say so.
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
