//! Pre-copy: writes guest memory to a state file in rounds while the guest runs.
//!
//! ```text
//! round 0   for each MiB:     clear the log -> copy -> checksum -> write at its fixed offset
//! round n   collect the log;  for each segment: clear its pages -> copy -> checksum -> append
//! final     the same for the remaining dirty memory, with the guest paused
//! ```
//!
//! **Clear, then copy**: a write after the clearing is logged again, whether or not the copy includes it. **Copy,
//! then checksum**: the guest keeps writing, so only a copy has a stable checksum. An interrupted round returns the
//! pages that it did not reach to the dirty set. Round 0 skips the pages that the guest reports as free
//! ([`FreePages`]), and does not clear their log.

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

/// Segments that are smaller than this are not worth a thread of their own: 1 MiB.
const SEGMENT_PAGES_MIN: usize = 256;

/// A pre-copy of guest memory failed; the file is of no use.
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

/// A piece of the file that is complete, as a reader who tails it has to know it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Piece {
    /// Chunks in a row of one region.
    Chunks {
        first: u64,
        entries: Vec<ChunkEntry>,
    },
    Segment(SegmentRef),
}

impl Piece {
    /// The memory that it is about.
    pub fn bytes(&self) -> u64 {
        let pages = match self {
            Self::Chunks { entries, .. } => entries.iter().map(ChunkEntry::page_count).sum(),
            Self::Segment(segment) => u64::from(segment.pages),
        };
        pages * PAGE_SIZE
    }
}

/// Hears of pieces, from several threads.
pub type PieceSink<'a> = &'a (dyn Fn(Piece) + Sync);

/// Hears how many bytes a thread has just written, and returns when it may write more.
pub type Pace<'a> = &'a (dyn Fn(u64) + Sync);

/// In which the segments of one file are made.
pub type Buffers = Pool<SegmentBuffer>;

/// How to copy.
pub struct Copier<'a> {
    pub ram: &'a GuestRam,
    /// The log to clear before each copy; none where nobody writes any more.
    pub log: Option<&'a dyn DirtyLog>,
    /// Threads, at least one.
    pub threads: usize,
    /// The same for all rounds of a file.
    pub buffers: &'a Buffers,
    pub pace: Pace<'a>,
    /// Ends a round early.
    pub stop: &'a StopSignal,
    /// Who tails the file, if somebody does.
    pub on_piece: Option<PieceSink<'a>>,
    /// What round 0 leaves out, if the guest was asked.
    pub free: Option<&'a FreePages>,
}

/// What a round has written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RoundStats {
    /// The pages that it was about, those of zeros included.
    pub pages: u64,
    pub bytes: u64,
    /// How long the threads worked, on average; waits for the pace do not count.
    pub busy: Duration,
    /// False if it was stopped before its end.
    pub is_whole: bool,
}

impl<'a> Copier<'a> {
    /// One thread that copies memory which nobody writes, as fast as it can.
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
        // What the VMM wrote until now is in memory, and in the copy. What it wrote since the guest was asked may
        // be in a page that is left out.
        if self.free.is_none() {
            (0..self.ram.mapped().len()).for_each(|region| drop(self.ram.take_own_writes(region)));
        }
        Ok(())
    }

    /// Clears the log of a stretch that round 0 is about to copy, and returns a bit for each page that is not free.
    /// None if all are free, or were never touched.
    pub(crate) fn watch_anew(
        &self,
        region: usize,
        offset: u64,
        length: u64,
    ) -> Result<Option<Vec<u64>>, PreCopyError> {
        let first_word = (offset / CHUNK_SIZE) as usize;
        let free = |word| self.free.map_or(0, |free| free.word(region, word));
        let words = first_word..first_word + length.div_ceil(CHUNK_SIZE) as usize;
        // Looked at once: a page that is called free from now on is copied.
        let words: Vec<u64> = words.map(|word| !free(word)).collect();
        if words.iter().all(|word| *word == 0) {
            return Ok(None);
        }
        if let Some(log) = self.log {
            log.clear(region, first_word, &words).map_err(PreCopyError::Log)?;
        }
        Ok((!self.ram.is_hole(region, offset, length)?).then_some(words))
    }

    /// Writes all memory to its fixed places. Returns when it is written, not when it is durable. A
    /// round 0 that was stopped is not whole, and the file is of no use.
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
                self.tell_group(writer, group, written.is_none())?;
                let written = written.unwrap_or(0);
                pages.fetch_add(written, Ordering::Relaxed);
                Ok(written * PAGE_SIZE)
            })
        })?;
        let pages = pages.into_inner();
        Ok(RoundStats {
            pages,
            // What counts beside what the guest changes is memory, however little of it is written.
            bytes: match writer.is_packed() {
                true => pages * PAGE_SIZE,
                false => writer.counts().bytes - before,
            },
            busy: next.busy(self.threads),
            is_whole: next.taken() >= groups.len(),
        })
    }

    /// Appends these pages as round `round`, and takes those out of the set that it came to.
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

    /// Takes items until none is left, the copy is stopped, or one fails. The work says how many
    /// bytes it wrote; the pace holds back the next item.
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

    /// Gives the pages that were written; none for a group that is free or was never touched.
    fn copy_group(
        &self,
        writer: &StateFileWriter,
        group: &Group,
        buffer: &mut AlignedBuf,
    ) -> Result<Option<u64>, PreCopyError> {
        let Some(words) = self.watch_anew(group.region, group.offset, group.length)? else {
            return Ok(None);
        };
        let bytes = &mut buffer.as_mut_slice()[..group.length as usize];
        self.copy_pages(group, &words, bytes)?;
        Ok(Some(writer.memory().write_copy(group.first_chunk, bytes)?))
    }

    /// Copies those pages of a group that have a bit; the others are zero in the copy.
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
            // What was begun is done.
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

    /// Of a group that is skipped nobody is told, but for the last one: by it a reader knows that round 0 ends.
    fn tell_group(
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

    /// Tells of a piece, once another host can read it.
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

/// How far the threads of a round have come.
#[derive(Default)]
struct Progress {
    /// The first item that nobody has taken; more than there are in the end.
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

/// A stretch of one region, at most [`GROUP_CHUNKS`] chunks, that starts with a chunk.
struct Group {
    region: usize,
    offset: u64,
    length: u64,
    first_chunk: u64,
}

/// All memory in stretches of 1 MiB.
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
