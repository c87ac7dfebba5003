//! A change of a file's owner that a client repeats after a restart of the server, and `retire_unused_owners`.
//!
//! The client gets no answer to its change, and can repeat it at any time after a restart. Meanwhile two runners take the
//! file in turn. Each uses the owner that it finds, if nobody has locked that owner's byte.

use crate::fencing::ONE_WRITER;
use crate::sites::search::{Findings, System, search};

/// The owner that the unanswered change sets.
const REPEATED: u8 = 1;
const RESTARTS_MAX: u8 = 2;
const SHUT_OUTS_MAX: u8 = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    NoRetirement,
    /// The server grants new locks before it has retired the owners.
    RetiresLate,
    /// A write that passed its check earlier lands after the change, and so hides it.
    WriteInFlight,
    /// A runner takes the new owner from the same server that has not answered the change. Retirement cannot help then.
    UsedBeforeRestart,
}

pub fn explore(flaw: Option<Flaw>) -> Findings {
    search(Owners { flaw })
}

struct Owners {
    flaw: Option<Flaw>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
enum Change {
    #[default]
    Unsent,
    /// The present server has applied it, and would recognise a repetition.
    Unanswered,
    Repeatable,
    Answered,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Runner {
    owner: u8,
    has_lock: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
struct State {
    owner: u8,
    /// How many random owners have been drawn.
    drawn: u8,
    /// Whether the file's last change was one of its owner.
    is_changed: bool,
    change: Change,
    /// In the order of their starts.
    runners: Vec<Runner>,
    is_in_grace: bool,
    must_retire: bool,
    restarts: u8,
    shut_outs: u8,
}

impl State {
    fn set_owner(&mut self, owner: u8) {
        self.owner = owner;
        self.is_changed = true;
    }

    fn set_random_owner(&mut self) {
        self.drawn += 1;
        self.set_owner(REPEATED + self.drawn);
    }

    fn can_write(&self, runner: &Runner) -> bool {
        runner.has_lock && runner.owner == self.owner
    }

    fn is_locked(&self) -> bool {
        self.runners.iter().any(|it| self.can_write(it))
    }

    fn retire(&mut self) {
        if std::mem::take(&mut self.must_retire) && self.is_changed && !self.is_locked() {
            self.set_random_owner();
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Send,
    Answer,
    Start,
    Write,
    /// A change of owner that is answered.
    ShutOut,
    Restart,
    /// This runner does not reclaim its lock.
    Drop(usize),
    EndGrace,
    Retire,
}

impl Owners {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn may_start(&self, state: &State) -> bool {
        let is_unanswered = state.change == Change::Unanswered && state.owner == REPEATED;
        if is_unanswered && !self.has(Flaw::UsedBeforeRestart) {
            return false;
        }
        !state.is_in_grace && !state.is_locked() && state.runners.len() < 2
    }
}

impl System for Owners {
    type State = State;
    type Key = State;
    type Action = Action;

    fn initial(&mut self) -> State {
        State::default()
    }

    fn key(&self, state: &State) -> State {
        state.clone()
    }

    fn actions(&self, state: &State) -> Vec<Action> {
        let mut actions = vec![Action::Send, Action::Answer, Action::Start, Action::Write];
        actions.extend([Action::ShutOut, Action::Restart]);
        if state.is_in_grace {
            actions.push(Action::EndGrace);
            actions.extend((0..state.runners.len()).map(Action::Drop));
        } else {
            actions.push(Action::Retire);
        }
        actions
    }

    fn next(&mut self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Send if matches!(state.change, Change::Unsent | Change::Repeatable) => {
                next.set_owner(REPEATED);
                next.change = Change::Unanswered;
            }
            Action::Answer if state.change == Change::Unanswered => next.change = Change::Answered,
            Action::Start if self.may_start(state) => {
                next.runners.push(Runner { owner: state.owner, has_lock: true });
            }
            Action::Write if state.is_locked() || self.has(Flaw::WriteInFlight) => {
                next.is_changed = false;
            }
            Action::ShutOut if state.shut_outs < SHUT_OUTS_MAX => {
                next.shut_outs += 1;
                next.set_random_owner();
            }
            Action::Restart if state.restarts < RESTARTS_MAX => {
                next.restarts += 1;
                next.is_in_grace = true;
                next.must_retire = !self.has(Flaw::NoRetirement);
                if state.change == Change::Unanswered {
                    next.change = Change::Repeatable;
                }
            }
            Action::Drop(runner) => next.runners[runner].has_lock = false,
            Action::EndGrace => {
                next.is_in_grace = false;
                if !self.has(Flaw::RetiresLate) {
                    next.retire();
                }
            }
            Action::Retire => next.retire(),
            _ => return None,
        }
        Some(next)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        (state.runners.len() == 2 && state.can_write(&state.runners[0])).then_some(ONE_WRITER)
    }

    fn helps(&self, _: Action) -> bool {
        true
    }

    fn is_at_rest(&self, state: &State) -> bool {
        !state.is_in_grace
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        let was_retired = state.drawn > state.shut_outs;
        let is_repeated = was_retired && state.owner == REPEATED && state.runners.len() == 2;
        is_repeated.then_some("repeated after two runners")
    }

    fn describe(&self, state: &State) -> String {
        format!("{state:?}")
    }
}
