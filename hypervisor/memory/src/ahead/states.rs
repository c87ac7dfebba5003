//! Tracks, for each chunk, which prefetched pages are valid.

use std::collections::{BTreeSet, HashSet};

use bellwether_statefile::{PAGE_SIZE, PageVersion};

/// The state of a chunk's pages, as bitmaps with one bit per page.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct ChunkState {
    /// The pages that are not zero in the sealed file.
    pub(super) want: u64,
    /// The pages that are present in memory, whether valid or stale.
    pub(super) filled: u64,
    /// The pages that are present in memory and have the same contents as in the sealed file.
    pub(super) good: u64,
}

impl ChunkState {
    /// Compares one page in memory with the sealed file, and updates its bit in the three bitmaps. The mask `bit`
    /// selects the page. `newest` is the page's newest version in the sealed file, or `None` if no pre-copy round after
    /// round 0 wrote the page. `round` is the round whose version is in memory.
    pub(super) fn judge(
        &mut self,
        bit: u64,
        newest: Option<&PageVersion>,
        round: u32,
        spoiled: &HashSet<u32>,
    ) {
        if newest.is_none() && round == 0 {
            return;
        }
        let is_good =
            newest.is_some_and(|newest| newest.round == round && !spoiled.contains(&round));
        if round != 0 {
            self.filled |= bit;
        }
        self.good = if is_good { self.good | bit } else { self.good & !bit };
        if let Some(newest) = newest {
            let wanted = if newest.offset.is_some() { bit } else { 0 };
            self.want = self.want & !bit | wanted;
        }
    }

    /// The stale pages, which must be replaced or removed before the guest can access them.
    pub(super) fn stale(&self) -> u64 {
        self.filled & !self.good
    }

    pub(super) fn missing(&self) -> u64 {
        self.want & !self.good
    }
}

/// The states of all chunks, with summaries of them. Every change updates the summaries, so that no scan of all chunks
/// is needed during the downtime.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct States {
    all: Vec<ChunkState>,
    /// The chunks with pages that are stale or missing.
    unsettled: BTreeSet<u64>,
    wanted_pages: u64,
}

impl States {
    pub(super) fn new(chunks: usize) -> Self {
        Self {
            all: vec![ChunkState::default(); chunks],
            unsettled: BTreeSet::new(),
            wanted_pages: 0,
        }
    }

    /// Applies `change` to a chunk's state, and updates the count of wanted pages and the set of chunks with stale or
    /// missing pages. The chunk must exist.
    pub(super) fn change(&mut self, chunk: u64, change: impl FnOnce(&mut ChunkState)) {
        let state = &mut self.all[chunk as usize];
        self.wanted_pages -= u64::from(state.want.count_ones());
        change(state);
        self.wanted_pages += u64::from(state.want.count_ones());
        match state.stale() | state.missing() {
            0 => self.unsettled.remove(&chunk),
            _ => self.unsettled.insert(chunk),
        };
    }

    /// Yields (chunk, page bitmap) for the chunks with stale or missing pages, in ascending order. `which` computes the
    /// bitmap from a chunk's state. Chunks with an empty bitmap are skipped.
    pub(super) fn unsettled(
        &self,
        which: fn(&ChunkState) -> u64,
    ) -> impl Iterator<Item = (u64, u64)> {
        let chunks =
            self.unsettled.iter().map(move |chunk| (*chunk, which(&self.all[*chunk as usize])));
        chunks.filter(|(_, pages)| *pages != 0)
    }

    /// The total size of the pages that are not zero in the sealed file.
    pub(super) fn wanted_bytes(&self) -> u64 {
        self.wanted_pages * PAGE_SIZE
    }
}
