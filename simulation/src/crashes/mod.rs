//! Injects a crash at each step of an operation. A first run of the scenario finds the operation's commits. The
//! scenario then runs again for every combination of a commit and a kind of crash.
//!
//! Random faults seldom hit a step that lasts for milliseconds. Here the run is the same up to the crash, so the n-th
//! commit is always the same step.

mod kinds;

use std::fmt;
use std::rc::Rc;

use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_core::fencing::ha::HaChange;
use bellwether_core::maintenance::rolling::MaintainChange;
use bellwether_core::tasks::work::WorkChange;
pub(crate) use kinds::each_kind;
pub use kinds::{Case, cases};

use crate::faults;
use crate::kernel::{MS, Nanos};
use crate::run::{Line, RunResult, run_in};
use crate::scenario::{Fault, Scenario};
use crate::script::Script;
use crate::search::caught;
use crate::world::{Shared, World};

/// Events before this time only prepare the scenario's operation.
pub(crate) const PREPARATION_MS: u64 = 5_000;
/// A delay after which the reply to a request has arrived, and an agent has begun its next command.
const SOON: Nanos = 3 * MS;
const SETTLE_MS_MAX: u64 = 240_000;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Crash {
    /// The leader dies when the step's work is done but not committed, so the next leader does not know of it.
    LeaderBeforeCommit,
    LeaderAfterCommit,
    Agents,
    Power(u64),
    /// The work is cancelled just before the leader commits a step. With `kills_leader`, the leader is then killed
    /// before it can commit that step.
    Cancel {
        kills_leader: bool,
    },
}

impl Crash {
    /// Whether this crash is allowed to fail the operation. A leader's crash is not.
    pub(crate) fn may_fail(self) -> bool {
        !matches!(self, Self::LeaderBeforeCommit | Self::LeaderAfterCommit)
    }

    fn is_before_commit(self) -> bool {
        matches!(self, Self::LeaderBeforeCommit | Self::Cancel { .. })
    }
}

pub(crate) const LEADER: &[Crash] = &[Crash::LeaderBeforeCommit, Crash::LeaderAfterCommit];
/// The crashes for long-running work. No agent crashes, because the simulated jobs call no agent.
pub(crate) const WORK: &[Crash] = &[
    Crash::LeaderBeforeCommit,
    Crash::LeaderAfterCommit,
    Crash::Cancel { kills_leader: false },
    Crash::Cancel { kills_leader: true },
];
/// The kinds of crash to inject into tasks that call agents. The power cuts hit n1 and n3, because the scenarios
/// migrate VMs between those two nodes.
const ALL: &[Crash] = &[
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
            Self::Cancel { kills_leader: false } => {
                f.write_str("it is cancelled before the commit")
            }
            Self::Cancel { kills_leader: true } => {
                f.write_str("it is cancelled, and the leader is killed")
            }
        }
    }
}

/// One commit of an operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Step {
    pub name: String,
    /// Whether a client requested this commit. The start of long-running work always counts as requested.
    is_request: bool,
}

/// The results of all runs of one scenario.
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

/// The crash to inject, with the number of the step at which it happens.
pub(crate) type At = Option<(usize, Crash)>;
/// The steps that a run reached, and its failure if any.
pub(crate) type Played = (Vec<Step>, Option<Failure>);

#[derive(Default)]
pub(crate) struct Trigger {
    pub steps: Vec<Step>,
    at: At,
}

impl Trigger {
    pub fn new(at: At) -> Self {
        Self { steps: Vec::new(), at }
    }

    pub fn unreached(&self) -> Option<String> {
        self.at.map(|_| "the step was not reached".to_owned())
    }
}

/// Runs the script with each crash at each step. The script's expectations must hold even if a leader crashes. Other
/// crashes may fail the operation, but the invariants must still hold and the cluster must converge.
pub fn sweep(script: &Script) -> Sweep {
    let world = || World::new(script.scenario.seed, &script.scenario.cluster);
    sweep_with(ALL, &|at| play_in(world(), script, at, |_| (), |_| true))
}

fn sweep_with(crashes: &[Crash], play: &dyn Fn(At) -> Played) -> Sweep {
    let (steps, calm) = play(None);
    let mut sweep = Sweep { steps, runs: 1, failures: Vec::from_iter(calm) };
    if sweep.steps.is_empty() {
        let what = format!("no operation has a step after {} s", PREPARATION_MS / 1_000);
        sweep.failures.push(Failure { what, log: Vec::new() });
    }
    for (number, step) in sweep.steps.iter().enumerate() {
        // Skip crashes before the commit of a client's request: the request would be lost, and no operation would
        // start.
        let applies = |crash: &Crash| !step.is_request || !crash.is_before_commit();
        for crash in crashes.iter().copied().filter(applies) {
            sweep.runs += 1;
            sweep.failures.extend(play(Some((number, crash))).1.map(|it| Failure {
                what: format!("step {} ({}), {crash}: {}", number + 1, step.name, it.what),
                ..it
            }));
        }
    }
    sweep
}

/// Runs the script once. `plan` is called before the run, and can schedule requests in addition to the script's.
/// `is_done` is an extra check of the final state.
fn play_in(
    world: Shared,
    script: &Script,
    at: At,
    plan: impl FnOnce(&Shared),
    is_done: impl Fn(&State) -> bool,
) -> Played {
    let may_fail = at.is_some_and(|(_, crash)| crash.may_fail());
    let settle_ms_max = may_fail.then_some(SETTLE_MS_MAX).or(script.scenario.settle_ms_max);
    let scenario = Scenario { settle_ms_max, ..script.scenario.clone() };
    let arm = |world: &Shared| {
        world.trigger.replace(Some(Trigger::new(at)));
        plan(world);
    };
    let run = caught("panic", || run_in(Rc::clone(&world), &scenario, arm));
    let trigger = world.trigger.take().unwrap_or_default();
    let what = match &run.verdict {
        RunResult::Broken { what, .. } => Some(what.clone()),
        RunResult::Held if may_fail || trigger.at.is_some() => trigger.unreached(),
        RunResult::Held if !world.committed(&is_done) => {
            Some("no such task has succeeded".to_owned())
        }
        RunResult::Held => {
            script.judge(&run).unmet.first().map(|it| format!("`{}`, but {}", it.expected, it.seen))
        }
    };
    (trigger.steps, what.map(|what| Failure { what, log: run.log }))
}

/// Records a change that a leader is about to propose. If a crash is planned at this step, returns the crash and its
/// delay after the commit.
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
    let name =
        step_name(state, change).or_else(|| own_step_name(change).filter(|_| !is_request))?;
    let begins_work = matches!(change, Change::Work(WorkChange::Begin { .. }));
    trigger.steps.push(Step { name, is_request: is_request || begins_work });
    let (_, crash) = trigger.at.take_if(|(at, _)| *at == number)?;
    let is_at_once = crash == Crash::LeaderAfterCommit && !is_request;
    Some((crash, if is_at_once { 0 } else { SOON }))
}

/// The name under which the crash tests list this change as a step. `None` if the change is not a step of an operation,
/// such as a task or a maintenance.
fn step_name(state: &State, change: &Change) -> Option<String> {
    Some(match change {
        Change::BeginTask(request)
        | Change::Begin { request, .. }
        | Change::BeginCheckpoint { request, .. }
        | Change::BeginThinCheckpoint { request, .. }
        | Change::ReconfigureNow { request, .. } => {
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
        Change::Work(change) => format!("work: {}", variant(change)),
        Change::WorkStep { step, .. } => step.name.clone(),
        Change::Dr(change) => variant(change),
        Change::Identity(change) => variant(change),
        _ => return None,
    })
}

/// Names a commit as a step at which a test can inject a crash. It covers the operations that do not record their steps
/// in a task. Use this only for the leader's own commits: the same change from a client is part of the scenario's
/// setup.
fn own_step_name(change: &Change) -> Option<String> {
    match change {
        Change::Catalog(change) => Some(variant(change)),
        Change::Provision { .. } => Some(variant(change)),
        _ => None,
    }
}

fn variant(change: &impl fmt::Debug) -> String {
    format!("{change:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}

/// Runs a leader's commit, and injects the crash that is planned for that commit, if any.
pub(crate) async fn around<T>(
    world: &Shared,
    leader: u64,
    crash: Option<(Crash, Nanos)>,
    commit: impl Future<Output = T>,
) -> T {
    let Some((crash, delay)) = crash else { return commit.await };
    if let Crash::Cancel { kills_leader } = crash {
        Box::pin(crate::work::cancel(world, |count| count - 1)).await;
        if !kills_leader {
            return commit.await;
        }
    }
    if crash.is_before_commit() {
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
        Crash::LeaderBeforeCommit | Crash::LeaderAfterCommit | Crash::Cancel { .. } => {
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
