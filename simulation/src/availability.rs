//! Load balancing, the administrator's requests to suspend failover, and the oracle's check that no failover begins
//! during a suspension.

use bellwether_core::command::Change;
use bellwether_core::fencing::ha::HaChange;
use bellwether_core::placement::balance::{self, Loads, Mode, Plan, Usage};
use bellwether_core::{Liveness, Outcome, Place, Runner, State, Step, StepEvent, Timing, Vm};
use bellwether_types::VmId;

use crate::admin::{self, AdminReply, HOST};
use crate::kernel::MS;
use crate::rng::Rng;
use crate::wire::ApiCall;
use crate::world::Shared;

const BY: &str = "admin";
/// How often the leader measures the guests.
const MEASURE_MS: u64 = 5_000;

/// One leader's automatic load balancing, for guests that use all their vCPUs and memory.
pub struct Balancer {
    loads: Loads,
    measured_at: u64,
    planned_at: u64,
}

impl Balancer {
    pub fn new(now: u64) -> Self {
        Self { loads: Loads::default(), measured_at: now, planned_at: now }
    }

    /// Measures and plans if that is due. Returns the migrations to begin.
    pub fn step(&mut self, state: &State, timing: &Timing, now: u64) -> Vec<Change> {
        if now.abs_diff(self.measured_at) >= MEASURE_MS {
            self.measured_at = now;
            measure(state, &mut self.loads, now, |_| 100);
        }
        if now.abs_diff(self.planned_at) < balance::INTERVAL_MS {
            return Vec::new();
        }
        self.planned_at = now;
        self.loads.prune(now);
        balance::automatic(state, &self.loads, timing, now)
    }
}

/// The change for `bell cluster ha off`, or for `bell cluster ha on` if `for_ms` is `None`.
pub fn change(vm: Option<VmId>, for_ms: Option<u64>) -> Change {
    Change::Ha(match for_ms {
        Some(duration_ms) => HaChange::Suspend { vm, duration_ms, by: BY.into() },
        None => HaChange::Resume { vm, by: BY.into() },
    })
}

/// Generates a random request. Suspensions are rare and short, so that most faults still lead to a failover.
pub fn request(state: &State, rng: &mut Rng) -> Option<(&'static str, Change)> {
    let vm = rng.pick(&Vec::from_iter(state.vms.keys().copied())).copied();
    match rng.below(60) {
        0 => Some(("suspend", change(None, Some(rng.within(1_000, 12_000))))),
        1 => Some(("suspend-vm", change(Some(vm?), Some(rng.within(1_000, 20_000))))),
        2 | 3 => Some(("resume", change(vm.filter(|_| rng.permille(500)), None))),
        4..=7 => {
            let plan = plan(state, |_| rng.below(101));
            Some(("balance", plan.moves.first()?.begin(Some(BY))))
        }
        _ => None,
    }
}

/// Runs `bell cluster balance`, assuming that guests use all their vCPUs and memory. VMs migrate one at a time.
pub async fn balance(world: &Shared) -> AdminReply {
    let mut reply = AdminReply::Done(Outcome::Unchanged);
    for _ in 0..balance::MOVES_MAX {
        let plan = world.committed(|state| plan(state, |_| 100));
        if let Some(why) = plan.obstacle {
            return AdminReply::Refused(why);
        }
        let Some(next) = plan.moves.first() else { break };
        reply = admin::ask(world, ApiCall::Change(next.begin(Some(BY)))).await;
        let AdminReply::Done(Outcome::Task(id)) = reply else { break };
        let outcome = || world.committed(|state| state.tasks.get(&id)?.outcome.clone());
        let is_followed = || world.committed(|state| state.placement.followers.is_empty());
        while outcome().is_none() || !is_followed() {
            world.sleep(HOST, 100 * MS).await;
        }
        if let Some(Err(why)) = outcome() {
            return AdminReply::Refused(why);
        }
    }
    reply
}

/// Plans a balancing run from one measurement.
fn plan(state: &State, busy_percent: impl FnMut(&Vm) -> u64) -> Plan {
    let (mut loads, now) = (Loads::default(), state.events.back().map_or(0, |event| event.at));
    measure(state, &mut loads, now, busy_percent);
    balance::plan(state, &loads, Mode::Requested, now)
}

/// Records that each guest uses `busy_percent` of its vCPUs and all its memory. A host has as many CPUs as it offers
/// vCPUs, but at most eight.
fn measure(state: &State, loads: &mut Loads, now: u64, mut busy_percent: impl FnMut(&Vm) -> u64) {
    for node in state.nodes.values() {
        let used = state.vms_of(node.id).map(|vm| {
            let cpu_us = u64::from(vm.spec.vcpus) * busy_percent(vm) * 10_000;
            (vm.id, Usage { cpu_us, memory_kib: vm.spec.memory_mib << 10 })
        });
        loads.record_report(node.id, node.vcpus.min(8), used, now, 3 * MEASURE_MS);
    }
}

/// A step of a failover that a suspension should have prevented.
#[derive(Debug, thiserror::Error)]
pub enum Violation {
    #[error("VM {vm} was revoked although its failover is suspended")]
    Revoked { vm: String },
    #[error("VM {vm} is being taken over although its failover is suspended")]
    TakenOver { vm: String },
}

/// Checks one committed command: while a VM's failover is suspended, no unreachable runner is revoked and no takeover
/// begins.
pub fn check(before: &State, change: Option<&Change>, after: &State) -> Result<(), Violation> {
    let liveness = |runner: &Runner| {
        let node = before.nodes.get(&runner.node)?;
        (node.boot_id == Some(runner.boot_id)).then_some(&node.liveness)
    };
    let is_silent = |runner: &Runner| matches!(liveness(runner), Some(Liveness::Unknown { .. }));
    let prepares = |state: &State, vm: &Vm| {
        let task = vm.task.and_then(|id| state.tasks.get(&id));
        task.is_some_and(|task| matches!(task.step, Step::Prepare(_)))
    };
    // A migration over the network seals a guest without a state file. If the command that is being checked makes such
    // a migration fail, the guest no longer runs. Its runner may then be revoked although failover is suspended, but
    // the takeover must still wait for the suspension to end.
    let was_sealed = |old: &Vm| {
        let Some(Change::Advance { task, event, .. }) = change else { return false };
        let has_failed = after.tasks.get(task).is_some_and(|it| matches!(it.outcome, Some(Err(_))));
        old.task == Some(*task)
            && has_failed
            && before.tasks.get(task).is_some_and(|it| is_sealed_for_network(&it.step, event))
    };
    for old in before.vms.values().filter(|vm| before.ha.covering(vm.id).is_some()) {
        let Some(new) = after.vms.get(&old.id) else { continue };
        match (&old.place, &new.place) {
            (Place::Runner(runner), Place::Revoked(_)) if is_silent(runner) && !was_sealed(old) => {
                return Err(Violation::Revoked { vm: old.spec.name.clone() });
            }
            (Place::Revoked(runner), Place::Revoked(_))
                if is_silent(runner) && !prepares(before, old) && prepares(after, new) =>
            {
                return Err(Violation::TakenOver { vm: old.spec.name.clone() });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Whether `event` seals a guest for a migration over the network, or ends a step that resumes such a guest. The loss of
/// a runner does not count, because a suspension must keep that from revoking it.
fn is_sealed_for_network(step: &Step, event: &StepEvent) -> bool {
    match (step, event) {
        (_, StepEvent::RunnerLost { .. }) => false,
        (_, StepEvent::Sealed { file, .. } | StepEvent::SealedFor { file, .. })
        | (
            Step::Resume { file, .. }
            | Step::Activate { file: Some(file), .. }
            | Step::ClaimBack { file, .. },
            _,
        ) => file.is_direct(),
        _ => false,
    }
}
