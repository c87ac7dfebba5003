//! A reader's in-memory copy of a file's tables. A reader that has prefetched the file already has the tables before
//! the seal, and only needs to verify that the sealed tables match (ADR 0035).

use std::collections::BTreeSet;
use std::ops::Deref;
use std::sync::OnceLock;

use xxhash_rust::xxh3::Xxh3;

use crate::chunk::{self, ChunkEntry};
use crate::header::TableRef;
use crate::segment::SegmentRef;

/// The entries of all chunks. The checksums of the encoded table are computed on demand, and cached until an entry
/// changes.
#[derive(Clone, Debug, Default)]
pub struct ChunkTable {
    entries: Vec<ChunkEntry>,
    sums: OnceLock<Sums>,
}

/// The (length, checksum) of the encoded chunk table and of the encoded tag table.
#[derive(Clone, Copy, Debug)]
struct Sums {
    chunks: (u64, u64),
    tags: (u64, u64),
}

impl ChunkTable {
    pub fn entries_mut(&mut self) -> &mut [ChunkEntry] {
        self.sums.take();
        &mut self.entries
    }

    /// Computes the checksums now, so that opening the sealed file does not have to.
    pub fn sum_up(&self) {
        self.sums();
    }

    pub fn is_summed_up(&self) -> bool {
        self.sums.get().is_some()
    }

    /// Whether the encoded entries match the length and checksum in `table`.
    pub(crate) fn is(&self, table: &TableRef) -> bool {
        self.sums().chunks == (table.length, table.checksum)
    }

    /// Whether the encoded tag table matches the length and checksum in `table`. In an encrypted file, the tag table
    /// holds the second half of each chunk's authentication tag.
    pub(crate) fn has_tags(&self, table: &TableRef) -> bool {
        self.sums().tags == (table.length, table.checksum)
    }

    fn sums(&self) -> &Sums {
        self.sums.get_or_init(|| Sums {
            chunks: self.sum(|some| chunk::encode_table(some.iter().copied())),
            tags: self.sum(|some| chunk::encode_rests(some.iter().copied())),
        })
    }

    /// Encodes and hashes the entries in small batches, to avoid a large allocation.
    fn sum(&self, encode: fn(&[ChunkEntry]) -> Vec<u8>) -> (u64, u64) {
        let (mut sum, mut length) = (Xxh3::new(), 0);
        for bytes in self.entries.chunks(1024).map(encode) {
            sum.update(&bytes);
            length += bytes.len() as u64;
        }
        (length, sum.digest())
    }
}

impl From<Vec<ChunkEntry>> for ChunkTable {
    fn from(entries: Vec<ChunkEntry>) -> Self {
        Self { entries, sums: OnceLock::new() }
    }
}

impl Deref for ChunkTable {
    type Target = [ChunkEntry];

    fn deref(&self) -> &[ChunkEntry] {
        &self.entries
    }
}

/// A sorted list of segments, without duplicates. A segment is a batch of pages that a pre-copy round after round 0
/// wrote again.
#[derive(Clone, Debug, Default)]
pub struct SegmentTable(Vec<SegmentRef>);

/// The differences between the segments that were read before a file was sealed, and those that the sealed file lists.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Differences {
    /// The segments that the reader read before the seal, but that the sealed file does not list.
    pub foreign: BTreeSet<SegmentRef>,
    /// Segments that the sealed file has, but that the reader does not know yet.
    pub late: BTreeSet<SegmentRef>,
}

impl SegmentTable {
    pub fn has(&self, at: &SegmentRef) -> bool {
        self.0.binary_search(at).is_ok()
    }

    /// Inserts in sorted order. Segments arrive nearly sorted, so few elements have to shift.
    pub fn insert(&mut self, at: SegmentRef) {
        if let Err(place) = self.0.binary_search(&at) {
            self.0.insert(place, at);
        }
    }

    /// Compares this segment table with `sealed`, the table in the sealed state file. The two usually differ only at
    /// the end, so their common prefix is skipped.
    pub fn differences(&self, sealed: &Self) -> Differences {
        let same = self.iter().zip(sealed.iter()).take_while(|(one, other)| one == other).count();
        let only = |one: &Self, other: &Self| {
            one[same..].iter().copied().filter(|at| !other.has(at)).collect()
        };
        Differences { foreign: only(self, sealed), late: only(sealed, self) }
    }
}

impl From<Vec<SegmentRef>> for SegmentTable {
    fn from(mut rows: Vec<SegmentRef>) -> Self {
        rows.sort_unstable();
        rows.dedup();
        Self(rows)
    }
}

impl Deref for SegmentTable {
    type Target = [SegmentRef];

    fn deref(&self) -> &[SegmentRef] {
        &self.0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn segments() -> impl Strategy<Value = Vec<SegmentRef>> {
        let row = |(round, offset, checksum)| SegmentRef { round, offset, pages: 1, checksum };
        proptest::collection::vec((1..3u32, 0..3u64, 0..2u64).prop_map(row), 0..30)
    }

    proptest! {
        #[test]
        fn segment_table_comparison_matches_set_difference(seen in segments(), sealed in segments()) {
            let mut table = SegmentTable::default();
            seen.iter().for_each(|at| table.insert(*at));
            let found = table.differences(&sealed.clone().into());
            let [seen, sealed] = [seen, sealed].map(BTreeSet::from_iter);
            prop_assert_eq!(found, Differences { foreign: &seen - &sealed, late: &sealed - &seen });
        }
    }
}
