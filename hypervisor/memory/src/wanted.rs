//! The pages that a restore must load, and their order.

use std::cmp::Reverse;
use std::ops::Range;

use bellwether_statefile::{AlignedBuf, PAGE_SIZE, StateFile};

use crate::ahead::Placed;
use crate::pool::Pool;

/// The pages that a restore must load.
pub(crate) struct Wanted {
    /// The chunks with pages to load, as (chunk, page bitmap) in ascending order.
    pub(crate) chunks: Vec<(u64, u64)>,
    /// The size of all non-zero pages in the file, including those already in memory.
    pub(crate) total_bytes: u64,
    /// Read buffers for the background (fill) threads. After a prefetch, these are the buffers that the prefetch used.
    pub(crate) buffers: Pool<AlignedBuf>,
    /// The prefetch's bookkeeping, which is no longer needed. It is large, and freeing it would add to the downtime, so
    /// it is kept until the load is dropped.
    pub(crate) _spent: Option<Placed>,
}

/// The total size of the pages in these (chunk, page bitmap) pairs.
pub(crate) fn bytes(chunks: impl Iterator<Item = (u64, u64)>) -> u64 {
    chunks.map(|(_, pages)| u64::from(pages.count_ones())).sum::<u64>() * PAGE_SIZE
}

impl Wanted {
    pub(crate) fn all_of(file: &StateFile) -> Self {
        let with_pages = |chunk| (chunk, file.present(chunk).unwrap_or(0));
        let mut chunks: Vec<_> = (0..file.layout().chunk_count()).map(with_pages).collect();
        chunks.retain(|(_, pages)| *pages != 0);
        let total_bytes = bytes(chunks.iter().copied());
        Self { chunks, total_bytes, buffers: Pool::for_reads(), _spent: None }
    }

    /// The index of `chunk` in `chunks`.
    pub(crate) fn position(&self, chunk: u64) -> Option<usize> {
        self.chunks.binary_search_by_key(&chunk, |(chunk, _)| *chunk).ok()
    }

    /// The bitmap of the pages in this chunk that the restore must load.
    pub(crate) fn pages(&self, chunk: u64) -> u64 {
        self.position(chunk).map_or(0, |position| self.chunks[position].1)
    }

    /// Splits the wanted chunks into ranges of at most `group` chunks, in the order in which to load them. Chunks of
    /// the newest pre-copy round come first, because the guest resumes working on what it wrote last. Chunks of the
    /// same round are in address order.
    pub(crate) fn hottest_first(&self, file: &StateFile, group: u64) -> Vec<Range<u64>> {
        let with_round = |chunks: &[(u64, u64)]| {
            let round = chunks.iter().map(|(chunk, _)| file.last_round(*chunk)).max()?;
            Some((round, chunks.first()?.0..chunks.last()?.0 + 1))
        };
        let groups = self.chunks.chunk_by(|(one, _), (other, _)| one / group == other / group);
        let mut groups: Vec<_> = groups.filter_map(with_round).collect();
        groups.sort_by_key(|(round, _)| Reverse(*round));
        groups.into_iter().map(|(_, chunks)| chunks).collect()
    }
}
