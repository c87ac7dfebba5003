//! Runs a guest on prefetched memory while the remaining pages are still being read.
//!
//! Ranges with missing pages are unmapped when the guest starts, so the guest's first access to a page in them faults.
//! The fault is handled according to the page's state:
//!
//! ```text
//! in memory and valid    -> mapped, with its neighbours in the chunk
//! in memory but stale    -> the chunk's missing pages are read first; then as above
//! not in memory          -> the same, or a page of zeros
//! ```
//!
//! A page is written only while its chunk is loading, and only through the memfd. The page is mapped after that. So no
//! thread sees a partly written page, and no guest write is overwritten. Stale pages do not have to be removed before
//! the guest starts, so they add no downtime.

use std::io;

use bellwether_statefile::{AlignedBuf, CHUNK_SIZE, ChunkPlace, PAGE_SIZE, chunk};

use crate::loader::{Loader, Sink};
use crate::parts;
use crate::ram::GuestRam;
use crate::restore::{LoadError, UserfaultSource};
use crate::userfault::Userfaultfd;

/// A batch of chunks, which is read in one go, grows until it has this many pages to load. A thread that faults on one
/// of those pages waits for the whole batch.
const BATCH_PAGES: u32 = 256;

/// The maximum number of ranges registered with userfaultfd. Each is a separate kernel mapping until the load ends.
const STRETCHES_MAX: usize = 64;

/// A part of a region of guest memory, in bytes from the region's start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Held {
    region: usize,
    from: u64,
    to: u64,
}

/// Unmaps the ranges that cover `chunks`, and registers them with userfaultfd for faults on missing pages and for minor
/// faults (on pages that are resident but not mapped). The guest accesses all other memory without userfaultfd.
///
/// On failure, returns a `UserfaultSource`, so that the caller can still get a userfaultfd to restore in another way.
pub(crate) fn hold_back(
    ram: &GuestRam,
    chunks: impl Iterator<Item = ChunkPlace>,
    source: UserfaultSource,
) -> Result<Userfaultfd, UserfaultSource> {
    let userfaultfd = match source {
        UserfaultSource::Open => Userfaultfd::open().map_err(|_| UserfaultSource::Open)?,
        UserfaultSource::Given(userfaultfd) => userfaultfd,
        UserfaultSource::Never => return Err(UserfaultSource::Never),
    };
    if !userfaultfd.holds_back() {
        return Err(UserfaultSource::Given(userfaultfd));
    }
    let hold = |held: Held| {
        let Some(start) = ram.host_address(held.region) else { return Ok(()) };
        ram.unmap_pages(held.region, held.from..held.to).map_err(|error| error.to_string())?;
        let (start, length) = (start + held.from as usize, (held.to - held.from) as usize);
        userfaultfd.register_all(start, length).map_err(|error| error.to_string())
    };
    match stretches(chunks).into_iter().try_for_each(hold) {
        Ok(()) => Ok(userfaultfd),
        Err(reason) => {
            // Dropping the descriptor undoes the registrations. Nothing has accessed the memory yet.
            tracing::warn!(reason, "cannot register prefetched pages with userfaultfd");
            Err(UserfaultSource::Open)
        }
    }
}

/// Merges the chunks into at most `STRETCHES_MAX` ranges. To achieve that, a range may span the gaps between nearby
/// chunks.
fn stretches(chunks: impl Iterator<Item = ChunkPlace>) -> Vec<Held> {
    let held = |place: ChunkPlace| {
        let ChunkPlace { region, offset: from, length, .. } = place;
        Held { region, from, to: from + length }
    };
    let mut all: Vec<Held> = chunks.map(held).collect();
    let mut gap = 0;
    loop {
        all.dedup_by(|next, last| {
            let joins = next.region == last.region && next.from - last.to <= gap;
            if joins {
                last.to = next.to;
            }
            joins
        });
        if all.len() <= STRETCHES_MAX || gap == u64::MAX {
            return all;
        }
        gap = gap.saturating_mul(2).max(CHUNK_SIZE);
    }
}

impl Loader {
    /// Reads into guest memory those pages of `chunks` that the restore must load from the state file.
    pub(crate) fn read_behind(
        &self,
        chunks: &[u64],
        buffer: &mut AlignedBuf,
    ) -> Result<(), LoadError> {
        let wanted = chunks.iter().map(|chunk| (*chunk, self.wanted.pages(*chunk)));
        let parts = parts::cut(&self.file, wanted);
        parts.iter().try_for_each(|part| part.load(&self.ram, &self.file, buffer))
    }

    /// Whether the batch `chunks` can take another chunk.
    pub(crate) fn joins_behind(&self, chunks: &[u64]) -> bool {
        let pages = chunks.iter().map(|chunk| self.wanted.pages(*chunk).count_ones());
        pages.sum::<u32>() < BATCH_PAGES
    }

    /// Whether a resident page matches the file.
    pub(crate) fn is_right(&self, chunk: u64, page: u64) -> bool {
        self.right_pages(chunk) >> page & 1 == 1
    }

    fn right_pages(&self, chunk: u64) -> u64 {
        if self.is_loaded(chunk) { u64::MAX } else { !self.wanted.pages(chunk) }
    }

    /// Maps a page that is already in memory, together with its neighbours in the chunk that also match the state file.
    pub(crate) fn map_behind(&self, fd: &Userfaultfd, chunk: u64, page: u64) -> io::Result<()> {
        let page = page as usize;
        // Map only non-zero pages, because a page of zeros may not be resident.
        let there = self.file.present(chunk).unwrap_or(0) & self.right_pages(chunk);
        let mut runs = chunk::runs(there);
        let run = runs.find(|(first, count)| (*first..first + count).contains(&page));
        let (first, count) = run.unwrap_or((page, 1));
        let Some(start) = self.host_address(chunk) else { return Ok(()) };
        fd.map(start + first * PAGE_SIZE as usize, count * PAGE_SIZE as usize)
    }

    /// Wakes the threads that wait for a page of this chunk, so that they fault again.
    pub(crate) fn wake_behind(&self, chunk: u64) {
        let Sink::Behind(userfaultfd) = &self.sink else { return };
        let Some(place) = self.file.layout().place(chunk) else { return };
        if let Some(start) = self.host_address(chunk)
            && let Err(source) = userfaultfd.wake(start, place.length as usize)
        {
            self.fail(LoadError::Userfault { operation: "UFFDIO_WAKE", source });
        }
    }

    fn host_address(&self, chunk: u64) -> Option<usize> {
        let place = self.file.layout().place(chunk)?;
        Some(self.ram.host_address(place.region)? + place.offset as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn places(chunks: impl Iterator<Item = (usize, u64)>) -> impl Iterator<Item = ChunkPlace> {
        chunks.map(|(region, chunk)| {
            let offset = chunk * CHUNK_SIZE;
            ChunkPlace { region, offset, length: CHUNK_SIZE, file_offset: 0 }
        })
    }

    #[test]
    fn adjacent_chunks_merge_only_within_a_region() {
        let all = stretches(places([(0, 2), (0, 3), (0, 9), (1, 0)].into_iter()));
        let held = |region, from, to| Held { region, from: from * CHUNK_SIZE, to: to * CHUNK_SIZE };
        assert_eq!(all, [held(0, 2, 4), held(0, 9, 10), held(1, 0, 1)]);
    }

    #[test]
    fn scattered_chunks_are_covered_by_a_bounded_number_of_ranges() {
        let chunks = (0..3000).filter(|chunk| chunk * chunk % 7 == 2).map(|chunk| (0, chunk));
        let all = stretches(places(chunks.clone()));
        assert!(!all.is_empty() && all.len() <= STRETCHES_MAX, "{}", all.len());
        for (_, chunk) in chunks {
            let at = chunk * CHUNK_SIZE;
            assert!(all.iter().any(|held| held.from <= at && at < held.to), "{chunk}");
        }
    }
}
