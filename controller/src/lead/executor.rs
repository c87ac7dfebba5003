//! Carries one task out: asks the pure core what is next, does it, and commits what came of it.

use std::future::{Future, pending};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bellwether_core::answer::Failure;
use bellwether_core::command::Change;
use bellwether_core::leading::Patience;
use bellwether_core::saga::{Action, given_up, is_overtaken, own_action, timed_out};
use bellwether_core::state::{Dirtying, Runner};
use bellwether_core::task::Measures;
use bellwether_core::{Attempt, Step, StepEvent, Task};
use bellwether_failpoint as failpoint;
use bellwether_raft::StateView;
use bellwether_types::{Epoch, StateFileRef, TaskId};

use tokio::sync::watch;

use super::orders::{Orders, Sealed};
use super::pre_copy::{OnProgress, PreCopy, Tail};
use super::{Leadership, checkpoint, plug};
use crate::controller::Controller;

/// The pause before an order whose outcome is unknown is given again.
const AGAIN: Duration = Duration::from_millis(200);
/// A pre-copy that has to be joined again and again for so long, and gets no further, has no more patience shown to it.
const PRE_COPY_MS_MAX: u64 = 900_000;
/// An executor that waits looks at the clock this often, although it is woken by every change; one
/// that has given an order looks this often whether its answer still matters.
const LOOK: Duration = Duration::from_millis(200);

pub struct Executor {
    controller: Arc<Controller>,
    leadership: Leadership,
    id: TaskId,
    states: watch::Receiver<StateView>,
    reports: watch::Receiver<u64>,
    patience: Patience,
    waiting: Patience,
    /// Of the pre-copy that the seal ends.
    tail: Option<Tail>,
    /// What came of the load that was ordered along with a claim. Nothing else was ordered on that claim yet.
    claimed: Option<Loaded>,
    /// The attempt that has loaded its file.
    loaded: Option<Attempt>,
}

type Loaded = Result<StepEvent, Failure>;

impl Executor {
    pub fn new(controller: Arc<Controller>, leadership: Leadership, id: TaskId) -> Self {
        let (states, reports) = (controller.raft.watch_state(), controller.watch_reports());
        Self {
            controller,
            leadership,
            id,
            states,
            reports,
            patience: Patience::default(),
            waiting: Patience::default(),
            tail: None,
            claimed: None,
            loaded: None,
        }
    }

    /// Works until the task has ended. Returns the task's number.
    pub async fn run(mut self) -> TaskId {
        while let Some((task, action)) = self.next() {
            if let Some(loaded) = self.take_claim(&task) {
                self.resume(&task, loaded).await;
                continue;
            }
            match action {
                Action::Wait { .. } => match self.waited_enough(&task) {
                    Some(event) => self.advance(&task, event).await,
                    None => self.wait().await,
                },
                Action::Advance(event) => self.advance(&task, event).await,
                Action::PreCopy { source, load_at } => self.pre_copy(&task, source, load_at).await,
                Action::Seal { source, load_at } => self.seal(&task, source, load_at).await,
                action => self.carry_out(&task, action).await,
            }
        }
        self.id
    }

    /// The task and what it does next; none when it has ended.
    fn next(&mut self) -> Option<(Task, Action)> {
        // Whatever changes from here on ends a wait.
        self.states.mark_unchanged();
        self.reports.mark_unchanged();
        let state = self.controller.state();
        let task = state.tasks.get(&self.id).filter(|task| task.outcome.is_none())?;
        let now = self.controller.clock.now_ms();
        let action = own_action(&state, &self.controller.observed(), task, now);
        Some((task.clone(), action))
    }

    fn waited_enough(&mut self, task: &Task) -> Option<StepEvent> {
        let waited_ms = self.waiting.waited_ms(task.step_no, self.controller.clock.now_ms());
        timed_out(&self.controller.state(), task, waited_ms)
    }

    async fn wait(&mut self) {
        tokio::select! {
            _ = self.states.changed() => {}
            _ = self.reports.changed() => {}
            () = tokio::time::sleep(LOOK) => {}
        }
    }

    /// Commits what came of a step. Should this leader be deposed meanwhile, the next one sees
    /// either the step done or the step to do.
    async fn advance(&self, task: &Task, event: StepEvent) {
        // A save or a checkpoint has no attempt, and so no step Abandon that would end its pre-copy.
        let leaves_pre_copy = matches!(event, StepEvent::Failed { .. })
            && matches!(task.step, Step::PreCopy(None) | Step::Seal(None) | Step::Checkpoint);
        let change = Change::Advance { task: self.id, step_no: task.step_no, event };
        if let Err(error) = self.controller.propose(change).await {
            tracing::warn!(task = self.id.0, %error, "a step was not committed");
            tokio::time::sleep(AGAIN).await;
        } else if leaves_pre_copy {
            Orders::new(&self.controller, self.leadership, task).end_pre_copy().await;
        }
    }

    /// Gives the order of a step and commits what came of it.
    async fn carry_out(&mut self, task: &Task, action: Action) {
        let controller = Arc::clone(&self.controller);
        let orders = Orders::new(&controller, self.leadership, task);
        point(task, task.step.name(), "before").await;
        let heard = AtomicBool::new(false);
        let on_progress = |measures| {
            heard.store(true, Ordering::Relaxed);
            controller.note_progress(task.id, measures);
        };
        if let Action::Activate { attempt, file: Some(file), .. } = &action
            && self.loaded != Some(*attempt)
        {
            // Whoever claimed it may have died before this order. What cannot be loaded is not activated.
            let _activate_tells = self.unless_overtaken(task, orders.load(*attempt, file)).await;
        }
        let result = self.unless_overtaken(task, give(&orders, action, &on_progress)).await;
        if heard.into_inner() {
            // It went on: only silence from here on counts.
            self.patience = Patience::default();
        }
        point(task, task.step.name(), "after").await;
        let runs = matches!(result, Ok(StepEvent::Activated { .. }));
        if matches!(result, Ok(StepEvent::Loaded { .. })) {
            self.loaded = task.step.attempt();
        }
        self.conclude(task, result).await;
        controller.forget_progress(task.id);
        if let (true, Step::Activate { attempt, file, .. }) = (runs, &task.step) {
            sweep_behind(&orders, *attempt, file.as_ref()).await;
        }
    }

    /// Commits a known result; an unknown one leaves the task where it is, to be asked again.
    async fn conclude(&mut self, task: &Task, result: Result<StepEvent, Failure>) {
        match result {
            Ok(event) => self.advance(task, event).await,
            Err(Failure::Refused { error, retry }) => {
                tracing::warn!(task = self.id.0, step = task.step.name(), %error, "refused");
                self.advance(task, StepEvent::Failed { error, retry }).await;
            }
            // What follows is known without it.
            Err(Failure::Unknown(_)) if self.is_overtaken(task) => {}
            Err(Failure::Unknown(error)) => {
                tracing::warn!(task = self.id.0, step = task.step.name(), %error, "asking again");
                match self.unanswered(task, error) {
                    Some(event) => self.advance(task, event).await,
                    None => tokio::time::sleep(AGAIN).await,
                }
            }
        }
    }

    /// What an order gives; nothing is known of it when the state no longer waits for it. A connection
    /// to a host that has died takes seconds to break. It looks now and then and not at each change:
    /// thousands of orders may be under way, and most have their answer before the first look.
    async fn unless_overtaken<T>(
        &self,
        task: &Task,
        order: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let overtaken = async {
            while !self.is_overtaken(task) {
                tokio::time::sleep(LOOK).await;
            }
        };
        tokio::select! {
            biased;
            result = order => result,
            () = overtaken => Err(Failure::Unknown("its node is lost meanwhile".into())),
        }
    }

    fn is_overtaken(&self, task: &Task) -> bool {
        let (state, now) = (self.controller.state(), self.controller.clock.now_ms());
        is_overtaken(&state, &self.controller.observed(), task, now)
    }

    /// The destination reads along while the source writes and its guest runs.
    async fn pre_copy(&mut self, task: &Task, source: Runner, load_at: Option<Attempt>) {
        let controller = Arc::clone(&self.controller);
        let orders = Orders::new(&controller, self.leadership, task);
        point(task, task.step.name(), "before").await;
        let (first, has_got_on) = (OnceLock::new(), AtomicBool::new(false));
        let on_progress = |measures: Measures| {
            has_got_on
                .store(*first.get_or_init(|| measures.clone()) != measures, Ordering::Relaxed);
            controller.note_progress(task.id, measures);
        };
        let following = PreCopy::new(&orders, load_at, &on_progress).follow(&source);
        let result = self.unless_overtaken(task, following).await;
        let result = result.map(|(event, tail)| {
            self.tail = tail;
            event
        });
        point(task, task.step.name(), "after").await;
        let waited_ms = self.waiting.waited_ms(task.step_no, self.controller.clock.now_ms());
        if has_got_on.into_inner() || (first.get().is_some() && waited_ms < PRE_COPY_MS_MAX) {
            // It went on: only silence from here on counts.
            self.patience = Patience::default();
        }
        if matches!(result, Err(Failure::Refused { .. })) {
            self.note_dirtying(task).await;
        }
        self.conclude(task, result).await;
        controller.forget_progress(task.id);
    }

    /// A guest that changes its memory too fast to be moved counts above all where it is placed next.
    async fn note_dirtying(&self, task: &Task) {
        let progress = self.controller.watch_progress().borrow().get(&task.id).cloned();
        let now = self.controller.clock.now_ms();
        let measured = progress.and_then(|measures| Dirtying::measured(&measures, now));
        if let Some(dirtying) = measured {
            let change = Change::NoteDirtying { vm: task.vm, dirtying };
            let _the_next_one_measures_again = self.controller.propose(change).await;
        }
    }

    /// The destination reads the sealed file while the seal and its claim are being committed: the guest
    /// stands still, and neither needs the other's answer.
    async fn seal(&mut self, task: &Task, source: Runner, load_at: Option<Attempt>) {
        let controller = Arc::clone(&self.controller);
        let orders = Orders::new(&controller, self.leadership, task);
        point(task, task.step.name(), "before").await;
        let tail = self.tail.take();
        let sealed = match self.unless_overtaken(task, seal(&orders, &source, tail)).await {
            Ok(sealed) => sealed,
            Err(failure) => return self.conclude(task, Err(failure)).await,
        };
        point(task, task.step.name(), "after").await;
        let Sealed { file, measures } = sealed;
        let Some(attempt) = load_at else {
            return self.advance(task, StepEvent::Sealed { file, measures }).await;
        };
        let claim =
            StepEvent::SealedFor { file: file.clone(), term: self.leadership.term, measures };
        let claimed = Task { step_no: task.step_no + 1, ..task.clone() };
        let load = self.load(&orders, &claimed, attempt, &file);
        let ((), loaded) = tokio::join!(self.advance(task, claim), load);
        self.claimed = Some(loaded);
    }

    async fn load(
        &self,
        orders: &Orders<'_>,
        task: &Task,
        attempt: Attempt,
        file: &StateFileRef,
    ) -> Loaded {
        point(task, "load", "before").await;
        let loaded = self.unless_overtaken(task, orders.load(attempt, file)).await;
        point(task, "load", "after").await;
        loaded
    }

    /// What came of the load, if the task stands at a claim that this executor has committed.
    fn take_claim(&mut self, task: &Task) -> Option<Loaded> {
        self.claimed.take().filter(|_| task.step.is_claim_of(self.leadership.term))
    }

    /// Tells the attempt to run and its source to let go, when the attempt has loaded the file. Until then it is
    /// certain that it has not run; afterwards only its agent can say so, as after any start.
    async fn resume(&mut self, task: &Task, loaded: Loaded) {
        let Step::Resume { attempt, from, file, .. } = &task.step else { return };
        let controller = Arc::clone(&self.controller);
        let orders = Orders::new(&controller, self.leadership, task);
        let event = match loaded {
            Ok(loaded) => {
                point(task, "activate", "before").await;
                let order = orders.activate(*attempt, Some(from.clone()), Some(file));
                let activated = self.unless_overtaken(task, order).await;
                point(task, "activate", "after").await;
                activated_after(loaded, activated)
            }
            Err(Failure::Refused { error, retry }) => StepEvent::Failed { error, retry },
            Err(Failure::Unknown(error)) => match self.given_up(task, error) {
                Some(event) => event,
                None => {
                    tokio::time::sleep(AGAIN).await;
                    self.claimed = Some(self.load(&orders, task, *attempt, file).await);
                    return;
                }
            },
        };
        let runs = matches!(event, StepEvent::Activated { .. });
        self.advance(task, event).await;
        if runs {
            sweep_behind(&orders, *attempt, Some(file)).await;
        }
    }

    /// What follows when a claim's load has no answer, and its node is lost or had long enough; none to ask again.
    fn given_up(&mut self, task: &Task, error: String) -> Option<StepEvent> {
        tracing::warn!(task = self.id.0, error, "no answer");
        match self.is_overtaken(task) {
            true => given_up(&self.controller.state(), task, error),
            false => self.unanswered(task, error),
        }
    }

    fn unanswered(&mut self, task: &Task, error: String) -> Option<StepEvent> {
        let (state, observed) = (self.controller.state(), self.controller.observed());
        self.patience.unanswered(&state, &observed, task, error, self.controller.clock.now_ms())
    }
}

/// What a claim comes to when its attempt was told to run. An answer that does not say that it runs is asked for
/// again under the next step, where everybody may ask.
fn activated_after(loaded: StepEvent, activated: Loaded) -> StepEvent {
    match (loaded, activated) {
        (StepEvent::Loaded { measures: mut all }, Ok(StepEvent::Activated { measures })) => {
            all.extend(measures);
            StepEvent::Activated { measures: all }
        }
        _ => StepEvent::Adopted,
    }
}

/// Removes what earlier faults have left. The state of an attempt that runs may still be read from its file.
async fn sweep_behind(orders: &Orders<'_>, attempt: Attempt, file: Option<&StateFileRef>) {
    let below = file.map_or(attempt.epoch, |file| file.epoch);
    if below > Epoch(1) {
        orders.sweep(attempt.node, Epoch(below.0 - 1)).await;
    }
}

/// Seals, and has the destination read along until the answer is here.
async fn seal(orders: &Orders<'_>, source: &Runner, tail: Option<Tail>) -> Result<Sealed, Failure> {
    let reading = async {
        if let Some(tail) = tail {
            tail.follow(orders).await;
        }
        pending().await
    };
    tokio::select! {
        sealed = orders.seal(source) => sealed,
        never = reading => never,
    }
}

async fn give(
    orders: &Orders<'_>,
    action: Action,
    on_progress: OnProgress<'_>,
) -> Result<StepEvent, Failure> {
    match action {
        Action::Prepare(attempt) => orders.prepare(attempt).await,
        Action::TakeOver(attempt) => orders.take_over(attempt).await,
        Action::Load { attempt, file } => orders.load(attempt, &file).await,
        Action::Activate { attempt, release, file } => {
            orders.activate(attempt, release, file.as_ref()).await
        }
        Action::ClaimBack { source, sealed, file } => {
            orders.claim_back(source, sealed, &file).await
        }
        Action::Abandon(attempt) => orders.abandon(attempt).await,
        Action::Release(attempt) => orders.release(attempt).await,
        Action::AskGuest(runner) => orders.ask_guest(&runner).await,
        Action::Purge(node) => orders.purge(node).await,
        Action::Checkpoint(runner) => checkpoint::take(orders, &runner, on_progress).await,
        Action::BringBack { attempt, checkpoint: from, file } => {
            checkpoint::bring_back(orders, attempt, (from, &file), on_progress).await
        }
        Action::Plug { runner, ask } => plug::plug(orders, &runner, ask).await,
        Action::Wait { .. } | Action::Advance(_) | Action::PreCopy { .. } | Action::Seal { .. } => {
            Err(Failure::Unknown("no order belongs to this".into()))
        }
    }
}

/// Failpoints around each order of each kind of task: `task.migrate.seal.before` it is given, and
/// `….after` it was carried out, when its result is not committed yet.
async fn point(task: &Task, order: &str, when: &str) {
    if failpoint::active() {
        let name = format!("task.{}.{order}.{when}", task.kind.as_str());
        failpoint::hold(&name).await;
    }
}
