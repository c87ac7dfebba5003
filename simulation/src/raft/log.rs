//! A controller's in-memory Raft log: indexing, consistency checks and compaction into snapshots.

use std::rc::Rc;

use bellwether_core::State;
use bellwether_encoding::{Encoding, decode_state, encode_state};

use super::{Core, Entry, Position, Role, SNAPSHOT_ENTRIES, Snapshot};

/// Entries for a follower, with the position of the preceding entry.
pub(super) struct Batch {
    pub previous: Position,
    pub entries: Vec<Entry>,
    pub commit: u64,
    pub round: u64,
}

impl Core {
    pub(super) fn is(&self, role: Role, term: u64) -> bool {
        self.role == role && self.image.term == term
    }

    pub(super) fn base(&self) -> (u64, u64) {
        self.image.snapshot.as_ref().map_or((0, 0), |snapshot| (snapshot.index, snapshot.term))
    }

    pub(super) fn last(&self) -> Position {
        let (base, base_term) = self.base();
        let term = self.image.log.last().map_or(base_term, |entry| entry.term);
        Position { index: base + self.image.log.len() as u64, term }
    }

    pub(super) fn place(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base().0 + 1)?).ok()
    }

    pub(super) fn entry(&self, index: u64) -> Option<&Entry> {
        self.image.log.get(self.place(index)?)
    }

    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        let (base, term) = self.base();
        if index == base { Some(term) } else { self.entry(index).map(|entry| entry.term) }
    }

    pub(super) fn entries_from(&self, index: u64) -> Vec<Entry> {
        let from = self.place(index).unwrap_or(0).min(self.image.log.len());
        self.image.log[from..].to_vec()
    }

    /// Appends a batch. Returns the index up to which the log now matches the leader's, and whether the log changed.
    /// Returns `None` if the entry before the batch does not match.
    pub(super) fn take(&mut self, batch: &Batch) -> Option<(u64, bool)> {
        let Position { index: previous, term } = batch.previous;
        let base = self.base().0;
        // Entries covered by a snapshot are committed, so they match.
        if previous >= base && self.term_at(previous) != Some(term) {
            return None;
        }
        let mut changed = false;
        for (index, entry) in (previous + 1..).zip(&batch.entries) {
            if index <= base {
                continue;
            }
            match self.term_at(index) {
                Some(term) if term == entry.term => {}
                known => {
                    if known.is_some() {
                        let keep = self.place(index).unwrap_or(0);
                        self.image.log.truncate(keep);
                    }
                    self.image.log.push(entry.clone());
                    changed = true;
                }
            }
        }
        Some(((previous + batch.entries.len() as u64).max(base), changed))
    }

    /// Replaces a long log with a snapshot.
    pub(super) fn compact(&mut self) -> bool {
        let base = self.base().0;
        let covered = usize::try_from(self.applied - base).unwrap_or(0);
        let term = self.term_at(self.applied).filter(|_| covered >= SNAPSHOT_ENTRIES);
        let Some(term) = term else { return false };
        let image: Rc<[u8]> = encode(&self.state).into();
        debug_assert_eq!(decode(&image), *self.state, "a snapshot must be the state");
        self.image.log.drain(..covered);
        self.image.snapshot = Some(Snapshot { index: self.applied, term, image });
        true
    }
}

/// Encodes the state for a snapshot. The last byte identifies the encoding of the rest.
fn encode(state: &State) -> Vec<u8> {
    let (encoding, mut bytes) = encode_state(state);
    assert_eq!(encoding, Encoding::of_version(state.version), "the state is ahead of its version");
    bytes.push(encoding as u8);
    bytes
}

pub(super) fn decode(bytes: &[u8]) -> State {
    let parts =
        bytes.split_last().and_then(|(last, body)| Some((Encoding::from_byte(*last)?, body)));
    match parts.map(|(encoding, body)| decode_state(encoding, body)) {
        Some(Ok(state)) => state,
        failed => unreachable!("a snapshot that cannot be read: {failed:?}"),
    }
}

impl super::Image {
    /// Applies the whole log, and returns the resulting state, the term, and the last index.
    pub fn replay(&self) -> (State, u64, u64) {
        let mut state = self.snapshot.as_ref().map_or_else(State::default, |it| decode(&it.image));
        for command in self.log.iter().filter_map(|entry| entry.command.as_deref()) {
            state.apply(command.clone());
        }
        let base = self.snapshot.as_ref().map_or(0, |it| it.index);
        (state, self.term, base + self.log.len() as u64)
    }
}

impl super::Disk {
    pub fn image(&self) -> super::Image {
        self.synced.clone()
    }

    /// Replaces the log as `bellwether-controller recover` does.
    pub fn replace(&mut self, state: &State, term: u64, index: u64) {
        let snapshot = Some(Snapshot { index, term, image: encode(state).into() });
        self.synced = super::Image { term, voted: None, snapshot, log: Vec::new() };
    }
}
