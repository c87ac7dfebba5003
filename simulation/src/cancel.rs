//! Random cancellations, stops of migrating VMs, and migrations of paused VMs.

use bellwether_core::command::Change;
use bellwether_core::{State, Step, TaskKind};

use crate::random::FaultPeriod;
use crate::rng::Rng;
use crate::scenario::{Cluster, Event, Fault, Request, Timed};
use crate::world::World;

pub const GROUP: &str = "cancel";
pub const CASES: &[&str] =
    &["migration", "save", "too late", "stop after the seal", "paused start"];

/// A migration or save takes about this long, so a request within this time can hit any step.
const TASK_MS: u64 = 3_500;

/// Adds requests that interrupt a task, often with a crash at about the same time. The requests need the latest cluster
/// version.
pub fn plan(seed: u64, cluster: &Cluster, events: &mut Vec<Timed>, period: FaultPeriod) {
    if cluster.ownership_nodes == 0 {
        return;
    }
    let mut rng = Rng::of(seed, "cancel");
    for _ in 0..rng.within(1, 4) {
        let Some(name) = rng.pick(&cluster.vms).map(|vm| vm.name.as_str()) else { return };
        let vm = || name.to_owned();
        let (begin_ms, migrate) = (
            rng.within(period.start_ms, period.end_ms - 10_000),
            Request::Migrate { vm: vm(), node: None },
        );
        let (meanwhile_ms, after_ms) = (begin_ms + rng.below(TASK_MS), begin_ms + 9_000);
        let cancel = (meanwhile_ms, Request::Cancel { vm: vm() });
        let requests = match rng.below(4) {
            0 => vec![(begin_ms, migrate), cancel],
            1 => vec![
                (begin_ms, Request::Save { vm: vm() }),
                cancel,
                (after_ms, Request::Restore { vm: vm() }),
            ],
            2 => vec![
                (begin_ms, migrate),
                (meanwhile_ms, Request::Stop { vm: vm() }),
                (after_ms, Request::Start { vm: vm(), node: None }),
            ],
            _ => vec![
                (begin_ms - 500, Request::Pause { vm: vm() }),
                (begin_ms, migrate),
                (after_ms, Request::Resume { vm: vm() }),
            ],
        };
        events.extend(
            requests.into_iter().map(|(at_ms, it)| Timed { at_ms, event: Event::Request(it) }),
        );
        let (node, for_ms) = (rng.within(1, cluster.nodes), rng.within(500, 5_000));
        let fault = match rng.below(4) {
            0 => Fault::KillLeader { for_ms },
            1 => Fault::KillAgent { node, for_ms },
            _ => continue,
        };
        events.push(Timed { at_ms: meanwhile_ms + rng.below(100), event: Event::Fault(fault) });
    }
}

/// Counts the outcome of a committed command for the coverage table.
pub fn count(world: &World, after: &State, change: &Change) {
    let (Change::CancelTask { task, .. } | Change::Advance { task, .. }) = change else { return };
    let Some(task) = after.tasks.get(task).filter(|task| task.outcome.is_none()) else { return };
    let case = match (change, &task.step) {
        (Change::CancelTask { .. }, Step::Abandon { .. }) => "migration",
        (Change::CancelTask { .. }, Step::Cancel(_)) => "save",
        (Change::CancelTask { .. }, Step::Seal(_)) => "too late",
        (_, Step::Release(_)) if task.kind == TaskKind::Migrate => "stop after the seal",
        _ => return,
    };
    world.hit(GROUP, case);
}
