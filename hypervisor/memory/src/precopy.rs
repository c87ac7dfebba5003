//! Pre-copy: writes guest memory to a state file in rounds while the guest runs.
//!
//! ```text
//! round 0   for each MiB:     clear the log -> copy -> checksum -> write at its fixed offset
//! round n   collect the log;  for each segment: clear its pages -> copy -> checksum -> append
//! final     the same for the remaining dirty memory, with the guest paused
//! ```
//!
//! A page is **cleared in the dirty log before it is copied**, so any later write is logged again, whether or not the
//! copy includes it. A page is **copied before it is checksummed**, because the guest keeps writing and only a copy has
//! a stable checksum. An interrupted round puts its uncopied pages back into the dirty set. Round 0 skips the pages
//! that the guest reports as free ([`FreePages`]), and does not clear them in the log.

use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bellwether_statefile::{
    AlignedBuf, CHUNK_SIZE, ChunkEntry, GROUP_CHUNKS, Layout, PAGE_SIZE, SEGMENT_PAGES_MAX,
    SegmentBuffer, SegmentRef, StateFileError, StateFileWriter, chunk,
};

use crate::dirty::{DirtyLog, PageSet};
use crate::free::FreePages;
use crate::pool::Pool;
use crate::ram::{Content, GuestRam, RamError};
use crate::rate_limit::StopSignal;
use crate::workers::{self, Caller};

/// The smallest segment that is worth a separate thread: 1 MiB.
const SEGMENT_PAGES_MIN: usize = 256;

/// A pre-copy error. The state file is unusable afterwards.
#[derive(Debug, thiserror::Error)]
pub enum PreCopyError {
    #[error("pre-copy: guest memory is still being restored; retry when the restore is complete")]
    StillLoading,
    #[error("pre-copy: guest memory is incomplete because its restore failed")]
    LoadFailed,
    #[error("pre-copy: state file {path} does not match the VM's memory regions")]
    OtherMemory { path: String },
    #[error("pre-copy: {0}")]
    File(#[from] StateFileError),
    #[error("pre-copy: {0}")]
    Ram(#[from] RamError),
    #[error("pre-copy: dirty page log: {0}")]
    Log(#[source] io::Error),
    #[error("pre-copy: {0}")]
    Send(io::Error),
}

/// A completely written part of the state file, as it is announced to a destination that prefetches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Piece {
    /// Consecutive chunks of one region.
    Chunks {
        first: u64,
        entries: Vec<ChunkEntry>,
    },
    Segment(SegmentRef),
}

impl Piece {
    /// The amount of guest memory that the piece covers.
    pub fn bytes(&self) -> u64 {
        let pages = match self {
            Self::Chunks { entries, .. } => entries.iter().map(ChunkEntry::page_count).sum(),
            Self::Segment(segment) => u64::from(segment.pages),
        };
        pages * PAGE_SIZE
    }
}

/// A callback for each completed piece. Several threads call it.
pub type PieceSink<'a> = &'a (dyn Fn(Piece) + Sync);

/// A rate-limiting callback. It receives the bytes that a thread has just written, and blocks until the thread may
/// write more.
pub type Pace<'a> = &'a (dyn Fn(u64) + Sync);

/// The buffers in which a file's segments are assembled.
pub type Buffers = Pool<SegmentBuffer>;

/// The context and settings for copying guest memory.
pub struct Copier<'a> {
    pub ram: &'a GuestRam,
    /// The dirty log to clear before each copy. `None` once nothing writes to the memory.
    pub log: Option<&'a dyn DirtyLog>,
    /// Number of threads, at least one.
    pub threads: usize,
    /// The buffers in which later rounds collect the pages that they write again. All rounds of one state file share
    /// them.
    pub buffers: &'a Buffers,
    pub pace: Pace<'a>,
    /// Ends a round early.
    pub stop: &'a StopSignal,
    /// Announces pieces to a destination that prefetches, if there is one.
    pub on_piece: Option<PieceSink<'a>>,
    /// The pages that round 0 skips, if free page hints were requested from the guest.
    pub free: Option<&'a FreePages>,
}

/// Statistics of one round.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RoundStats {
    /// Number of pages that the round covered, including zero pages.
    pub pages: u64,
    pub bytes: u64,
    /// The average working time per thread, excluding waits for the rate limit.
    pub busy: Duration,
    /// False if the round was stopped early.
    pub is_whole: bool,
}

impl<'a> Copier<'a> {
    /// Creates a single-threaded copier without a rate limit, for memory that nothing writes to.
    pub fn of_still(ram: &'a GuestRam, buffers: &'a Buffers, stop: &'a StopSignal) -> Self {
        Self {
            ram,
            log: None,
            threads: 1,
            buffers,
            pace: &|_| (),
            stop,
            on_piece: None,
            free: None,
        }
    }

    pub(crate) fn begin_round_zero(&self) -> Result<(), PreCopyError> {
        match self.ram.content() {
            Content::Whole => {}
            Content::Loading => return Err(PreCopyError::StillLoading),
            Content::Failed => return Err(PreCopyError::LoadFailed),
        }
        // Round 0 copies every page that the VMM has written so far, so the bitmap of the VMM's own writes can be
        // cleared. But round 0 skips pages that the guest reports as free, and the VMM may have written one of those.
        // So the bitmap is kept if such free page hints are in use.
        if self.free.is_none() {
            (0..self.ram.mapped().len()).for_each(|region| drop(self.ram.take_own_writes(region)));
        }
        Ok(())
    }

    /// Clears the dirty log for a range that round 0 is about to copy. Returns a bitmap of the pages to copy, which are
    /// those that the guest has not reported as free. Returns `None` if all pages are free or the range was never
    /// touched.
    pub(crate) fn reset_dirty_log(
        &self,
        region: usize,
        offset: u64,
        length: u64,
    ) -> Result<Option<Vec<u64>>, PreCopyError> {
        let first_word = (offset / CHUNK_SIZE) as usize;
        let free = |word| self.free.map_or(0, |free| free.word(region, word));
        let words = first_word..first_word + length.div_ceil(CHUNK_SIZE) as usize;
        // Read the guest's free page hints only once, so that the same pages are cleared in the dirty log and copied. A
        // page that is reported free after this point is still copied.
        let words: Vec<u64> = words.map(|word| !free(word)).collect();
        if words.iter().all(|word| *word == 0) {
            return Ok(None);
        }
        if let Some(log) = self.log {
            log.clear(region, first_word, &words).map_err(PreCopyError::Log)?;
        }
        Ok((!self.ram.is_hole(region, offset, length)?).then_some(words))
    }

    /// Runs the first round of the pre-copy: writes all memory at its fixed file offsets, without syncing. If the round
    /// is stopped early, the result's `is_whole` is false and the file is unusable.
    pub fn round_zero(&self, writer: &StateFileWriter) -> Result<RoundStats, PreCopyError> {
        self.begin_round_zero()?;
        if Layout::new(&self.ram.regions()).as_ref() != Ok(writer.layout()) {
            return Err(PreCopyError::OtherMemory { path: writer.path().display().to_string() });
        }
        let before = writer.counts().bytes;
        let groups = groups(writer.layout());
        let (next, pages) = (Progress::default(), AtomicU64::new(0));
        workers::run("pre-copy", self.threads, Caller::Works, || {
            let mut buffer = AlignedBuf::for_bulk((GROUP_CHUNKS * CHUNK_SIZE) as usize);
            self.take_each(&next, &groups, |group| {
                let written = self.copy_group(writer, group, &mut buffer)?;
                self.announce_group(writer, group, written.is_none())?;
                let written = written.unwrap_or(0);
                pages.fetch_add(written, Ordering::Relaxed);
                Ok(written * PAGE_SIZE)
            })
        })?;
        let pages = pages.into_inner();
        Ok(RoundStats {
            pages,
            // Count uncompressed bytes, because the result is compared with the guest's dirty rate.
            bytes: if writer.is_packed() {
                pages * PAGE_SIZE
            } else {
                writer.counts().bytes - before
            },
            busy: next.busy(self.threads),
            is_whole: next.taken() >= groups.len(),
        })
    }

    /// Appends the pages in `set` to the file as pre-copy round `round`. Each page that is written is removed from
    /// `set`.
    pub fn round(
        &self,
        writer: &StateFileWriter,
        round: u32,
        set: &mut PageSet,
    ) -> Result<RoundStats, PreCopyError> {
        let pages: Vec<u64> = set.pages().collect();
        let share = pages.len().div_ceil(self.threads.max(1));
        let share = share.clamp(SEGMENT_PAGES_MIN, SEGMENT_PAGES_MAX);
        let parts: Vec<&[u64]> = pages.chunks(share).collect();
        let threads = self.threads.min(parts.len());
        let (next, bytes) = (Progress::default(), AtomicU64::new(0));
        workers::run("pre-copy", threads, Caller::Works, || {
            self.take_each(&next, &parts, |part| {
                let copy = |buffer: &mut _| self.copy_segment(writer, round, part, buffer);
                let written = self.buffers.with(copy)?;
                bytes.fetch_add(written, Ordering::Relaxed);
                Ok(written)
            })
        })?;
        let done = next.taken().min(parts.len());
        let (written, left) = pages.split_at(pages.len().min(done * share));
        *set = PageSet::of(self.ram, left);
        let (bytes, busy) = (bytes.into_inner(), next.busy(threads));
        Ok(RoundStats { pages: written.len() as u64, bytes, busy, is_whole: done == parts.len() })
    }

    /// Runs `work` on one item after another, until no item is left, the copy is stopped, or `work` fails. `work`
    /// returns the number of bytes that it wrote, and the rate limit delays the next item accordingly.
    fn take_each<T>(
        &self,
        progress: &Progress,
        items: &[T],
        mut work: impl FnMut(&T) -> Result<u64, PreCopyError>,
    ) -> Result<(), PreCopyError> {
        while !self.stop.is_set() {
            let Some(item) = items.get(progress.next.fetch_add(1, Ordering::Relaxed)) else {
                break;
            };
            let begun = Instant::now();
            let outcome = work(item);
            progress.busy_ns.fetch_add(begun.elapsed().as_nanos() as u64, Ordering::Relaxed);
            match outcome {
                Ok(bytes) => (self.pace)(bytes),
                Err(error) => {
                    progress.next.store(items.len(), Ordering::Relaxed);
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Copies a group of chunks to the file in round 0. Returns the number of pages written, or `None` if the guest has
    /// reported all of the group's pages as free or has never touched them.
    fn copy_group(
        &self,
        writer: &StateFileWriter,
        group: &Group,
        buffer: &mut AlignedBuf,
    ) -> Result<Option<u64>, PreCopyError> {
        let Some(words) = self.reset_dirty_log(group.region, group.offset, group.length)? else {
            return Ok(None);
        };
        let bytes = &mut buffer.as_mut_slice()[..group.length as usize];
        self.copy_pages(group, &words, bytes)?;
        Ok(Some(writer.memory().write_copy(group.first_chunk, bytes)?))
    }

    /// Copies part of `group` into `into`. `words` is a bitmap with one bit per page: a page is copied if its bit is
    /// set, and is zero in the copy otherwise.
    fn copy_pages(
        &self,
        group: &Group,
        words: &[u64],
        into: &mut [u8],
    ) -> Result<(), PreCopyError> {
        if words.iter().all(|word| *word == u64::MAX) {
            return Ok(self.ram.copy_out(group.region, group.offset, into)?);
        }
        let chunks = into.chunks_mut(CHUNK_SIZE as usize);
        for ((offset, bytes), word) in
            (group.offset..).step_by(CHUNK_SIZE as usize).zip(chunks).zip(words)
        {
            bytes.fill(0);
            for (first, count) in chunk::runs(*word) {
                let start = first * PAGE_SIZE as usize;
                // The last chunk of a region may be short.
                let end = (start + count * PAGE_SIZE as usize).min(bytes.len());
                if let Some(run) = bytes.get_mut(start..end) {
                    self.ram.copy_out(group.region, offset + start as u64, run)?;
                }
            }
        }
        Ok(())
    }

    fn copy_segment(
        &self,
        writer: &StateFileWriter,
        round: u32,
        pages: &[u64],
        buffer: &mut SegmentBuffer,
    ) -> Result<u64, PreCopyError> {
        if let Some(log) = self.log {
            // Once the copy of this batch of pages (a *segment*) has begun it is always finished, so ignore the stop
            // signal.
            let never = StopSignal::default();
            PageSet::of(self.ram, pages).clear_in(log, &never).map_err(PreCopyError::Log)?;
        }
        buffer.clear();
        let layout = writer.layout();
        let mut outcome = Ok(());
        for page in pages {
            let Some((region, offset)) = layout.page_place(*page) else { continue };
            buffer.push(*page, |bytes| {
                if let Err(error) = self.ram.copy_out(region, offset, bytes) {
                    outcome = Err(error);
                }
            });
        }
        outcome?;
        let segment = writer.memory().append(round, buffer)?;
        self.tell(writer, || Piece::Segment(segment))?;
        Ok(pages.len() as u64 * PAGE_SIZE)
    }

    /// Announces a group of chunks to the destination. A group that round 0 skipped is not announced. The exception is
    /// the file's last group, whose announcement tells the destination that round 0 is ending.
    fn announce_group(
        &self,
        writer: &StateFileWriter,
        group: &Group,
        is_skipped: bool,
    ) -> Result<(), PreCopyError> {
        let chunks = group.first_chunk..group.first_chunk + group.length.div_ceil(CHUNK_SIZE);
        if is_skipped && chunks.end < writer.layout().chunk_count() {
            return Ok(());
        }
        self.tell(writer, || {
            let entries = chunks.filter_map(|chunk| writer.chunk_entry(chunk)).collect();
            Piece::Chunks { first: group.first_chunk, entries }
        })
    }

    /// Makes a piece readable from other hosts, then announces it.
    fn tell(
        &self,
        writer: &StateFileWriter,
        piece: impl FnOnce() -> Piece,
    ) -> Result<(), PreCopyError> {
        if let Some(on_piece) = self.on_piece {
            writer.publish()?;
            on_piece(piece());
        }
        Ok(())
    }
}

/// The progress of a round, shared by its threads.
#[derive(Default)]
struct Progress {
    /// The index of the next item to take. At the end of the round it is past the last item.
    next: AtomicUsize,
    busy_ns: AtomicU64,
}

impl Progress {
    fn taken(&self) -> usize {
        self.next.load(Ordering::Relaxed)
    }

    fn busy(&self, threads: usize) -> Duration {
        let total = Duration::from_nanos(self.busy_ns.load(Ordering::Relaxed));
        total / u32::try_from(threads.max(1)).unwrap_or(1)
    }
}

/// A chunk-aligned range of at most [`GROUP_CHUNKS`] chunks within one region.
struct Group {
    region: usize,
    offset: u64,
    length: u64,
    first_chunk: u64,
}

/// Splits all memory into groups of up to 1 MiB.
fn groups(layout: &Layout) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for chunk in 0..layout.chunk_count() {
        let Some(place) = layout.place(chunk) else { break };
        match groups.last_mut() {
            Some(group)
                if group.region == place.region && group.length < GROUP_CHUNKS * CHUNK_SIZE =>
            {
                group.length += place.length;
            }
            _ => groups.push(Group {
                region: place.region,
                offset: place.offset,
                length: place.length,
                first_chunk: chunk,
            }),
        }
    }
    groups
}
