//! Opens and reads a state file. Every byte is verified before it is returned.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bellwether_broker::fs::{self, Open};
use bellwether_types::{Epoch, VmId, hex};
use rustix::fs::OFlags;
use xxhash_rust::xxh3::xxh3_64;

use crate::buffer::AlignedBuf;
use crate::bytes::Decoder;
use crate::chunk::{self, CHUNK_PAGES, CHUNK_SIZE, ChunkEntry, PAGE_SIZE};
use crate::cipher::{Cipher, StateKey};
use crate::error::{FormatError, StateFileError, invalid, io_error};
use crate::export::adopted;
use crate::header::{HEADER_AREA, Header, Identity, SLOT, TableRef};
use crate::io::DirectFile;
use crate::layout::Layout;
use crate::packed;
use crate::rounds::{self, Rounds, Stretch};
use crate::section::{self, Record, Section, Sections};
use crate::segment::{self, PageVersion, SegmentRef};
use crate::tables::{ChunkTable, SegmentTable};
use crate::writer::{GAP_PAGES_MAX, GROUP_CHUNKS};

/// Identifies the file to open. The values come from the replicated state, or from [`StateFile::inspect`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expect {
    pub vm_id: VmId,
    /// The epoch of the runner that sealed the file.
    pub epoch: Epoch,
    /// The number of the save within its epoch, if known. The hash identifies the file even without it.
    pub generation: Option<u64>,
    /// Blake3 of the sealed header.
    pub hash: [u8; 32],
}

/// Tables that the reader already has from before the file was sealed. A table is reused if the sealed file has the
/// same checksum for it. Everything else is read from the file.
#[derive(Clone, Debug, Default)]
pub struct Known {
    pub chunks: Arc<ChunkTable>,
    pub rounds: Rounds,
}

/// A file's header and its hash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Inspection {
    pub header: Header,
    /// Blake3 of the header slot in use.
    pub hash: [u8; 32],
}

/// A chunk that could not be read or verified.
#[derive(Debug, thiserror::Error)]
#[error("chunk {chunk}: {error}")]
pub struct ChunkFailure {
    pub chunk: u64,
    #[source]
    pub error: StateFileError,
}

impl ChunkFailure {
    /// Whether the error lies with the storage rather than the file's contents, so that a retry may succeed.
    pub fn may_pass(&self) -> bool {
        self.error.problem().is_none()
    }
}

/// A sealed state file, open for reading, with its header, tables and sections checked.
#[derive(Debug)]
pub struct StateFile {
    file: DirectFile,
    header: Header,
    layout: Layout,
    chunks: Arc<ChunkTable>,
    /// The compressed length of each chunk, or 0 if it is not compressed. Empty in an uncompressed file.
    lengths: Vec<u32>,
    rounds: Rounds,
    sections: Vec<Section>,
    cipher: Option<Cipher>,
}

impl StateFile {
    /// Reads only the header. Used by tools, and to build an `Expect` for a file that is trusted for another reason.
    pub fn inspect(path: &Path) -> Result<Inspection, StateFileError> {
        read_header(&open(path)?).map(|(inspection, _)| inspection)
    }

    /// Opens a file and checks everything but the memory, whose chunks are checked as they are read.
    pub fn open(path: &Path, expect: &Expect) -> Result<Self, StateFileError> {
        Self::open_knowing(path, expect, None, Known::default())
    }

    /// Like `open`, but also takes the key for an encrypted file, and any of the file's tables that the caller obtained
    /// before the file was sealed.
    pub fn open_knowing(
        path: &Path,
        expect: &Expect,
        key: Option<&StateKey>,
        known: Known,
    ) -> Result<Self, StateFileError> {
        let file = open(path)?;
        ask_for_end(&file);
        let (Inspection { header, hash }, length) = read_header(&file)?;
        check_identity(&header, length, &hash, expect).map_err(invalid(path))?;
        let layout =
            Layout::new(&header.regions).map_err(FormatError::from).map_err(invalid(path))?;
        let adopted = |error: FormatError| {
            let file_key = key.and_then(|key| adopted(&file, expect.vm_id, key));
            file_key.ok_or(error)?.cipher().map(Some)
        };
        let cipher = cipher(&header, key).or_else(adopted).map_err(invalid(path))?;
        let table = read_section_table(&file, &header)?;
        let tags = table.tags.as_ref().map(table_of);
        let chunks = read_chunks(&file, &header.chunk_table, tags, known.chunks)?;
        check_chunks(&layout, &chunks).map_err(invalid(path))?;
        let lengths = match &table.lengths {
            Some(record) => read_lengths(&file, record, &layout, &chunks)?,
            None => vec![],
        };
        let segments = match &table.rounds {
            Some(record) => read_segment_table(&file, &header, record)?,
            None => SegmentTable::default(),
        };
        let (identity, is_encrypted) = (&header.identity, cipher.is_some());
        let rounds = rounds::read(&file, identity, &layout, &segments, known.rounds, is_encrypted)?;
        let sections = read_sections(&file, cipher.as_ref(), table.devices)?;
        Ok(Self { file, header, layout, chunks, lengths, rounds, sections, cipher })
    }

    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Whether the file came from another site, so that its paths and bridge names do not apply at this one.
    pub fn is_adopted(&self) -> bool {
        crate::export::is_adopted(&self.file)
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Takes the device sections. A second call returns an empty set.
    pub fn take_sections(&mut self) -> Sections {
        Sections::new(self.file.path(), std::mem::take(&mut self.sections))
    }

    /// Reads through the page cache from now on.
    pub fn refuse_direct(&self) {
        self.file.refuse_direct();
    }

    /// A chunk's entry in the chunk table. It describes round 0 only, not later pre-copy rounds. `None` if the index is
    /// out of range.
    pub fn chunk(&self, chunk: u64) -> Option<ChunkEntry> {
        self.chunks.get(usize::try_from(chunk).ok()?).copied()
    }

    /// The bitmap of a chunk's non-zero pages, taking later rounds into account. `None` if the index is out of range.
    pub fn present(&self, chunk: u64) -> Option<u64> {
        let fixed = self.chunk(chunk)?.present;
        if self.rounds.is_empty() {
            return Some(fixed);
        }
        let newest = self.rounds.among(self.layout.pages(chunk)?);
        Some(newest.fold(fixed, |present, (page, version)| {
            present & !(1 << page) | u64::from(version.offset.is_some()) << page
        }))
    }

    /// The sealed table of the segments, which hold the pages that pre-copy rounds after round 0 wrote again.
    pub fn segments(&self) -> &SegmentTable {
        self.rounds.table()
    }

    /// The numbers of the pages that `segments` contain, in no particular order.
    pub fn pages_of(&self, segments: &BTreeSet<SegmentRef>) -> impl Iterator<Item = u64> {
        self.rounds.pages_of(segments)
    }

    /// Whether this file uses `chunks` as its chunk table. That is so if `chunks` was passed to `open_knowing` and
    /// matched the sealed checksums.
    pub fn has_confirmed(&self, chunks: &Arc<ChunkTable>) -> bool {
        Arc::ptr_eq(&self.chunks, chunks)
    }

    /// The newest version of a page, if a pre-copy round after round 0 wrote the page again.
    pub fn newest(&self, page: u64) -> Option<&PageVersion> {
        self.rounds.newest(page)
    }

    /// Reads and verifies up to [`GROUP_CHUNKS`] consecutive chunks of one region into the start of `buffer`, with
    /// the newest version of each page. Only the pages in [`Self::present`] hold data afterwards. The rest of the
    /// buffer is undefined.
    pub fn read_group(
        &self,
        first: u64,
        count: u64,
        buffer: &mut AlignedBuf,
    ) -> Result<(), ChunkFailure> {
        let start = check_group(&self.layout, self.path(), first, count as usize, buffer)?;
        let mut presents = [0; GROUP_CHUNKS as usize];
        for (chunk, present) in (first..first + count).zip(&mut presents) {
            let is_read_below = self.packed(chunk).is_some() || self.is_rewritten(chunk);
            *present = if is_read_below { 0 } else { self.chunks[chunk as usize].present };
        }
        let presents = &presents[..count as usize];
        let buffer = buffer.as_mut_slice();
        read_fixed(&self.file, start, first, presents, buffer)?;
        let places = (start..).step_by(CHUNK_SIZE as usize);
        for (((chunk, present), place), bytes) in
            (first..).zip(presents).zip(places).zip(buffer.chunks_mut(CHUNK_SIZE as usize))
        {
            let entry = self.chunks[chunk as usize];
            if *present != 0 && !entry.open(self.cipher.as_ref(), chunk, place, bytes) {
                return Err(self.damaged(chunk));
            }
            if let Some(length) = self.packed(chunk)
                && !self.is_rewritten(chunk)
            {
                self.read_packed(chunk, place, length, bytes)?;
            }
            self.overlay(chunk, bytes)?;
        }
        Ok(())
    }

    /// A chunk's compressed length, or `None` if it is not compressed.
    fn packed(&self, chunk: u64) -> Option<usize> {
        let length = *self.lengths.get(usize::try_from(chunk).ok()?)?;
        (length > 0).then_some(length as usize)
    }

    fn read_packed(
        &self,
        chunk: u64,
        place: u64,
        length: usize,
        memory: &mut [u8],
    ) -> Result<(), ChunkFailure> {
        let mut buffer = AlignedBuf::new(length.next_multiple_of(PAGE_SIZE as usize));
        let read = self.file.read_exact_at("reading memory", buffer.as_mut_slice(), place);
        read.map_err(|error| ChunkFailure { chunk, error })?;
        let (entry, bytes) = (self.chunks[chunk as usize], &mut buffer.as_mut_slice()[..length]);
        let is_good = packed::open(self.cipher.as_ref(), &entry, chunk, place, bytes)
            && packed::unpack(entry.present, bytes, memory);
        if is_good { Ok(()) } else { Err(self.damaged(chunk)) }
    }

    fn damaged(&self, chunk: u64) -> ChunkFailure {
        let problem = FormatError::ChunkDamaged { chunk };
        ChunkFailure { chunk, error: invalid(self.path())(problem) }
    }

    /// Whether later pre-copy rounds replace every page that round 0 wrote for a chunk. If so, the round 0 data need
    /// not be read.
    fn is_rewritten(&self, chunk: u64) -> bool {
        if self.rounds.is_empty() {
            return false;
        }
        let Some(pages) = self.layout.pages(chunk) else { return false };
        let newest = self.rounds.among(pages).fold(0u64, |all, (page, _)| all | 1 << page);
        self.chunks[chunk as usize].present & !newest == 0
    }

    /// Overwrites a chunk's pages with their versions from later rounds.
    fn overlay(&self, chunk: u64, bytes: &mut [u8]) -> Result<(), ChunkFailure> {
        if self.rounds.is_empty() {
            return Ok(());
        }
        let Some(pages) = self.layout.pages(chunk) else { return Ok(()) };
        let pages = pages.zip(bytes.chunks_mut(PAGE_SIZE as usize));
        self.read_newest(pages.filter_map(|(page, bytes)| Some((self.rounds.newest(page)?, bytes))))
    }

    /// Whether a pre-copy round after round 0 wrote any page of a chunk again.
    pub fn is_in_rounds(&self, chunk: u64) -> bool {
        self.layout.pages(chunk).is_some_and(|pages| self.rounds.has_any(pages))
    }

    /// The last pre-copy round that wrote a page of a chunk; 0 if no round after round 0 did.
    pub fn last_round(&self, chunk: u64) -> u32 {
        let newest = self.rounds.among(self.layout.pages(chunk).unwrap_or_default());
        newest.map(|(_, version)| version.round).max().unwrap_or(0)
    }

    /// Groups the newest versions of `pages` into few read requests. Pages that no pre-copy round after round 0 wrote
    /// are skipped.
    pub fn stretches(&self, pages: impl Iterator<Item = u64>) -> Vec<Stretch<'_>> {
        rounds::stretches(pages.filter_map(|page| self.rounds.newest(page)))
    }

    /// Reads a [`Stretch`] of nearby pages into `buffer`, which must hold [`STRETCH_MAX`](crate::STRETCH_MAX) bytes.
    /// Verifies each page, and calls `place` with the page's number and data.
    pub fn read_stretch(
        &self,
        stretch: &Stretch<'_>,
        buffer: &mut AlignedBuf,
        place: impl FnMut(u64, &[u8]),
    ) -> Result<(), ChunkFailure> {
        rounds::read_stretch(&self.file, self.cipher.as_ref(), stretch, buffer, place)
            .map_err(|(page, error)| self.failure(page, error))
    }

    fn failure(&self, page: u64, error: StateFileError) -> ChunkFailure {
        ChunkFailure { chunk: self.layout.chunk_of_page(page).unwrap_or(u64::MAX), error }
    }

    /// Reads pages that were written again after pre-copy round 0. Each item pairs the stored version of a page with
    /// the slice to read it into. If the items are sorted by page number, the pages of one round need few read
    /// requests.
    pub fn read_newest<'a>(
        &'a self,
        pages: impl Iterator<Item = (&'a PageVersion, &'a mut [u8])>,
    ) -> Result<(), ChunkFailure> {
        rounds::read_versions(&self.file, self.cipher.as_ref(), pages)
            .map_err(|(page, error)| self.failure(page, error))
    }
}

/// Checks that a group of chunks exists, lies in one region and fits into the buffer. Returns its file offset.
pub(crate) fn check_group(
    layout: &Layout,
    path: &Path,
    first: u64,
    count: usize,
    buffer: &AlignedBuf,
) -> Result<u64, ChunkFailure> {
    let last = first.saturating_add(count as u64).saturating_sub(1);
    let fits = (1..=GROUP_CHUNKS as usize).contains(&count)
        && count * CHUNK_SIZE as usize <= buffer.as_slice().len();
    match (layout.place(first), layout.place(last)) {
        (Some(start), Some(end)) if fits && start.region == end.region => Ok(start.file_offset),
        _ => {
            let problem = FormatError::NoSuchChunk { chunk: last, count: layout.chunk_count() };
            Err(ChunkFailure { chunk: last, error: invalid(path)(problem) })
        }
    }
}

/// Reads consecutive chunks that begin at the file offset `start`. `presents` has a bitmap for each chunk, of the pages
/// that the file stores and that must be read.
pub(crate) fn read_fixed(
    file: &DirectFile,
    start: u64,
    first: u64,
    presents: &[u64],
    buffer: &mut [u8],
) -> Result<(), ChunkFailure> {
    for (page, pages) in chunk::extents(presents, GAP_PAGES_MAX) {
        let from = page * PAGE_SIZE as usize;
        let bytes = &mut buffer[from..from + pages * PAGE_SIZE as usize];
        let read = file.read_exact_at("reading memory", bytes, start + from as u64);
        let chunk = first + page as u64 / CHUNK_PAGES;
        read.map_err(|error| ChunkFailure { chunk, error })?;
    }
    Ok(())
}

pub(crate) fn open(path: &Path) -> Result<DirectFile, StateFileError> {
    // Reject symlinks, devices and pipes, which cannot be the file that was sealed.
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32;
    let file = fs::open(path, Open::read().flags(flags)).map_err(io_error("opening", path))?;
    let metadata = file.metadata().map_err(io_error("examination", path))?;
    if metadata.is_file() {
        Ok(DirectFile::new(path, file, false))
    } else {
        Err(invalid(path)(FormatError::NotAStateFile))
    }
}

/// Starts readahead for the end of the file, so that it arrives while the header is being read. The end holds the
/// tables and the device state: 5 KiB, plus 12 KiB per vCPU.
fn ask_for_end(file: &DirectFile) {
    const LENGTH: u64 = 64 << 10;
    if let Ok(metadata) = file.buffered().metadata() {
        file.ask_for(metadata.len().saturating_sub(LENGTH), LENGTH);
    }
}

/// Reads and decodes the header slots; also gives the length of the file.
pub(crate) fn read_header(file: &DirectFile) -> Result<(Inspection, u64), StateFileError> {
    let path = file.path();
    let metadata = file.buffered().metadata().map_err(io_error("examination", path))?;
    let length = metadata.len();
    let mut area = vec![0; length.min(HEADER_AREA) as usize];
    file.read_exact_at("reading the header", &mut area, 0)?;
    let (header, at) = Header::decode(&area).map_err(invalid(path))?;
    let hash = blake3::hash(area.get(at..at + SLOT).unwrap_or(&[])).into();
    Ok((Inspection { header, hash }, length))
}

/// The file's cipher. For an unencrypted file it is `None`, even if a key is given.
pub(crate) fn cipher(
    header: &Header,
    key: Option<&StateKey>,
) -> Result<Option<Cipher>, FormatError> {
    header.encryption.map(|encryption| encryption.cipher(key, &header.identity)).transpose()
}

/// Returns the chunk table. In an encrypted file, this table holds only the first half of each chunk's authentication
/// tag, and the second half is read from the table `tags`. If the caller's copy, `known`, matches the recorded
/// checksums of these tables, it is returned and neither table is read.
fn read_chunks(
    file: &DirectFile,
    table: &TableRef,
    tags: Option<TableRef>,
    known: Arc<ChunkTable>,
) -> Result<Arc<ChunkTable>, StateFileError> {
    if known.is(table) && tags.as_ref().is_none_or(|tags| known.has_tags(tags)) {
        return Ok(known);
    }
    let mut chunks = chunk::decode_table(&read_table(file, table, "chunk")?);
    if let Some(tags) = tags {
        if tags.length != chunks.len() as u64 * 8 {
            return Err(invalid(file.path())(FormatError::Inconsistent { what: "tags" }));
        }
        let bytes = read_table(file, &tags, "tag")?;
        let mut rests = Decoder::new(&bytes);
        chunks.iter_mut().for_each(|chunk| chunk.tag_rest = rests.u64().unwrap_or_default());
    }
    Ok(Arc::new(chunks.into()))
}

fn table_of(record: &Record) -> TableRef {
    TableRef { offset: record.offset, length: record.length, checksum: record.checksum }
}

/// Reads the compressed length of each chunk. A valid checksum does not prove that the lengths make sense. So each
/// length is also checked to be less than the size of the chunk's present pages.
fn read_lengths(
    file: &DirectFile,
    record: &Record,
    layout: &Layout,
    chunks: &[ChunkEntry],
) -> Result<Vec<u32>, StateFileError> {
    let inconsistent = || invalid(file.path())(FormatError::Inconsistent { what: "lengths" });
    if record.length != layout.chunk_count() * 4 {
        return Err(inconsistent());
    }
    let bytes = read_table(file, &table_of(record), "length")?;
    let mut words = Decoder::new(&bytes);
    let lengths: Vec<u32> = std::iter::from_fn(|| words.u32()).collect();
    let fits = |(length, chunk): (&u32, &ChunkEntry)| {
        *length == 0 || u64::from(*length) < chunk.page_count() * PAGE_SIZE
    };
    if lengths.iter().zip(chunks).all(fits) { Ok(lengths) } else { Err(inconsistent()) }
}

/// Checks that a header has exactly this identity.
pub(crate) fn check_save(header: &Header, identity: &Identity) -> Result<(), FormatError> {
    check_owner(header, identity.vm_id, identity.epoch, Some(identity.generation))
}

fn check_owner(
    header: &Header,
    vm_id: VmId,
    epoch: Epoch,
    generation: Option<u64>,
) -> Result<(), FormatError> {
    let found = header.identity;
    if found.vm_id != vm_id {
        let (found, expected) = (found.vm_id.to_string(), vm_id.to_string());
        return Err(FormatError::OtherVm { found, expected });
    }
    let generation_differs = generation.is_some_and(|wanted| wanted != found.generation);
    if found.epoch != epoch || generation_differs {
        let generation = generation.map_or("any".to_owned(), |wanted| wanted.to_string());
        return Err(FormatError::OtherGeneration {
            found_epoch: found.epoch.0,
            found_generation: found.generation,
            wanted: format!("epoch {epoch} generation {generation}"),
        });
    }
    Ok(())
}

/// Checks a header against the expected file. The most informative mismatch is reported first.
fn check_identity(
    header: &Header,
    length: u64,
    hash: &[u8; 32],
    expect: &Expect,
) -> Result<(), FormatError> {
    check_owner(header, expect.vm_id, expect.epoch, expect.generation)?;
    if !header.sealed {
        return Err(FormatError::NotSealed);
    }
    if length != header.file_length {
        return Err(FormatError::WrongLength { found: length, expected: header.file_length });
    }
    if hash != &expect.hash {
        let (found, expected) = (hex::encode(hash), hex::encode(&expect.hash));
        return Err(FormatError::OtherHash { found, expected });
    }
    Ok(())
}

fn read_table(
    file: &DirectFile,
    table: &TableRef,
    name: &'static str,
) -> Result<Vec<u8>, StateFileError> {
    let mut bytes = vec![0; table.length as usize];
    file.read_exact_at("reading a table", &mut bytes, table.offset)?;
    if xxh3_64(&bytes) == table.checksum {
        Ok(bytes)
    } else {
        Err(invalid(file.path())(FormatError::TableDamaged { table: name }))
    }
}

/// Checks that the chunk table lists only pages that exist. A valid checksum does not prove that.
fn check_chunks(layout: &Layout, chunks: &[ChunkEntry]) -> Result<(), FormatError> {
    let inconsistent = FormatError::Inconsistent { what: "chunk table" };
    if chunks.len() as u64 != layout.chunk_count() {
        return Err(inconsistent);
    }
    for chunk in layout.last_chunks() {
        let full = layout.place(chunk).map_or(0, |place| place.full_bitmap());
        if chunks.get(chunk as usize).is_none_or(|entry| entry.present & !full != 0) {
            return Err(inconsistent);
        }
    }
    Ok(())
}

fn read_section_table(
    file: &DirectFile,
    header: &Header,
) -> Result<section::Table, StateFileError> {
    if header.section_table.length > section::TABLE_MAX {
        let problem = FormatError::Inconsistent { what: "section table is too long" };
        return Err(invalid(file.path())(problem));
    }
    let table = read_table(file, &header.section_table, "section")?;
    section::decode_table(header, &table).map_err(invalid(file.path()))
}

fn read_segment_table(
    file: &DirectFile,
    header: &Header,
    record: &Record,
) -> Result<SegmentTable, StateFileError> {
    let bytes = read_table(file, &table_of(record), "segment")?;
    let between = header.data_offset + header.data_length..header.section_table.offset;
    let segments = segment::decode_table(&bytes, between, header.encryption.is_some());
    segments.map_err(invalid(file.path()))
}

fn read_sections(
    file: &DirectFile,
    cipher: Option<&Cipher>,
    records: Vec<Record>,
) -> Result<Vec<Section>, StateFileError> {
    let mut sections = Vec::with_capacity(records.len());
    for record in records {
        let mut bytes = vec![0; record.length as usize];
        file.read_exact_at("reading a section", &mut bytes, record.offset)?;
        let bytes = record.open(cipher, bytes).map_err(invalid(file.path()))?;
        sections.push(Section { kind: record.name, version: record.version, bytes });
    }
    Ok(sections)
}
