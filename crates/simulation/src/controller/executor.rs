//! Carries one task out: asks the pure core what is next, does it, and commits what came of it.

use std::rc::Rc;

use bellwether_core::answer::Failure;
use bellwether_core::command::Change;
use bellwether_core::leading::Patience;
use bellwether_core::saga::{Action, given_up, is_overtaken, own_action, timed_out};
use bellwether_core::state::Runner;
use bellwether_core::task::Measures;
use bellwether_core::{Attempt, Step, StepEvent, Task};
use bellwether_types::TaskId;
use futures::future::Either;

use super::This;
use super::lead::Leadership;
use super::orders::Orders;
use crate::kernel::{MS, Nanos};
use crate::sync::first;

/// The pause before an order whose outcome is unknown is given again.
const AGAIN: Nanos = 200 * MS;
/// An executor that waits, or has given an order, looks this often.
const LOOK: Nanos = 200 * MS;

pub struct Executor {
    this: This,
    leadership: Leadership,
    id: TaskId,
    patience: Patience,
    waiting: Patience,
    seen: (u64, u64),
    claimed: Option<Loaded>,
    loaded: Option<Attempt>,
}

type Loaded = Result<StepEvent, Failure>;

impl Executor {
    pub fn new(this: &This, leadership: Leadership, id: TaskId) -> Self {
        let (patience, waiting) = (Patience::default(), Patience::default());
        let (this, seen) = (Rc::clone(this), (0, 0));
        Self { this, leadership, id, patience, waiting, seen, claimed: None, loaded: None }
    }

    /// Works until the task has ended.
    pub async fn run(mut self) {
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
                Action::Seal { source, load_at } => self.seal(&task, source, load_at).await,
                action => self.carry_out(&task, action).await,
            }
        }
    }

    fn next(&mut self) -> Option<(Task, Action)> {
        self.seen = (self.this.raft.changed.version(), self.this.reports.version());
        let state = self.this.state();
        let task = state.tasks.get(&self.id).filter(|task| task.outcome.is_none())?;
        let observed = self.this.observed.borrow();
        let action = own_action(&state, &observed, task, self.this.now_ms());
        Some((task.clone(), action))
    }

    fn waited_enough(&mut self, task: &Task) -> Option<StepEvent> {
        let waited_ms = self.waiting.waited_ms(task.step_no, self.this.now_ms());
        timed_out(&self.this.state(), task, waited_ms)
    }

    async fn wait(&self) {
        let (states, reports) = self.seen;
        let news = first(
            self.this.raft.changed.changed_since(states),
            self.this.reports.changed_since(reports),
        );
        first(news, self.this.sleep(LOOK)).await;
    }

    async fn advance(&self, task: &Task, event: StepEvent) {
        let change = Change::Advance { task: self.id, step_no: task.step_no, event };
        if self.this.propose(change).await.is_err() {
            self.this.sleep(AGAIN).await;
        }
    }

    async fn carry_out(&mut self, task: &Task, action: Action) {
        let this = Rc::clone(&self.this);
        let orders = Orders::new(&this, self.leadership, task);
        if let Action::Activate { attempt, file: Some(file), .. } = &action
            && self.loaded != Some(*attempt)
        {
            let _activate_tells = self.unless_overtaken(task, orders.load(*attempt, file)).await;
        }
        let result = self.unless_overtaken(task, give(&orders, action)).await;
        let runs = matches!(result, Ok(StepEvent::Activated { .. }));
        if matches!(result, Ok(StepEvent::Loaded { .. })) {
            self.loaded = task.step.attempt();
        }
        self.conclude(task, result).await;
        if let (true, Step::Activate { attempt, file, .. }) = (runs, &task.step) {
            let below = file.as_ref().map_or(attempt.epoch, |file| file.epoch);
            orders.sweep(*attempt, below).await;
        }
    }

    /// Commits a known result; an unknown one leaves the task where it is, to be asked again.
    async fn conclude(&mut self, task: &Task, result: Result<StepEvent, Failure>) {
        match result {
            Ok(event) => self.advance(task, event).await,
            Err(Failure::Refused { error, retry }) => {
                self.advance(task, StepEvent::Failed { error, retry }).await;
            }
            // What follows is known without it.
            Err(Failure::Unknown(_)) if self.is_overtaken(task) => {}
            Err(Failure::Unknown(error)) => match self.unanswered(task, error) {
                Some(event) => self.advance(task, event).await,
                None => self.this.sleep(AGAIN).await,
            },
        }
    }

    /// What an order gives; nothing is known of it when the state no longer waits for it.
    async fn unless_overtaken<T>(
        &self,
        task: &Task,
        order: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let overtaken = async {
            while !self.is_overtaken(task) {
                self.this.sleep(LOOK).await;
            }
        };
        match first(order, overtaken).await {
            Either::Left(result) => result,
            Either::Right(()) => {
                self.this.world.hit("answer", "overtaken");
                Err(Failure::Unknown("its node is lost meanwhile".into()))
            }
        }
    }

    fn is_overtaken(&self, task: &Task) -> bool {
        let (state, now) = (self.this.state(), self.this.now_ms());
        is_overtaken(&state, &self.this.observed.borrow(), task, now)
    }

    /// The destination reads the sealed file while the seal and its claim are being committed.
    async fn seal(&mut self, task: &Task, source: Runner, load_at: Option<Attempt>) {
        let this = Rc::clone(&self.this);
        let orders = Orders::new(&this, self.leadership, task);
        let file = match self.unless_overtaken(task, orders.seal(&source)).await {
            Ok(file) => file,
            Err(failure) => return self.conclude(task, Err(failure)).await,
        };
        let measures = Measures::new();
        let Some(attempt) = load_at else {
            return self.advance(task, StepEvent::Sealed { file, measures }).await;
        };
        let term = self.leadership.term;
        let claim = StepEvent::SealedFor { file: file.clone(), term, measures };
        let claimed = Task { step_no: task.step_no + 1, ..task.clone() };
        let load = Box::pin(self.unless_overtaken(&claimed, orders.load(attempt, &file)));
        let (loaded, ()) = futures::join!(load, Box::pin(self.advance(task, claim)));
        self.claimed = Some(loaded);
    }

    /// What came of the load, if the task stands at a claim that this executor has committed.
    fn take_claim(&mut self, task: &Task) -> Option<Loaded> {
        self.claimed.take().filter(|_| task.step.is_claim_of(self.leadership.term))
    }

    /// Tells the attempt to run and its source to let go, when the attempt has loaded the file.
    async fn resume(&mut self, task: &Task, loaded: Loaded) {
        let Step::Resume { attempt, from, file, .. } = &task.step else { return };
        let this = Rc::clone(&self.this);
        let orders = Orders::new(&this, self.leadership, task);
        let (event, name) = match loaded {
            Ok(_) => {
                let order = orders.activate(*attempt, Some(from.clone()), Some(file.clone()));
                match self.unless_overtaken(task, order).await {
                    Ok(event @ StepEvent::Activated { .. }) => (event, "runs"),
                    _ => (StepEvent::Adopted, "unknown"),
                }
            }
            Err(Failure::Refused { error, retry }) => {
                (StepEvent::Failed { error, retry }, "refused")
            }
            Err(Failure::Unknown(error)) => match self.given_up(task, error) {
                Some(event) => (event, "given up"),
                None => {
                    self.this.sleep(AGAIN).await;
                    let load = orders.load(*attempt, file);
                    self.claimed = Some(self.unless_overtaken(task, load).await);
                    return;
                }
            },
        };
        self.this.world.hit("claim", name);
        let runs = matches!(event, StepEvent::Activated { .. });
        self.advance(task, event).await;
        if runs {
            orders.sweep(*attempt, file.epoch).await;
        }
    }

    fn given_up(&mut self, task: &Task, error: String) -> Option<StepEvent> {
        match self.is_overtaken(task) {
            true => given_up(&self.this.state(), task, error),
            false => self.unanswered(task, error),
        }
    }

    fn unanswered(&mut self, task: &Task, error: String) -> Option<StepEvent> {
        let (state, observed) = (self.this.state(), self.this.observed.borrow());
        self.patience.unanswered(&state, &observed, task, error, self.this.now_ms())
    }
}

async fn give(orders: &Orders<'_>, action: Action) -> Result<StepEvent, Failure> {
    match action {
        Action::Prepare(attempt) => orders.prepare(attempt).await,
        Action::PreCopy { source, load_at } => orders.pre_copy(&source, load_at).await,
        Action::TakeOver(attempt) => orders.take_over(attempt).await,
        Action::Load { attempt, file } => orders.load(attempt, &file).await,
        Action::Activate { attempt, release, file } => {
            orders.activate(attempt, release, file).await
        }
        Action::ClaimBack { source, sealed, file } => {
            orders.claim_back(source, sealed, &file).await
        }
        Action::Abandon(attempt) => orders.abandon(attempt).await,
        Action::Release(attempt) => orders.release(attempt).await,
        Action::AskGuest(runner) => orders.ask_guest(&runner).await,
        Action::Purge(node) => orders.purge(node).await,
        // Its guests have no devices that could be changed, or kept.
        Action::Wait { .. }
        | Action::Advance(_)
        | Action::Seal { .. }
        | Action::Plug { .. }
        | Action::Checkpoint(_)
        | Action::BringBack { .. } => Err(Failure::Unknown("no order belongs to this".into())),
    }
}
