//! An in-memory cache of the log's tail: all entries that are not on disk yet, and the latest ones that are.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::types::Entry;

/// The limits on the number and total size of entries that stay cached after they are on disk. Replication and the
/// state machine read them from the cache.
const KEPT_ENTRIES: usize = 2048;
const KEPT_BYTES: usize = 8 << 20;

/// Consecutive entries by index, up to the last entry of the log.
#[derive(Debug, Default)]
pub(crate) struct Recent {
    entries: BTreeMap<u64, (Entry, usize)>,
    bytes: usize,
    /// Entries below this index are on disk, so they may be evicted.
    durable_end: u64,
}

impl Recent {
    pub fn push(&mut self, entry: Entry, size: usize) {
        self.bytes += size;
        if let Some((_, old)) = self.entries.insert(entry.log_id.index, (entry, size)) {
            self.bytes -= old;
        }
    }

    /// Records that the entries up to `last` are on disk, and evicts those beyond the limits.
    pub fn mark_durable(&mut self, last: u64) {
        self.durable_end = self.durable_end.max(last + 1);
        while self.entries.len() > KEPT_ENTRIES || self.bytes > KEPT_BYTES {
            match self.entries.first_key_value() {
                Some((index, _)) if *index < self.durable_end => self.pop_first(),
                _ => break,
            }
        }
    }

    fn pop_first(&mut self) {
        if let Some((_, (_, size))) = self.entries.pop_first() {
            self.bytes -= size;
        }
    }

    /// Forgets the entries from `first` on, because the log no longer has them.
    pub fn truncate(&mut self, first: u64) {
        for (_, size) in self.entries.split_off(&first).into_values() {
            self.bytes -= size;
        }
        self.durable_end = self.durable_end.min(first);
    }

    /// Forgets the entries up to `last`, because the log no longer has them.
    pub fn purge(&mut self, last: u64) {
        while self.entries.first_key_value().is_some_and(|(index, _)| *index <= last) {
            self.pop_first();
        }
    }

    /// The first index in memory. Earlier entries are only on disk.
    pub fn first(&self) -> Option<u64> {
        self.entries.first_key_value().map(|(index, _)| *index)
    }

    /// The entries of a range that are in memory.
    pub fn range(&self, range: Range<u64>) -> Vec<(Entry, usize)> {
        if range.is_empty() {
            return Vec::new();
        }
        self.entries.range(range).map(|(_, entry)| entry.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::blank;

    #[test]
    fn unflushed_entries_are_never_evicted() {
        let mut recent = Recent::default();
        let end = 3 * KEPT_ENTRIES as u64;
        for index in 0..end {
            recent.push(blank(1, index), 10);
        }
        assert_eq!(recent.first(), Some(0));
        recent.mark_durable(99);
        assert_eq!(recent.first(), Some(100));
        recent.mark_durable(end - 1);
        assert_eq!(recent.first(), Some(end - KEPT_ENTRIES as u64));
    }

    #[test]
    fn truncated_entries_are_not_durable_any_more() {
        let mut recent = Recent::default();
        for index in 0..10 {
            recent.push(blank(1, index), KEPT_BYTES / 4);
        }
        recent.mark_durable(9);
        recent.truncate(7);
        for index in 7..20 {
            recent.push(blank(2, index), KEPT_BYTES / 4);
        }
        recent.mark_durable(6);
        assert_eq!(recent.first(), Some(7));
    }
}
