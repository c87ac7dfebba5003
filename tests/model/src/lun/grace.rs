//! The grace period of a LUN's new server. It runs the product's [`Awaited`].
//!
//! One host runs one guest, and can lose and regain either network at any time. The server can change at any time, and its
//! configuration can be outdated. `fencing::promise` checks how the leader calculates its wait for a pause promise.

use bellwether_agent_core::grace::Awaited;
use bellwether_types::lun::LunTimes;

use super::NO_LATE_RECLAIM;
use crate::fencing::ONE_GUEST;
use crate::sites::search::{Findings, System, search};

/// With this lease, the search for a host takes one tick, and the NFS lease four.
const LEASE_MS: u64 = 1_000;
const TICK_MS: u64 = 2_500;
const NFS_LEASE_TICKS: u8 = 4;
/// A pause promise outlasts the search.
const PROMISE_TICKS: u8 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    /// Every lost host is dropped after the search.
    PromisesNotChecked,
    /// Only the claims of the boot that the configuration names are checked, though the host may have rebooted since.
    OnlyLostBootChecked,
    /// A failover that finds the locks free does not wait for the promise.
    FreeLockIsProof,
    /// The former server still answers the host during the grace period.
    PredecessorSends,
    RecordKept,
    /// The server grants new locks before the record is durably gone.
    RecordRemovedLate,
}

pub fn explore(has_promise: bool, flaw: Option<Flaw>) -> Findings {
    search(Grace { has_promise, flaw })
}

struct Grace {
    has_promise: bool,
    flaw: Option<Flaw>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
enum Server {
    Grace {
        waited_ticks: u8,
        has_answered: bool,
    },
    /// It has decided to end the grace period. The host can still reclaim.
    Ending,
    #[default]
    Open,
}

/// The boot of the host that the leader had lost, when it last configured the server.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum LostBoot {
    Earlier,
    Present,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
enum Successor {
    #[default]
    Absent,
    Locked,
    Runs,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug)]
struct State {
    server: Server,
    lost_boot: Option<LostBoot>,
    lacks_storage: bool,
    lacks_management: bool,
    /// Whether the LUN has the record that lets the host reclaim.
    has_record: bool,
    /// Whether the present server knows the host's locks.
    has_locks: bool,
    was_dropped: bool,
    /// Whether the host has learnt that its locks are gone, and has stopped its guest.
    has_given_up: bool,
    /// The time since the guest's last answer from the storage, and since its last lease.
    silent_ticks: u8,
    unleased_ticks: u8,
    successor: Successor,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    ToggleStorage,
    ToggleManagement,
    Configure,
    ChangeServer,
    Search,
    Reclaim,
    Judge,
    /// The kernel ends the grace period by itself.
    TimeOut,
    EndGrace,
    RemoveRecord,
    Lock,
    Start,
    Tick,
}

impl Grace {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn is_within_promise(&self, state: &State) -> bool {
        self.has_promise && state.silent_ticks.min(state.unleased_ticks) < PROMISE_TICKS
    }

    fn executes(&self, state: &State) -> bool {
        if state.has_given_up {
            false
        } else if self.has_promise {
            self.is_within_promise(state)
        } else {
            state.silent_ticks < NFS_LEASE_TICKS
        }
    }

    fn may_drop(&self, state: &State) -> bool {
        let Server::Grace { waited_ticks, has_answered } = state.server else { return false };
        let is_lost_with_promises = match state.lost_boot {
            None => false,
            Some(LostBoot::Earlier) if self.has(Flaw::OnlyLostBootChecked) => true,
            Some(_) => self.has_promise || self.has(Flaw::PromisesNotChecked),
        };
        let waited_ms = u64::from(waited_ticks) * TICK_MS;
        Awaited { has_answered, is_lost_with_promises }
            .may_be_dropped(waited_ms, LunTimes::of(LEASE_MS))
    }

    fn tick(&self, state: &mut State) {
        let mut is_served = state.has_locks;
        if let Server::Grace { waited_ticks, .. } = &mut state.server {
            *waited_ticks = NFS_LEASE_TICKS.min(*waited_ticks + 1);
            is_served |= self.has(Flaw::PredecessorSends);
        }
        state.silent_ticks = NFS_LEASE_TICKS.min(state.silent_ticks + 1);
        state.unleased_ticks = PROMISE_TICKS.min(state.unleased_ticks + 1);
        if is_served && !state.lacks_storage {
            state.silent_ticks = 0;
        }
        if !state.lacks_management && state.successor == Successor::Absent {
            state.unleased_ticks = 0;
        }
    }
}

impl System for Grace {
    type State = State;
    type Key = State;
    type Action = Action;

    fn initial(&mut self) -> State {
        let lost_boot = Some(LostBoot::Earlier);
        State { lost_boot, has_record: true, has_locks: true, ..State::default() }
    }

    fn key(&self, state: &State) -> State {
        *state
    }

    fn actions(&self, state: &State) -> Vec<Action> {
        let mut actions = vec![
            Action::ToggleStorage,
            Action::ToggleManagement,
            Action::Configure,
            Action::ChangeServer,
            Action::Reclaim,
            Action::Start,
            Action::Tick,
        ];
        match state.server {
            Server::Grace { .. } => {
                actions.extend([Action::Search, Action::Judge, Action::TimeOut]);
            }
            Server::Ending => actions.push(Action::EndGrace),
            Server::Open => actions.extend([Action::RemoveRecord, Action::Lock]),
        }
        actions
    }

    fn next(&mut self, state: &State, action: Action) -> Option<State> {
        let mut next = *state;
        let can_reclaim = !state.lacks_storage && !state.has_locks && !state.has_given_up;
        match action {
            Action::ToggleStorage => next.lacks_storage = !state.lacks_storage,
            Action::ToggleManagement => next.lacks_management = !state.lacks_management,
            Action::Configure => {
                next.lost_boot = state.lacks_management.then_some(LostBoot::Present);
            }
            Action::ChangeServer => {
                next.server = Server::Grace { waited_ticks: 0, has_answered: false };
                next.has_locks = false;
            }
            Action::Search if !state.lacks_storage => {
                if let Server::Grace { has_answered, .. } = &mut next.server {
                    *has_answered = true;
                }
            }
            Action::Reclaim if can_reclaim => {
                next.has_locks = state.has_record && state.server != Server::Open;
                next.has_given_up = !next.has_locks;
            }
            Action::Judge if state.has_locks || !state.has_record || self.may_drop(state) => {
                next.server = Server::Ending;
            }
            Action::TimeOut => {
                if let Server::Grace { waited_ticks: NFS_LEASE_TICKS, .. } = state.server {
                    next.server = Server::Ending;
                }
            }
            Action::EndGrace => {
                next.server = Server::Open;
                next.was_dropped |= !state.has_locks;
                if !self.has(Flaw::RecordKept) && !self.has(Flaw::RecordRemovedLate) {
                    next.has_record &= state.has_locks;
                }
            }
            Action::RemoveRecord if self.has(Flaw::RecordRemovedLate) => {
                next.has_record &= state.has_locks;
            }
            Action::Lock if !state.has_locks && state.lacks_management => {
                if state.successor == Successor::Absent {
                    next.successor = Successor::Locked;
                }
            }
            Action::Start if state.successor == Successor::Locked => {
                if !self.is_within_promise(state) || self.has(Flaw::FreeLockIsProof) {
                    next.successor = Successor::Runs;
                }
            }
            Action::Tick => self.tick(&mut next),
            _ => return None,
        }
        Some(next)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        if state.was_dropped && state.has_locks {
            return Some(NO_LATE_RECLAIM);
        }
        (state.successor == Successor::Runs && self.executes(state)).then_some(ONE_GUEST)
    }

    /// The grace period must end, whichever networks the host has.
    fn helps(&self, action: Action) -> bool {
        !matches!(action, Action::ToggleStorage | Action::ToggleManagement | Action::ChangeServer)
    }

    fn is_at_rest(&self, state: &State) -> bool {
        state.server == Server::Open
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        if state.successor == Successor::Runs {
            Some("failed over")
        } else if state.was_dropped && self.executes(state) {
            Some("dropped while it executes")
        } else {
            (state.server == Server::Ending && state.has_locks).then_some("reclaimed")
        }
    }

    fn describe(&self, state: &State) -> String {
        format!("{state:?}")
    }
}
