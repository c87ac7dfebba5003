//! Shutdowns of the cluster and of hosts: a host's shutdown sequence, random requests, and the checks.

use std::rc::Rc;

use bellwether_core::command::Change;
use bellwether_core::maintenance::shutdown::{
    Departure, NODE_TIMEOUT_MS, ParkStage, ShutdownChange, ShutdownMode,
};
use bellwether_core::placement::policy::{HostShutdown, PolicyPatch};
use bellwether_core::{Command, Outcome, State, Step, TaskKind};
use bellwether_types::{BootId, NodeId};

use crate::admin::{self, AdminReply, HOST};
use crate::faults;
use crate::kernel::{HostId, MS};
use crate::raft::Applied;
use crate::random::FaultPeriod;
use crate::rng::Rng;
use crate::run::{happen, spawn_admin};
use crate::scenario::{Cluster, Event, Fault, Request, Timed};
use crate::wire::ApiCall;
use crate::world::{Shared, World};

pub const GROUP: &str = "shutdown";
pub const CASES: &[&str] = &[
    "stop",
    "start",
    "save",
    "shut down",
    "bring back",
    "give up",
    "finish",
    "leave",
    "park",
    "back",
];

const GUEST_TIMEOUT_MS: u64 = 8_000;
/// How long a host that is shutting down waits for its VMs to migrate or stop, before it powers off.
const LEAVE_TIMEOUT_MS: u64 = 60_000;
const POLL_INTERVAL_MS: u64 = 500;
/// The first steps of a cluster's shutdown or start happen within this time of the request. Crashes are injected during
/// that time.
const STEPS_MS: u64 = 5_000;

pub fn stop(mode: ShutdownMode, auto_start: bool) -> Change {
    let (guest_timeout_ms, by) = (GUEST_TIMEOUT_MS, "admin".into());
    Change::Shutdown(ShutdownChange::Stop { mode, guest_timeout_ms, by, auto_start })
}

pub fn start() -> Change {
    Change::Shutdown(ShutdownChange::Start { node_timeout_ms: NODE_TIMEOUT_MS, by: "admin".into() })
}

/// Shuts a host down as `bellwether-leave.service` does. The host boots again `for_ms` after it has powered off.
pub fn shut_host_down(world: &Shared, node: u64, for_ms: u64) {
    let there = Rc::clone(world);
    spawn_admin(world, async move {
        let boot = || there.kernel.host(HostId(node)).filter(|it| it.up).map(|it| it.boot_id);
        let Some(boot_id) = boot() else { return };
        await_departure(&there, NodeId(node), boot_id).await;
        if boot() == Some(boot_id) && !there.healed.get() {
            faults::inject(&there, &Fault::Power { node, for_ms });
        }
    });
}

async fn await_departure(world: &Shared, node: NodeId, boot_id: BootId) {
    let until = world.kernel.now() + LEAVE_TIMEOUT_MS * MS;
    while world.kernel.now() < until {
        let departure = world.committed(|state| {
            let found =
                state.nodes.get(&node).filter(|it| it.is_online() && it.boot_id == Some(boot_id));
            found.map(|it| state.departure(it))
        });
        match departure {
            None | Some(Departure::Free(_)) => return,
            Some(Departure::Waiting { .. }) => {}
            Some(Departure::Unannounced) => {
                let leave = ShutdownChange::Leave { node, boot_id, timeout_ms: LEAVE_TIMEOUT_MS };
                let reply = admin::ask(world, ApiCall::Change(Change::Shutdown(leave))).await;
                if !matches!(reply, AdminReply::Done(_)) {
                    return;
                }
            }
        }
        world.sleep(HOST, POLL_INTERVAL_MS * MS).await;
    }
}

/// Adds a shutdown, and a crash during that shutdown, to half of the scenarios that fence by ownership or eviction.
/// Those scenarios begin with the latest release.
pub fn plan(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    let mut rng = Rng::of(seed, GROUP);
    if cluster.ownership_nodes == 0 || rng.below(2) == 0 {
        return;
    }
    let begin_ms = rng.within(period.start_ms, period.end_ms - 4 * STEPS_MS);
    let next_ms = rng.within(begin_ms, period.end_ms - STEPS_MS);
    let saves = rng.below(2) == 0;
    let mut add = |at_ms, event| events.push(Timed { at_ms, event });
    if rng.below(2) == 0 {
        let mode = if saves { ShutdownMode::Save } else { ShutdownMode::ShutDown };
        let auto_start = begin_ms.is_multiple_of(2);
        add(begin_ms, Event::Request(Request::ShutDownCluster { mode, auto_start }));
        add(next_ms, Event::Request(Request::StartCluster));
    } else {
        let policy =
            if saves { HostShutdown::MigrateOrSave } else { HostShutdown::MigrateOrShutDown };
        let patch = PolicyPatch { host_shutdown: Some(policy), ..PolicyPatch::default() };
        add(period.start_ms - 1_000, Event::Request(Request::SetPolicy { patch }));
        let first = rng.within(1, cluster.nodes);
        let hosts = if rng.below(3) == 0 { 1..=cluster.nodes } else { first..=first };
        for node in hosts {
            let fault = Fault::ShutDown { node, for_ms: rng.within(2_000, 15_000) };
            add(begin_ms + rng.below(2_000), Event::Fault(fault));
        }
    }
    for at_ms in [begin_ms, next_ms] {
        let (node, for_ms) = (rng.within(1, cluster.nodes), rng.within(500, 20_000));
        let fault = match rng.below(4) {
            0 | 1 => Fault::KillLeader { for_ms },
            2 => Fault::KillAgent { node, for_ms },
            _ => Fault::Power { node, for_ms },
        };
        add(at_ms + rng.below(STEPS_MS), Event::Fault(fault));
    }
}

/// When the faults have ended, starts the cluster if it is still shut down because the start request was lost.
pub fn start_if_down(world: &Shared) {
    if world.committed(State::is_shut_down) {
        happen(world, Event::Request(Request::StartCluster));
    }
}

pub fn why_not_converged(state: &State) -> Option<String> {
    let shutdown = &state.shutdown;
    let is_over = shutdown.cluster.is_none() && shutdown.leaving.is_empty();
    (!is_over).then(|| format!("a shutdown is not over: {shutdown:?}"))
}

/// Counts a committed command for coverage. Checks that no VM starts while the cluster is shut down, and that a planned
/// shutdown is not counted as a loss of a node.
pub fn check(world: &World, applied: &Applied<'_>) {
    let Some(Command { at, change }) = applied.entry.command.as_deref() else { return };
    let state = applied.after;
    if !matches!(applied.outcome, Outcome::Done | Outcome::Task(_)) {
        return;
    }
    let broken = match change {
        Change::Shutdown(change) => return world.hit(GROUP, case(change)),
        Change::Advance { task, .. } if state.is_shut_down() => {
            let starts = |it: &&bellwether_core::Task| {
                it.kind != TaskKind::Migrate
                    && it.outcome.is_none()
                    && matches!(it.step, Step::Activate { .. })
            };
            let task = state.tasks.get(task).filter(starts);
            task.map(|it| format!("{} starts while the cluster is shut down", it.vm_name))
        }
        Change::NodeUnknown { node, .. } if state.is_shut_down() || state.is_leaving(*node) => {
            let node = state.nodes.get(node).filter(|it| it.losses.last() == Some(at));
            node.map(|it| format!("the planned absence of {} counts as a loss", it.name))
        }
        _ => None,
    };
    if let Some(what) = broken {
        world.oracle.borrow_mut().fail(what);
    }
}

pub fn case(change: &ShutdownChange) -> &'static str {
    match change {
        ShutdownChange::Stop { .. } => "stop",
        ShutdownChange::Start { .. } | ShutdownChange::AutoStart { .. } => "start",
        ShutdownChange::Step { task: None, .. } => "park",
        ShutdownChange::Step { stage, .. } => match stage {
            ParkStage::Saving => "save",
            ParkStage::ShuttingDown | ParkStage::PoweringOff => "shut down",
            ParkStage::Starting => "bring back",
            ParkStage::Failed(_) => "give up",
            ParkStage::Waiting | ParkStage::Done => "done",
        },
        ShutdownChange::Finish { .. } => "finish",
        ShutdownChange::Leave { .. } => "leave",
        ShutdownChange::Back { .. } => "back",
    }
}
