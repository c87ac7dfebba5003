//! Decides what happens to the VMs of a host that shuts down, and when the host may power off.

use bellwether_types::NodeId;

use super::{
    Leaving, PARALLEL, ParkStage, Parked, ShutdownChange, ShutdownMode, ShutdownPhase, has_passed,
};
use crate::command::Change;
use crate::members::voters::controller_on;
use crate::placement::policy::HostShutdown;
use crate::reconcile::why_it_stays;
use crate::state::{Desired, Node, Place, State, Vm};
use crate::tasks::actor::Actor;
use crate::tasks::cancel::{can_interrupt, yields_to_shutdown};
use crate::tasks::task::{Task, TaskKind};

/// How long migrations wait after a host announces its shutdown. Hosts that shut down together all announce that within
/// this time, and so do not migrate their VMs to each other.
const SETTLE_MS: u64 = 3_000;
/// If a host is still up this long after its shutdown timeout, the shutdown is assumed to have been cancelled.
const OVERDUE_MS: u64 = 120_000;
/// After this many failed migrations, a VM is saved or shut down instead.
const MIGRATIONS_MAX: usize = 2;

/// Whether a host that is shutting down may proceed, or what it must wait for.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Departure {
    /// The host may shut down now, for this reason.
    Free(&'static str),
    /// The host must first be marked as leaving.
    Unannounced,
    /// The host must wait. `own` counts its own VMs. `others` counts the VMs on other hosts that can be taken down only
    /// while this host's controller is up.
    Waiting { own: usize, others: usize },
}

impl State {
    pub fn departure(&self, node: &Node) -> Departure {
        let own = self.load_of(node.id);
        // A host with a controller, a LUN or Ceph must also wait for the VMs of other hosts: if it went down first, the
        // cluster could lose its quorum or its storage.
        let is_needed = controller_on(self, node.id).is_some()
            || self.serves_ceph(node.id)
            || self.luns_served_by(node.id).next().is_some();
        if let Some(shutdown) = &self.shutdown.cluster
            && self.is_shut_down()
        {
            let open = self.shutdown.parked.values().filter(|it| !it.stage.is_final());
            let elsewhere = open.filter(|it| it.node != Some(node.id));
            let others = if is_needed { elsewhere.count() } else { 0 };
            return if shutdown.phase == ShutdownPhase::Stopping && own + others > 0 {
                Departure::Waiting { own, others }
            } else {
                Departure::Free("the cluster is shut down")
            };
        }
        if self.policy.host_shutdown == HostShutdown::Stop {
            return Departure::Free("the cluster's policy for host shutdowns is `stop`");
        }
        if !self.is_leaving(node.id) || !node.cordoned {
            return Departure::Unannounced;
        }
        let others = leaving(self).filter(|it| is_needed && it.node != node.id);
        match (own, others.map(|it| self.load_of(it.node)).sum()) {
            (0, 0) if !self.is_handing_over_lun(node.id) => {
                Departure::Free("no VM is left on this host")
            }
            (own, others) => Departure::Waiting { own, others },
        }
    }

    /// Whether the drain of a host that is shutting down must not begin a migration now. Either the destination may be
    /// about to announce its own shutdown, or too little of this host's shutdown timeout is left. Any drain first waits
    /// for its node's LUNs to move.
    pub(crate) fn holds_drain(&self, node: NodeId, now: u64) -> bool {
        let mark = self.shutdown.leaving.get(&node);
        mark.is_some_and(|it| is_settling(it, now) || it.is_too_late_to_migrate(now))
            || self.is_handing_over_lun(node)
    }
}

/// Whether a host announced its shutdown so recently that other hosts may be about to announce theirs.
fn is_settling(mark: &Leaving, now: u64) -> bool {
    !mark.is_drained && !has_passed(mark.since, SETTLE_MS, now)
}

/// The records of announced host shutdowns, for the nodes that are still up and still cordoned. A node that an operator
/// has resumed is left out.
fn leaving(state: &State) -> impl Iterator<Item = &Leaving> {
    let is_up = |node: &Node| node.is_online() && node.cordoned && state.is_leaving(node.id);
    state.shutdown.leaving.values().filter(move |it| state.nodes.get(&it.node).is_some_and(is_up))
}

/// The commands that remove the `Leaving` marks of hosts that have rebooted, or did not shut down after all.
pub(super) fn returns(state: &State, now: u64) -> Vec<ShutdownChange> {
    let is_back = |mark: &&Leaving| {
        let is_overdue = has_passed(mark.since, mark.timeout_ms + OVERDUE_MS, now);
        let is_up = |node: &Node| node.is_online() && (!state.is_leaving(node.id) || is_overdue);
        state.nodes.get(&mark.node).is_none_or(is_up)
    };
    let back = state.shutdown.leaving.values().filter(is_back);
    back.map(|it| ShutdownChange::Back { node: it.node, boot_id: it.boot_id }).collect()
}

/// Cancels the tasks that may outlast the shutdown timeout of their host. When that timeout expires, the host powers
/// off with any VMs that it still runs.
pub(super) fn cancellations(state: &State, now: u64) -> Vec<Change> {
    let vms = leaving(state).flat_map(|mark| state.vms_of(mark.node).map(move |vm| (mark, vm)));
    let late = vms.filter_map(|(mark, vm)| {
        state.tasks.get(&vm.task?).filter(|task| is_too_slow(state, mark, task, vm, now))
    });
    late.map(|task| Change::CancelTask { task: task.id, by: Actor::Cluster.into() }).collect()
}

fn is_too_slow(state: &State, mark: &Leaving, task: &Task, vm: &Vm, now: u64) -> bool {
    match task.kind {
        TaskKind::MoveDisk => yields_to_shutdown(task, vm),
        // Cancel a slow save, so that the guest is shut down instead. Do not cancel it if the guest is paused, or if
        // the save began too late to leave time for a guest shutdown.
        TaskKind::Save if task.by == Actor::Cluster && state.shutdown.cluster.is_none() => {
            mark.is_too_late_to_save(now)
                && !mark.is_too_late_to_save(task.created_at)
                && !vm.paused
                && can_interrupt(task, vm)
        }
        _ => mark.is_too_late_to_migrate(now) && yields_to_shutdown(task, vm),
    }
}

pub(super) fn plan(state: &State, now: u64) -> Vec<ShutdownChange> {
    let mode = match state.policy.host_shutdown {
        HostShutdown::MigrateOrShutDown => ShutdownMode::ShutDown,
        HostShutdown::MigrateOrSave | HostShutdown::Stop => ShutdownMode::Save,
    };
    let parked = &state.shutdown.parked;
    let mut steps: Vec<_> =
        parked.values().filter_map(|it| Some((it.vm, next_stage(state, it, mode)?))).collect();
    for mark in leaving(state).filter(|it| !is_settling(it, now)) {
        let (busy, others): (Vec<&Vm>, Vec<&Vm>) =
            state.vms_of(mark.node).partition(|vm| parked.contains_key(&vm.id));
        let staying = others.into_iter().filter(|vm| must_park(state, mark, vm, now));
        let first = staying.take(PARALLEL.saturating_sub(busy.len()));
        steps.extend(first.map(|vm| (vm.id, ParkStage::Waiting.escalated(vm, mode))));
    }
    steps.into_iter().map(|(vm, stage)| ShutdownChange::Step { task: None, vm, stage }).collect()
}

/// Whether a VM must be parked because it cannot migrate off a host that is shutting down, or cannot do so in time.
fn must_park(state: &State, mark: &Leaving, vm: &Vm, now: u64) -> bool {
    let runs_here = |id| {
        let runner = state.vms.get(&id).and_then(|vm| vm.place.runner());
        runner.is_some_and(|runner| runner.node == mark.node)
    };
    state.is_free(vm)
        && vm.desired == Desired::Running
        && !state.index.dependents(vm.id).any(runs_here)
        && (mark.is_too_late_to_migrate(now)
            || keeps_failing(state, mark, vm)
            || why_it_stays(state, vm, now).is_some())
}

fn keeps_failing(state: &State, mark: &Leaving, vm: &Vm) -> bool {
    // Each failed migration sets `retry_at`. Unless `retry_at` is later than the start of the host's shutdown, no
    // migration has failed since then, and the tasks need not be scanned.
    vm.retry_at > mark.since && {
        let own = state.tasks.values().filter(|it| it.vm == vm.id && it.ended_at >= mark.since);
        let failed =
            own.filter(|it| it.kind == TaskKind::Migrate && matches!(it.outcome, Some(Err(_))));
        failed.count() >= MIGRATIONS_MAX
    }
}

/// The next stage of a VM that is being taken down or restarted for a host shutdown. `Done` removes the VM's record.
fn next_stage(state: &State, parked: &Parked, mode: ShutdownMode) -> Option<ParkStage> {
    let Some(vm) = state.vms.get(&parked.vm) else { return Some(ParkStage::Done) };
    if !state.is_free(vm) {
        return None;
    }
    let has_to_go = |node| leaving(state).any(|it| it.node == node);
    Some(match &vm.place {
        _ if parked.stage == ParkStage::Starting || parked.stage.is_final() => ParkStage::Done,
        _ if !parked.returns => ParkStage::Done,
        Place::Stopped | Place::Sealed { .. } => ParkStage::Starting,
        Place::Runner(runner) if has_to_go(runner.node) => parked.stage.escalated(vm, mode),
        // The VM's host is lost or is no longer shutting down, so the VM needs no special handling.
        Place::Runner(_) | Place::Revoked(_) => ParkStage::Done,
    })
}
