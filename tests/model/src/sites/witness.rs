//! A timed model of one automatic failover. It runs the product's own rules from [`bellwether_core::dr::witness`].
//!
//! The owner site may grant leases to its VMs only while it holds a *site lease* from the replica site or the witness.
//! Time advances in ticks, and the owner's clock is a tenth slower than the others. The model has only one request for
//! a site lease in flight. That is enough, because a guest depends on only one site lease: the one under which its last
//! VM lease was granted.

use bellwether_core::dr::Vote;
use bellwether_core::dr::witness::{
    EXPIRY_MS, Grants, LEASE_MS, SiteLease, Standby, WitnessDecision,
};

use super::search::{Findings, System, search};
use super::{ONE_RUNNER, cluster_id};

const LEASE_TICKS: u64 = 3;
const TICK_MS: u64 = EXPIRY_MS / LEASE_TICKS;
/// The time that the replica site allows for the owner site's VMs to stop after the site lease has expired. With the
/// margin that is added for clock drift, it equals one tick of the model. The modelled guest runs for that tick, and so
/// stops at the last permitted moment.
const FENCE_MS: u64 = TICK_MS * 8 / 9;
/// The tick at which the model starts. It is late enough that a timer which began at 0 has expired.
const FIRST_TICK: u64 = 10;

/// A bug that is injected into the way in which the model applies the rules of automatic failover.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    LeaseFromArrival,
    ClockTooSlow,
    PromiseNotRecorded,
    ReplicaIgnoresElection,
    WitnessIgnoresElection,
    NoVote,
    NoFenceWait,
    /// The replica site gives up its failover and grants the owner another lease, although the failover that it has
    /// already proposed may still be committed.
    NoBarrier,
}

pub fn explore(flaw: Option<Flaw>) -> Findings {
    let claim = |generation, owner, peer| Vote {
        generation,
        owner: cluster_id(owner),
        peer: cluster_id(peer),
    };
    search(Witnessed { flaw, old: claim(1, 0, 1), new: claim(2, 1, 0) })
}

struct Witnessed {
    flaw: Option<Flaw>,
    old: Vote,
    new: Vote,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Call {
    None,
    ToReplica,
    ToWitness,
    Granted,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Poll {
    None,
    Takeover,
    /// The replica site asks the witness what it has committed, without requesting a takeover.
    Question,
    Voted,
}

/// An entry in a site's log.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Entry {
    None,
    Proposed,
    Committed,
}

#[derive(Clone, Copy)]
struct State {
    tick: u64,
    lease: SiteLease,
    call: Call,
    asked_tick: u64,
    /// The first tick in which the owner's guest is certainly stopped.
    stopped_tick: u64,
    standby: Standby,
    has_given_up: bool,
    poll: Poll,
    failover: Entry,
    grants: Grants,
    vote: Entry,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Tick,
    /// The owner site asks the replica site or the witness for a site lease, and abandons its previous request.
    Ask(Call),
    Answer,
    Extend,
    Poll,
    Judge,
    CommitVote,
    NoteVote,
    ProposeFailover,
    CommitFailover,
    GiveUp,
    ElectAtReplica,
    ElectAtWitness,
}

impl Witnessed {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn owner_ms(&self, tick: u64) -> u64 {
        tick * TICK_MS * if self.has(Flaw::ClockTooSlow) { 8 } else { 9 } / 10
    }

    fn fenced_at(&self, state: &State) -> Option<u64> {
        state.standby.fenced_at(if self.has(Flaw::NoFenceWait) { 0 } else { FENCE_MS })
    }

    fn judge(&self, state: &mut State, is_takeover: bool) -> WitnessDecision {
        let vote = if state.vote == Entry::Committed { &self.new } else { &self.old };
        let claim = if is_takeover { &self.new } else { &self.old };
        state.grants.judge(Some(vote), claim, is_takeover, state.tick * TICK_MS)
    }

    fn answer(&self, state: &mut State) -> Option<()> {
        let is_granted = match state.call {
            Call::ToReplica if self.has(Flaw::PromiseNotRecorded) => true,
            Call::ToReplica if state.failover == Entry::Committed => false,
            Call::ToReplica => state.standby.promise(state.tick * TICK_MS) > 0,
            Call::ToWitness => self.judge(state, false) == WitnessDecision::Grant,
            Call::None | Call::Granted => return None,
        };
        state.call = if is_granted { Call::Granted } else { Call::None };
        Some(())
    }

    fn step(&self, state: &mut State, action: Action) -> Option<()> {
        let now = state.tick * TICK_MS;
        let since = |flaw| if self.has(flaw) { 0 } else { now };
        match action {
            Action::Tick => state.tick += 1,
            Action::Ask(call) => (state.call, state.asked_tick) = (call, state.tick),
            Action::Answer => self.answer(state)?,
            Action::Extend if state.call == Call::Granted => {
                let is_late = self.has(Flaw::LeaseFromArrival);
                let from = if is_late { state.tick } else { state.asked_tick };
                state.lease.extend(1, self.owner_ms(from), LEASE_MS);
                state.call = Call::None;
            }
            Action::Poll if state.standby.is_owner_silent(now) => state.poll = Poll::Takeover,
            Action::Poll => state.poll = Poll::Question,
            Action::Judge if matches!(state.poll, Poll::Takeover | Poll::Question) => {
                if state.poll == Poll::Takeover
                    && self.judge(state, true) == WitnessDecision::Commit
                {
                    state.vote = Entry::Proposed;
                }
                let is_voted = state.vote == Entry::Committed || self.has(Flaw::NoVote);
                state.poll = if is_voted { Poll::Voted } else { Poll::None };
            }
            Action::CommitVote if state.vote == Entry::Proposed => state.vote = Entry::Committed,
            Action::NoteVote if state.poll == Poll::Voted => {
                state.standby.note_vote(now);
                state.poll = Poll::None;
            }
            Action::ProposeFailover if state.failover == Entry::None => {
                self.fenced_at(state).filter(|at| now >= *at)?;
                state.failover = Entry::Proposed;
            }
            Action::CommitFailover if state.failover == Entry::Proposed => {
                state.failover = Entry::Committed;
            }
            Action::GiveUp if state.failover != Entry::Committed => {
                self.fenced_at(state)?;
                state.standby.give_up();
                state.has_given_up = true;
                if !self.has(Flaw::NoBarrier) {
                    state.failover = Entry::None;
                }
            }
            Action::ElectAtReplica if state.failover != Entry::Committed => {
                state.standby = Standby::new(since(Flaw::ReplicaIgnoresElection));
                (state.has_given_up, state.failover) = (false, Entry::None);
            }
            Action::ElectAtWitness => {
                state.grants = Grants::new(since(Flaw::WitnessIgnoresElection));
                if state.vote == Entry::Proposed {
                    state.vote = Entry::None;
                }
            }
            _ => return None,
        }
        Some(())
    }

    /// The number of ticks until each timer expires. States are compared by these numbers, because the absolute times
    /// that the product's code stores would make the state space infinite.
    fn timers(&self, state: &State) -> [u64; 7] {
        let tick = state.tick;
        let until = |has_run_out: &dyn Fn(u64) -> bool| {
            (0..=LEASE_TICKS).find(|ahead| has_run_out(tick + ahead)).unwrap_or(LEASE_TICKS + 1)
        };
        let would_vote =
            |tick| self.judge(&mut State { tick, ..*state }, true) != WitnessDecision::Refuse;
        let would_grant = self.judge(&mut { *state }, false) == WitnessDecision::Grant;
        let fence_tick = self.fenced_at(state).map(|at| at.div_ceil(TICK_MS));
        let call_age = if state.call == Call::None { 0 } else { tick - state.asked_tick };
        [
            until(&|tick| !state.lease.lasts(1, self.owner_ms(tick))),
            state.stopped_tick.saturating_sub(tick),
            call_age.min(LEASE_TICKS + 1),
            until(&|tick| state.standby.is_owner_silent(tick * TICK_MS)),
            fence_tick.map_or(u64::MAX, |at| at.saturating_sub(tick)),
            until(&would_vote),
            u64::from(would_grant),
        ]
    }
}

impl System for Witnessed {
    type State = State;
    type Key = ([u64; 7], Call, Poll, [Entry; 2], bool);
    type Action = Action;

    fn initial(&mut self) -> State {
        let now = FIRST_TICK * TICK_MS;
        State {
            tick: FIRST_TICK,
            lease: SiteLease::default(),
            call: Call::None,
            asked_tick: 0,
            stopped_tick: 0,
            standby: Standby::new(now),
            has_given_up: false,
            poll: Poll::None,
            failover: Entry::None,
            grants: Grants::new(now),
            vote: Entry::None,
        }
    }

    fn key(&self, state: &State) -> Self::Key {
        let entries = [state.vote, state.failover];
        (self.timers(state), state.call, state.poll, entries, state.has_given_up)
    }

    fn actions(&self, _: &State) -> Vec<Action> {
        vec![
            Action::Tick,
            Action::Ask(Call::ToReplica),
            Action::Ask(Call::ToWitness),
            Action::Answer,
            Action::Extend,
            Action::Poll,
            Action::Judge,
            Action::CommitVote,
            Action::NoteVote,
            Action::ProposeFailover,
            Action::CommitFailover,
            Action::GiveUp,
            Action::ElectAtReplica,
            Action::ElectAtWitness,
        ]
    }

    fn next(&mut self, state: &State, action: Action) -> Option<State> {
        let mut state = *state;
        self.step(&mut state, action)?;
        // While its site lease lasts, the owner site grants VM leases until the end of this tick. The guest can then
        // run for one more tick.
        if state.lease.lasts(1, self.owner_ms(state.tick)) {
            state.stopped_tick = state.tick + 2;
        }
        Some(state)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        let both_run = state.failover == Entry::Committed && state.tick < state.stopped_tick;
        both_run.then_some(ONE_RUNNER)
    }

    /// The actions that may be used to show that the failover can finish. It must need no help from the owner site,
    /// which stays silent.
    fn helps(&self, action: Action) -> bool {
        use Action::{Ask, ElectAtReplica, ElectAtWitness, GiveUp};
        !matches!(action, Ask(_) | GiveUp | ElectAtReplica | ElectAtWitness)
    }

    fn is_at_rest(&self, state: &State) -> bool {
        state.failover == Entry::Committed
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        let is_renewed = state.lease.lasts(1, self.owner_ms(state.tick));
        match state.failover {
            Entry::Committed => Some("failed over"),
            _ if state.has_given_up && is_renewed => Some("the owner runs again"),
            _ => None,
        }
    }

    fn describe(&self, state: &State) -> String {
        let State { tick, stopped_tick, call, vote, failover, .. } = state;
        format!(
            "tick {tick} | guest stopped at {stopped_tick} | call {call:?} | vote {vote:?} | failover {failover:?}"
        )
    }
}
