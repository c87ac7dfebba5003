//! Decides the next steps of a cluster shutdown or start.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bellwether_types::{NodeId, TaskId, VmId};

use super::{
    ClusterShutdown, PARALLEL, ParkStage, Parked, ShutdownChange, ShutdownPhase, has_passed,
};
use crate::command::Change;
use crate::observe::Observed;
use crate::reconcile::is_lost;
use crate::state::{Desired, Liveness, Place, Runner, State, Vm};
use crate::tasks::actor::Actor;
use crate::tasks::cancel::yields_to_shutdown;
use crate::tasks::task::Task;

/// How long a shutdown waits for an unreachable node.
const LOST_NODE_MS: u64 = 15_000;
/// How long `bell cluster start` waits for a VM that is pending. After that, the VM's start counts as failed, with the
/// reason why it is pending.
const PENDING_MS: u64 = 30_000;
/// How long `bell cluster start` waits for managed Ceph or a LUN, after its wait for the nodes.
const STORAGE_MS: u64 = 600_000;

/// The next action for one VM.
enum VmAction {
    /// Do nothing for now.
    Wait,
    /// A task is working on the VM, and counts against the node's limit of parallel tasks.
    Busy,
    /// Cancel this task, which blocks the VM's next step.
    Cancel(TaskId),
    Enter(ParkStage),
}

pub(super) fn plan(
    state: &State,
    observed: &Observed,
    shutdown: &ClusterShutdown,
    now: u64,
) -> Vec<Change> {
    let is_starting = match shutdown.phase {
        ShutdownPhase::Stopping => false,
        ShutdownPhase::Starting => true,
        ShutdownPhase::Down if shutdown.starts_by_itself_now(state) => {
            return vec![Change::Shutdown(ShutdownChange::AutoStart { task: shutdown.task })];
        }
        ShutdownPhase::Down => return Vec::new(),
    };
    let open = state.shutdown.parked.values().filter(|it| !it.stage.is_final());
    let mut open: Vec<_> = open.map(|it| (it, state.vms.get(&it.vm))).collect();
    if open.is_empty() {
        return vec![Change::Shutdown(ShutdownChange::Finish { task: shutdown.task })];
    }
    open.sort_by_key(|(it, vm)| (Reverse(vm.map(|vm| vm.spec.priority)), it.vm));
    let mut changes = Vec::new();
    let mut ready = Vec::new();
    let mut busy: BTreeMap<Option<NodeId>, usize> = BTreeMap::new();
    let step =
        |vm, stage| Change::Shutdown(ShutdownChange::Step { task: Some(shutdown.task), vm, stage });
    for (parked, vm) in open {
        let action = match vm {
            Some(vm) if is_starting => start(state, observed, shutdown, parked, vm, now),
            Some(vm) => stop(state, shutdown, parked, vm, now),
            None => VmAction::Enter(ParkStage::Done),
        };
        match action {
            VmAction::Wait => {}
            VmAction::Busy => *busy.entry(parked.node).or_default() += 1,
            VmAction::Cancel(task) => {
                changes.push(Change::CancelTask { task, by: Actor::Cluster.into() })
            }
            VmAction::Enter(stage) if stage.is_final() => changes.push(step(parked.vm, stage)),
            VmAction::Enter(stage) => ready.push((parked, stage)),
        }
    }
    for (parked, stage) in ready {
        let count = busy.entry(parked.node).or_default();
        if *count < PARALLEL {
            *count += 1;
            changes.push(step(parked.vm, stage));
        }
    }
    changes
}

fn stop(state: &State, shutdown: &ClusterShutdown, parked: &Parked, vm: &Vm, now: u64) -> VmAction {
    let task = task_of(state, vm);
    match &vm.place {
        Place::Stopped | Place::Sealed { .. } => {
            // A task that is waiting for a node will not get one during the shutdown, so the VM counts as down. The
            // exception is a migration that can still finish.
            let is_idle = |it: &Task| it.is_waiting() && state.is_kept_down(vm, Some(it.kind));
            if task.is_none_or(is_idle) { VmAction::Enter(ParkStage::Done) } else { VmAction::Busy }
        }
        Place::Revoked(runner) => without_runner(state, vm, runner, now),
        Place::Runner(runner) if is_lost(state, runner) => without_runner(state, vm, runner, now),
        Place::Runner(_) => match task {
            Some(task) if yields_to_shutdown(task, vm) => VmAction::Cancel(task.id),
            Some(_) => VmAction::Busy,
            None if state.index.dependents(vm.id).any(|it| is_open(state, it)) => VmAction::Wait,
            None => VmAction::Enter(parked.stage.escalated(vm, shutdown.mode)),
        },
    }
}

/// Handles a VM whose runner is unreachable. The VM's `Place` stays unchanged, and it fails over at the cluster start
/// if necessary.
fn without_runner(state: &State, vm: &Vm, runner: &Runner, now: u64) -> VmAction {
    let node = state.nodes.get(&runner.node).filter(|it| it.boot_id == Some(runner.boot_id));
    let since = match node.map(|node| &node.liveness) {
        None | Some(Liveness::Fenced { .. }) => return VmAction::Enter(ParkStage::Done),
        Some(Liveness::Unknown { since }) => *since,
        Some(Liveness::Online | Liveness::Joining) => vm.changed_at,
    };
    if !has_passed(since, LOST_NODE_MS, now) {
        return VmAction::Wait;
    }
    let node = state.node_name(runner.node);
    VmAction::Enter(ParkStage::Failed(format!("it may still run on {node}, which does not answer")))
}

fn start(
    state: &State,
    observed: &Observed,
    shutdown: &ClusterShutdown,
    parked: &Parked,
    vm: &Vm,
    now: u64,
) -> VmAction {
    let failed = |why: &str| VmAction::Enter(ParkStage::Failed(why.to_owned()));
    if !parked.returns {
        return VmAction::Enter(ParkStage::Done);
    }
    if let Some(task) = task_of(state, vm) {
        let since = task.created_at.max(shutdown.since);
        return match &vm.pending {
            Some(why) if has_passed(since, PENDING_MS, now) => failed(why),
            Some(_) => VmAction::Wait,
            None => VmAction::Busy,
        };
    }
    let has_waited = has_passed(shutdown.since, shutdown.node_timeout_ms, now);
    let awaited_node = if has_waited { None } else { parked.node };
    match &vm.place {
        Place::Runner(runner) if !is_lost(state, runner) => VmAction::Enter(ParkStage::Done),
        // The runner is lost. Wait for the failover, unless failover is suspended.
        Place::Runner(runner) | Place::Revoked(runner) => {
            if has_passed(shutdown.since, PENDING_MS, now) && state.holds_failover(vm.id, runner) {
                failed("its node was lost, and failover is suspended")
            } else {
                VmAction::Wait
            }
        }
        _ if parked.stage == ParkStage::Starting && vm.desired != Desired::Running => {
            failed(state.last_error(vm.id).unwrap_or("it stopped again"))
        }
        _ if parked.stage == ParkStage::Starting => failed("it crashed, and is being restarted"),
        _ if vm.rules.start_after.iter().any(|it| is_open(state, *it)) => VmAction::Wait,
        _ if awaited_node.is_some_and(|it| is_expected(state, observed, it)) => VmAction::Wait,
        _ if state.awaits_ceph(vm, awaited_node) => {
            if let Some(why) = state.full_ceph(vm) {
                failed(why)
            } else if has_passed(shutdown.since, shutdown.node_timeout_ms + STORAGE_MS, now) {
                failed("Ceph is not available; see `bell storage ceph status`")
            } else {
                VmAction::Wait
            }
        }
        _ if state.awaits_lun(vm, awaited_node) => {
            if has_passed(shutdown.since, shutdown.node_timeout_ms + STORAGE_MS, now) {
                failed("its storage's LUN is not served; see `bell storage list`")
            } else {
                VmAction::Wait
            }
        }
        _ => VmAction::Enter(ParkStage::Starting),
    }
}

/// Whether a node is worth waiting for: it is silent and may be booting, or it is online but still has a storage
/// problem or is still recorded as leaving.
///
/// A node that has not reported to this leader counts as silent. After a power outage the state still records it as
/// online, until the new leader has noticed its silence.
fn is_expected(state: &State, observed: &Observed, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| match node.liveness {
        Liveness::Online => {
            !observed.nodes.contains_key(&node.id)
                || node.storage_refusal().is_some()
                || state.shutdown.leaving.contains_key(&node.id)
        }
        Liveness::Unknown { .. } => true,
        Liveness::Joining | Liveness::Fenced { .. } => false,
    })
}

fn is_open(state: &State, vm: VmId) -> bool {
    state.shutdown.parked.get(&vm).is_some_and(|it| !it.stage.is_final())
}

/// The VM's current task, if it blocks new ones.
fn task_of<'a>(state: &'a State, vm: &Vm) -> Option<&'a Task> {
    state.tasks.get(&vm.task?).filter(|task| !task.gives_way())
}
