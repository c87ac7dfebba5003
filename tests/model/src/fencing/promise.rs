//! A timed model of one runner that is shut out of the storage. It runs the product's own rules from
//! [`bellwether_lease::promise`] and [`bellwether_core::fencing::shut_out`].
//!
//! Time advances in ticks, and the runner's clock is almost a tenth slower than the others. In any tick the runner may
//! or may not renew its lease, and may or may not write its claim. That covers the loss of either network, and a
//! freeze. Renewals and writes take no time, because a delay would only shorten the time for which they let the guest
//! run. Eviction has the same effect as a change of owner.

use bellwether_core::fencing::shut_out::stopped_at;
use bellwether_lease::promise::{Holder, QuietWatch, promise, run_until_ns};
use bellwether_types::PausePromise;

use super::{ONE_GUEST, WRITER_STAYS};
use crate::sites::search::{Findings, System, search};

const TICK_MS: u64 = 10_000;
const LEASE_MS: u64 = 30_000;
const PAUSE_MS: u32 = 20_000;
const NS_PER_MS: u64 = 1_000_000;
/// A lease that is this many ticks old is treated as absent. That keeps the number of distinct pause promises finite.
const LEASE_AGE_MAX: u64 = 6;
/// The highest age, in ticks, that is distinguished when states are compared. No rule looks further back.
const AGE_MAX: u64 = 9;
/// The tick at which the model starts. It is late enough that a timer which began at 0 has expired.
const FIRST_TICK: u64 = 20;

/// A bug that the model injects into its use of the rules for pause promises and for shutting a runner out.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flaw {
    NoPromiseAtStart,
    BeyondLeaseNotRecorded,
    PromiseNotCarriedForward,
    WaitIgnoresLease,
    WaitIgnoresElection,
    WaitSurvivesReinstatement,
    ClockTooSlow,
    StallCountsAsQuiet,
}

pub fn explore(flaw: Option<Flaw>) -> Findings {
    search(Promised { flaw })
}

struct Promised {
    flaw: Option<Flaw>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Place {
    Runner,
    Revoked,
    Replaced,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Old {
    /// The runner writes its claim in every tick in which the storage answers.
    Healthy,
    Failing,
    ShutOut,
    HandedOver,
}

#[derive(Clone, Copy, Debug)]
enum Fencer {
    Idle,
    Watching {
        watch: QuietWatch,
        read_tick: u64,
        is_written: bool,
    },
    /// The node that watches the claim has decided to shut the runner out. It may change the owner of the claim and the
    /// disks at any later time, whatever has happened since the decision.
    Decided,
}

#[derive(Clone, Copy, Debug)]
struct State {
    tick: u64,
    old: Old,
    granted_tick: Option<u64>,
    written_tick: u64,
    claim: Option<PausePromise>,
    fencer: Fencer,
    /// The pause promise that the successor found in the claim, or `Some(None)` if the claim had none. `None` while the
    /// successor does not hold the locks.
    found: Option<Option<PausePromise>>,
    place: Place,
    /// The tick of the last lease renewal or of the leader's election, whichever is later.
    last_seen_tick: u64,
    commit_tick: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    Tick,
    /// Two ticks pass in which the storage answers no host.
    Stall,
    Fail,
    Renew,
    Write,
    HandOver,
    Read,
    ChangeOwner,
    Revoke,
    Reinstate,
    TakeOver,
    Reply,
    Abandon,
    Elect,
    /// An election after which a quorum reports the earliest possible time for the last lease.
    ElectInformed,
    Commit,
}

fn ns(tick: u64) -> u64 {
    tick * TICK_MS * NS_PER_MS
}

impl Promised {
    fn has(&self, flaw: Flaw) -> bool {
        self.flaw == Some(flaw)
    }

    fn runner_ns(&self, tick: u64) -> u64 {
        ns(tick) / 100 * if self.has(Flaw::ClockTooSlow) { 70 } else { 91 }
    }

    fn deadline_ns(&self, state: &State) -> u64 {
        state.granted_tick.map_or(0, |tick| self.runner_ns(tick) + LEASE_MS * NS_PER_MS)
    }

    fn is_executing(&self, state: &State) -> bool {
        let written_ns = self.runner_ns(state.written_tick);
        let until_ns = run_until_ns(PAUSE_MS, self.deadline_ns(state), written_ns);
        state.old != Old::HandedOver && self.runner_ns(state.tick) < until_ns
    }

    fn write(&self, state: &mut State) {
        state.written_tick = state.tick;
        state.claim = promise(PAUSE_MS, self.deadline_ns(state), self.runner_ns(state.tick));
        if self.has(Flaw::BeyondLeaseNotRecorded) {
            state.claim = Some(PausePromise { pause_ms: PAUSE_MS, beyond_lease_ms: 0 });
        }
        if let Fencer::Watching { is_written, .. } = &mut state.fencer {
            *is_written = true;
        }
    }

    /// Returns the state of the node that watches the claim, after it has read the claim in this tick.
    fn read(&self, fencer: Fencer, tick: u64) -> Fencer {
        let watching = |watch| Fencer::Watching { watch, read_tick: tick, is_written: false };
        match fencer {
            Fencer::Idle => watching(QuietWatch::new(PAUSE_MS, 0, ns(tick))),
            Fencer::Watching { mut watch, read_tick, is_written } => {
                if self.has(Flaw::StallCountsAsQuiet) && tick > read_tick {
                    watch.see(0, ns(tick - 1));
                }
                match watch.see(u64::from(is_written), ns(tick)) {
                    Holder::Undecided => watching(watch),
                    Holder::Writing => Fencer::Idle,
                    Holder::Quiet => Fencer::Decided,
                }
            }
            Fencer::Decided => Fencer::Decided,
        }
    }

    fn commit_tick(&self, state: &State, found: Option<PausePromise>) -> u64 {
        let last_seen_tick =
            if self.has(Flaw::WaitIgnoresLease) { 0 } else { state.last_seen_tick };
        found.filter(|_| state.old != Old::HandedOver).map_or(state.tick, |found| {
            stopped_at(found, LEASE_MS, last_seen_tick * TICK_MS, state.tick * TICK_MS)
                .div_ceil(TICK_MS)
        })
    }

    fn step(&self, state: &mut State, action: Action) -> Option<()> {
        let State { tick, old, place, .. } = *state;
        let holds_locks = matches!(old, Old::Healthy | Old::Failing);
        match action {
            _ if place == Place::Replaced => return None,
            Action::Tick if old != Old::Healthy || state.written_tick == tick => state.tick += 1,
            Action::Stall if old == Old::Healthy => state.tick += 2,
            Action::Fail if old == Old::Healthy => state.old = Old::Failing,
            Action::Renew if place == Place::Runner => {
                (state.last_seen_tick, state.granted_tick) = (tick, Some(tick));
            }
            Action::Renew => state.last_seen_tick = tick,
            Action::Write if holds_locks => self.write(state),
            Action::HandOver if holds_locks => {
                (state.old, state.fencer) = (Old::HandedOver, Fencer::Idle);
            }
            Action::Read if holds_locks => state.fencer = self.read(state.fencer, tick),
            Action::ChangeOwner if matches!(state.fencer, Fencer::Decided) => {
                (state.old, state.fencer) = (Old::ShutOut, Fencer::Idle);
            }
            Action::Revoke => state.place = Place::Revoked,
            Action::Reinstate if state.found.is_none() => state.place = Place::Runner,
            Action::TakeOver if place == Place::Revoked && !holds_locks => {
                state.found = Some(state.found.unwrap_or(state.claim));
                state.claim = state.claim.filter(|_| !self.has(Flaw::PromiseNotCarriedForward));
            }
            Action::Reply => state.commit_tick = Some(self.commit_tick(state, state.found?)),
            Action::Abandon if self.has(Flaw::WaitSurvivesReinstatement) => state.found = None,
            Action::Abandon => (state.found, state.commit_tick) = (None, None),
            Action::Elect => {
                state.last_seen_tick = if self.has(Flaw::WaitIgnoresElection) { 0 } else { tick };
                state.commit_tick = None;
            }
            Action::ElectInformed => state.commit_tick = None,
            Action::Commit if tick >= state.commit_tick? => state.place = Place::Replaced,
            _ => return None,
        }
        state.granted_tick = state.granted_tick.filter(|at| state.tick - at < LEASE_AGE_MAX);
        Some(())
    }

    /// The state of the node that watches the claim, as a key for comparing states. It uses ages, because absolute
    /// times would make the state space infinite.
    fn fencer_key(&self, state: &State) -> [u64; 3] {
        let Fencer::Watching { watch, read_tick, is_written } = state.fencer else {
            return [u64::MAX, u64::from(matches!(state.fencer, Fencer::Decided)), 0];
        };
        let is_nearly_quiet = { watch }.see(0, ns(read_tick + 1)) == Holder::Quiet;
        [(state.tick - read_tick).min(3), u64::from(is_nearly_quiet), u64::from(is_written)]
    }
}

impl System for Promised {
    type State = State;
    type Key = ([Option<u64>; 4], [u64; 3], [Option<Option<PausePromise>>; 2], Old, Place);
    type Action = Action;

    /// The runner has just started, and has no lease yet.
    fn initial(&mut self) -> State {
        let claim = promise(PAUSE_MS, 0, self.runner_ns(FIRST_TICK));
        State {
            tick: FIRST_TICK,
            old: Old::Healthy,
            granted_tick: None,
            written_tick: FIRST_TICK,
            claim: claim.filter(|_| !self.has(Flaw::NoPromiseAtStart)),
            fencer: Fencer::Idle,
            found: None,
            place: Place::Runner,
            last_seen_tick: FIRST_TICK,
            commit_tick: None,
        }
    }

    fn key(&self, state: &State) -> Self::Key {
        let timers = [
            state.granted_tick.map(|at| state.tick - at),
            Some((state.tick - state.written_tick).min(4)),
            Some((state.tick - state.last_seen_tick).min(AGE_MAX)),
            state.commit_tick.map(|at| at.saturating_sub(state.tick)),
        ];
        (timers, self.fencer_key(state), [Some(state.claim), state.found], state.old, state.place)
    }

    fn actions(&self, _: &State) -> Vec<Action> {
        vec![
            Action::Tick,
            Action::Stall,
            Action::Fail,
            Action::Renew,
            Action::Write,
            Action::HandOver,
            Action::Read,
            Action::ChangeOwner,
            Action::Revoke,
            Action::Reinstate,
            Action::TakeOver,
            Action::Reply,
            Action::Abandon,
            Action::Elect,
            Action::ElectInformed,
            Action::Commit,
        ]
    }

    fn next(&mut self, state: &State, action: Action) -> Option<State> {
        let mut state = *state;
        self.step(&mut state, action)?;
        Some(state)
    }

    fn broken(&self, state: &State) -> Option<&'static str> {
        match (state.place, state.old, state.fencer) {
            (Place::Replaced, ..) if self.is_executing(state) => Some(ONE_GUEST),
            (_, Old::Healthy, Fencer::Decided) => Some(WRITER_STAYS),
            _ => None,
        }
    }

    /// Whether the search for a finished failover may use this action. The failover must be able to finish without any
    /// help from the old runner, which stays silent.
    fn helps(&self, action: Action) -> bool {
        use Action::{Abandon, Elect, ElectInformed, HandOver, Reinstate, Renew, Stall, Write};
        !matches!(
            action,
            Stall | Renew | Write | HandOver | Reinstate | Abandon | Elect | ElectInformed
        )
    }

    fn is_at_rest(&self, state: &State) -> bool {
        state.place == Place::Replaced
    }

    fn outcome(&self, state: &State) -> Option<&'static str> {
        match (state.place, state.old) {
            (Place::Replaced, Old::HandedOver) => Some("handed over"),
            (Place::Replaced, _) => Some("failed over"),
            (Place::Revoked, Old::ShutOut) if self.is_executing(state) => {
                Some("executes while shut out")
            }
            _ => None,
        }
    }

    fn describe(&self, state: &State) -> String {
        let State { tick, old, place, claim, commit_tick, .. } = state;
        let guest = if self.is_executing(state) { "executes" } else { "is paused" };
        format!("tick {tick} | {old:?}, guest {guest} | {claim:?} | {place:?} | {commit_tick:?}")
    }
}
