//! Loading memory before its file is sealed: the destination of a move tails what the source writes.
//!
//! ```text
//! open ---> load pieces, as the source tells of them ---> LazyRestore::start_after(sealed file)
//!   |            a piece that is damaged is left out          compares, takes out what is stale,
//!   \-> discard: memory is fresh again                        loads the rest
//! ```
//!
//! The memory is used by nobody meanwhile. What was loaded counts only if the sealed tables name the
//! same checksums: a chunk its entry, a segment the checksum of its head. A segment that was told and
//! is not in the sealed table spoils its whole round, since it may have overwritten others of it.

use std::collections::HashSet;
use std::convert::Infallible;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use bellwether_statefile::{
    AlignedBuf, CHUNK_PAGES, CHUNK_SIZE, ChunkEntry, ChunkPlace, Identity, Known, Layout,
    PAGE_SIZE, PageVersion, Rounds, Segment, SegmentRef, SparsePages, StateFile, StateFileError,
    StateKey, TailFile, chunk,
};

use crate::crew::{self, Caller};
use crate::loader::{self, Wanted};
use crate::parts;
use crate::pool::Pool;
use crate::precopy::Piece;
use crate::ram::{Content, GuestRam, RamError};
use crate::restore::RestoreError;

const PAGE: usize = PAGE_SIZE as usize;
/// Threads that load pieces: while some wait for the storage, others sum.
const THREADS: usize = 4;

/// Memory cannot be loaded ahead.
#[derive(Debug, thiserror::Error)]
pub enum AheadError {
    #[error("loading ahead: {0}")]
    File(#[from] StateFileError),
    #[error("loading ahead from {path}: the file has other memory regions than the VM")]
    OtherMemory { path: String },
    #[error("loading ahead: this memory was loaded into before")]
    NotFresh,
    #[error("loading ahead: {0}")]
    Ram(#[from] RamError),
}

/// What a call has loaded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AheadStats {
    pub bytes: u64,
    /// Pieces that could not be read, or not as they were told; they are read after the seal.
    pub left_out: u64,
}

/// Memory that is being loaded ahead of the seal.
#[derive(Debug)]
pub struct Ahead {
    ram: Arc<GuestRam>,
    file: TailFile,
    placed: Mutex<Placed>,
    buffers: Pool<AlignedBuf>,
}

/// What is in memory. Pages are put there under its lock, so that the two always agree.
#[derive(Debug)]
struct Placed {
    /// The entries of the chunks whose pages were put in their places; of the others, that of zeros.
    chunks: Arc<Vec<ChunkEntry>>,
    /// What there is to say of the chunks if the sealed file has just what was put in place. It is kept
    /// up to date while the guest still runs, so that less is left to compare when it stands still.
    states: Vec<ChunkState>,
    /// For each page the later round that was put over it.
    rounds: SparsePages,
    segments: HashSet<SegmentRef>,
    /// What these say of their pages, until the reader of the sealed file gets it.
    index: Rounds,
    /// Rounds of which a segment could be put in place only in part.
    torn: HashSet<u32>,
}

impl Ahead {
    /// Opens the unsealed file of exactly this save, for fresh memory with the same regions. The key is
    /// for one that is encrypted.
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
            chunks: Arc::new(vec![ChunkEntry::default(); chunk_count]),
            states: vec![ChunkState::default(); chunk_count],
            rounds: SparsePages::new(file.layout().page_count()),
            segments: HashSet::new(),
            index: Rounds::new(file.layout().page_count()),
            torn: HashSet::new(),
        };
        Ok(Self { ram, file, placed: Mutex::new(placed), buffers: Pool::for_reads() })
    }

    /// Whether it reads the file that is at this path now, of this save.
    pub fn reads(&self, path: &Path, identity: Identity) -> bool {
        self.identity() == identity && self.file.path() == path && !self.file.is_replaced()
    }

    pub fn identity(&self) -> Identity {
        self.file.header().identity
    }

    /// Loads pieces. One that cannot be read is left out, and read when the file is sealed; that is
    /// no error, since nothing depends on it yet. `is_cancelled` ends it early.
    pub fn load(&self, pieces: &[Piece], is_cancelled: &(dyn Fn() -> bool + Sync)) -> AheadStats {
        let mut stats = AheadStats::default();
        // A later round goes over an earlier one, so the rounds come one after the other.
        let round = |piece: &Piece| match piece {
            Piece::Chunks { .. } => 0,
            Piece::Segment(segment) => segment.round,
        };
        for same in pieces.chunk_by(|one, other| round(one) == round(other)) {
            let AheadStats { bytes, left_out } = self.load_round(same, is_cancelled);
            stats.bytes += bytes;
            stats.left_out += left_out;
        }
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
                let mut done = done.lock().unwrap_or_else(PoisonError::into_inner);
                match loaded {
                    Ok(bytes) => done.bytes += bytes,
                    Err(error) => {
                        tracing::debug!(error, "a piece is left out");
                        done.left_out += 1;
                    }
                }
            }
            Ok(())
        };
        // The calling thread is one whom others may wait for.
        let threads = THREADS.min(pieces.len());
        let Ok(()) = crew::run::<Infallible>("ram-ahead", threads, Caller::Waits, work);
        done.into_inner().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a piece is in memory already: whoever tells them begins anew after its own death.
    fn has(&self, piece: &Piece) -> bool {
        let placed = self.placed();
        match piece {
            Piece::Chunks { first, entries } => (0..).zip(entries).all(|(index, entry)| {
                let chunk = first.checked_add(index).and_then(|at| usize::try_from(at).ok());
                chunk.and_then(|chunk| placed.chunks.get(chunk)) == Some(entry)
            }),
            Piece::Segment(at) => placed.segments.contains(at),
        }
    }

    fn load_one(&self, piece: &Piece, buffer: &mut AlignedBuf) -> Result<u64, String> {
        let text = |error: &dyn std::fmt::Display| error.to_string();
        if self.has(piece) {
            return Ok(0);
        }
        match piece {
            Piece::Chunks { first, entries } => {
                self.file.read_chunks(*first, entries, buffer).map_err(|e| text(&e))?;
                let mut placed = self.placed();
                let bytes = buffer.as_slice().chunks(CHUNK_SIZE as usize);
                for ((chunk, entry), bytes) in (*first..).zip(entries).zip(bytes) {
                    self.place_chunk(&mut placed, chunk, entry, bytes).map_err(|e| text(&e))?;
                }
                Ok(entries.iter().map(|entry| entry.page_count() * PAGE_SIZE).sum())
            }
            Piece::Segment(at) => {
                let (segment, data) = self.file.read_segment(at, buffer).map_err(|e| text(&e))?;
                self.place_segment(&mut self.placed(), segment, data).map_err(|e| text(&e))?;
                Ok(data.len() as u64)
            }
        }
    }

    /// Puts the pages of a chunk in their places, but for those that a later round has.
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
        let state = &mut placed.states[chunk as usize];
        // Some of them are there even if this fails.
        state.filled |= fixed;
        for (first, count) in chunk::runs(fixed) {
            let (from, to) = (first * PAGE, (first + count) * PAGE);
            self.ram.copy_in(place.region, place.offset + from as u64, &bytes[from..to])?;
        }
        state.want |= fixed;
        state.good |= fixed;
        Arc::make_mut(&mut placed.chunks)[chunk as usize] = *entry;
        Ok(())
    }

    /// Puts the pages of a segment in their places, but for those that a later round has.
    fn place_segment(
        &self,
        placed: &mut Placed,
        segment: Segment,
        data: &[u8],
    ) -> Result<(), RamError> {
        let mut data = data.chunks(PAGE);
        // Until all its pages are there.
        let was_torn = !placed.torn.insert(segment.at.round);
        for version in &segment.pages {
            let bytes = if version.offset.is_some() { data.next() } else { Some(&ZEROS[..]) };
            let place = self.file.layout().page_place(version.page);
            // Its round stays torn then.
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
        // Of two that a writer told for the same pages the sealed table names one, which is read then.
        if let Err(error) = placed.index.insert(segment) {
            tracing::debug!(%error, "a segment is not kept");
        }
        Ok(())
    }

    fn placed(&self) -> std::sync::MutexGuard<'_, Placed> {
        self.placed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives away what is known of the file, for [`StateFile::open_knowing`]. Who opens a second file reads
    /// the heads of its segments anew.
    pub fn take_index(&mut self) -> Known {
        let placed = self.placed.get_mut().unwrap_or_else(PoisonError::into_inner);
        let empty = Rounds::new(self.file.layout().page_count());
        let rounds = std::mem::replace(&mut placed.index, empty);
        Known { chunks: Arc::clone(&placed.chunks), rounds }
    }

    pub(crate) fn ram(&self) -> &Arc<GuestRam> {
        &self.ram
    }

    /// What of the memory is right by the sealed file.
    pub(crate) fn compare(self, file: &StateFile) -> Compared {
        let mut placed = self.placed.into_inner().unwrap_or_else(PoisonError::into_inner);
        let spoiled = placed.spoiled(file);
        placed.compare(file, &spoiled);
        Compared { chunks: placed.states, buffers: self.buffers }
    }

    /// Makes the memory fresh again.
    pub fn discard(self) -> Result<(), AheadError> {
        for (region, place) in self.ram.mapped().iter().enumerate() {
            self.ram.punch(region, 0, place.guest.length)?;
        }
        self.ram.set_content(Content::Whole);
        Ok(())
    }
}

impl Placed {
    /// The rounds of which something is in memory that is not in the sealed file, or not whole.
    fn spoiled(&self, file: &StateFile) -> HashSet<u32> {
        let sealed: HashSet<&SegmentRef> = file.segments().iter().collect();
        let foreign = self.segments.iter().filter(|at| !sealed.contains(at));
        foreign.map(|at| at.round).chain(self.torn.iter().copied()).collect()
    }

    /// Makes the states those by the sealed file. Where it has just what was put in place, they are; so what
    /// this takes depends on what was not loaded ahead.
    fn compare(&mut self, file: &StateFile, spoiled: &HashSet<u32>) {
        for chunk in 0..self.chunks.len() {
            if !spoiled.is_empty() || file.chunk(chunk as u64) != Some(self.chunks[chunk]) {
                self.compare_chunk(file, chunk as u64, spoiled);
            }
        }
        let late = file.heads().iter().filter(|segment| !self.segments.contains(&segment.at));
        let late: Vec<u64> = late.flat_map(|late| &late.pages).map(|late| late.page).collect();
        for page in late {
            self.judge(file.layout(), page, file.newest(page), spoiled);
        }
    }

    /// Looks at all of a chunk, whatever was thought of it.
    fn compare_chunk(&mut self, file: &StateFile, chunk: u64, spoiled: &HashSet<u32>) {
        let (Some(entry), Some(pages)) = (file.chunk(chunk), file.layout().pages(chunk)) else {
            return;
        };
        let state = &mut self.states[chunk as usize];
        state.want = entry.present;
        state.good = if self.chunks[chunk as usize] == entry { entry.present } else { 0 };
        // Most chunks are in no later round, and memory is large.
        if file.is_in_rounds(chunk) || self.rounds.has_any(pages.clone()) {
            for page in pages {
                self.judge(file.layout(), page, file.newest(page), spoiled);
            }
        }
    }

    /// Looks at one page: its newest version in the sealed file, and the round in memory.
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
        self.states[chunk as usize].judge(bit, newest, round, spoiled);
    }
}

/// The pages of a chunk, one bit each.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct ChunkState {
    /// Not zero in the sealed file.
    pub(crate) want: u64,
    /// In memory, right or wrong.
    pub(crate) filled: u64,
    /// In memory as in the sealed file.
    pub(crate) good: u64,
}

impl ChunkState {
    fn judge(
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

    /// What has to be taken out of memory before anybody sees it.
    pub(crate) fn stale(&self) -> u64 {
        self.filled & !self.good
    }

    pub(crate) fn missing(&self) -> u64 {
        self.want & !self.good
    }
}

/// What loading ahead has achieved, chunk by chunk.
pub(crate) struct Compared {
    pub(crate) chunks: Vec<ChunkState>,
    buffers: Pool<AlignedBuf>,
}

impl Compared {
    pub(crate) fn missing_bytes(&self) -> u64 {
        loader::bytes(self.chunks.iter().map(ChunkState::missing))
    }

    /// Where there are chunks with pages that are missing.
    pub(crate) fn places_missing(&self, file: &StateFile) -> impl Iterator<Item = ChunkPlace> {
        let missing = (0..).zip(&self.chunks).filter(|(_, state)| state.missing() != 0);
        missing.filter_map(|(chunk, _)| file.layout().place(chunk))
    }

    /// Takes pages out of memory that are not those of the file: they are zero or missing then. One that
    /// was never put there may be in memory all the same, as zeros in a huge page, and nobody would wait for it.
    pub(crate) fn take_out_stale(&self, ram: &GuestRam, file: &StateFile) -> Result<(), RamError> {
        self.take_out(ram, file, |state| state.stale() | state.missing())
    }

    /// The same for those that are zero in the file. The others are overwritten, if what is missing
    /// is loaded at once: a page costs less than taking it out and back.
    pub(crate) fn take_out_zero(&self, ram: &GuestRam, file: &StateFile) -> Result<(), RamError> {
        self.take_out(ram, file, |state| state.stale() & !state.want)
    }

    fn take_out(
        &self,
        ram: &GuestRam,
        file: &StateFile,
        which: impl Fn(&ChunkState) -> u64,
    ) -> Result<(), RamError> {
        let chunks = (0..).zip(&self.chunks).map(|(chunk, state)| (chunk, which(state)));
        for (chunk, pages) in chunks.filter(|(_, pages)| *pages != 0) {
            let Some(place) = file.layout().place(chunk) else { continue };
            for (first, count) in chunk::runs(pages & place.full_bitmap()) {
                let from = place.offset + (first * PAGE) as u64;
                ram.punch(place.region, from, (count * PAGE) as u64)?;
            }
        }
        Ok(())
    }

    /// Loads what is missing, on several threads, into memory that nobody uses yet.
    pub(crate) fn load_missing(
        &self,
        ram: &GuestRam,
        file: &StateFile,
    ) -> Result<(), RestoreError> {
        let missing = (0..).zip(&self.chunks).map(|(chunk, state)| (chunk, state.missing()));
        let parts = parts::cut(file, missing);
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
        crew::run("ram-rest", THREADS.min(parts.len()), Caller::Works, work)
    }

    /// The pages of each chunk that are still to come.
    pub(crate) fn wanted(self) -> Wanted {
        let pages = self.chunks.iter().map(ChunkState::missing).collect();
        Wanted {
            pages,
            total_bytes: loader::bytes(self.chunks.iter().map(|state| state.want)),
            buffers: self.buffers,
        }
    }
}

const ZEROS: [u8; PAGE] = [0; PAGE];

#[cfg(test)]
mod tests;
