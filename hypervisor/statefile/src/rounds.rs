//! The index of the pages that pre-copy wrote again after its first round (round 0). It maps a page to its newest
//! version.

use std::collections::BTreeSet;
use std::ops::Range;
use std::thread;

use crate::buffer::AlignedBuf;
use crate::chunk::PAGE_SIZE;
use crate::cipher::Cipher;
use crate::error::{FormatError, StateFileError, invalid};
use crate::header::Identity;
use crate::io::DirectFile;
use crate::layout::Layout;
use crate::segment::{PageVersion, SEGMENT_PAGES_MAX, SegmentRef};
use crate::sparse::SparsePages;
use crate::tables::{Differences, SegmentTable};
use crate::writer::GAP_PAGES_MAX;

/// Number of threads that read segment headers. A header is small, so the time is mostly I/O latency.
const READERS: usize = 4;
/// One reader thread is used for every this many segment headers, up to `READERS`.
const HEADS_PER_READER: usize = 8;

/// A segment (a batch of pages that a later pre-copy round wrote again) whose header has been read and verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Segment {
    pub at: SegmentRef,
    /// The segment's pages, in ascending order.
    pub pages: Vec<PageVersion>,
}

/// The segments (batches of rewritten pages) of the pre-copy rounds after round 0, with an index from each page to its
/// newest version.
#[derive(Clone, Debug, Default)]
pub struct Rounds {
    /// The segments, in insertion order.
    segments: Vec<Segment>,
    table: SegmentTable,
    /// For each page, where its newest copy is in `segments`: the position (see `PLACES`) plus one. 0 means that no
    /// segment contains the page.
    newest: SparsePages,
}

/// The position of a page's copy in the segments is encoded as `segment index * PLACES + index within the segment`.
const PLACES: usize = SEGMENT_PAGES_MAX.next_power_of_two();

impl Rounds {
    /// Creates an empty index for `page_count` pages.
    pub fn new(page_count: u64) -> Self {
        Self { newest: SparsePages::new(page_count), ..Self::default() }
    }

    /// Adds a segment, which is a batch of pages that one pre-copy round wrote again. Segments may arrive in any order.
    /// One that shares a page with another segment of its round is rejected, and nothing changes.
    pub fn insert(&mut self, segment: Segment) -> Result<(), FormatError> {
        let round = segment.at.round;
        let is_twice = |version: &PageVersion| self.round(version.page) == Some(round);
        if self.table.has(&segment.at) || segment.pages.iter().any(is_twice) {
            return Err(FormatError::Inconsistent { what: "a page twice in one round" });
        }
        let first = self.segments.len() * PLACES + 1;
        for (place, version) in (first..).zip(&segment.pages) {
            if self.round(version.page) < Some(round) {
                let place = u32::try_from(place)
                    .map_err(|_| FormatError::Inconsistent { what: "too many segments" })?;
                self.newest.set(version.page, place);
            }
        }
        self.table.insert(segment.at);
        self.segments.push(segment);
        Ok(())
    }

    /// Removes the segments in `foreign`, which were prefetched but are not in the sealed file. Usually there are none,
    /// and the index does not have to be rebuilt.
    fn without(self, foreign: &BTreeSet<SegmentRef>, page_count: u64) -> Result<Self, FormatError> {
        if foreign.is_empty() && self.newest.page_count() == page_count {
            return Ok(self);
        }
        let mut rebuilt = Self::new(page_count);
        let mut others = self.segments.into_iter().filter(|segment| !foreign.contains(&segment.at));
        others.try_for_each(|segment| rebuilt.insert(segment))?;
        Ok(rebuilt)
    }

    pub(crate) fn table(&self) -> &SegmentTable {
        &self.table
    }

    /// The numbers of the pages that the segments in `some` contain, starting with the most recently inserted segment.
    pub(crate) fn pages_of(&self, some: &BTreeSet<SegmentRef>) -> impl Iterator<Item = u64> {
        let found = self.segments.iter().rev().filter(|segment| some.contains(&segment.at));
        found.take(some.len()).flat_map(|segment| &segment.pages).map(|version| version.page)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// The position of a page's newest version, as (segment index, index within the segment).
    fn place(&self, page: u64) -> Option<(usize, usize)> {
        let place = (self.newest.get(page) as usize).checked_sub(1)?;
        Some((place / PLACES, place % PLACES))
    }

    /// The number of the last round that wrote this page.
    fn round(&self, page: u64) -> Option<u32> {
        let (segment, _) = self.place(page)?;
        Some(self.segments.get(segment)?.at.round)
    }

    /// The newest version of a page, if a pre-copy round after round 0 wrote the page again.
    pub(crate) fn newest(&self, page: u64) -> Option<&PageVersion> {
        let (segment, place) = self.place(page)?;
        self.segments.get(segment)?.pages.get(place)
    }

    /// Whether a pre-copy round after round 0 wrote any of these pages again.
    pub(crate) fn has_any(&self, pages: Range<u64>) -> bool {
        self.newest.has_any(pages)
    }

    /// Yields the pages in `pages` that a pre-copy round after round 0 wrote again, each as its index within the range
    /// and its newest version. `pages` is the range of one chunk.
    pub(crate) fn among(&self, pages: Range<u64>) -> impl Iterator<Item = (usize, &PageVersion)> {
        let pages = if self.has_any(pages.clone()) { pages } else { 0..0 };
        pages.enumerate().filter_map(|(index, page)| Some((index, self.newest(page)?)))
    }
}

/// Builds the index from each page to its newest version, for the segment table of a sealed file. Reads only the
/// headers of segments that are not in `known`.
pub(crate) fn read(
    file: &DirectFile,
    identity: &Identity,
    layout: &Layout,
    table: &SegmentTable,
    known: Rounds,
    is_encrypted: bool,
) -> Result<Rounds, StateFileError> {
    let Differences { foreign, late } = known.table.differences(table);
    let mut rounds = known.without(&foreign, layout.page_count()).map_err(invalid(file.path()))?;
    let unknown = Vec::from_iter(late);
    for at in &unknown {
        file.ask_for(at.offset, at.head_length(is_encrypted) as u64);
    }
    let read = |at: &SegmentRef| read_head(file, identity, layout, at, is_encrypted);
    for segment in read_heads(&unknown, &read)? {
        rounds.insert(segment).map_err(invalid(file.path()))?;
    }
    Ok(rounds)
}

/// Reads segment headers in parallel, and returns them in the order of `table`.
fn read_heads(
    table: &[SegmentRef],
    read: &(impl Fn(&SegmentRef) -> Result<Segment, StateFileError> + Sync),
) -> Result<Vec<Segment>, StateFileError> {
    let readers = (table.len() / HEADS_PER_READER).clamp(1, READERS);
    let mut parts = table.chunks(table.len().div_ceil(readers).max(1));
    let read_part = |part: &[SegmentRef]| part.iter().map(read).collect::<Result<Vec<_>, _>>();
    let read_part = &read_part;
    thread::scope(|scope| {
        let first = parts.next().unwrap_or_default();
        let others: Vec<_> = parts.map(|part| scope.spawn(move || read_part(part))).collect();
        let mut heads = read_part(first)?;
        for other in others {
            let part = other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            heads.extend(part?);
        }
        Ok(heads)
    })
}

fn read_head(
    file: &DirectFile,
    identity: &Identity,
    layout: &Layout,
    at: &SegmentRef,
    is_encrypted: bool,
) -> Result<Segment, StateFileError> {
    let mut head = vec![0; at.head_length(is_encrypted)];
    file.read_exact_at("reading a segment", &mut head, at.offset)?;
    let pages = at.decode_head(identity, layout.page_count(), is_encrypted, &head);
    Ok(Segment { at: *at, pages: pages.map_err(invalid(file.path()))? })
}

/// Page versions that are close enough together in the file to be read with one request.
#[derive(Debug)]
pub struct Stretch<'a> {
    offset: u64,
    length: usize,
    versions: Vec<&'a PageVersion>,
}

/// The maximum size of one read request.
pub const STRETCH_MAX: usize = 4 << 20;

impl Stretch<'_> {
    pub fn pages(&self) -> usize {
        self.versions.len()
    }
}

/// Groups pages that lie close together in the file into stretches, each of which is read with one request. Zero pages
/// have no data in the file, and are skipped.
pub(crate) fn stretches<'a>(versions: impl Iterator<Item = &'a PageVersion>) -> Vec<Stretch<'a>> {
    let mut placed: Vec<(u64, &PageVersion)> =
        versions.filter_map(|version| Some((version.offset?, version))).collect();
    placed.sort_unstable_by_key(|(offset, _)| *offset);
    let mut stretches: Vec<Stretch<'_>> = Vec::new();
    for (offset, version) in placed {
        let joins = |last: &&mut Stretch<'_>| {
            let length = offset + PAGE_SIZE - last.offset;
            let gap = offset - (last.offset + last.length as u64);
            length <= STRETCH_MAX as u64 && gap <= GAP_PAGES_MAX as u64 * PAGE_SIZE
        };
        match stretches.last_mut().filter(joins) {
            Some(last) => {
                last.length = (offset + PAGE_SIZE - last.offset) as usize;
                last.versions.push(version);
            }
            None => {
                let length = PAGE_SIZE as usize;
                stretches.push(Stretch { offset, length, versions: vec![version] });
            }
        }
    }
    stretches
}

/// Reads a [`Stretch`] of nearby pages into `buffer`, which must hold [`STRETCH_MAX`] bytes. Verifies each page, and
/// calls `place` with the page's number and data.
pub(crate) fn read_stretch(
    file: &DirectFile,
    cipher: Option<&Cipher>,
    stretch: &Stretch<'_>,
    buffer: &mut AlignedBuf,
    mut place: impl FnMut(u64, &[u8]),
) -> Result<(), (u64, StateFileError)> {
    let Some(first) = stretch.versions.first() else { return Ok(()) };
    let bytes = &mut buffer.as_mut_slice()[..stretch.length];
    file.read_exact_at("reading memory", bytes, stretch.offset)
        .map_err(|error| (first.page, error))?;
    for version in &stretch.versions {
        let Some(offset) = version.offset else { continue };
        let from = (offset - stretch.offset) as usize;
        let page = &mut bytes[from..from + PAGE_SIZE as usize];
        version
            .open(cipher, page)
            .map_err(|problem| (version.page, invalid(file.path())(problem)))?;
        place(version.page, page);
    }
    Ok(())
}

/// Reads and verifies pages that pre-copy wrote again after round 0. Each version of a page goes into the slice paired
/// with it. Versions that are contiguous in the file are read with one request.
pub(crate) fn read_versions<'a>(
    file: &DirectFile,
    cipher: Option<&Cipher>,
    versions: impl Iterator<Item = (&'a PageVersion, &'a mut [u8])>,
) -> Result<(), (u64, StateFileError)> {
    let mut row: Vec<(&PageVersion, &mut [u8])> = Vec::new();
    for (version, bytes) in versions {
        let Some(offset) = version.offset else {
            bytes.fill(0);
            continue;
        };
        let last = row.last().and_then(|(last, _)| last.offset);
        if last.is_some_and(|last| last + PAGE_SIZE != offset) {
            read_row(file, cipher, &mut row)?;
        }
        row.push((version, bytes));
    }
    read_row(file, cipher, &mut row)
}

fn read_row(
    file: &DirectFile,
    cipher: Option<&Cipher>,
    row: &mut Vec<(&PageVersion, &mut [u8])>,
) -> Result<(), (u64, StateFileError)> {
    let Some((page, offset)) = row.first().and_then(|(v, _)| Some((v.page, v.offset?))) else {
        return Ok(());
    };
    let mut buffer = AlignedBuf::new(row.len() * PAGE_SIZE as usize);
    file.read_exact_at("reading memory", buffer.as_mut_slice(), offset)
        .map_err(|error| (page, error))?;
    let pages = buffer.as_mut_slice().chunks_mut(PAGE_SIZE as usize);
    for ((version, target), bytes) in row.drain(..).zip(pages) {
        version
            .open(cipher, bytes)
            .map_err(|problem| (version.page, invalid(file.path())(problem)))?;
        target.copy_from_slice(bytes);
    }
    Ok(())
}
