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
//! If a fence device reports *off* while the host's agent keeps reporting, the device must control some other host. Its
//! *off* would prove nothing, so the device is not used until it reports *on* while the agent is reporting
//! ([`is_of_another_host`]).
//!
//! A host whose controller is needed for quorum is not powered off, and hosts that run a controller are powered off
//! one at a time ([`crate::members::voters`]).
//!
//! A VM under the storage arbiter needs none of this: its takeover waits until shared storage releases the locks.
//! The exception is storage that releases them sooner for a host that is proven off ([`crate::fencing::gate`]). Then
//! the host is powered off for such a VM too, provided that nothing on the storage shows it to be alive ([`Holders`]).

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{Arbiter, BootId, NodeId, VmId};

use crate::config::Timing;
use crate::members::voters;
use crate::observe::Observed;
use crate::state::{Place, Runner, State};

/// The delay before a fence device that gave no proof is tried again.
const RETRY_DELAY_MS: u64 = 15_000;

/// The reason given for a fence device that controls another host.
pub(crate) const OF_ANOTHER_HOST: &str = "it reported the host as off while the host's agent was \
    responding, so it is configured for another host";

/// The reason given for not powering off a host whose controller is needed for quorum.
const NEEDED_FOR_QUORUM: &str = "not used, because powering off the controller on that host would \
    break quorum: check the unreachable controllers with `bell cluster status`";

/// Why a fence device has not told or changed the state of its host. The texts come from `bellwether-power`, which does
/// I/O, so that this crate cannot name its errors.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FenceDeviceError {
    /// The file with the device's settings is unreadable or wrong.
    #[error("{0}")]
    Settings(String),
    /// The fence agent could not be run, has failed, or has not answered in time.
    #[error("{0}")]
    Agent(String),
    #[error("the leader runs on that host, and no other controller has taken over")]
    HostRunsLeader,
}

/// The leader's view of one node's fence device. It is not replicated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FenceDeviceStatus {
    /// The fence agent's name.
    pub device: String,
    /// The host is being powered off.
    pub is_switching: bool,
    /// The time and the result of the device's latest status query: whether the host has power, or the error.
    pub last_query: Option<(u64, Result<bool, FenceDeviceError>)>,
    /// When the device first reported *off* for a host that was online. Cleared when it reports *on* for an online
    /// host.
    denied_at: Option<u64>,
    /// Whether the field `last_query` holds the result of a test rather than of a fencing attempt.
    is_from_test: bool,
}

impl FenceDeviceStatus {
    /// A fence device that has not been queried yet.
    pub fn new(device: String) -> Self {
        Self { device, is_switching: false, last_query: None, denied_at: None, is_from_test: false }
    }

    /// Whether the device is the host's own management controller, which also stops answering in a power cut.
    pub fn is_bmc(&self) -> bool {
        let agents = ["amt", "drac", "idrac", "ilo", "imm", "ipmilan", "redfish", "rsa"];
        self.device
            .strip_prefix("fence_")
            .is_some_and(|it| agents.iter().any(|bmc| it.starts_with(bmc)))
    }

    /// Records the device's status. Returns true if the device has just begun to report *off* for an online host.
    pub fn record_report(
        &mut self,
        now: u64,
        word: Result<bool, FenceDeviceError>,
        is_online: bool,
    ) -> bool {
        let had_denied = self.denied_at.is_some();
        match word {
            Ok(true) if is_online => self.denied_at = None,
            Ok(false) if is_online => self.denied_at = self.denied_at.or(Some(now)),
            _ => {}
        }
        self.last_query = Some((now, word));
        self.is_from_test = false;
        self.denied_at.is_some() && !had_denied
    }

    /// Like [`Self::record_report`], for the result of a test of the device. Unlike a failed fencing attempt, a failed
    /// test causes no retry delay.
    pub fn record_test(
        &mut self,
        now: u64,
        word: Result<bool, FenceDeviceError>,
        is_online: bool,
    ) -> bool {
        let begins_to_deny = self.record_report(now, word, is_online);
        self.is_from_test = true;
        begins_to_deny
    }

    /// The device's last error, unless a new attempt is in progress.
    pub(crate) fn failure(&self) -> Option<&FenceDeviceError> {
        match &self.last_query {
            Some((_, Err(reason))) if !self.is_switching => Some(reason),
            _ => None,
        }
    }

    /// Whether the device last reported that the host is off.
    pub(crate) fn is_off(&self) -> bool {
        matches!(self.last_query, Some((_, Ok(false))))
    }

    pub(crate) fn is_due(&self, now: u64) -> bool {
        match &self.last_query {
            Some((at, Err(_))) if !self.is_from_test => {
                !self.is_switching && now >= at.saturating_add(RETRY_DELAY_MS)
            }
            _ => !self.is_switching,
        }
    }
}

/// Whether a node's fence device must control some other host, because the node has reported after the device said that
/// the host is off. A node that died just as its device was queried does not match, because it never reports again.
pub fn is_of_another_host(observed: &Observed, node: NodeId) -> bool {
    let denied_at = observed.fence_devices.get(&node).and_then(|switch| switch.denied_at);
    let report = observed.nodes.get(&node);
    denied_at.zip(report).is_some_and(|(denied_at, report)| report.received_at > denied_at)
}

/// Why a node's fence device cannot give a proof now. `None` if it may give one soon, or if the node has no device.
pub(crate) fn failure(state: &State, observed: &Observed, node: NodeId) -> Option<String> {
    if is_of_another_host(observed, node) {
        return Some(OF_ANOTHER_HOST.into());
    }
    if voters::need(state, observed, node) {
        return Some(NEEDED_FOR_QUORUM.into());
    }
    Some(observed.fence_devices.get(&node)?.failure()?.to_string())
}

/// Records whether the VMMs of unreachable hosts still write their claims, as observed during takeovers. It is not
/// replicated.
///
/// Together, the agent's storage heartbeat and the claim writes show what has happened to an unreachable host:
///
/// | on the storage | the host |
/// |---|---|
/// | the agent's heartbeat advances | is cut off, and hands its VMs over |
/// | it does not, and a VMM writes its claim | has lost its agent, and its VMs are healthy |
/// | neither | is dead, or cut off from the storage, too |
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Holders(BTreeMap<VmId, Holder>);

#[derive(Clone, PartialEq, Eq, Debug)]
struct Holder {
    runner: Runner,
    /// The number of consecutive takeovers that saw no write to the claim.
    quiet: u32,
}

/// How many consecutive takeovers must see no write to the claim before the runner counts as silent. One is not enough:
/// the storage may have been slow.
const QUIET_MIN: u32 = 2;

impl Holders {
    /// Records a takeover that found the locks held. `lives` is whether their holder was still writing its claim.
    pub fn meet(&mut self, vm: VmId, runner: &Runner, lives: bool) {
        let known = self.0.get(&vm).filter(|known| known.runner == *runner);
        let quiet = known.map_or(0, |known| known.quiet);
        let quiet = if lives { 0 } else { quiet.saturating_add(1) };
        self.0.insert(vm, Holder { runner: runner.clone(), quiet });
    }

    /// Forgets a VM whose takeover has acquired the locks. That VM no longer needs the old runner's host to be powered
    /// off.
    pub fn forget(&mut self, vm: VmId) {
        self.0.remove(&vm);
    }

    /// Whether the VM's last takeover found that `runner`, which held the locks, was no longer writing its claim.
    pub(crate) fn is_quiet(&self, vm: VmId, runner: &Runner) -> bool {
        self.0.get(&vm).is_some_and(|it| it.runner == *runner && it.quiet > 0)
    }

    /// Whether this VM's runner has stopped writing its claim, and no other revoked runner on its host still writes.
    fn are_quiet(&self, state: &State, vm: VmId, runner: &Runner) -> bool {
        let is_quiet = |it: &Holder| it.runner == *runner && it.quiet >= QUIET_MIN;
        let lives = |(id, it): (&VmId, &Holder)| {
            let of_host = (it.runner.node, it.runner.boot_id) == (runner.node, runner.boot_id);
            // Ignore observations of a VM that has since moved to another node.
            let is_missed = || {
                let place = state.vms.get(id).map(|vm| &vm.place);
                matches!(place, Some(Place::Revoked(old)) if *old == it.runner)
            };
            of_host && it.quiet == 0 && is_missed()
        };
        self.0.get(&vm).is_some_and(is_quiet) && !self.0.iter().any(lives)
    }
}

/// A successful reply from a fence agent during a power-off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SwitchAnswer {
    /// The fence agent reports that it has powered off the host.
    Off,
    /// The result of the fence agent's `status` action.
    Status { is_on: bool },
}

/// The next step after a [`SwitchAnswer`]. An error has no next step, and gives no proof.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SwitchStep {
    AskStatus,
    /// Ask for the status again after a delay, because a host takes time to power off.
    AskAgain,
    Proven,
    /// The fence agent reported that it powered off the host, but the status is still *on*.
    StillOn,
}

/// Decides the next step after a successful `off`. Only a later `status` that reports *off* is a proof. `after_ms` is
/// the time since the `off`, and `confirm_ms` is how long the status may still be *on*.
pub fn switch_step(answer: SwitchAnswer, after_ms: u64, confirm_ms: u64) -> SwitchStep {
    match answer {
        SwitchAnswer::Off => SwitchStep::AskStatus,
        SwitchAnswer::Status { is_on: false } => SwitchStep::Proven,
        SwitchAnswer::Status { is_on: true } if after_ms < confirm_ms => SwitchStep::AskAgain,
        SwitchAnswer::Status { is_on: true } => SwitchStep::StillOn,
    }
}

/// The hosts to power off now, each with the boot ID under which its revoked runners ran. Empty on a controller that
/// has never been the leader.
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
            && observed.fence_devices.get(id).is_some_and(|switch| switch.is_due(now))
            && !is_of_another_host(observed, *id)
    };
    // Among the hosts that run a voting controller, power off one at a time, because each power-off changes the next
    // quorum check.
    let mut is_first = true;
    let mut has_turn = |(id, _): &(NodeId, BootId)| {
        voters::voter_on(state, observed, *id).is_none() || std::mem::take(&mut is_first)
    };
    awaited(state, observed, now).into_iter().filter(can).filter(|host| has_turn(host)).collect()
}

/// Whether a VM's failover is waiting for this unreachable host, in this boot, to be powered off, and the power-off is
/// allowed.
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
        state.nodes.get(id).is_some_and(|node| node.boot_id == Some(*boot) && node.is_silent())
    };
    let hosts: BTreeSet<_> = state.active_tasks().filter_map(waits).filter(is_silent).collect();
    hosts.into_iter().filter(|(id, _)| !voters::need(state, observed, *id)).collect()
}
