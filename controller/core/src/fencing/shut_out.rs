//! Failover on a storage that can shut a runner out while that runner still holds its locks
//! ([ADR 0046](../../../docs/dev/adr/0046-fencing-by-ownership.md)).
//!
//! On such a storage, free locks prove that the old runner cannot write, but not that its guest has stopped. The runner
//! has promised to pause the guest by a certain time. The leader waits until then before it commits the fence proof:
//!
//! ```text
//!   Prepare: sees no write to the claim, and shuts the old runner out
//!     --> TakeOver: takes the locks, and reads the pause promise --> wait --> commit Held
//! ```

use std::collections::{BTreeMap, BTreeSet};

use bellwether_types::{FencingMethod, NodeId, PausePromise, VmId};

use crate::config::Timing;
use crate::observe::Observed;
use crate::state::{Place, Runner, State, Vm};
use crate::version;

/// The time that a VMM may need to stop its vCPUs.
const STOP_MS: u64 = 500;
/// The time allowed for a write to finish if it passed the server's permission check just before the runner was shut
/// out.
const IN_FLIGHT_MS: u64 = 250;

/// The fencing method that a node has reported for one storage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StorageMethod {
    pub path: String,
    /// `None` until the storage has been probed. Until then, fencing relies on locks.
    pub method: Option<FencingMethod>,
    pub reason: String,
}

impl StorageMethod {
    /// Whether the method can shut a runner out, so that a failover need not wait for the storage server's lease.
    pub fn shuts_out(&self) -> bool {
        self.method.is_some_and(|method| method != FencingMethod::Locks)
    }
}

/// The fencing methods that each node reported in its last renewal. They are kept only in the leader's memory.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Methods {
    storages: BTreeMap<NodeId, Vec<StorageMethod>>,
    vms: BTreeMap<NodeId, BTreeMap<VmId, FencingMethod>>,
}

impl Methods {
    pub fn record_report(
        &mut self,
        node: NodeId,
        storages: Vec<StorageMethod>,
        vms: BTreeMap<VmId, FencingMethod>,
    ) {
        self.storages.insert(node, storages);
        self.vms.insert(node, vms);
    }

    pub fn storages(&self, node: NodeId) -> &[StorageMethod] {
        self.storages.get(&node).map_or(&[], Vec::as_slice)
    }

    pub fn of_storage(&self, node: NodeId, path: &str) -> Option<&StorageMethod> {
        self.storages(node).iter().find(|storage| storage.path == path)
    }

    /// The fencing method of the VM's VMM on that node. An older VMM reports none, and relies on locks.
    pub fn method_of(&self, node: NodeId, vm: VmId) -> FencingMethod {
        self.vms.get(&node).and_then(|vms| vms.get(&vm)).copied().unwrap_or(FencingMethod::Locks)
    }
}

/// The fencing parameters that a `Prepare` passes to the agent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Terms {
    /// The new runner's pause promise; 0 for none.
    pub pause_ms: u32,
    pub may_shut_out: bool,
}

/// The fencing parameters for the next attempt to run a VM.
pub fn terms(state: &State, observed: &Observed, timing: &Timing, vm: &Vm, now: u64) -> Terms {
    // Do not shut runners out below this version: a controller of an older release could become the leader, and would
    // not wait for the pause promise.
    if state.version < version::STORAGE_FENCING {
        return Terms { pause_ms: 0, may_shut_out: false };
    }
    let may_shut_out = match &vm.place {
        Place::Runner(_) => false,
        Place::Revoked(old) if state.holds_failover(vm.id, old) => false,
        // Do not shut out a node that is only cut off from the controllers: it hands its VMs over with their memory.
        Place::Revoked(old) => !has_heartbeat(state, observed, old, now),
        // Do not try to shut out the runner that sealed the VM while its node still reports that VMM. A shut-out first
        // watches the claim for writes, and that wait would only add downtime.
        Place::Sealed { sealer: Some(sealer), .. } if vm.coming_back().is_none() => {
            !is_reported(state, observed, vm.id, sealer)
        }
        Place::Stopped | Place::Sealed { .. } => true,
    };
    Terms { pause_ms: pause_ms(timing), may_shut_out }
}

/// The length of the pause promise. It is shorter than the lease, so that the promise never outlasts the lease while
/// renewals succeed.
pub(crate) fn pause_ms(timing: &Timing) -> u32 {
    u32::try_from(timing.lease_ms.saturating_mul(2) / 3).unwrap_or(u32::MAX)
}

/// Whether the storage heartbeat of the old runner's node is advancing. A new leader has no readings of the heartbeat
/// yet, so it relies on what the previous leader committed.
fn has_heartbeat(state: &State, observed: &Observed, old: &Runner, now: u64) -> bool {
    let access = state.nodes.get(&old.node).and_then(|node| node.access.as_ref());
    access.is_some_and(|access| access.beats)
        || observed.witness.beat_of(old.node, old.boot_id, now).is_some()
}

/// Whether a runner's node is online in the same boot, and still reports the runner's VMM.
fn is_reported(state: &State, observed: &Observed, vm: VmId, runner: &Runner) -> bool {
    let node = state.nodes.get(&runner.node);
    node.is_some_and(|node| node.is_online() && node.boot_id == Some(runner.boot_id))
        && observed.report(runner.node, vm, runner.epoch).is_some()
}

/// The nodes that can fence only through locks: their reports do not say that they can shut a runner out of the default
/// storage. The set is empty if no node has that ability. It omits the nodes that have not reported to this leader yet, or
/// a new leader would send all VMs to the first that has.
pub(crate) fn limited_to_locks(state: &State, observed: &Observed) -> BTreeSet<NodeId> {
    let path = state.cluster.as_ref().and_then(|cluster| cluster.storage.to_str());
    let shuts_out = |node: &NodeId| {
        let method = path.and_then(|path| observed.fencing.of_storage(*node, path));
        method.is_some_and(StorageMethod::shuts_out)
    };
    let reported =
        state.nodes.keys().copied().filter(|it| observed.fencing.storages.contains_key(it));
    let (able, limited): (BTreeSet<_>, BTreeSet<_>) = reported.partition(shuts_out);
    if able.is_empty() { BTreeSet::new() } else { limited }
}

/// When the guest of a runner that was shut out has certainly stopped, by the leader's clock.
///
/// The runner got no lease after `granted_at`, and wrote nothing to its claim after `held_at`.
pub fn stopped_at(promise: PausePromise, lease_ms: u64, granted_at: u64, held_at: u64) -> u64 {
    // The runner's clock may be a tenth slower than the leader's.
    let after = |at: u64, ms: u64| at.saturating_add(ms).saturating_add(ms.div_ceil(10));
    let pause_ms = u64::from(promise.pause_ms);
    // The controller that started the runner may have granted longer leases than this one does. `pause_ms` is two
    // thirds of that controller's lease, so use the longer of the two leases.
    let lease_end = after(granted_at, lease_ms.max(pause_ms * 3 / 2));
    let by_lease = after(lease_end, promise.beyond_lease_ms.into());
    let by_last_write = lease_end.max(after(held_at, pause_ms));
    by_lease.min(by_last_write).saturating_add(STOP_MS).max(held_at.saturating_add(IN_FLIGHT_MS))
}

/// The earliest time at which the leader may commit a takeover that has just found `promise` in the claim of `old`.
///
/// Call this only once per takeover reply. The result depends on the last renewal of the old runner's node. If that
/// node comes back, repeated calls would return ever later times, although the runner gets no new lease.
pub fn commit_at(
    observed: &Observed,
    timing: &Timing,
    old: &Runner,
    promise: PausePromise,
    now: u64,
) -> u64 {
    let leading_since = observed.leader_timing.as_ref().map_or(now, |it| it.leading_since);
    let granted_at =
        observed.silent_since(old.node, observed.last_earlier_grant.unwrap_or(leading_since));
    stopped_at(promise, timing.lease_ms, granted_at, now)
}

/// The shortest time from a node's last contact to the fence proof, if the storage can shut the node out.
pub fn expected_ms(timing: &Timing) -> u64 {
    let promise = PausePromise { pause_ms: pause_ms(timing), beyond_lease_ms: 0 };
    let held_at = timing.suspect_after_ms.saturating_add(promise.pause_ms.into());
    stopped_at(promise, timing.lease_ms, 0, held_at)
}

/// The VMs on `node` that are fenced only by their locks, even though the node can be shut out of the default storage.
/// Their failover would have to wait for the storage server's lease to expire.
pub fn waiting_for_lease<'a>(state: &'a State, observed: &Observed, node: NodeId) -> Vec<&'a Vm> {
    let path = state.cluster.as_ref().and_then(|cluster| cluster.storage.to_str());
    let default = path.and_then(|path| observed.fencing.of_storage(node, path));
    if !default.is_some_and(StorageMethod::shuts_out) {
        return Vec::new();
    }
    let runs_there = |vm: &&Vm| vm.place.runner().is_some_and(|runner| runner.node == node);
    state.vms_of(node).filter(runs_there).filter(|vm| keeps_locks(observed, node, vm)).collect()
}

/// Whether a VMM keeps any of its locks when its node is shut out of each storage by that storage's method.
fn keeps_locks(observed: &Observed, node: NodeId, vm: &Vm) -> bool {
    match observed.fencing.method_of(node, vm.id) {
        FencingMethod::Ownership => {
            !storages_of_disks(observed, node, vm).all(StorageMethod::shuts_out)
        }
        // Any other VMM has locked its files whole, even on a storage that has since passed the probe.
        _ => !is_freed_by_eviction(observed, node, vm),
    }
}

/// Whether an eviction alone frees all the locks of a VMM.
pub(crate) fn is_freed_by_eviction(observed: &Observed, node: NodeId, vm: &Vm) -> bool {
    observed.fencing.method_of(node, vm.id) == FencingMethod::Eviction
        && storages_of_disks(observed, node, vm)
            .all(|it| it.method == Some(FencingMethod::Eviction))
}

/// The storages that `node` has reported, and on which the VM has a writable disk.
fn storages_of_disks<'a>(
    observed: &'a Observed,
    node: NodeId,
    vm: &'a Vm,
) -> impl Iterator<Item = &'a StorageMethod> {
    observed.fencing.storages(node).iter().filter(move |storage| {
        vm.spec.disks.iter().any(|disk| !disk.read_only && disk.path.starts_with(&storage.path))
    })
}
