//! Simulates long work, such as clones and backups, under faults. This is an extra run for every 32nd seed.
//!
//! An administrator requests work of every kind during the seed's faults, cancels some of it, disconnects from some of
//! it, and kills leaders. The product's code begins, resumes and ends the tasks. Only the jobs that carry out the tasks
//! are modelled.

mod kinds;
mod lead;
mod oracle;

use std::rc::Rc;

use bellwether_core::command::Change;
use bellwether_core::tasks::work::Operation;
use bellwether_core::{State, version};
pub(crate) use kinds::kinds;
pub(crate) use lead::{Lead, Task, start, step};
pub(crate) use oracle::{applied, why_not_converged};

use crate::admin::{self, HOST};
use crate::faults;
use crate::kernel::MS;
use crate::rng::Rng;
use crate::run::{Run, RunResult, run_in, spawn_admin};
use crate::scenario::{Fault, Scenario, VmSetup};
use crate::wire::ApiCall;
use crate::world::{Shared, World};

pub const GROUP: &str = "work";
pub const CASES: &[&str] = &[
    "done",
    "failed",
    "refused",
    "resumed",
    "interrupted",
    "cancelled",
    "cancellation refused",
    "volume cleaned up",
    "done at version 2",
];

/// The stopped VMs that the simulated long work operates on.
const VMS: [&str; 2] = ["left", "right"];

/// The state of a world's long-running work.
pub(crate) struct Works {
    /// The newest leader, which may be dead or deposed.
    pub lead: Option<Rc<Lead>>,
    /// The share of copies that fail.
    failure_permille: u32,
    oracle: oracle::Oracle,
    rng: Rng,
}

impl World {
    /// Makes the leaders run long-running work. Call it before the first process starts.
    pub(crate) fn enable_work(&self, failure_permille: u32) {
        let (oracle, rng) = (oracle::Oracle::default(), self.rng(GROUP));
        self.works.replace(Some(Works { lead: None, failure_permille, oracle, rng }));
    }

    /// Applies `change` to the state of the long-running work. Returns `None` in a run without such work.
    fn with_works<T>(&self, change: impl FnOnce(&mut Works) -> T) -> Option<T> {
        self.works.borrow_mut().as_mut().map(change)
    }

    pub(crate) fn work_lead(&self) -> Option<Rc<Lead>> {
        self.with_works(|works| works.lead.clone()).flatten()
    }
}

pub fn takes_part(seed: u64) -> bool {
    seed % 32 == 22
}

/// Runs the random scenario of `seed`, with an administrator who requests long work during its faults. If an invariant
/// is violated, the message begins with [`GROUP`].
pub fn run(seed: u64) -> Run {
    let mut scenario = Scenario::random(seed);
    let is_old = !scenario.cluster.is_latest && scenario.cluster.ownership_nodes == 0;
    let version = if is_old && seed % 64 == 22 { version::CATALOG } else { version::LATEST };
    let world = world(&mut scenario, version, 80);
    let plan = |world: &Shared| spawn_admin(world, administer(Rc::clone(world), version));
    let mut result = run_in(world, &scenario, plan);
    if let RunResult::Broken { what, .. } = &mut result.verdict {
        *what = format!("{GROUP}: {what}");
    }
    result
}

/// Adds [`VMS`] to the scenario, and creates a world for it in which the hosts support cluster version `version`.
pub(crate) fn world(scenario: &mut Scenario, version: u32, failure_permille: u32) -> Shared {
    scenario.cluster.vms.extend(VMS.map(|name| VmSetup { start: false, ..VmSetup::new(name) }));
    let world = World::new(scenario.seed, &scenario.cluster);
    let hosts = 1..=world.cluster.nodes.max(world.cluster.controllers);
    world.installed.borrow_mut().extend(hosts.map(|host| (host, version)));
    world.enable_work(failure_permille);
    world
}

/// Asks the leader for work on one of [`VMS`]. If the work creates a VM, its name is `made-N`, where N is the current
/// number of VMs. Concurrent requests therefore sometimes ask for the same name, which is intended.
pub(crate) fn request(
    world: &World,
    operation: Operation,
    vm: usize,
    keeps_running: bool,
) -> Option<std::sync::Arc<Task>> {
    let count = world.committed(|state| state.vms.len());
    let message = format!("{} made-{count}", world.find_vm(VMS[vm])?);
    Some(world.work_lead()?.request(operation, message, keeps_running))
}

/// Asks the leader to cancel one running task. `choose` returns that task's index, given the number of tasks.
pub(crate) async fn cancel(world: &Shared, choose: impl FnOnce(usize) -> usize) {
    let running = |state: &State| {
        let all = state.active_cluster_tasks().filter(|task| task.work.is_some());
        Vec::from_iter(all.map(|task| task.id))
    };
    let tasks = world.committed(running);
    if !tasks.is_empty() {
        let (task, by) = (tasks[choose(tasks.len())], "admin".into());
        admin::ask(world, ApiCall::Change(Change::CancelTask { task, by })).await;
    }
}

async fn administer(world: Shared, version: u32) {
    let (mut rng, mut last) = (world.rng("work requests"), None);
    let operations = Vec::from_iter(kinds().into_iter().map(|(operation, _)| operation));
    loop {
        world.sleep(HOST, rng.within(1, 700) * MS).await;
        if world.healed.get() {
            return;
        }
        match rng.below(40) {
            _ if world.committed(|state| state.version < version) => {}
            0 => faults::inject(&world, &Fault::KillLeader { for_ms: rng.within(200, 3_000) }),
            1..=6 => cancel(&world, |count| rng.index(count)).await,
            7..=9 => {
                // Simulate the loss of the last request's client. `disconnect` spawns a task for that, because the
                // product's code has to run in the leader's process.
                if let Some((task, lead)) = last.take().zip(world.work_lead()) {
                    lead.disconnect(task);
                }
            }
            _ => {
                let operation = operations[rng.index(operations.len())];
                let vm = rng.index(VMS.len());
                let keeps_running = rng.below(4) > 0;
                last = request(&world, operation, vm, keeps_running);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coverage::Coverage;

    #[test]
    fn long_tasks_finish_and_leave_no_partial_results() {
        let mut coverage = Coverage::default();
        for seed in (1..).filter(|seed| takes_part(*seed)).take(2) {
            let result = run(seed);
            assert_eq!(result.verdict, RunResult::Held, "replay: cargo xtask sim --seed {seed}");
            coverage.merge(&result.coverage);
        }
        for case in ["done", "refused", "resumed", "cancelled"] {
            assert!(coverage.count(GROUP, case) > 0, "never: {case}");
        }
    }
}
