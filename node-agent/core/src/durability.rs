//! The state that must be persisted, for this boot, before the agent acts, replies or calls a VMM.
//!
//! | before | what |
//! |---|---|
//! | a command is examined | its term, if it is the highest that this node has seen ([`Terms`]) |
//! | a command is executed | the floor, if it has risen; a release persists it before it *replies* |
//! | any reply is sent | the floor, the last release and the last seal ([`Saved`]) |
//! | a start or a load is sent to a VMM | the incarnation's record ([`Action::needs_record`]) |
//!
//! This module is pure: it says what must be written. The caller does the writing, and reports back when it is durable.

use crate::command::Action;
use crate::machine::Durable;

/// The part of one VM's state machine that has been persisted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Saved(Durable);

impl Saved {
    /// Starts from the state that is on disk.
    pub fn new(on_disk: Durable) -> Self {
        Self(on_disk)
    }

    /// Whether `durable` has unsaved changes. A higher term alone does not count, because it is already persisted for
    /// the whole node.
    pub fn is_due(&self, durable: &Durable) -> bool {
        *durable != Durable { term: durable.term, ..self.0.clone() }
    }

    /// Whether the VM's durable state has changes that must be persisted before `action` is executed.
    ///
    /// A release is exempt: it kills the VMM first, and persists the raised floor afterwards, before it replies. The
    /// sync takes milliseconds, and another node may be waiting for the VMM's locks.
    pub fn is_due_before(&self, durable: &Durable, action: &Action) -> bool {
        *action != Action::Release && self.is_due(durable)
    }

    /// Records that `durable` has been persisted.
    pub fn note(&mut self, durable: &Durable) {
        self.0 = durable.clone();
    }
}

/// The highest leader term that this node has seen, in commands for any VM or in renewals. A leader with a lower
/// term is deposed, and its commands are refused however late they arrive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Terms {
    highest: u64,
    /// The highest term that is on disk.
    saved: u64,
}

impl Terms {
    /// Starts from the term that an earlier agent persisted.
    pub fn new(on_disk: u64) -> Self {
        Self { highest: on_disk, saved: on_disk }
    }

    /// Records a term, which takes effect at once. If the highest term is not on disk yet, returns it; the caller must
    /// persist it before acting.
    pub fn record_term(&mut self, term: u64) -> Option<u64> {
        self.highest = self.highest.max(term);
        (self.highest > self.saved).then_some(self.highest)
    }

    /// Records that `term` has been persisted.
    pub fn note(&mut self, term: u64) {
        self.saved = self.saved.max(term);
    }

    pub fn highest(&self) -> u64 {
        self.highest
    }
}

impl Action {
    /// Whether the incarnation's record must be written before the VMM is called. A later agent needs to know that
    /// the guest may have run, and which file may have been loaded.
    pub fn needs_record(&self) -> bool {
        matches!(self, Self::Start | Self::ClaimBack | Self::Load)
    }
}

#[cfg(test)]
mod tests {
    use bellwether_types::Epoch;

    use super::*;

    #[test]
    fn raised_floor_needs_a_write_but_raised_term_does_not() {
        let mut saved = Saved::new(Durable::default());
        let term = Durable { term: 4, ..Durable::default() };
        assert!(!saved.is_due(&term));
        let floor = Durable { floor: Epoch(3), ..term };
        assert!(saved.is_due(&floor) && saved.is_due_before(&floor, &Action::Save));
        assert!(!saved.is_due_before(&floor, &Action::Release));
        saved.note(&floor);
        assert!(!saved.is_due(&floor));
    }

    #[test]
    fn new_term_needs_a_write_until_it_is_persisted() {
        let mut terms = Terms::new(3);
        assert_eq!((terms.record_term(2), terms.highest()), (None, 3));
        assert_eq!((terms.record_term(5), terms.highest()), (Some(5), 5));
        assert_eq!(terms.record_term(4), Some(5));
        terms.note(5);
        assert_eq!(terms.record_term(5), None);
    }
}
