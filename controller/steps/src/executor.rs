//! Executes one task: asks the core for the next step, sends its commands to the agents, and commits the result.

use std::pin::pin;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::members::leading::{StepTimer, may_hold_up_guest};
use bellwether_core::saga::answer::Failure;
use bellwether_core::saga::{Action, given_up, is_overtaken, own_action, timed_out};
use bellwether_core::state::{Dirtying, Runner};
use bellwether_core::{Attempt, Step, StepEvent, Task};
use bellwether_types::{StateFileRef, TaskId};
use futures::future::{Either, join, select};

use crate::commands::Commands;
use crate::{Agents, Leader, Progress, Result, Sealed};

/// The pause before a command with an unknown outcome is sent again.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// For this long after the pre-copy step began, any progress report restarts the reply timeout. Afterwards, the timeout
/// restarts only if the reported figures have changed.
const PRE_COPY_MS_MAX: u64 = 900_000;
/// How often a waiting executor checks the clock, and how often one with a command in flight checks that the result is
/// still needed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub struct Executor<'a, L: Leader> {
    leader: &'a L,
    id: TaskId,
    reply_timer: StepTimer,
    waiting: StepTimer,
    /// The last part of the pre-copy, which keeps sending memory until the VM is sealed.
    tail: Option<<L::Agents as Agents>::Tail>,
    /// The result of the command that told the destination to load the state file. That command was sent while the
    /// destination was being committed as the new runner. The destination has received no other command since.
    claimed: Option<Result<StepEvent>>,
    /// The attempt whose VMM has loaded its state file.
    loaded: Option<Attempt>,
}

impl<'a, L: Leader> Executor<'a, L> {
    pub fn new(leader: &'a L, id: TaskId) -> Self {
        let (reply_timer, waiting) = (StepTimer::default(), StepTimer::default());
        Self { leader, id, reply_timer, waiting, tail: None, claimed: None, loaded: None }
    }

    /// Works until the task has ended.
    pub async fn run(mut self) {
        loop {
            if !is_urgent(self.leader, self.id) {
                self.leader.admit_step().await;
            }
            // Subscribe before reading the state, so that no change is missed.
            let changed = self.leader.next_change();
            let Some((task, action)) = self.next() else { return };
            if let Some(loaded) = self.take_claim(&task) {
                self.resume(&task, loaded).await;
                continue;
            }
            match action {
                Action::Wait { .. } => match self.waited_enough(&task) {
                    Some(event) => advance(self.leader, &task, event).await,
                    None => {
                        select(pin!(changed), pin!(self.leader.sleep(POLL_INTERVAL))).await;
                    }
                },
                Action::Advance(StepEvent::Proven(proof)) => {
                    let event = Commands::new(self.leader, &task).proven(proof).await;
                    advance(self.leader, &task, event).await;
                }
                Action::Advance(event) => advance(self.leader, &task, event).await,
                Action::PreCopy { source, load_at } => self.pre_copy(&task, source, load_at).await,
                Action::Seal { source, load_at } => self.seal(&task, source, load_at).await,
                action => self.carry_out(&task, action).await,
            }
        }
    }

    /// The task and its next action; `None` once it has ended.
    fn next(&self) -> Option<(Task, Action)> {
        let state = self.leader.state();
        let task = state.tasks.get(&self.id).filter(|task| task.outcome.is_none())?;
        let action = own_action(&state, &self.leader.observed(), task, self.leader.now_ms());
        Some((task.clone(), action))
    }

    fn waited_enough(&mut self, task: &Task) -> Option<StepEvent> {
        let waited_ms = self.waiting.waited_ms(task.step_no, self.leader.now_ms());
        timed_out(&self.leader.state(), task, waited_ms)
    }

    /// Sends the commands of a step, and commits the result.
    async fn carry_out(&mut self, task: &Task, mut action: Action) {
        let (leader, progress) = (self.leader, Progress::default());
        let commands = Commands::new(leader, task);
        leader.failpoint(task, task.step.name(), "before").await;
        if let Action::Activate { attempt, file: Some(file), release } = &mut action
            && self.loaded != Some(*attempt)
        {
            // Load the state file first, because the leader that committed this runner may have died before sending the
            // load command. It is safe to send `Activate` even if the load fails, because the agent refuses `Activate`
            // unless the VMM has loaded this file.
            let loaded = unless_overtaken(leader, task, commands.agents.load(*attempt, file)).await;
            if loaded.is_err() && file.is_direct() {
                // Do not release the source, which may have the only copy of the memory.
                *release = None;
            }
        }
        let result =
            unless_overtaken(leader, task, commands.execute_action(action, &progress)).await;
        if progress.latest().is_some() {
            // The step made progress, so restart the reply timeout.
            self.reply_timer = StepTimer::default();
        }
        leader.failpoint(task, task.step.name(), "after").await;
        let runs = matches!(result, Ok(StepEvent::Activated { .. }));
        if matches!(result, Ok(StepEvent::Loaded { .. })) {
            self.loaded = task.step.attempt();
        }
        self.conclude(task, result).await;
        leader.forget_progress(task.id);
        if let (true, Step::Activate { attempt, file, .. }) = (runs, &task.step) {
            commands.sweep_behind(*attempt, file.as_ref()).await;
        }
    }

    /// Commits the step's result if it is known. If the outcome is unknown, the task stays at its step, and the command
    /// is sent again.
    async fn conclude(&mut self, task: &Task, result: Result<StepEvent>) {
        let leader = self.leader;
        match result {
            Ok(event) => advance(leader, task, event).await,
            Err(Failure::Refused { error, retry }) => {
                tracing::warn!(task = self.id.0, step = task.step.name(), %error, "step failed");
                advance(leader, task, StepEvent::Failed { error, retry }).await;
            }
            // The task no longer needs this command's result, so do not send the command again.
            Err(Failure::Unknown(_)) if no_longer_matters(leader, task) => {}
            Err(Failure::Unknown(error)) => {
                tracing::warn!(task = self.id.0, step = task.step.name(), %error, "step outcome unknown; retrying");
                match self.unanswered(task, error) {
                    Some(event) => advance(leader, task, event).await,
                    None => leader.sleep(RETRY_DELAY).await,
                }
            }
        }
    }

    /// Runs the pre-copy. The destination prefetches while the source writes and its guest keeps running.
    async fn pre_copy(&mut self, task: &Task, source: Runner, load_at: Option<Attempt>) {
        let (leader, progress) = (self.leader, Progress::default());
        let agents = leader.agents(task);
        leader.failpoint(task, task.step.name(), "before").await;
        let following = agents.pre_copy(&source, load_at, &progress);
        let result = unless_overtaken(leader, task, following).await.map(|(measures, tail)| {
            self.tail = tail;
            StepEvent::PreCopied { measures }
        });
        leader.failpoint(task, task.step.name(), "after").await;
        let waited_ms = self.waiting.waited_ms(task.step_no, leader.now_ms());
        let latest = progress.latest();
        if progress.has_advanced() || (latest.is_some() && waited_ms < PRE_COPY_MS_MAX) {
            // A progress report shows that the pre-copy is still running, so restart the reply timeout.
            self.reply_timer = StepTimer::default();
        }
        // Placement needs to know about a guest that dirties its memory too fast to be migrated.
        if matches!(result, Err(Failure::Refused { .. }))
            && let Some(dirtying) = latest.and_then(|it| Dirtying::measured(&it, leader.now_ms()))
        {
            let _the_next_one_measures_again =
                leader.propose(Change::NoteDirtying { vm: task.vm, dirtying }).await;
        }
        self.conclude(task, result).await;
        leader.forget_progress(task.id);
    }

    /// Seals the VM. The leader then commits the seal and the new runner while the destination loads the sealed file.
    /// The two run concurrently to shorten the guest's pause, and neither needs the other's result.
    async fn seal(&mut self, task: &Task, source: Runner, load_at: Option<Attempt>) {
        let leader = self.leader;
        let agents = leader.agents(task);
        leader.failpoint(task, task.step.name(), "before").await;
        let sealing = agents.seal(&source, self.tail.take());
        let Sealed { file, measures } = match unless_overtaken(leader, task, sealing).await {
            Ok(sealed) => sealed,
            Err(failure) => return self.conclude(task, Err(failure)).await,
        };
        leader.failpoint(task, task.step.name(), "after").await;
        let Some(attempt) = load_at else {
            return advance(leader, task, StepEvent::Sealed { file, measures }).await;
        };
        let claim = StepEvent::SealedFor { file: file.clone(), term: leader.term(), measures };
        let claimed = Task { step_no: task.step_no + 1, ..task.clone() };
        let loading = load(leader, &agents, &claimed, attempt, &file);
        self.claimed = Some(join(advance(leader, task, claim), loading).await.1);
    }

    /// Takes the stored result of the destination's load of the state file, which ran while the seal was being
    /// committed. Returns `None` unless the task is at a `Resume` step that this leader committed.
    fn take_claim(&mut self, task: &Task) -> Option<Result<StepEvent>> {
        let claimed = self.claimed.take()?;
        if task.step.is_claim_of(self.leader.term()) { Some(claimed) } else { None }
    }

    /// Starts the guest at the destination and releases the source, if the destination has loaded the state file. Until
    /// the start command is sent, the guest has certainly not run at the destination. After that, only the
    /// destination's agent knows whether the guest has run.
    async fn resume(&mut self, task: &Task, loaded: Result<StepEvent>) {
        let Step::Resume { attempt, from, file, .. } = &task.step else { return };
        let leader = self.leader;
        let commands = Commands::new(leader, task);
        let (event, branch) = match loaded {
            Ok(loaded) => {
                leader.failpoint(task, "activate", "before").await;
                let order = commands.activate(*attempt, Some(from), Some(file));
                let activated = unless_overtaken(leader, task, order).await;
                leader.failpoint(task, "activate", "after").await;
                activated_after(loaded, activated)
            }
            Err(Failure::Refused { error, retry }) => {
                (StepEvent::Failed { error, retry }, "refused")
            }
            Err(Failure::Unknown(error)) => match self.given_up(task, error) {
                Some(event) => (event, "given up"),
                None => {
                    leader.sleep(RETRY_DELAY).await;
                    self.claimed = Some(load(leader, &commands.agents, task, *attempt, file).await);
                    return;
                }
            },
        };
        leader.count("claim", branch);
        let runs = matches!(event, StepEvent::Activated { .. });
        advance(leader, task, event).await;
        if runs {
            commands.sweep_behind(*attempt, Some(file)).await;
        }
    }

    /// Handles a load command that got no reply. Returns the event to commit if the destination is lost or the step has
    /// timed out, and `None` if the command should be sent again.
    fn given_up(&mut self, task: &Task, error: String) -> Option<StepEvent> {
        tracing::warn!(task = self.id.0, error, "no reply to the load command");
        if no_longer_matters(self.leader, task) {
            given_up(&self.leader.state(), task, error)
        } else {
            self.unanswered(task, error)
        }
    }

    fn unanswered(&mut self, task: &Task, error: String) -> Option<StepEvent> {
        let (state, observed) = (self.leader.state(), self.leader.observed());
        self.reply_timer.unanswered(&state, &observed, task, error, self.leader.now_ms())
    }
}

/// Whether a task goes ahead of the others when the leader is busy.
fn is_urgent(leader: &impl Leader, id: TaskId) -> bool {
    let state = leader.state();
    state.tasks.get(&id).is_some_and(|task| may_hold_up_guest(&state, task))
}

/// Commits the result of a step. If this leader is deposed meanwhile, the next one finds the step either done or still
/// pending.
async fn advance(leader: &impl Leader, task: &Task, event: StepEvent) {
    // A save or a checkpoint has no attempt, and therefore no Abandon step that would end its pre-copy.
    let leaves_pre_copy = matches!(event, StepEvent::Failed { .. })
        && matches!(task.step, Step::PreCopy(None) | Step::Seal(None) | Step::Checkpoint);
    let change = Change::Advance { task: task.id, step_no: task.step_no, event };
    let committed = if is_urgent(leader, task.id) {
        leader.propose(change).await
    } else {
        leader.propose_step(change).await
    };
    if let Err(error) = committed {
        tracing::warn!(task = task.id.0, %error, "cannot commit the step");
        leader.sleep(RETRY_DELAY).await;
    } else if leaves_pre_copy {
        Commands::new(leader, task).end_pre_copy().await;
    }
}

async fn load<L: Leader>(
    leader: &L,
    agents: &L::Agents,
    task: &Task,
    attempt: Attempt,
    file: &StateFileRef,
) -> Result<StepEvent> {
    leader.failpoint(task, "load", "before").await;
    let loaded = unless_overtaken(leader, task, agents.load(attempt, file)).await;
    leader.failpoint(task, "load", "after").await;
    loaded
}

/// Awaits a command, but gives up with an unknown outcome once the task no longer needs the result. A connection to a
/// dead host would otherwise take seconds to break. The state is polled instead of watched, because thousands of
/// commands may be in flight and most are answered before the first poll.
async fn unless_overtaken<T>(
    leader: &impl Leader,
    task: &Task,
    order: impl Future<Output = Result<T>>,
) -> Result<T> {
    let overtaken = async {
        while !no_longer_matters(leader, task) {
            leader.sleep(POLL_INTERVAL).await;
        }
    };
    match select(pin!(order), pin!(overtaken)).await {
        Either::Left((result, _)) => result,
        Either::Right(_) => {
            leader.count("answer", "overtaken");
            Err(Failure::Unknown(
                "the node became unreachable while the command was in flight".into(),
            ))
        }
    }
}

fn no_longer_matters(leader: &impl Leader, task: &Task) -> bool {
    is_overtaken(&leader.state(), &leader.observed(), task, leader.now_ms())
}

/// Combines the results of the `Load` and `Activate` commands into the step's event. Also returns a branch name for the
/// simulator's coverage. Unless the reply confirms that the guest runs, the next step repeats `Activate`; any leader
/// can execute that step.
fn activated_after(loaded: StepEvent, activated: Result<StepEvent>) -> (StepEvent, &'static str) {
    match (loaded, activated) {
        (StepEvent::Loaded { measures: mut all }, Ok(StepEvent::Activated { measures })) => {
            all.extend(measures);
            (StepEvent::Activated { measures: all }, "runs")
        }
        _ => (StepEvent::Adopted, "unknown"),
    }
}
