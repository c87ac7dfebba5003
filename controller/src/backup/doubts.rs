//! The leader's in-memory additions to the replicated record of a repository's damage. See [`super::damage`] for how
//! they outlast a change of leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use bellwether_core::backup::Repository;

#[derive(Clone, Default)]
pub struct Doubts {
    /// How many verifications were asked for, and how many of these requests a complete one has answered.
    requested: u64,
    answered: u64,
    /// Counts the reads that have failed on a backup that was already recorded as damaged.
    failed_reads: u64,
    /// The number of the last such read, by the backup's ID.
    last_failed_read: BTreeMap<String, u64>,
    writes: Vec<Weak<Write>>,
}

/// A backup or a copy into the repository, until it has been checked. It holds what was known when it began.
pub struct Write {
    damaged: BTreeSet<String>,
    needed_verification: bool,
}

impl Write {
    pub fn may_inherit_damage(&self, now: &Repository) -> bool {
        self.needed_verification || !now.damaged.is_subset(&self.damaged)
    }
}

impl Doubts {
    pub fn needs_verification(&self, repository: &Repository) -> bool {
        repository.needs_verification || self.answered < self.requested
    }

    /// Asks for a verification that begins after this moment.
    pub fn request_verification(&mut self) {
        self.requested += 1;
    }

    pub fn has_request_since(&self, before: &Self) -> bool {
        self.requested > before.requested
    }

    /// Notes a complete verification that began at `before`.
    pub fn note_verified(&mut self, before: &Self) {
        self.answered = self.answered.max(before.requested);
    }

    /// Notes which of these damaged backups the repository's record has already.
    pub fn note_found_again(&mut self, repository: &Repository, backups: &BTreeSet<String>) {
        self.failed_reads += 1;
        self.last_failed_read.retain(|id, _| repository.damaged.contains(id));
        for id in backups.intersection(&repository.damaged) {
            self.last_failed_read.insert(id.clone(), self.failed_reads);
        }
    }

    pub fn is_found_again_since(&self, before: &Self, backup: &str) -> bool {
        self.last_failed_read.get(backup).is_some_and(|read| *read > before.failed_reads)
    }

    /// Registers a write, which lasts as long as the returned handle.
    pub fn begin_write(&mut self, repository: &Repository) -> Arc<Write> {
        let write = Arc::new(Write {
            damaged: repository.damaged.clone(),
            needed_verification: self.needs_verification(repository),
        });
        self.writes.retain(|it| it.strong_count() > 0);
        self.writes.push(Arc::downgrade(&write));
        write
    }

    /// Whether the repository may list a new backup that has inherited damage, and has not been checked yet.
    pub fn has_unchecked_write(&self, repository: &Repository) -> bool {
        self.writes.iter().filter_map(Weak::upgrade).any(|it| it.may_inherit_damage(repository))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_has_met_damage_is_unchecked_until_it_ends() {
        let (mut doubts, mut nas) = (Doubts::default(), Repository::default());
        let earlier = doubts.begin_write(&nas);
        assert!(!doubts.has_unchecked_write(&nas));
        nas.damaged.insert("a".into());
        assert!(doubts.has_unchecked_write(&nas));
        drop(earlier);
        assert!(!doubts.has_unchecked_write(&nas));

        nas.needs_verification = true;
        let _later = doubts.begin_write(&nas);
        nas.needs_verification = false;
        assert!(doubts.has_unchecked_write(&nas), "the verification may have missed it");
    }

    #[test]
    fn only_a_later_verification_answers_a_request() {
        let (mut doubts, nas) = (Doubts::default(), Repository::default());
        let earlier = doubts.clone();
        doubts.request_verification();
        let later = doubts.clone();
        doubts.note_verified(&earlier);
        assert!(doubts.needs_verification(&nas) && doubts.has_request_since(&earlier));
        doubts.note_verified(&later);
        assert!(!doubts.needs_verification(&nas));
    }
}
