//! The `watchdog` fence proof: when it exists, or why it does not.
//!
//! ```text
//! renewal from the node ---> watchdog promise differs from the committed one? commit it ---> lease granted
//!                            (so no lease is older than the watchdog promise in the state)
//! last renewal, or this leader's election, whichever is later
//!   |<---------------------------- W -------------------------->|  the proof exists
//! ```
//!
//! A *watchdog promise* is the set of time limits that a node's fencer and watchdog enforce.
//!
//! A lease that an earlier leader granted was confirmed by a quorum before this leader was elected, so it began before
//! the election. W, the waiting time, is validated against the watchdog settings that the node's fencer has read back,
//! and against this controller's lease duration ([`WatchdogTiming`]).
//!
//! The proof applies only to VMs under the lease arbiter: their VMMs stop at their deadline or are killed, or the
//! host is reset. A VM under the storage arbiter keeps running without a lease, and its node keeps petting the
//! watchdog, so elapsed time proves nothing about such a VM.

use bellwether_types::{Arbiter, BootId, FenceProof, WatchdogBound, WatchdogTiming};

use super::power::{self, FenceDeviceStatus};
use super::shut_out::StorageMethod;
use crate::config::Timing;
use crate::observe::Observed;
use crate::state::{Node, Runner, State};

/// A node's watchdog promise: the time limits that its fencer and watchdog enforce, or why there are none.
pub type Promise = Result<WatchdogBound, String>;

/// A node's watchdog promise, committed before any lease that relies on it is granted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeWatchdog {
    pub boot_id: BootId,
    /// The nonce of the lease renewal that reported this promise. A promise from a later renewal supersedes this one.
    pub nonce: u64,
    /// The time limits that the node's fencer and watchdog enforce, or why the node can give no watchdog proof.
    pub promise: Promise,
}

/// The leader's timing settings and the start of its leadership. They are not replicated.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaderTiming {
    /// `None` if this controller's timing settings allow no watchdog proof.
    pub timing: Option<WatchdogTiming>,
    pub lease_ms: u64,
    /// When this controller became leader, on the same clock as `NodeReport::received_at`.
    pub leading_since: u64,
}

/// Whether and when the watchdog proof exists.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProofEstimate {
    Proven(FenceProof),
    /// The proof will exist at this time, if the node stays silent.
    At(u64),
    /// There will be no proof, for this reason.
    Never(String),
}

/// Whether and when the watchdog proof exists for an old runner whose node is silent.
pub fn watchdog(state: &State, observed: &Observed, old: &Runner, now: u64) -> ProofEstimate {
    let bound = match promise(state, old) {
        Ok(bound) => bound,
        Err(reason) => return ProofEstimate::Never(reason),
    };
    let Some(leader_timing) = &observed.leader_timing else {
        return ProofEstimate::Never("this controller has no watchdog timing configured".into());
    };
    let wait_ms = match leader_timing.wait_ms(bound) {
        Ok(wait_ms) => wait_ms,
        Err(reason) => return ProofEstimate::Never(reason),
    };
    if let Some(witness) = contradiction(state, observed, old, now) {
        return ProofEstimate::Never(witness);
    }
    let since = observed.silent_since(old.node, leader_timing.leading_since);
    match now.checked_sub(since) {
        Some(waited_ms) if waited_ms >= wait_ms => {
            ProofEstimate::Proven(FenceProof::Watchdog { waited_ms })
        }
        _ => ProofEstimate::At(since.saturating_add(wait_ms)),
    }
}

impl LeaderTiming {
    /// How long a node with these watchdog limits must be silent before the watchdog proof exists, or why there is no
    /// proof. This is W in the module's diagram.
    fn wait_ms(&self, bound: WatchdogBound) -> Result<u64, String> {
        let Some(timing) = self.timing else {
            return Err("the controllers' timing settings do not allow watchdog fencing: add a \
                        [watchdog] section that fits lease_ms to controller.toml"
                .into());
        };
        match timing.validate_for(self.lease_ms, bound) {
            Ok(()) => Ok(timing.wait_ms),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Returns a reason to withhold the watchdog proof if the node's storage heartbeat says that VMs under the lease
/// arbiter still run. An advancing heartbeat alone is not a reason: a node that is cut off and has paused its VMs is
/// not reset, and keeps writing its heartbeat.
fn contradiction(state: &State, observed: &Observed, old: &Runner, now: u64) -> Option<String> {
    let beat = observed.witness.beat_of(old.node, old.boot_id, now)?;
    if beat.leased_running == 0 {
        return None;
    }
    Some(format!(
        "its storage heartbeat is active and reports that {} of its VMs under the lease arbiter are still \
         running: check {} immediately",
        beat.leased_running,
        state.node_name(old.node)
    ))
}

/// The watchdog promise of the boot in which the runner ran.
fn promise(state: &State, old: &Runner) -> Promise {
    let Some(node) = state.nodes.get(&old.node) else {
        return Err(format!("node {} is no longer a member of the cluster", old.node));
    };
    let of_boot = node.watchdog.as_ref().filter(|known| known.boot_id == old.boot_id);
    match of_boot {
        Some(known) => known.promise.clone(),
        None => Err("its agent has not reported an armed watchdog".into()),
    }
}

/// Describes for operators whether a node can provide one kind of fence proof.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProofAvailability {
    pub proof: &'static str,
    /// The arbiter of the VMs to which the proof applies.
    pub arbiter: Arbiter,
    /// The time from the node's last sign of life to the proof; `None` if it is unknown or there is no proof.
    pub after_ms: Option<u64>,
    /// A text for the operator that says when the proof becomes available, or why the node cannot provide it.
    pub text: String,
}

/// The value of [`ProofAvailability::proof`] for the proof that a fence device gives.
pub const BY_POWER: &str = "power";

/// The fence proofs that are available for a node without an operator, and how long each takes.
pub fn yields(observed: &Observed, node: &Node, timing: &Timing) -> Vec<ProofAvailability> {
    let storage = ProofAvailability {
        proof: "storage",
        arbiter: Arbiter::Storage,
        after_ms: Some(timing.suspect_after_ms),
        text: by_storage(observed, node),
    };
    let by_watchdog = by_watchdog(observed, node, timing.suspect_after_ms);
    vec![storage, by_watchdog, by_power(observed, node, timing.switch_off_after_ms())]
}

fn by_storage(observed: &Observed, node: &Node) -> String {
    if observed.fencing.storages(node.id).iter().any(StorageMethod::shuts_out) {
        return "another node takes the VM's locks, as soon as the fencing method of its storages allows"
            .to_owned();
    }
    let gate = observed.gates.get(&node.id);
    let gives_up = match gate.map(|gate| (&gate.device, gate.failure(), gate.is_off())) {
        None => "an NFSv4 server releases them when its lease expires".to_owned(),
        Some((agent, None, true)) => {
            format!("they are released, and {agent} blocks the node's storage access")
        }
        Some((agent, None, false)) => {
            format!("{agent} releases them once the host is proven to be off")
        }
        Some((agent, Some(reason), _)) => format!("{agent} cannot release them sooner: {reason}"),
    };
    format!("takeover is retried until shared storage releases the node's locks: {gives_up}")
}

fn by_watchdog(observed: &Observed, node: &Node, suspect_after_ms: u64) -> ProofAvailability {
    let known = node.watchdog.as_ref().filter(|known| Some(known.boot_id) == node.boot_id);
    let promise = known.map(|known| known.promise.clone());
    let wait_ms = match (promise, &observed.leader_timing) {
        (None, _) => Err("its agent has not reported an armed watchdog".to_owned()),
        (Some(Err(reason)), _) => Err(reason),
        (Some(Ok(_)), None) => Err("ask the leader".to_owned()),
        (Some(Ok(bound)), Some(leader_timing)) => {
            leader_timing.wait_ms(bound).map(|wait| (wait, bound))
        }
    };
    let (after_ms, text) = match wait_ms {
        Ok((wait_ms, bound)) => {
            let text = format!("its watchdog resets it after {} ms", bound.watchdog_ms);
            (Some(wait_ms.max(suspect_after_ms)), text)
        }
        Err(reason) => (None, reason),
    };
    ProofAvailability { proof: "watchdog", arbiter: Arbiter::Lease, after_ms, text }
}

fn by_power(observed: &Observed, node: &Node, switch_off_after_ms: u64) -> ProofAvailability {
    let (after_ms, text) = match observed.fence_devices.get(&node.id) {
        None => (None, "no fence device is configured for it on the leader".to_owned()),
        Some(FenceDeviceStatus { device, .. }) if power::is_of_another_host(observed, node.id) => {
            (None, format!("{device}: {}", power::OF_ANOTHER_HOST))
        }
        Some(FenceDeviceStatus { device, last_query, .. }) => match last_query {
            None => (Some(switch_off_after_ms), format!("{device}, not tested yet")),
            Some((_, Ok(true))) => {
                (Some(switch_off_after_ms), format!("{device} reports that the host is on"))
            }
            Some((_, Ok(false))) => {
                (Some(switch_off_after_ms), format!("{device} reports that the host is off"))
            }
            Some((_, Err(reason))) => (None, format!("{device}: {reason}")),
        },
    };
    ProofAvailability { proof: BY_POWER, arbiter: Arbiter::Lease, after_ms, text }
}

/// Whether a reported watchdog promise equals the committed one.
pub(crate) fn repeats(node: &Node, reported: &NodeWatchdog) -> bool {
    match node.watchdog.as_ref().filter(|known| known.boot_id == reported.boot_id) {
        Some(known) => known.promise == reported.promise,
        // With no promise on record, a report that the node has no watchdog changes nothing.
        None => reported.promise.is_err(),
    }
}
