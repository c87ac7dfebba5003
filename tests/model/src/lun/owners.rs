//! Changes of a file's owner that clients repeat after a restart of the server, and their confirmations.
//!
//! Each of three clients sets a new owner, and confirms it once that is answered. The server can restart at any time, so
//! a request can take effect any number of times until it is answered. Meanwhile runners open, lock and release the file.

use super::NO_READMISSION;
use crate::sites::search::{Findings, System, search};

/// Client 0 sets the owner 1, client 1 the owner 2, and so on.
const CLIENTS: usize = 3;
const RUNNERS_MAX: usize = 2;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    /// Runners use any owner.
    NoConfirmation,
    /// The request that sets an owner also confirms it.
    ConfirmsAtOnce,
    /// A confirmation is a flag, which does not name its owner.
    ConfirmsAnyOwner,
}

pub fn explore(flaw: Option<Flaw>) -> Findings {
    search(Owners { flaw })
}

struct Owners {
    flaw: Option<Flaw>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
enum Request {
    #[default]
    Change,
    Confirmation,
    Done,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
struct Client {
    request: Request,
    has_taken_effect: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct Runner {
    owner: usize,
    has_lock: bool,
    was_shut_out: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
struct State {
    owner: usize,
    /// The owner that the file's group confirms.
    confirmed: Option<usize>,
    clients: [Client; CLIENTS],
    runners: Vec<Runner>,
    has_repeated: bool,
}

impl State {
    fn is_locked(&self) -> bool {
        self.runners.iter().any(|it| it.has_lock && it.owner == self.owner)
    }
}

#[derive(Clone, Copy, Debug)]
enum Action {
    /// This client's request takes effect, perhaps again.
    Apply(usize),
    Answer(usize),
    Open,
    Lock(usize),
    Unlock(usize),
}

impl Owners {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn may_open(&self, state: &State) -> bool {
        state.confirmed == Some(state.owner) || state.is_locked() || self.has(Flaw::NoConfirmation)
    }

    fn apply(&self, state: &mut State, client: usize) {
        let owner = client + 1;
        match state.clients[client].request {
            Request::Change => {
                state.owner = owner;
                state.confirmed = if self.has(Flaw::ConfirmsAtOnce) { Some(owner) } else { None };
                for runner in &mut state.runners {
                    runner.was_shut_out |= runner.owner != owner;
                }
            }
            Request::Confirmation if self.has(Flaw::ConfirmsAnyOwner) => {
                state.confirmed = Some(state.owner);
            }
            Request::Confirmation => state.confirmed = Some(owner),
            Request::Done => return,
        }
        state.has_repeated |= state.clients[client].has_taken_effect;
        state.clients[client].has_taken_effect = true;
    }
}

impl System for Owners {
    type State = State;
    type Key = State;
    type Action = Action;

    fn initial(&mut self) -> State {
        State { confirmed: Some(0), ..State::default() }
    }

    fn key(&self, state: &State) -> State {
        state.clone()
    }

    fn actions(&self, state: &State) -> Vec<Action> {
        let mut actions = vec![Action::Open];
        for client in 0..CLIENTS {
            actions.extend([Action::Apply(client), Action::Answer(client)]);
        }
        for runner in 0..state.runners.len() {
            actions.extend([Action::Lock(runner), Action::Unlock(runner)]);
        }
        actions
    }

    fn next(&mut self, state: &State, action: Action) -> Option<State> {
        let mut next = state.clone();
        match action {
            Action::Apply(client) => self.apply(&mut next, client),
            Action::Answer(client) if state.clients[client].has_taken_effect => {
                let request = match state.clients[client].request {
                    Request::Change => Request::Confirmation,
                    Request::Confirmation | Request::Done => Request::Done,
                };
                next.clients[client] = Client { request, has_taken_effect: false };
            }
            Action::Open if state.runners.len() < RUNNERS_MAX && self.may_open(state) => {
                let runner = Runner { owner: state.owner, has_lock: false, was_shut_out: false };
                next.runners.push(runner);
            }
            Action::Lock(runner)
                if state.runners[runner].owner == state.owner && !state.is_locked() =>
            {
                next.runners[runner].has_lock = true;
            }
            Action::Unlock(runner) => next.runners[runner].has_lock = false,
            _ => return None,
        }
        Some(next)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        let is_readmitted =
            state.runners.iter().any(|it| it.was_shut_out && it.owner == state.owner);
        is_readmitted.then_some(NO_READMISSION)
    }

    fn helps(&self, _: Action) -> bool {
        true
    }

    fn is_at_rest(&self, state: &State) -> bool {
        state.clients.iter().all(|it| it.request == Request::Done)
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        if state.is_locked() && state.confirmed != Some(state.owner) {
            return Some("a confirmation in use is overwritten");
        }
        let shut_out = state.runners.iter().filter(|it| it.was_shut_out).count();
        (state.has_repeated && shut_out == RUNNERS_MAX).then_some("repeated after two runners")
    }

    fn describe(&self, state: &State) -> String {
        format!("{state:?}")
    }
}
