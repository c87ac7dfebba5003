//! A crash at each step: runs a scenario once to find the commits of its operation, and again for each crash at each.
//!
//! Random faults seldom meet a step that lasts for milliseconds. Here the run is the same up to the crash, so the
//! n-th commit is always the same step.

use std::fmt;
use std::rc::Rc;

use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_core::fencing::ha::HaChange;
use bellwether_core::maintenance::rolling::MaintainChange;

use crate::faults;
use crate::kernel::{MS, Nanos};
use crate::run::{Line, Verdict, run_in};
use crate::scenario::{Fault, Scenario};
use crate::script::Script;
use crate::search::caught;
use crate::world::{Shared, World};

/// What a scenario does before this time only prepares its operation.
const PREPARATION_MS: u64 = 5_000;
/// By then the reply to a request has arrived, and an agent has begun its next order.
const SOON: Nanos = 3 * MS;
const SETTLE_MS_MAX: u64 = 240_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Crash {
    /// The step's work is done, and the next leader does not know it.
    LeaderBeforeCommit,
    LeaderAfterCommit,
    Agents,
    Power(u64),
}

/// The scenarios move their VMs between n1 and n3.
const CRASHES: [Crash; 5] = [
    Crash::LeaderBeforeCommit,
    Crash::LeaderAfterCommit,
    Crash::Agents,
    Crash::Power(1),
    Crash::Power(3),
];

impl fmt::Display for Crash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LeaderBeforeCommit => f.write_str("the leader is killed before the commit"),
            Self::LeaderAfterCommit => f.write_str("the leader is killed after the commit"),
            Self::Agents => f.write_str("all agents are killed"),
            Self::Power(node) => write!(f, "n{node} loses power"),
        }
    }
}

/// One commit of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    pub name: String,
    /// A client has asked for it.
    is_request: bool,
}

/// What the runs of one scenario gave.
#[derive(Clone, Debug, Default)]
pub struct Sweep {
    pub steps: Vec<Step>,
    pub runs: usize,
    pub failures: Vec<Failure>,
}

#[derive(Clone, Debug)]
pub struct Failure {
    /// The step, the crash, and what went wrong.
    pub what: String,
    pub log: Vec<Line>,
}

/// The steps that a run has met, and the number of the one that gets a crash.
#[derive(Default)]
pub(crate) struct Trigger {
    steps: Vec<Step>,
    at: Option<(usize, Crash)>,
}

/// The script's expectations must survive a leader's crash. Another crash may fail the operation, so there the
/// invariants must hold and the cluster must come to rest.
pub fn sweep(script: &Script) -> Sweep {
    let (steps, calm) = play(script, None);
    let mut sweep = Sweep { steps, runs: 1, failures: Vec::from_iter(calm) };
    if sweep.steps.is_empty() {
        let what = format!("no operation has a step after {} s", PREPARATION_MS / 1_000);
        sweep.failures.push(Failure { what, log: Vec::new() });
    }
    for (number, step) in sweep.steps.iter().enumerate() {
        // A request that is lost begins nothing.
        let applies = |crash: &Crash| !step.is_request || *crash != Crash::LeaderBeforeCommit;
        for crash in CRASHES.into_iter().filter(applies) {
            sweep.runs += 1;
            sweep.failures.extend(play(script, Some((number, crash))).1.map(|it| Failure {
                what: format!("step {} ({}), {crash}: {}", number + 1, step.name, it.what),
                ..it
            }));
        }
    }
    sweep
}

fn play(script: &Script, at: Option<(usize, Crash)>) -> (Vec<Step>, Option<Failure>) {
    let may_fail = matches!(at, Some((_, Crash::Agents | Crash::Power(_))));
    let settle_ms_max = may_fail.then_some(SETTLE_MS_MAX);
    let scenario = Scenario { settle_ms_max, ..script.scenario.clone() };
    let world = World::new(scenario.seed, &scenario.cluster);
    let arm = |world: &Shared| drop(world.trigger.replace(Some(Trigger { at, steps: Vec::new() })));
    let run = caught("panic", || run_in(Rc::clone(&world), &scenario, arm));
    let Trigger { steps, at: pending } = world.trigger.take().unwrap_or_default();
    let what = match &run.verdict {
        Verdict::Broken { what, .. } => Some(what.clone()),
        Verdict::Held if pending.is_some() => Some("the step was not reached".to_owned()),
        Verdict::Held if may_fail => None,
        Verdict::Held => {
            script.judge(&run).unmet.first().map(|it| format!("`{}`, but {}", it.expected, it.seen))
        }
    };
    (steps, what.map(|what| Failure { what, log: run.log }))
}

/// Notes a change that a leader is about to propose, and returns its crash with the delay after the commit.
pub(crate) fn due(
    world: &World,
    state: &State,
    change: &Change,
    is_request: bool,
) -> Option<(Crash, Nanos)> {
    let mut trigger = world.trigger.borrow_mut();
    let is_prepared = || world.since_opening(world.kernel.now()) >= PREPARATION_MS;
    let trigger = trigger.as_mut().filter(|_| is_prepared())?;
    let number = trigger.steps.len();
    trigger.steps.push(Step { name: step_name(state, change)?, is_request });
    let (_, crash) = trigger.at.take_if(|(at, _)| *at == number)?;
    let is_at_once = crash == Crash::LeaderAfterCommit && !is_request;
    Some((crash, if is_at_once { 0 } else { SOON }))
}

/// `None` for a change that is no step of an operation.
fn step_name(state: &State, change: &Change) -> Option<String> {
    Some(match change {
        Change::BeginTask(request) | Change::Begin { request, .. } => {
            format!("{} begins", request.kind.as_str())
        }
        Change::Advance { task, .. } => state.tasks.get(task)?.step.name().to_owned(),
        Change::CancelTask { .. } => "cancel".into(),
        Change::Maintain(MaintainChange::Advance { .. }) => {
            format!("host {}", state.maintenance.as_ref()?.step.as_str())
        }
        Change::Maintain(_) => "maintenance begins".into(),
        Change::Shutdown(change) => format!("shutdown: {}", crate::shutdown::case(change)),
        Change::DiskMove(_) => "disk move begins".into(),
        Change::Ha(HaChange::Suspend { .. }) => "ha off".into(),
        Change::Ha(HaChange::Resume { .. } | HaChange::Expire { .. }) => "ha on".into(),
        Change::Placement(_) | Change::SetVm { .. } => "placement changes".into(),
        _ => return None,
    })
}

/// Runs a leader's commit, with the crash that is due at it.
pub(crate) async fn around<T>(
    world: &Shared,
    leader: u64,
    crash: Option<(Crash, Nanos)>,
    commit: impl Future<Output = T>,
) -> T {
    let Some((crash, delay)) = crash else { return commit.await };
    if crash == Crash::LeaderBeforeCommit {
        inject_after(world, leader, crash, 0);
        return std::future::pending().await;
    }
    let result = commit.await;
    inject_after(world, leader, crash, delay);
    if delay == 0 {
        return std::future::pending().await;
    }
    result
}

fn inject_after(world: &Shared, leader: u64, crash: Crash, delay: Nanos) {
    let faults = match crash {
        Crash::LeaderBeforeCommit | Crash::LeaderAfterCommit => {
            vec![Fault::KillController { id: leader, for_ms: 2_000 }]
        }
        Crash::Agents => {
            (1..=world.cluster.nodes).map(|node| Fault::KillAgent { node, for_ms: 1_000 }).collect()
        }
        Crash::Power(node) => vec![Fault::Power { node, for_ms: 5_000 }],
    };
    let there = Rc::clone(world);
    world.kernel.after(delay, move |_| faults.iter().for_each(|it| faults::inject(&there, it)));
}
