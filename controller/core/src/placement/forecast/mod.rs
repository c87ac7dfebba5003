//! What-if forecasts: runs the real planner, sagas and timing on a copy of the state.
//!
//! The copy runs in virtual time. Every node that is up reports the VMs that it should run, agent commands succeed
//! and take as long as [`Pace`] says, and nothing happens except the scenario. A forecast therefore shows what the
//! cluster will decide, with best-case times. It cannot foresee a second fault, or shared storage that keeps a dead
//! node's locks for longer.

mod copy;
mod migration;
mod pace;
mod run;

use std::collections::BTreeSet;

use bellwether_types::vm::Spec;
use bellwether_types::{Arbiter, NodeId, NodePhase, VmId, VmRules};

use super::affinity::Groups;
use super::planner::{self, Free};
use crate::config::Timing;
use crate::reconcile;
use crate::state::{Desired, Place, State, Vm};
use crate::tasks::task::TaskKind;

pub use self::copy::rate_bytes_per_s;
pub use self::migration::{MigrationCost, Plan, migration};
pub use self::pace::Pace;
pub use bellwether_converge::DirtyRate;

/// The ID of the VM that [`Scenario::AddVm`] creates.
pub(crate) const NEW_VM: VmId = VmId::MIN;

/// The hypothetical event to forecast.
#[derive(Clone, PartialEq, Debug)]
pub enum Scenario {
    /// These nodes lose power at once.
    NodesDown(BTreeSet<NodeId>),
    /// These nodes are to be emptied.
    Drain(BTreeSet<NodeId>),
    /// A VM is created and started.
    AddVm(Box<(Spec, VmRules, Groups)>),
}

/// The cluster's predicted reaction to a scenario. Times are milliseconds from now.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Forecast {
    /// VMs that migrate, fail over or start, in chronological order.
    pub moves: Vec<Move>,
    /// VMs that should be running but are not running, and VMs that cannot leave a node that is being drained.
    pub stuck: Vec<Stuck>,
    /// Running VMs that lose their standby, and get no new one.
    pub without_standby: Vec<Stuck>,
    pub nodes: Vec<NodeAfter>,
    /// The events that the simulated cluster raised, in order.
    pub events: Vec<(u64, String)>,
    /// The time at which the cluster has settled.
    pub ends_ms: u64,
    /// False if the forecast reached its limit of simulated time or iterations before the cluster had settled.
    pub finished: bool,
    /// Why the cluster would reject the scenario's request.
    pub refused: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    pub vm: String,
    pub kind: TaskKind,
    pub from: Option<NodeId>,
    pub to: NodeId,
    /// When the guest starts to run on its new node. The guest's boot time after a failover is not included.
    pub at_ms: u64,
    /// The guest's downtime.
    pub downtime_ms: u64,
    pub why: String,
    pub is_on_standby: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Stuck {
    pub vm: String,
    pub reason: String,
    /// The VM was not running before the scenario either.
    pub before: bool,
    /// The VM cannot leave the drained node, and keeps running there.
    pub keeps_running: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodeAfter {
    pub node: NodeId,
    pub name: String,
    pub phase: &'static str,
    pub before: Free,
    pub after: Free,
}

/// Predicts how the cluster would react to a scenario: a loss of nodes, a drain or a new VM. `now` is the leader's
/// clock.
pub fn forecast(
    state: &State,
    timing: &Timing,
    pace: &Pace,
    scenario: Scenario,
    now: u64,
) -> Forecast {
    let drained = match &scenario {
        Scenario::Drain(nodes) => nodes.clone(),
        Scenario::NodesDown(_) | Scenario::AddVm(_) => BTreeSet::new(),
    };
    let mut run = run::Run::new(state, timing, pace, now);
    if let Err(refused) = run.begin(scenario) {
        return Forecast { refused: Some(refused.text), finished: true, ..Forecast::default() };
    }
    let finished = run.play_out();
    let after = &run.state;
    let new = after.events.iter().filter(|event| event.seq >= state.next_event);
    let staying = drained.iter().flat_map(|node| staying(after, *node, run.last_change));
    Forecast {
        stuck: staying.chain(stuck(state, after)).collect(),
        without_standby: without_standby(state, after),
        nodes: after.nodes.keys().filter_map(|id| node_after(state, after, *id)).collect(),
        events: new.map(|event| (event.at.saturating_sub(now), event.text.clone())).collect(),
        ends_ms: run.last_change - now,
        moves: run.moves,
        finished,
        refused: None,
    }
}

/// The forecast for losing these nodes together with the controllers' quorum, after which nothing fails over.
pub fn without_quorum(state: &State, lost: &BTreeSet<NodeId>) -> Forecast {
    let stops = |vm: &Vm| {
        let reason = match lost.contains(&vm.runs_on()?) {
            true => "its node is down, and no failover begins without quorum",
            false if vm.arbiter == Arbiter::Lease => "its lease is not renewed without quorum",
            false => return None,
        };
        Some(Stuck {
            vm: vm.spec.name.clone(),
            reason: reason.into(),
            before: false,
            keeps_running: false,
        })
    };
    let mut stuck: Vec<Stuck> = state.vms.values().filter_map(stops).collect();
    stuck.sort_by(|a, b| a.vm.cmp(&b.vm));
    let nodes = state.nodes.keys().filter_map(|id| node_after(state, state, *id));
    let nodes = nodes.map(|node| {
        if lost.contains(&node.node) {
            NodeAfter { phase: NodePhase::Unknown.as_str(), ..node }
        } else {
            node
        }
    });
    Forecast { stuck, nodes: nodes.collect(), finished: true, ..Forecast::default() }
}

fn node_after(before: &State, after: &State, id: NodeId) -> Option<NodeAfter> {
    let node = after.nodes.get(&id)?;
    Some(NodeAfter {
        node: id,
        name: node.name.clone(),
        phase: node.phase(after.load_of(id)).as_str(),
        before: planner::free(before, before.nodes.get(&id)?),
        after: planner::free(after, node),
    })
}

/// The VMs that still run on a drained node when the forecast ends, each with the reason. Clients of earlier releases
/// recognise these VMs by the reason's prefix, "keeps running on".
fn staying(after: &State, node: NodeId, now: u64) -> Vec<Stuck> {
    let running = after.vms_of(node).filter(|vm| after.is_up(vm.id));
    let mut staying: Vec<Stuck> = running
        .map(|vm| {
            let why = reconcile::why_it_stays(after, vm, now);
            let why = why.as_deref().unwrap_or("its migration does not finish");
            let reason = format!("keeps running on {}: {why}", after.node_name(node));
            Stuck { vm: vm.spec.name.clone(), reason, before: false, keeps_running: true }
        })
        .collect();
    staying.sort_by(|a, b| a.vm.cmp(&b.vm));
    staying
}

fn without_standby(before: &State, after: &State) -> Vec<Stuck> {
    let lost = |id| {
        before.vms.get(&id)?.standby.as_ref()?;
        let vm = after.vms.get(&id).filter(|vm| vm.standby.is_none())?;
        let reason = vm.unprotected.as_ref()?.why.clone();
        Some(Stuck { vm: vm.spec.name.clone(), reason, before: false, keeps_running: true })
    };
    let mut vms = Vec::from_iter(before.index.fault_tolerant().filter_map(lost));
    vms.sort_by(|a, b| a.vm.cmp(&b.vm));
    vms
}

fn stuck(before: &State, after: &State) -> Vec<Stuck> {
    // While failover is suspended, a lost node stays the runner of its VMs.
    let is_held =
        |state: &State, vm: &Vm| vm.place.runner().is_some_and(|it| state.awaits_runner(vm.id, it));
    let runs = |state: &State, id: VmId| {
        let vm = state.vms.get(&id);
        vm.is_some_and(|vm| matches!(vm.place, Place::Runner(_)) && !is_held(state, vm))
    };
    let reason = |vm: &Vm| {
        if is_held(after, vm) {
            return crate::legacy::SUSPENDED.to_owned();
        }
        if let Some(reason) = vm.pending.as_ref().or(vm.halted.as_ref()) {
            return reason.clone();
        }
        let task = vm.task.and_then(|id| after.tasks.get(&id));
        let step = task.map_or("the beginning", |task| task.step.name());
        format!("its task is stuck at `{step}`")
    };
    let wanted = after.vms.values().filter(|vm| {
        vm.desired == Desired::Running && !runs(after, vm.id)
            || vm.task.is_some() && !after.is_up(vm.id)
    });
    let mut stuck: Vec<Stuck> = wanted
        .map(|vm| Stuck {
            vm: vm.spec.name.clone(),
            reason: reason(vm),
            before: before.vms.contains_key(&vm.id) && !runs(before, vm.id),
            keeps_running: false,
        })
        .collect();
    stuck.sort_by(|a, b| (a.before, &a.vm).cmp(&(b.before, &b.vm)));
    stuck
}
