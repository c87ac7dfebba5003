//! The `power` fence proof: which hosts the leader powers off, and what it knows about their fence devices.
//!
//! ```text
//!   a VM under the lease arbiter waits for a fence proof for its unreachable node
//!     --> the node stays unreachable for longer than its lease plus the grace period (`power_grace_ms`)
//!     --> the leader calls the node's fence agent: `off`, then `status`
//!           off -----------> SwitchedOff: the proof for everything that ran in that boot
//!           anything else -> shown as the reason; retried after a delay; other proofs still apply
//! ```
//!
//! The grace period covers agent restarts: the guests keep running, so their host must not be powered off.
//!
//! A fence device that reports *off* for a host that keeps reporting controls another host, so its *off* would prove
//! nothing. It is not used until it reports *on* for a host that is reporting ([`is_of_another_host`]).
//!
//! A host whose controller is needed for quorum is not powered off, and hosts that run a controller are powered off
//! one at a time ([`crate::members::voters`]).
//!
//! A VM under the storage arbiter needs none of this: its takeover waits until shared storage releases the locks.
//! The exception is storage that releases them sooner for a host that is proven off ([`crate::fencing::gate`]). Then the host
//! is powered off for such a VM too, provided that nothing on the storage shows it to be alive ([`Holders`]).

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Arbiter, BootId, NodeId, VmId};

use crate::config::Timing;
use crate::members::voters;
use crate::observe::Observed;
use crate::state::{Liveness, Place, Runner, State};

/// The pause after a switch that gave no proof, milliseconds.
const RETRY_DELAY_MS: u64 = 15_000;

/// Why a switch of another host gives no proof.
pub(crate) const OF_ANOTHER_HOST: &str = "it reported the host as off while the host's agent was \
    responding, so it is configured for another host";

/// Why a host with a controller keeps its power.
const NEEDED_FOR_QUORUM: &str = "not used, because powering off the controller on that host would \
    break quorum: check the unreachable controllers with `bell cluster status`";

/// What a leader knows about one node's fence device; kept only in its memory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PowerSwitch {
    /// The fence agent's name.
    pub device: String,
    /// The host is being powered off.
    pub is_switching: bool,
    /// Its newest word, and when that was: whether the host has power, or why it cannot say.
    pub said: Option<(u64, Result<bool, String>)>,
    /// When it first said *off* of a host that was online; none once it has said *on* of one.
    denied_at: Option<u64>,
    /// `said` is the result of a test, not of a fencing attempt.
    is_from_test: bool,
}

impl PowerSwitch {
    /// A fence device that has not been queried yet.
    pub fn new(device: String) -> Self {
        Self { device, is_switching: false, said: None, denied_at: None, is_from_test: false }
    }

    /// Whether the device is the host's own management controller, which a power cut silences too.
    pub fn is_bmc(&self) -> bool {
        let agents = ["amt", "drac", "idrac", "ilo", "imm", "ipmilan", "redfish", "rsa"];
        self.device
            .strip_prefix("fence_")
            .is_some_and(|it| agents.iter().any(|bmc| it.starts_with(bmc)))
    }

    /// Takes note of its word on a host that is online, or is not. Answers whether it begins to deny that.
    pub fn hear(&mut self, now: u64, word: Result<bool, String>, is_online: bool) -> bool {
        let had_denied = self.denied_at.is_some();
        match word {
            Ok(true) if is_online => self.denied_at = None,
            Ok(false) if is_online => self.denied_at = self.denied_at.or(Some(now)),
            _ => {}
        }
        (self.said, self.is_from_test) = (Some((now, word)), false);
        self.denied_at.is_some() && !had_denied
    }

    /// Like [`Self::hear`], for the result of a test. A failed test does not postpone a fencing attempt.
    pub fn hear_test(&mut self, now: u64, word: Result<bool, String>, is_online: bool) -> bool {
        let begins_to_deny = self.hear(now, word, is_online);
        self.is_from_test = true;
        begins_to_deny
    }

    /// Why there is no proof by it now; none while there may be one soon.
    pub(crate) fn failure(&self) -> Option<&str> {
        match &self.said {
            Some((_, Err(reason))) if !self.is_switching => Some(reason),
            _ => None,
        }
    }

    /// Whether its newest word is that the host is off.
    pub(crate) fn is_off(&self) -> bool {
        matches!(self.said, Some((_, Ok(false))))
    }

    pub(crate) fn is_due(&self, now: u64) -> bool {
        match &self.said {
            Some((at, Err(_))) if !self.is_from_test => {
                !self.is_switching && now >= at.saturating_add(RETRY_DELAY_MS)
            }
            _ => !self.is_switching,
        }
    }
}

/// Whether a node has reported after its fence device said that it is off. A node that died just as its fence device
/// was queried does not report again.
pub fn is_of_another_host(observed: &Observed, node: NodeId) -> bool {
    let denied_at = observed.switches.get(&node).and_then(|switch| switch.denied_at);
    let report = observed.nodes.get(&node);
    denied_at.zip(report).is_some_and(|(denied_at, report)| report.heard_at > denied_at)
}

/// Why a node's power switch gives no proof now; none while there may be one soon, and without a switch.
pub(crate) fn failure<'a>(state: &State, observed: &'a Observed, node: NodeId) -> Option<&'a str> {
    match is_of_another_host(observed, node) {
        true => Some(OF_ANOTHER_HOST),
        false if voters::need(state, observed, node) => Some(NEEDED_FOR_QUORUM),
        false => observed.switches.get(&node)?.failure(),
    }
}

/// What take-overs have met of the VMs of silent hosts; in a leader's memory alone.
///
/// | on the storage | the host |
/// |---|---|
/// | the agent's heartbeat advances | is cut off, and hands its VMs over |
/// | it does not, and a VMM writes its claim | has lost its agent, and its VMs are well |
/// | neither | is dead, or cut off from the storage, too |
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Holders(BTreeMap<VmId, Holder>);

#[derive(Clone, PartialEq, Eq, Debug)]
struct Holder {
    runner: Runner,
    /// So many take-overs one after the other saw it write nothing.
    quiet: u32,
}

/// So many take-overs have to see nothing: one may have met a storage that was slow for a moment.
const QUIET_MIN: u32 = 2;

impl Holders {
    /// A take-over found the locks held, and the VMM that has them alive or not.
    pub fn meet(&mut self, vm: VmId, runner: &Runner, lives: bool) {
        let known = self.0.get(&vm).filter(|known| known.runner == *runner);
        let quiet = known.map_or(0, |known| known.quiet);
        let quiet = if lives { 0 } else { quiet.saturating_add(1) };
        self.0.insert(vm, Holder { runner: runner.clone(), quiet });
    }

    /// A takeover has got the locks, so powering the old runner's host off would gain nothing for this VM.
    pub fn forget(&mut self, vm: VmId) {
        self.0.remove(&vm);
    }

    /// Whether the last take-over of a VM saw its runner write nothing.
    pub(crate) fn is_quiet(&self, vm: VmId, runner: &Runner) -> bool {
        self.0.get(&vm).is_some_and(|it| it.runner == *runner && it.quiet > 0)
    }

    /// Whether a VM's runner writes nothing any more, and no other one does that is missed on its host.
    fn are_quiet(&self, state: &State, vm: VmId, runner: &Runner) -> bool {
        let is_quiet = |it: &Holder| it.runner == *runner && it.quiet >= QUIET_MIN;
        let lives = |(id, it): (&VmId, &Holder)| {
            let of_host = (it.runner.node, it.runner.boot_id) == (runner.node, runner.boot_id);
            // What was met of a VM that has gone elsewhere since says nothing.
            let is_missed = || {
                let place = state.vms.get(id).map(|vm| &vm.place);
                matches!(place, Some(Place::Revoked(old)) if *old == it.runner)
            };
            of_host && it.quiet == 0 && is_missed()
        };
        self.0.get(&vm).is_some_and(is_quiet) && !self.0.iter().any(lives)
    }
}

/// What a fence agent answered, without an error, on the way to the proof.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SwitchAnswer {
    /// It reports that it has powered off the host.
    Off,
    /// The word of its `status`.
    Status { is_on: bool },
}

/// What follows such an answer. After an error nothing does: there is no proof.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SwitchStep {
    AskStatus,
    /// The same after a pause: hosts take their time to go off.
    AskAgain,
    Proven,
    /// It reported that it powered off the host, but its status is still on.
    StillOn,
}

/// The way from an `off` that succeeded to the proof: only a `status` behind it gives one. `after_ms`
/// is the time since the `off`, and `confirm_ms` how long the host may be said to be on.
pub fn switch_step(answer: SwitchAnswer, after_ms: u64, confirm_ms: u64) -> SwitchStep {
    match answer {
        SwitchAnswer::Off => SwitchStep::AskStatus,
        SwitchAnswer::Status { is_on: false } => SwitchStep::Proven,
        SwitchAnswer::Status { is_on: true } if after_ms < confirm_ms => SwitchStep::AskAgain,
        SwitchAnswer::Status { is_on: true } => SwitchStep::StillOn,
    }
}

/// The hosts to power off now, each with the boot that a VM waits for. Empty on a controller that has never led.
pub fn to_switch_off(
    state: &State,
    observed: &Observed,
    timing: &Timing,
    now: u64,
) -> BTreeSet<(NodeId, BootId)> {
    let Some(leader_timing) = &observed.leader_timing else { return BTreeSet::new() };
    let can = |(id, _): &(NodeId, BootId)| {
        let silent_ms = now.saturating_sub(observed.silent_since(*id, leader_timing.leading_since));
        silent_ms >= timing.switch_off_after_ms()
            && observed.switches.get(id).is_some_and(|switch| switch.is_due(now))
            && !is_of_another_host(observed, *id)
    };
    // Each one counts on the controllers that the one before has left.
    let mut is_first = true;
    let mut has_turn = |(id, _): &(NodeId, BootId)| {
        voters::voter_on(state, observed, *id).is_none() || std::mem::take(&mut is_first)
    };
    awaited(state, observed, now).into_iter().filter(can).filter(|host| has_turn(host)).collect()
}

/// Whether a VM waits for this boot of a silent host to end, and it may.
pub fn is_awaited(
    state: &State,
    observed: &Observed,
    now: u64,
    node: NodeId,
    boot_id: BootId,
) -> bool {
    awaited(state, observed, now).contains(&(node, boot_id))
}

fn awaited(state: &State, observed: &Observed, now: u64) -> BTreeSet<(NodeId, BootId)> {
    let frees_locks = |vm: VmId, old: &Runner| {
        observed.gates.get(&old.node).is_some_and(|gate| gate.failure().is_none())
            && observed.witness.beat_of(old.node, old.boot_id, now).is_none()
            && observed.holders.are_quiet(state, vm, old)
    };
    let waits = |task: &crate::Task| {
        let vm = state.vms.get(&task.vm)?;
        let helps = |old: &Runner| vm.arbiter() == Arbiter::Lease || frees_locks(task.vm, old);
        match &vm.place {
            Place::Revoked(old) if state.holds_failover(vm.id, old) => None,
            Place::Revoked(old) if task.proof.is_none() && helps(old) => {
                Some((old.node, old.boot_id))
            }
            _ => None,
        }
    };
    let is_silent = |(id, boot): &(NodeId, BootId)| {
        state.nodes.get(id).is_some_and(|node| {
            node.boot_id == Some(*boot) && matches!(node.liveness, Liveness::Unknown { .. })
        })
    };
    let hosts: BTreeSet<_> = state.active_tasks().filter_map(waits).filter(is_silent).collect();
    hosts.into_iter().filter(|(id, _)| !voters::need(state, observed, *id)).collect()
}
