//! Plans the loss of one node after another, and keeps the results of the tests. The caller does the I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};

use bellwether_types::text::shorten;
use bellwether_types::vm::Spec;
use bellwether_types::{Arbiter, BootId, NodeId, RestartPolicy, VmId, VmmReason};

use super::{BATCH_MAX, Finding, FullStorage, Host, ReadinessChange, Status};
use crate::fencing::shut_out::limited_to_locks;
use crate::observe::Observed;
use crate::placement::forecast::{NEW_VM, Scenario};
use crate::placement::planner::{PlacementRequest, Planner, urgency};
use crate::saga::direct::Via;
use crate::state::{Desired, Place, Runner, State, Vm};
use crate::storage::catalog::DEFAULT_STORAGE;
use crate::version;

const RETEST_MS_MIN: u64 = 20_000;
/// Each VM lengthens the test interval by this much, so that a large cluster runs about 25 tests a second.
const RETEST_MS_PER_VM: u64 = 40;
/// A result is out of date once it is older than this many test intervals.
const RETESTS_MISSED_MAX: u64 = 3;
const PROBLEM_CHARS_MAX: usize = 400;

/// A request to a node to test whether it could start a VM.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Probe {
    pub vm: VmId,
    pub node: NodeId,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ProbeResult {
    Passed,
    Failed(String),
    /// The guest could not write. That is no finding against the node, because all nodes share the storage.
    StorageFull(String),
    /// The node could not be asked.
    Unanswered(String),
}

/// Where one VM would restart.
#[derive(PartialEq, Debug)]
struct Plan {
    /// The node that the VM runs on.
    from: NodeId,
    /// A hash of the parts of the VM's specification that the test depends on; see [`fingerprint`].
    fingerprint: u64,
    /// The node that would take the VM, with that node's current boot, or why no node would.
    to: Result<(NodeId, Option<BootId>), String>,
    /// The time of the VM's last full readiness test. A full test runs on the node that would take the VM in a
    /// failover, and on each online node where an earlier test failed.
    tested_at: u64,
}

/// Where each VM of one node would restart if that node were lost, and the readiness tests that would confirm this.
#[derive(Debug)]
pub struct NodeLossPlan {
    plans: Vec<(VmId, Plan)>,
    pub probes: Vec<Probe>,
}

/// For each running VM, the node that would take it in a failover, and the result of the test on that node. Kept only
/// in the leader's memory.
#[derive(Debug, Default)]
pub struct Survey {
    known: BTreeMap<VmId, (Plan, Option<ProbeResult>)>,
    changes: u64,
}

impl NodeLossPlan {
    /// Places a node's VMs on the others, in the order of a real failover. The cost is O(VMs × nodes).
    pub fn plan(state: &State, observed: &Observed, node: NodeId, host: Host) -> Self {
        let restarts = |vm: &&Vm| why_off(vm).is_none();
        let mut waiting: Vec<&Vm> = state.vms_of(node).filter(restarts).collect();
        waiting.sort_by_key(|vm| urgency(vm));
        let limited = limited_to_locks(state, observed);
        let (mut planner, tried) =
            (Planner::without(state, node).avoiding_for_takeovers(limited), BTreeSet::new());
        let (mut plans, mut placed) = (Vec::new(), BTreeSet::new());
        let is_displaced = |id: &VmId| state.vms.get(id).and_then(Vm::runs_on) == Some(node);
        let mut plan = |vm: &Vm, to: Result<NodeId, String>| {
            let to = to.map(|id| (id, state.nodes.get(&id).and_then(|it| it.boot_id)));
            let fingerprint = fingerprint(&vm.spec);
            plans.push((vm.id, Plan { from: node, fingerprint, to, tested_at: 0 }));
        };
        // Place the VMs in passes: a VM is placed only once its start dependencies are running again.
        loop {
            let is_free = |vm: &&Vm| {
                state.start_dependencies(vm).all(|id| !is_displaced(&id) || placed.contains(&id))
            };
            let (free, blocked): (Vec<&Vm>, _) = waiting.into_iter().partition(is_free);
            waiting = blocked;
            if free.is_empty() {
                break;
            }
            for vm in free {
                let standby = vm.standby.as_ref().map(|it| it.vmm.node);
                let to = standby.map_or_else(|| choose(&planner, vm, host, &tried), Ok);
                if let Ok(to) = to {
                    if standby.is_none() {
                        planner.take(to, vm);
                    }
                    placed.insert(vm.id);
                }
                plan(vm, to);
            }
        }
        for vm in waiting {
            let mut others = state.start_dependencies(vm);
            let other = others.find(|id| is_displaced(id) && !placed.contains(id));
            let other = other.map(|id| state.vm_name(id)).unwrap_or_default();
            plan(vm, Err(format!("it starts after VM {other}, which would not restart")));
        }
        Self { plans, probes: Vec::new() }
    }
}

fn choose(
    planner: &Planner<'_>,
    vm: &Vm,
    host: Host,
    tried: &BTreeSet<NodeId>,
) -> Result<NodeId, String> {
    if vm.arbiter() == Arbiter::Lease && host.fence_proof_ms.is_none() {
        return Err(
            "it uses the lease arbiter, and its node has neither a working watchdog nor a fence \
             device that survives a power cut, which a BMC does not; see `bell cluster validate`"
                .into(),
        );
    }
    // Plan with a copy of the VM whose runner is revoked, so that the planner treats it as a VM that boots rather than
    // one that migrates.
    let place = vm.place.runner().cloned().map_or(Place::Stopped, Place::Revoked);
    let vm = &Vm { place, ..vm.clone() };
    match planner.choose(&PlacementRequest { vm, wanted: None, tried, leaving: None, task: None }) {
        Ok(choice) => Ok(choice.node),
        Err(none) if none.is_without_nodes() => Err("the cluster has no other node".into()),
        Err(none) => Err(none.why()),
    }
}

impl Survey {
    /// The time after which a VM is tested again.
    pub fn retest_ms(state: &State) -> u64 {
        retest_ms(state.vms.len())
    }

    /// Adds the tests that the plan for one node's loss needs. Results from before `since` are not reused.
    pub fn add_probes(&self, state: &State, visit: &mut NodeLossPlan, since: u64, now: u64) {
        let is_online = |id: &NodeId| state.nodes.get(id).is_some_and(|node| node.is_online());
        // A failed test can block drains, so it is repeated sooner than the tests that passed: its interval grows only
        // with the number of VMs that failed, not with the size of the cluster.
        let findings = &state.readiness.findings;
        let failed_since = since.max(now.saturating_sub(retest_ms(findings.len())));
        for (vm, plan) in &mut visit.plans {
            let since = if findings.contains_key(vm) { failed_since } else { since };
            let known = self.known.get(vm).filter(|(known, _)| {
                known.tested_at >= since && known.fingerprint == plan.fingerprint
            });
            plan.tested_at = known.map_or(now, |(known, _)| known.tested_at);
            let is_tested = known.is_some_and(|(known, _)| known.to == plan.to);
            let chosen = match &plan.to {
                Ok((node, _)) if !is_tested => Some(*node),
                _ => None,
            };
            let failed = if known.is_none() { findings.get(vm) } else { None };
            let failed = failed.into_iter().flat_map(|it| it.keys().copied()).filter(is_online);
            visit.probes.extend(failed.chain(chosen).map(|node| Probe { vm: *vm, node }));
        }
    }

    /// Records the results of testing one node's VMs on the nodes that would take them over. Committing the returned
    /// command can change where the VMs would restart.
    pub fn record(
        &mut self,
        state: &State,
        visit: NodeLossPlan,
        results: &BTreeMap<Probe, ProbeResult>,
    ) -> Option<ReadinessChange> {
        for (vm, plan) in visit.plans {
            let earlier = self.known.remove(&vm);
            let result = plan.to.as_ref().ok().and_then(|(node, _)| {
                let kept = || earlier.as_ref()?.1.as_ref();
                results.get(&Probe { vm, node: *node }).or_else(kept).cloned()
            });
            let is_same = earlier.is_some_and(|(old, old_result)| {
                Plan { tested_at: plan.tested_at, ..old } == plan && old_result == result
            });
            self.changes += u64::from(!is_same);
            self.known.insert(vm, (plan, result));
        }
        let updates = results.iter().filter_map(|(&Probe { vm, node }, result)| {
            let problem = match result {
                ProbeResult::Passed | ProbeResult::StorageFull(_) => None,
                ProbeResult::Failed(problem) => Some(shorten(problem, PROBLEM_CHARS_MAX)),
                ProbeResult::Unanswered(_) => return None,
            };
            let is_new = state.readiness.finding(vm, node) != problem.as_deref();
            if is_new { Some(Finding { vm, node, problem }) } else { None }
        });
        let findings = Vec::from_iter(updates.take(BATCH_MAX));
        let is_due = !findings.is_empty() && state.version >= version::READINESS;
        if is_due { Some(ReadinessChange::NoteFindings { findings }) } else { None }
    }

    /// Prepares a copy of the state for a forecast, in which a VM whose storage is full does not start.
    /// `full` has the names of the full storages, for the VMs that have no test, such as a new one.
    pub fn note_full_storages(
        &self,
        copy: &mut State,
        scenario: &Scenario,
        full: &BTreeSet<String>,
    ) {
        let mut blocked = BTreeMap::new();
        for vm in copy.vms.values() {
            let why = match self.known.get(&vm.id) {
                Some((_, Some(ProbeResult::StorageFull(why)))) => Some(why.clone()),
                _ => full_storage(copy, &vm.spec, full),
            };
            if let Some(why) = why {
                let can_migrate = can_migrate_when_full(copy, vm, full);
                blocked.insert(vm.id, FullStorage { why, can_migrate });
            }
        }
        if let Scenario::AddVm(new) = scenario
            && let Some(why) = full_storage(copy, &new.0, full)
        {
            blocked.insert(NEW_VM, FullStorage { why, can_migrate: false });
        }
        copy.readiness.on_full_storage = blocked.into();
    }

    /// A counter that rises whenever a plan or a result changes.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    pub fn is_tested_since(&self, vm: VmId, since: u64) -> bool {
        self.known.get(&vm).is_some_and(|(plan, _)| plan.tested_at >= since)
    }

    /// Forgets the failover plan of each VM whose last readiness test is too old.
    pub fn prune(&mut self, state: &State, now: u64) {
        self.known.retain(|_, (plan, _)| !plan.is_out_of_date(state, now));
    }

    /// Whether a VM would restart if the host of its node were lost now.
    pub fn status(&self, state: &State, vm: &Vm, host: Host, now: u64) -> Status {
        let own = self.own_status(state, vm, host, now);
        if !own.is_ready() {
            return own;
        }
        for other in displaced_dependencies(state, vm) {
            let after = format!("it starts after VM {}, which", other.spec.name);
            match self.own_status(state, other, host, now) {
                Status::Ready(_) => {}
                Status::Unknown(_) => return Status::Unknown(format!("{after} might not restart")),
                _ => return Status::NotReady(format!("{after} would not restart")),
            }
        }
        own
    }

    fn own_status(&self, state: &State, vm: &Vm, host: Host, now: u64) -> Status {
        if let Some(why) = why_off(vm) {
            return Status::Off(why.into());
        }
        let Some(runner) = vm.place.runner() else {
            return match &vm.pending {
                Some(why) => Status::NotReady(format!("it should be running and is not: {why}")),
                None => Status::Unknown("it is being started or moved".into()),
            };
        };
        if let Some(why) = obstacle(state, vm, runner, host, now) {
            return Status::NotReady(why);
        }
        let untested = || Status::Unknown("it has not been tested since its last change".into());
        let known = self.known.get(&vm.id).filter(|(plan, _)| {
            plan.from == runner.node
                && plan.fingerprint == fingerprint(&vm.spec)
                && !plan.is_out_of_date(state, now)
        });
        // A test that has found the storage full names it, and so gives the better cause.
        let is_full = matches!(known, Some((_, Some(ProbeResult::StorageFull(_)))));
        if !is_full && let Some(why) = disk_failure(vm) {
            return Status::NotReady(why);
        }
        let (to, boot_id, result) = match known {
            None => return untested(),
            Some((Plan { to: Err(why), .. }, _)) => return Status::NotReady(why.clone()),
            Some((Plan { to: Ok((to, boot_id)), .. }, result)) => (to, boot_id, result),
        };
        let to = state.nodes.get(to).filter(|it| it.is_usable() && it.boot_id == *boot_id);
        match (to.map(|node| &node.name), result) {
            (Some(to), Some(ProbeResult::Passed)) => Status::Ready(format!("on {to}")),
            (Some(to), Some(ProbeResult::Failed(problem))) => {
                Status::NotReady(format!("it could not start on {to}: {problem}"))
            }
            (Some(_), Some(ProbeResult::StorageFull(why))) => Status::NotReady(why.clone()),
            (Some(to), Some(ProbeResult::Unanswered(why))) => {
                Status::Unknown(format!("{to}, which would take it, could not test it: {why}"))
            }
            _ => untested(),
        }
    }
}

impl Plan {
    fn is_out_of_date(&self, state: &State, now: u64) -> bool {
        now.saturating_sub(self.tested_at) > RETESTS_MISSED_MAX * Survey::retest_ms(state)
    }
}

/// The cause and the remedy, if a disk error has paused the guest. A test writes no data, so it can pass although the
/// guest would pause on the next node too, as under a user's quota on NFS. Other pauses are cured by a failover.
pub fn disk_failure(vm: &Vm) -> Option<String> {
    let why = vm.held_for()?;
    if VmmReason::of(why) != VmmReason::DiskError {
        return None;
    }
    Some(format!(
        "it is paused by {why}, which may recur on any node; free space on its storage, raise the quota, or repair \
         the storage"
    ))
}

/// The cause and the remedy, if the VM writes to one of the `full` storages. The default storage has every VM's claim.
fn full_storage(state: &State, spec: &Spec, full: &BTreeSet<String>) -> Option<String> {
    for name in full {
        let Ok(storage) = state.storage(name) else { continue };
        let has_disk =
            spec.disks.iter().any(|it| !it.read_only && it.path.starts_with(&storage.path));
        if name == DEFAULT_STORAGE || has_disk {
            return Some(format!("storage {name} is full; free space there, or enlarge it"));
        }
    }
    None
}

/// Whether a VM can migrate although one of its storages is full. A migration overwrites the claim in place, and needs
/// free space only for a state file on the default storage.
fn can_migrate_when_full(state: &State, vm: &Vm, full: &BTreeSet<String>) -> bool {
    // A full Ceph takes no write at all. The state does not say which storages are on a Ceph that is not managed.
    let has_external_ceph = state.ceph.is_none() && !state.ceph_clients.is_empty();
    if has_external_ceph || state.full_ceph(vm).is_some() {
        return false;
    }
    match state.default_via(vm) {
        Via::Network => true,
        // If only the VM's test found a full storage, that may be the default one.
        Via::Storage => {
            !full.contains(DEFAULT_STORAGE) && full_storage(state, &vm.spec, full).is_some()
        }
    }
}

fn retest_ms(vms: usize) -> u64 {
    RETEST_MS_MIN.max(vms as u64 * RETEST_MS_PER_VM)
}

/// The start dependencies of a VM, direct or indirect, that run on the same node.
fn displaced_dependencies<'a>(state: &'a State, vm: &Vm) -> Vec<&'a Vm> {
    let (mut found, mut open) = (BTreeMap::new(), Vec::from_iter(&vm.rules.start_after));
    while let Some(id) = open.pop() {
        let other = state.vms.get(id).filter(|it| it.runs_on() == vm.runs_on());
        if let Some(other) = other.filter(|it| found.insert(it.id, *it).is_none()) {
            open.extend(&other.rules.start_after);
        }
    }
    found.into_values().collect()
}

pub(super) fn why_off(vm: &Vm) -> Option<&'static str> {
    if vm.profile.test_task.is_some() {
        return Some("it is the temporary VM of a test");
    }
    if vm.spec.restart == RestartPolicy::Never {
        return Some("it is set never to restart");
    }
    if vm.desired == Desired::Running { None } else { Some("it is not running") }
}

/// The reason why a VM could not fail over to any node, if there is one. This check is cheap, so it is repeated for
/// every status query.
pub fn obstacle(state: &State, vm: &Vm, runner: &Runner, host: Host, now: u64) -> Option<String> {
    if state.is_recovering() {
        return Some("the cluster is recovering from a lost quorum".into());
    }
    if state.is_shut_down() {
        return Some(crate::maintenance::shutdown::SHUT_DOWN.into());
    }
    if state.failover_suspended(vm.id, now) {
        return Some(crate::legacy::SUSPENDED.into());
    }
    if let Some(quorum) = host.quorum_without.filter(|it| !it.is_kept()) {
        let remedy = if quorum.left + 1 < quorum.voters {
            "restore the controllers that do not answer"
        } else {
            "run controllers on three hosts"
        };
        return Some(format!(
            "without {}, {} of {} controllers would remain, which is no quorum; {remedy}",
            state.node_name(runner.node),
            quorum.left,
            quorum.voters
        ));
    }
    if vm.has_restarts_left(now) {
        return None;
    }
    let limit = vm.rules.restart_limit?;
    Some(format!("it has reached its restart limit of {} in {} s", limit.times, limit.period_s))
}

/// A hash of the parts of a specification that a node's test depends on.
fn fingerprint(spec: &Spec) -> u64 {
    let mut hasher = DefaultHasher::new();
    (&spec.name, spec.memory_mib, &spec.kernel, &spec.initrd).hash(&mut hasher);
    for disk in &spec.disks {
        (&disk.path, disk.read_only).hash(&mut hasher);
    }
    for nic in &spec.nics {
        (&nic.bridge, &nic.options.tap, nic.options.vlan).hash(&mut hasher);
    }
    hasher.finish()
}
