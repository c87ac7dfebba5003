//! Prefetch: the destination of a migration loads memory while the source is still writing the state file.
//!
//! ```text
//! open ---> load pieces as the source announces them ---> LazyRestore::start_after(sealed file)
//!   |            a damaged piece is skipped                   compares, drops stale pages,
//!   \-> discard: memory is empty again                        loads the rest
//! ```
//!
//! Nothing uses the memory during the prefetch. Pre-copy round 0 writes chunks, and later rounds append *segments* of
//! changed pages. A prefetched chunk or segment is valid only if the sealed file's tables list the same checksum for
//! it. If an announced segment is missing from the sealed file's segment table, its whole round is invalid, because the
//! segment may have overwritten pages from other segments of that round.

mod states;

use std::collections::{BTreeSet, HashSet};
use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bellwether_statefile::{
    AlignedBuf, CHUNK_PAGES, CHUNK_SIZE, ChunkEntry, ChunkFailure, ChunkPlace, ChunkTable,
    Differences, Identity, Known, Layout, PAGE_SIZE, PageVersion, Rounds, Segment, SegmentRef,
    SegmentTable, SparsePages, StateFile, StateFileError, StateKey, TailFile, chunk,
};
use parking_lot::Mutex;

use self::states::{ChunkState, States};
use crate::huge::HugePages;
use crate::parts;
use crate::pool::Pool;
use crate::precopy::Piece;
use crate::ram::{GuestRam, RamError};
use crate::restore::RestoreError;
use crate::wanted::{self, Wanted};
use crate::workers::{self, Caller};

const PAGE: usize = PAGE_SIZE as usize;
/// Number of prefetch threads. While some wait for the storage, the others compute checksums.
const THREADS: usize = 4;

/// Why the prefetch has skipped a piece.
#[derive(Debug, thiserror::Error)]
enum PieceError {
    #[error(transparent)]
    ReadChunks(#[from] ChunkFailure),
    #[error(transparent)]
    ReadSegment(#[from] StateFileError),
    #[error(transparent)]
    Place(#[from] RamError),
}

/// A prefetch error.
#[derive(Debug, thiserror::Error)]
pub enum AheadError {
    #[error("prefetch: {0}")]
    File(#[from] StateFileError),
    #[error("prefetch from {path}: the file's memory regions do not match the VM's")]
    OtherMemory { path: String },
    #[error("prefetch: guest memory has already been loaded")]
    NotFresh,
    #[error("prefetch: {0}")]
    Ram(#[from] RamError),
}

/// The result of one call to [`Ahead::load`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AheadStats {
    pub bytes: u64,
    /// The number of pieces that could not be read, or did not match what the source had announced for them. Their data
    /// is read after the seal instead.
    pub left_out: u64,
}

/// Guest memory that is being prefetched from an unsealed state file.
#[derive(Debug)]
pub struct Ahead {
    ram: Arc<GuestRam>,
    file: TailFile,
    placed: Mutex<Placed>,
    huge: HugePages,
    buffers: Pool<AlignedBuf>,
}

/// Records which pages have been prefetched. Pages are copied into guest memory only while this record is locked, so
/// the record always matches the memory.
#[derive(Debug)]
pub(crate) struct Placed {
    /// The prefetched part of the state file's chunk table. Chunks that were not prefetched are listed as all zeros.
    chunks: Arc<ChunkTable>,
    /// Whether round 0 of the pre-copy has reached its end: the source has announced the file's last chunk, or pages of
    /// a later round. From then on, the only chunks that can still arrive are those that the source's other threads
    /// wrote at the same time as the last chunk.
    is_at_end: bool,
    /// For each chunk, which of its pages in memory are valid, stale or missing, assuming that the sealed file contains
    /// exactly what was prefetched. This is updated while the guest still runs, which leaves less to compare during the
    /// downtime.
    states: States,
    /// For each page, the number of the pre-copy round whose version is in memory. 0 if no round after round 0 has
    /// overwritten the page.
    rounds: SparsePages,
    segments: SegmentTable,
    /// The index from each page to its newest version in `segments`. `None` once it has been handed to the reader of
    /// the sealed file.
    index: Option<Rounds>,
    /// The pre-copy rounds of which a segment (a batch of rewritten pages) was only partly copied into memory. The
    /// pages of these rounds cannot be trusted.
    torn: HashSet<u32>,
}

impl Ahead {
    /// Opens the unsealed state file with this identity. `ram` must be empty and have the same regions as the file.
    /// `key` is needed if the file is encrypted.
    pub fn open(
        ram: Arc<GuestRam>,
        path: &Path,
        identity: &Identity,
        key: Option<&StateKey>,
    ) -> Result<Self, AheadError> {
        let file = TailFile::open(path, identity, key)?;
        if file.header().regions != ram.regions() {
            return Err(AheadError::OtherMemory { path: path.display().to_string() });
        }
        if !ram.begin_loading() {
            return Err(AheadError::NotFresh);
        }
        let chunk_count = file.layout().chunk_count() as usize;
        let placed = Placed {
            chunks: Arc::new(vec![ChunkEntry::default(); chunk_count].into()),
            is_at_end: false,
            states: States::new(chunk_count),
            rounds: SparsePages::new(file.layout().page_count()),
            segments: SegmentTable::default(),
            index: Some(Rounds::new(file.layout().page_count())),
            torn: HashSet::new(),
        };
        let (placed, huge) = (Mutex::new(placed), HugePages::of(&ram));
        Ok(Self { ram, file, placed, huge, buffers: Pool::for_reads() })
    }

    /// Whether the open file has this identity and is still the file at `path`.
    pub fn reads(&self, path: &Path, identity: Identity) -> bool {
        self.identity() == identity && self.file.path() == path && !self.file.is_replaced()
    }

    pub fn identity(&self) -> Identity {
        self.file.header().identity
    }

    /// Prefetches `pieces`. Returns early if `is_cancelled` returns true. An unreadable piece is not an error, because
    /// nothing depends on it yet: it is skipped now, and read after the seal.
    pub fn load(&self, pieces: &[Piece], is_cancelled: &(dyn Fn() -> bool + Sync)) -> AheadStats {
        let mut stats = AheadStats::default();
        // Later rounds overwrite earlier ones, so the rounds are loaded one at a time.
        let round = |piece: &Piece| match piece {
            Piece::Chunks { .. } => 0,
            Piece::Segment(segment) => segment.round,
        };
        for same in pieces.chunk_by(|one, other| round(one) == round(other)) {
            let AheadStats { bytes, left_out } = self.load_round(same, is_cancelled);
            stats.bytes += bytes;
            stats.left_out += left_out;
        }
        self.placed.lock().sum_up_after(pieces);
        stats
    }

    /// Loads pieces of one round on several threads.
    fn load_round(&self, pieces: &[Piece], is_cancelled: &(dyn Fn() -> bool + Sync)) -> AheadStats {
        let (next, done) = (AtomicUsize::new(0), Mutex::new(AheadStats::default()));
        let work = || {
            while let Some(piece) = pieces.get(next.fetch_add(1, Ordering::Relaxed)) {
                if is_cancelled() {
                    break;
                }
                let loaded = self.buffers.with(|buffer| self.load_one(piece, buffer));
                let mut done = done.lock();
                match loaded {
                    Ok(bytes) => done.bytes += bytes,
                    Err(error) => {
                        tracing::debug!(%error, "prefetch skipped a piece");
                        done.left_out += 1;
                    }
                }
            }
            Ok(())
        };
        // Leave the work to new threads, because the calling thread may have a raised scheduling priority.
        let threads = THREADS.min(pieces.len());
        let Ok(()) = workers::run::<Infallible>("ram-ahead", threads, Caller::Waits, work);
        done.into_inner()
    }

    /// Whether a piece is already in memory. A piece can be announced twice: if the process that forwards the
    /// announcements crashes, they are repeated from the beginning.
    fn has(&self, piece: &Piece) -> bool {
        let placed = self.placed.lock();
        match piece {
            Piece::Chunks { first, entries } => (0..).zip(entries).all(|(index, entry)| {
                let chunk = first.checked_add(index).and_then(|at| usize::try_from(at).ok());
                chunk.and_then(|chunk| placed.chunks.get(chunk)) == Some(entry)
            }),
            Piece::Segment(at) => placed.segments.has(at),
        }
    }

    fn load_one(&self, piece: &Piece, buffer: &mut AlignedBuf) -> Result<u64, PieceError> {
        if self.has(piece) {
            return Ok(0);
        }
        match piece {
            Piece::Chunks { first, entries } => {
                self.file.read_chunks(*first, entries, buffer)?;
                // Allocate the huge page before locking `placed`, because the allocation takes longer than copying the
                // data. It does not change the memory's contents, so it needs no lock.
                if let Some(place) = self.file.layout().place(*first) {
                    self.huge.ensure_for(&self.ram, place, entries);
                }
                let mut placed = self.placed.lock();
                let bytes = buffer.as_slice().chunks(CHUNK_SIZE as usize);
                for ((chunk, entry), bytes) in (*first..).zip(entries).zip(bytes) {
                    self.place_chunk(&mut placed, chunk, entry, bytes)?;
                }
                Ok(entries.iter().map(|entry| entry.page_count() * PAGE_SIZE).sum())
            }
            Piece::Segment(at) => {
                let (segment, data) = self.file.read_segment(at, buffer)?;
                self.place_segment(&mut self.placed.lock(), segment, data)?;
                Ok(data.len() as u64)
            }
        }
    }

    /// Copies a chunk's pages into guest memory, except those that a later round has overwritten.
    fn place_chunk(
        &self,
        placed: &mut Placed,
        chunk: u64,
        entry: &ChunkEntry,
        bytes: &[u8],
    ) -> Result<(), RamError> {
        let layout = self.file.layout();
        let (Some(place), Some(pages)) = (layout.place(chunk), layout.pages(chunk)) else {
            return Ok(());
        };
        if placed.chunks[chunk as usize] != ChunkEntry::default() {
            return Ok(());
        }
        let newer = pages.enumerate().filter(|(_, page)| placed.rounds.get(*page) != 0);
        let newer = newer.fold(0u64, |all, (bit, _)| all | 1 << bit);
        let fixed = entry.present & place.full_bitmap() & !newer;
        // Mark the pages as filled first, because a failed copy may still have written some of them.
        placed.states.change(chunk, |state| state.filled |= fixed);
        for (first, count) in chunk::runs(fixed) {
            let (from, to) = (first * PAGE, (first + count) * PAGE);
            self.ram.copy_in(place.region, place.offset + from as u64, &bytes[from..to])?;
        }
        placed.states.change(chunk, |state| {
            state.want |= fixed;
            state.good |= fixed;
        });
        Arc::make_mut(&mut placed.chunks).entries_mut()[chunk as usize] = *entry;
        Ok(())
    }

    /// Copies a segment's pages into guest memory, except those that a later round has overwritten.
    fn place_segment(
        &self,
        placed: &mut Placed,
        segment: Segment,
        data: &[u8],
    ) -> Result<(), RamError> {
        let mut data = data.chunks(PAGE);
        // Mark the round as torn (partly copied) until all pages of this segment have been copied.
        let was_torn = !placed.torn.insert(segment.at.round);
        for version in &segment.pages {
            let bytes = if version.offset.is_some() { data.next() } else { Some(&ZEROS[..PAGE]) };
            let place = self.file.layout().page_place(version.page);
            // Returning here leaves the pre-copy round marked as only partly copied (`torn`).
            let (Some(bytes), Some((region, offset))) = (bytes, place) else { return Ok(()) };
            if placed.rounds.get(version.page) < segment.at.round {
                placed.rounds.set(version.page, segment.at.round);
                placed.judge(self.file.layout(), version.page, Some(version), &HashSet::new());
                self.ram.copy_in(region, offset, bytes)?;
            }
        }
        if !was_torn {
            placed.torn.remove(&segment.at.round);
        }
        placed.segments.insert(segment.at);
        // The page index rejects a segment if another segment of the same round has one of its pages. That is harmless,
        // because the sealed file lists only one of the two. If it lists the rejected one, that segment's header is
        // read again after the seal.
        if let Some(index) = &mut placed.index
            && let Err(error) = index.insert(segment)
        {
            tracing::debug!(%error, "prefetch discarded a segment");
        }
        Ok(())
    }

    /// Takes the chunk table and the page index that the prefetch has built, for [`StateFile::open_knowing`]. Only the
    /// first call returns the page index. Without it, opening the file has to read the segment headers again.
    pub fn take_index(&mut self) -> Known {
        let placed = self.placed.get_mut();
        let rounds = placed.index.take().unwrap_or_default();
        Known { chunks: Arc::clone(&placed.chunks), rounds }
    }

    pub(crate) fn ram(&self) -> &Arc<GuestRam> {
        &self.ram
    }

    /// Determines which prefetched pages match the sealed file.
    pub(crate) fn compare(self, file: &StateFile) -> Compared {
        let mut placed = self.placed.into_inner();
        placed.compare(file);
        Compared { placed, buffers: self.buffers }
    }

    /// Frees the prefetched pages, which leaves the memory empty.
    pub fn discard(self) -> Result<(), AheadError> {
        Ok(self.ram.clear()?)
    }
}

impl Placed {
    /// Computes the chunk table's checksum once the source's pieces show that round 0 of the pre-copy has reached its
    /// end, and again after later pieces. That keeps the computation out of the downtime.
    fn sum_up_after(&mut self, pieces: &[Piece]) {
        let count = self.chunks.len() as u64;
        self.is_at_end |= pieces.iter().any(|piece| match piece {
            Piece::Chunks { first, entries } => {
                first.checked_add(entries.len() as u64) == Some(count)
            }
            Piece::Segment(_) => true,
        });
        if self.is_at_end {
            self.chunks.sum_up();
        }
    }

    /// The rounds whose prefetched pages cannot be trusted: one of their segments is absent from the sealed file,
    /// or was only partly copied.
    fn spoiled(&self, foreign: &BTreeSet<SegmentRef>) -> HashSet<u32> {
        foreign.iter().map(|at| at.round).chain(self.torn.iter().copied()).collect()
    }

    /// Updates the chunk states to match the sealed file. Where the file contains exactly what was prefetched, the
    /// states are already correct. So the cost depends only on how much was not prefetched.
    fn compare(&mut self, file: &StateFile) {
        let Differences { foreign, late } = self.segments.differences(file.segments());
        let spoiled = self.spoiled(&foreign);
        if !spoiled.is_empty() || !file.has_confirmed(&self.chunks) {
            for chunk in 0..self.chunks.len() {
                if !spoiled.is_empty() || file.chunk(chunk as u64) != Some(self.chunks[chunk]) {
                    self.compare_chunk(file, chunk as u64, &spoiled);
                }
            }
        }
        for page in file.pages_of(&late) {
            self.judge(file.layout(), page, file.newest(page), &spoiled);
        }
    }

    /// Recomputes which pages of a chunk already match the sealed file, regardless of any earlier comparison.
    fn compare_chunk(&mut self, file: &StateFile, chunk: u64, spoiled: &HashSet<u32>) {
        let (Some(entry), Some(pages)) = (file.chunk(chunk), file.layout().pages(chunk)) else {
            return;
        };
        let good = if self.chunks[chunk as usize] == entry { entry.present } else { 0 };
        self.states.change(chunk, |state| (state.want, state.good) = (entry.present, good));
        // Check single pages only if a pre-copy round after round 0 rewrote some page of this chunk. Most chunks have
        // no such page, and skipping them saves time when memory is large.
        if file.is_in_rounds(chunk) || self.rounds.has_any(pages.clone()) {
            for page in pages {
                self.judge(file.layout(), page, file.newest(page), spoiled);
            }
        }
    }

    /// Updates the state of one page. `newest` is the page's newest version in the sealed file, or `None` if no
    /// pre-copy round after round 0 wrote the page.
    fn judge(
        &mut self,
        layout: &Layout,
        page: u64,
        newest: Option<&PageVersion>,
        spoiled: &HashSet<u32>,
    ) {
        let Some((region, offset)) = layout.page_place(page) else { return };
        let Some(chunk) = layout.chunk_at(region, offset) else { return };
        let bit = 1 << (offset / PAGE_SIZE % CHUNK_PAGES);
        let round = self.rounds.get(page);
        self.states.change(chunk, |state| state.judge(bit, newest, round, spoiled));
    }
}

/// The result of comparing the prefetched memory with the sealed file.
pub(crate) struct Compared {
    placed: Placed,
    buffers: Pool<AlignedBuf>,
}

impl Compared {
    fn missing(&self) -> impl Iterator<Item = (u64, u64)> {
        self.placed.states.unsettled(ChunkState::missing)
    }

    pub(crate) fn missing_bytes(&self) -> u64 {
        wanted::bytes(self.missing())
    }

    /// The locations of the chunks that have missing pages.
    pub(crate) fn places_missing(&self, file: &StateFile) -> impl Iterator<Item = ChunkPlace> {
        self.missing().filter_map(|(chunk, _)| file.layout().place(chunk))
    }

    /// Punches holes where pages still have to be loaded, so that the guest faults on them. Two kinds of page are in
    /// the way: stale pages, and zero pages that were allocated as part of a huge page. Returns false if a page could
    /// not be removed and was only zeroed.
    pub(crate) fn take_out_missing(
        &self,
        ram: &GuestRam,
        file: &StateFile,
    ) -> Result<bool, RamError> {
        for (region, from, length) in self.runs(file, ChunkState::missing) {
            ram.punch(region, from, length)?;
            if !ram.is_hole(region, from, length)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Zeroes the prefetched pages that have become zero in the sealed file. Short runs of such pages are overwritten
    /// with zeros, because punching a hole would split their huge page.
    pub(crate) fn clear_zero(&self, ram: &GuestRam, file: &StateFile) -> Result<(), RamError> {
        for (region, from, length) in self.runs(file, |state| state.stale() & !state.want) {
            match ZEROS.get(..length as usize) {
                Some(zeros) => ram.copy_in(region, from, zeros)?,
                None => ram.punch(region, from, length)?,
            }
        }
        Ok(())
    }

    /// The contiguous runs of the pages that `which` selects, as region, offset and length in bytes.
    fn runs(
        &self,
        file: &StateFile,
        which: fn(&ChunkState) -> u64,
    ) -> impl Iterator<Item = (usize, u64, u64)> {
        let chunks = self.placed.states.unsettled(which);
        let chunks = chunks.filter_map(|(chunk, pages)| Some((file.layout().place(chunk)?, pages)));
        chunks.flat_map(|(place, pages)| {
            chunk::runs(pages & place.full_bitmap()).map(move |(first, count)| {
                (place.region, place.offset + (first * PAGE) as u64, (count * PAGE) as u64)
            })
        })
    }

    /// Loads the missing pages on several threads. The memory must not be in use yet.
    pub(crate) fn load_missing(
        &self,
        ram: &GuestRam,
        file: &StateFile,
    ) -> Result<(), RestoreError> {
        let parts = parts::cut(file, self.missing());
        if parts.is_empty() {
            return Ok(());
        }
        let next = AtomicUsize::new(0);
        let work = || {
            while let Some(part) = parts.get(next.fetch_add(1, Ordering::Relaxed)) {
                let loaded = self.buffers.with(|buffer| part.load(ram, file, buffer));
                loaded.map_err(|e| RestoreError::Load(Arc::new(e)))?;
            }
            Ok(())
        };
        workers::run("ram-rest", THREADS.min(parts.len()), Caller::Works, work)
    }

    /// The pages of each chunk that remain to be loaded.
    pub(crate) fn wanted(self) -> Wanted {
        Wanted {
            chunks: self.missing().collect(),
            total_bytes: self.placed.states.wanted_bytes(),
            buffers: self.buffers,
            _spent: Some(self.placed),
        }
    }
}

static ZEROS: [u8; 16 * PAGE] = [0; 16 * PAGE];

#[cfg(test)]
mod tests;
