//! A model of the time from which a new leader counts its wait. It runs [`bellwether_core::members::succession`].
//!
//! Controller 0 leads term 1, and controller 1 term 2. The old leader grants a lease whenever any other controller still
//! accepts it. Controller 2 can restart.

use bellwether_core::members::succession::{Support, leaderless_ms};

use super::NO_LATER_LEASE;
use crate::sites::search::{Findings, System, search};

const TICK_MS: u64 = 1_000;
const END_MS: u64 = 4 * TICK_MS;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    OwnTimeOnly,
    LeaderForgetsItself,
    RestartForgets,
}

pub fn explore(flaw: Option<Flaw>) -> Findings {
    search(Succession(flaw))
}

struct Succession(Option<Flaw>);

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct State {
    now: u64,
    support: [Support; 3],
    /// The reply of each controller that has accepted the new leader.
    quiet_ms: [Option<u64>; 3],
    granted_at: u64,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Tick,
    GrantWith(usize),
    Accept(usize),
    Restart,
}

impl Succession {
    /// The time from which the new leader counts, once a quorum has confirmed it.
    fn counts_from(&self, state: &State) -> Option<u64> {
        let own = state.quiet_ms[1].filter(|_| state.quiet_ms.iter().flatten().count() > 1)?;
        let all = if self.0 == Some(Flaw::OwnTimeOnly) {
            vec![own]
        } else {
            state.quiet_ms.map(Option::unwrap_or_default).into()
        };
        Some(state.now - leaderless_ms(all))
    }
}

impl System for Succession {
    type State = State;
    type Key = State;
    type Action = Action;

    fn initial(&mut self) -> State {
        State { now: 0, support: [Support::new(0); 3], quiet_ms: [None; 3], granted_at: 0 }
    }

    fn key(&self, state: &State) -> State {
        *state
    }

    fn actions(&self, _: &State) -> Vec<Action> {
        (0..3)
            .map(Action::Accept)
            .chain([1, 2].map(Action::GrantWith))
            .chain([Action::Tick, Action::Restart])
            .collect()
    }

    fn next(&mut self, state: &State, action: Action) -> Option<State> {
        let (mut next, now) = (*state, state.now);
        match action {
            Action::Tick if now < END_MS => next.now += TICK_MS,
            Action::GrantWith(other) if state.quiet_ms[0].or(state.quiet_ms[other]).is_none() => {
                if self.0 != Some(Flaw::LeaderForgetsItself) {
                    next.support[0].note(1, 0, now);
                }
                next.support[other].note(1, 0, now);
                next.granted_at = now;
            }
            Action::Accept(id) => {
                next.support[id].note(2, 1, now);
                next.quiet_ms[id] = Some(next.support[id].quiet_ms(2, now));
            }
            Action::Restart => {
                next.support[2] =
                    Support::new(if self.0 == Some(Flaw::RestartForgets) { 0 } else { now })
            }
            _ => return None,
        }
        Some(next)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        (self.counts_from(state)? < state.granted_at).then_some(NO_LATER_LEASE)
    }

    fn helps(&self, _: Action) -> bool {
        true
    }

    fn is_at_rest(&self, state: &State) -> bool {
        self.counts_from(state).is_some()
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        (self.counts_from(state)? < state.now).then_some("overlapped")
    }

    fn describe(&self, state: &State) -> String {
        format!("{state:?}")
    }
}
