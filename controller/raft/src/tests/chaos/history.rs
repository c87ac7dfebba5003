//! Compares the results that callers received with the final log.
//!
//! Each test command carries its number in its timestamp field. The state keeps an event for each of its latest
//! commands, with that timestamp, in log order. So any observed state reveals the order in which the writes were
//! applied, and a write or read whose real-time order contradicts it is detected.

use std::collections::BTreeMap;

use crate::StateView;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriteOutcome {
    Nothing,
    /// The write was acknowledged at this time.
    Done(u64),
    /// The write was refused, and had no effect.
    Refused,
}

struct Write {
    called: u64,
    outcome: WriteOutcome,
}

/// The history of calls. Time is a counter that advances with every call and every reply.
#[derive(Default)]
pub struct History {
    clock: u64,
    writes: BTreeMap<u64, Write>,
    /// The controller whose leadership was confirmed in each term.
    leaders: BTreeMap<u64, u64>,
    /// A digest of the state at each log index, as first seen on any controller. Later reads must match it.
    states: BTreeMap<u64, u64>,
    pub acknowledged: u64,
    pub unknown: u64,
    pub refused: u64,
    pub reads: u64,
}

impl History {
    pub fn now(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Records the start of a write, and returns its number.
    pub fn called(&mut self) -> u64 {
        let (called, number) = (self.now(), self.writes.len() as u64 + 1);
        self.writes.insert(number, Write { called, outcome: WriteOutcome::Nothing });
        number
    }

    pub fn done(&mut self, number: u64) {
        let now = self.now();
        self.acknowledged += 1;
        self.writes.get_mut(&number).unwrap().outcome = WriteOutcome::Done(now);
    }

    pub fn nothing_done(&mut self, number: u64) {
        self.refused += 1;
        self.writes.get_mut(&number).unwrap().outcome = WriteOutcome::Refused;
    }

    /// Records that a quorum confirmed this controller's leadership.
    pub fn led(&mut self, term: u64, controller: u64) {
        let first = *self.leaders.entry(term).or_insert(controller);
        assert_eq!(first, controller, "two controllers lead in term {term}");
    }

    /// Checks the view returned by a read that began at `asked`.
    pub fn read(&mut self, asked: u64, view: &StateView) {
        self.reads += 1;
        self.look(view);
        let order = order(view);
        for (number, write) in &self.writes {
            if let WriteOutcome::Done(at) = write.outcome
                && at < asked
            {
                let there = order.contains_key(number);
                assert!(
                    there,
                    "a read does not see write {number}, acknowledged before it was asked"
                );
            }
        }
    }

    /// Checks that a controller's view, stale or not, is a state that the log really had.
    pub fn look(&mut self, view: &StateView) {
        let order = order(view);
        let digest = order.keys().chain(order.values()).fold(7, |digest: u64, number| {
            (digest ^ number).wrapping_mul(0x0000_0100_0000_01B3).rotate_left(17)
        });
        let index = view.last_applied.map_or(0, |at| at.index);
        let known = *self.states.entry(index).or_insert(digest);
        assert_eq!(known, digest, "two controllers have different states as of entry {index}");
        for number in order.keys() {
            let outcome = self.writes[number].outcome;
            assert_ne!(outcome, WriteOutcome::Refused, "write {number} was refused, but applied");
        }
    }

    /// Checks the final view: it contains every acknowledged write, in an order that is consistent with real time.
    pub fn finish(&mut self, view: &StateView) {
        let asked = self.now();
        self.read(asked, view);
        let by_place: BTreeMap<u64, u64> =
            order(view).into_iter().map(|(number, place)| (place, number)).collect();
        // Real-time order: if write A was acknowledged before write B was called, A must come before B in the log.
        let mut called_last = 0;
        for number in by_place.values() {
            let write = &self.writes[number];
            if let WriteOutcome::Done(at) = write.outcome {
                assert!(at > called_last, "write {number} follows one that was called later");
            }
            called_last = called_last.max(write.called);
        }
    }
}

/// Maps the number of each write that has been applied to this state to that write's position in log order.
fn order(view: &StateView) -> BTreeMap<u64, u64> {
    let events = view.state.events.iter();
    let order: BTreeMap<u64, u64> = events.map(|event| (event.at, event.seq)).collect();
    assert_eq!(order.len(), view.state.events.len(), "a write was applied twice");
    order
}
