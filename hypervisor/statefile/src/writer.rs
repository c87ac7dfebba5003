//! Writes and seals a state file.
//!
//! ```text
//! create: O_EXCL, unsealed header, fsync of the directory
//!   |  memory at its fixed offsets (many threads)
//!   |  with later rounds: freeze_fixed -> segments, appended (many threads)
//!   |  sections, at any time
//! seal:   tables -> fdatasync -> sealed header -> fdatasync -> SealedFile
//!   |
//! drop without seal, or an error anywhere: the file is removed
//! ```
//!
//! The VM's memory is untouched until the seal has returned, so an error loses only the file, and the VM resumes.
//!
//! A file with later rounds ([`Form::rounds`]) is written while the guest runs. [`crate::segment`] describes the
//! rounds.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use bellwether_broker::fs::{self, Open};
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::SpaceReserve;
use crate::buffer::AlignedBuf;
use crate::bytes::Encoder;
use crate::chunk::{self, CHUNK_SIZE, ChunkEntry, PAGE_SIZE};
use crate::cipher::{Cipher, Encryption, StateKey};
use crate::error::{FormatError, StateFileError, invalid, io_error};
use crate::header::{
    FORMAT_ENCRYPTED, FORMAT_FIXED, FORMAT_PACKED, FORMAT_ROUNDS, HEADER_AREA, Header, Identity,
    SLOT, TableRef,
};
use crate::io::DirectFile;
use crate::layout::{Layout, MemoryRegion};
use crate::packed;
use crate::section::{self, Record, SECTIONS_MAX};
use crate::segment::{SegmentBuffer, SegmentRef};
use crate::tables::SegmentTable;

/// The maximum number of chunks in one read or write request. Together they hold 1 MiB.
pub const GROUP_CHUNKS: u64 = 4;
/// If two present pages are separated by at most this many absent (zero) pages, one read or write request covers both,
/// and the gap. An extra request costs about 70 us, and an extra page only 2 us. The pages in the gap stay absent in
/// the table, and their contents are never used.
pub(crate) const GAP_PAGES_MAX: usize = 16;

/// The format options of a file. With the defaults, it can be restored on the widest range of hosts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Form<'a> {
    /// Encrypts the file, so that only hosts with this key can read it.
    pub key: Option<&'a StateKey>,
    /// Allows later pre-copy rounds.
    pub rounds: bool,
    /// Compresses the memory, which trades CPU time for space. A compressed file cannot be prefetched.
    pub packed: bool,
}

impl Form<'_> {
    fn version(&self) -> u32 {
        match self {
            Self { packed: true, .. } => FORMAT_PACKED,
            Self { key: Some(_), .. } => FORMAT_ENCRYPTED,
            Self { rounds: true, .. } => FORMAT_ROUNDS,
            _ => FORMAT_FIXED,
        }
    }
}

/// The result of a seal: a complete, durable, restorable file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SealedFile {
    pub path: PathBuf,
    /// Blake3 of the sealed header slot, which holds the checksums of everything else.
    pub hash: [u8; 32],
    /// The bytes written, excluding holes.
    pub bytes_written: u64,
    /// The length of the file, holes included.
    pub len: u64,
}

/// The I/O statistics of a writer so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteCounts {
    pub bytes: u64,
    pub requests: u64,
    /// Whether aligned requests used direct I/O.
    pub direct: bool,
}

#[derive(Default, Debug)]
struct EntryCell {
    present: AtomicU64,
    checksum: AtomicU64,
    tag_rest: AtomicU64,
    /// The chunk's compressed length, or 0 if it is not compressed.
    packed: AtomicU32,
}

thread_local! {
    /// Scratch space for encryption. Guest memory must not be modified, so a copy of it is encrypted here.
    static COPY: RefCell<AlignedBuf> = RefCell::new(AlignedBuf::for_bulk(GROUP_CHUNKS as usize * CHUNK));
    /// Scratch space for compressing a chunk.
    static PACKED: RefCell<AlignedBuf> = RefCell::new(AlignedBuf::new(packed::room()));
}

const CHUNK: usize = CHUNK_SIZE as usize;

/// An unsealed state file. Dropping it removes the file.
#[derive(Debug)]
pub struct StateFileWriter {
    file: DirectFile,
    header: Header,
    layout: Layout,
    cipher: Option<Cipher>,
    entries: Vec<EntryCell>,
    records: Vec<Record>,
    segments: Mutex<SegmentTable>,
    /// The end of the allocated part of the file, where the next item is appended.
    tail: AtomicU64,
    /// The checksum of the chunk table. It is set when the table is written, and no chunk may change after that.
    fixed: Option<u64>,
    /// In an encrypted file, the section table's entry for the tag table. The tag table holds the second half of each
    /// chunk's authentication tag.
    tags: Option<Record>,
    /// In a compressed file, the section table's entry for the length table. The length table holds each chunk's
    /// compressed length.
    lengths: Option<Record>,
    bytes_written: AtomicU64,
    room: SpaceReserve,
    sealed: bool,
}

impl EntryCell {
    fn load(&self) -> ChunkEntry {
        let present = self.present.load(Ordering::Acquire);
        let load = |half: &AtomicU64| half.load(Ordering::Acquire);
        ChunkEntry { present, checksum: load(&self.checksum), tag_rest: load(&self.tag_rest) }
    }
}

impl StateFileWriter {
    /// Creates `<directory>/<vm>.<epoch>.<generation>.state`, which must not exist, and makes its
    /// name durable. All chunks are absent (zero) until they are written.
    pub fn create(
        directory: &Path,
        identity: Identity,
        regions: &[MemoryRegion],
    ) -> Result<Self, StateFileError> {
        Self::create_as(Form::default(), directory, identity, regions)
    }

    /// Like `create`, with the given format options.
    pub fn create_as(
        form: Form<'_>,
        directory: &Path,
        identity: Identity,
        regions: &[MemoryRegion],
    ) -> Result<Self, StateFileError> {
        let (version, key) = (form.version(), form.key);
        let path = directory.join(identity.file_name());
        let layout = Layout::new(regions).map_err(FormatError::from).map_err(invalid(&path))?;
        let encryption =
            key.map(Encryption::fresh).transpose().map_err(io_error("creation", &path))?;
        let cipher = encryption.map(|encryption| encryption.cipher(key, &identity)).transpose();
        let cipher = cipher.map_err(invalid(&path))?;
        // Guest memory holds secrets: nobody else may read it.
        let file = fs::open(&path, Open::read_write().create_new(0o600));
        let file = file.map_err(io_error("creation", &path))?;
        let mut entries = Vec::new();
        entries.resize_with(layout.chunk_count() as usize, EntryCell::default);
        // From here on, dropping the writer removes the file.
        let writer = Self {
            header: Header { encryption, ..Header::unsealed(version, identity, regions, &layout) },
            cipher,
            tail: AtomicU64::new(layout.data_end()),
            segments: Mutex::default(),
            fixed: None,
            tags: None,
            lengths: None,
            room: SpaceReserve::of(&file),
            file: DirectFile::new(&path, file, true),
            layout,
            entries,
            records: Vec::new(),
            bytes_written: AtomicU64::new(0),
            sealed: false,
        };
        writer.put("writing the header", &writer.header.encode(), 0)?;
        let buffered = writer.file.buffered();
        fs::set_len(buffered, writer.layout.data_end()).map_err(io_error("extension", &path))?;
        fs::sync_dir(directory).map_err(io_error("fsync of the directory", &path))?;
        Ok(writer)
    }

    /// The file's path. The file cannot be restored until it is sealed.
    pub fn path(&self) -> &Path {
        self.file.path()
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// A handle with which several threads write memory.
    pub fn memory(&self) -> MemoryWriter<'_> {
        MemoryWriter { writer: self }
    }

    /// Sends everything through the page cache from now on.
    pub fn refuse_direct(&self) {
        self.file.refuse_direct();
    }

    pub fn counts(&self) -> WriteCounts {
        WriteCounts {
            bytes: self.bytes_written.load(Ordering::Relaxed),
            requests: self.file.requests(),
            direct: self.file.is_direct(),
        }
    }

    /// Adds the state of a device. `kind` is the device's name, such as `virtio-blk.0`, and must be unique in the file.
    pub fn add_section(
        &mut self,
        kind: &str,
        version: u32,
        bytes: &[u8],
    ) -> Result<(), StateFileError> {
        let at = *self.tail.get_mut();
        let sealed = self.cipher.as_ref().map(|cipher| section::seal(cipher, at, bytes));
        let bytes = sealed.as_deref().unwrap_or(bytes);
        let record = Record::of(kind, version, bytes, at).map_err(invalid(self.file.path()))?;
        if self.records.len() >= SECTIONS_MAX || self.records.iter().any(|r| r.name == kind) {
            let why = "it already exists, or there are too many sections";
            let problem = FormatError::BadSection { kind: kind.to_owned(), why };
            return Err(invalid(self.file.path())(problem));
        }
        self.put("writing a section", bytes, at)?;
        *self.tail.get_mut() += record.length;
        self.records.push(record);
        Ok(())
    }

    pub fn identity(&self) -> Identity {
        self.header.identity
    }

    /// Whether memory is compressed.
    pub fn is_packed(&self) -> bool {
        self.header.version == FORMAT_PACKED
    }

    /// A chunk's table entry. Returns `None` after [`Self::freeze_fixed`], which frees the entries.
    pub fn chunk_entry(&self, chunk: u64) -> Option<ChunkEntry> {
        Some(self.entries.get(usize::try_from(chunk).ok()?)?.load())
    }

    /// Ends round 0, the first pass over memory, by writing the chunk table, so that the seal does not have to. Pages
    /// that are written again after this are appended as segments.
    pub fn freeze_fixed(&mut self) -> Result<(), StateFileError> {
        if self.fixed.is_some() {
            return Ok(());
        }
        let table = chunk::encode_table(self.entries.iter().map(EntryCell::load));
        self.put("writing the chunk table", &table, HEADER_AREA)?;
        if self.cipher.is_some() {
            let rests = chunk::encode_rests(self.entries.iter().map(EntryCell::load));
            self.tags = Some(self.append_table("writing the tags", &rests)?);
        }
        if self.is_packed() {
            let mut e = Encoder::default();
            self.entries.iter().for_each(|cell| {
                e.u32(cell.packed.load(Ordering::Acquire));
            });
            self.lengths = Some(self.append_table("writing the lengths", &e.into_bytes())?);
        }
        self.fixed = Some(xxh3_64(&table));
        // Free the entries now. Doing so during the seal would add to the downtime.
        self.entries = Vec::new();
        Ok(())
    }

    /// Syncs the data written so far, so that the seal has less to wait for.
    pub fn flush(&self) -> Result<(), StateFileError> {
        self.sync("fdatasync of the memory")
    }

    /// Makes the data written so far readable from other hosts. With direct I/O, nothing needs to be done.
    pub fn publish(&self) -> Result<(), StateFileError> {
        if self.file.is_direct() { Ok(()) } else { self.flush() }
    }

    /// Makes the file complete and durable. After an error the file is gone and the VM's state is
    /// still only in memory.
    pub fn seal(mut self) -> Result<SealedFile, StateFileError> {
        self.freeze_fixed()?;
        self.header.chunk_table.checksum = self.fixed.unwrap_or_default();
        let rounds = self.write_segment_table()?;
        let mut sections = section::encode_table(&self.header, rounds.as_ref(), &self.records);
        sections.extend(section::encode_more(self.tags.as_ref(), self.lengths.as_ref()));
        let at = self.reserve(sections.len() as u64, 1);
        self.put("writing the section table", &sections, at)?;
        self.header.section_table =
            TableRef { offset: at, length: sections.len() as u64, checksum: xxh3_64(&sections) };
        self.header.file_length = at + sections.len() as u64;
        self.sync("fdatasync of the data")?;
        self.header.serial += 1;
        self.header.sealed = true;
        let slot = self.header.encode();
        self.put("writing the sealed header", &slot, SLOT as u64)?;
        self.sync("fdatasync of the sealed header")?;
        self.sealed = true;
        Ok(SealedFile {
            path: self.file.path().to_owned(),
            hash: blake3::hash(&slot).into(),
            bytes_written: self.bytes_written.load(Ordering::Relaxed),
            len: self.header.file_length,
        })
    }

    /// Writes the segment table, and returns its entry for the section table. Returns `None` if the file's format has
    /// no segments.
    fn write_segment_table(&self) -> Result<Option<Record>, StateFileError> {
        if self.header.version < FORMAT_ROUNDS {
            return Ok(None);
        }
        let mut e = Encoder::default();
        self.segments.lock().iter().for_each(|segment| segment.encode(&mut e));
        self.append_table("writing the segment table", &e.into_bytes()).map(Some)
    }

    fn append_table(
        &self,
        operation: &'static str,
        table: &[u8],
    ) -> Result<Record, StateFileError> {
        let offset = self.reserve(table.len() as u64, 1);
        self.put(operation, table, offset)?;
        let (length, checksum) = (table.len() as u64, xxh3_64(table));
        Ok(Record { name: String::new(), version: 1, offset, length, checksum })
    }

    /// Allocates `length` bytes at the end of the file, and returns their offset.
    fn reserve(&self, length: u64, alignment: u64) -> u64 {
        let place = |tail: u64| tail.next_multiple_of(alignment);
        let take = |tail| Some(place(tail) + length);
        // The closure always returns `Some`, so the update cannot fail.
        let (Ok(tail) | Err(tail)) =
            self.tail.try_update(Ordering::Relaxed, Ordering::Relaxed, take);
        place(tail)
    }

    fn put(&self, operation: &'static str, bytes: &[u8], at: u64) -> Result<(), StateFileError> {
        let room = self.room.take(self.file.buffered(), bytes.len() as u64);
        room.map_err(io_error(operation, self.file.path()))?;
        self.file.write_all_at(operation, bytes, at)?;
        self.bytes_written.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    fn sync(&self, operation: &'static str) -> Result<(), StateFileError> {
        self.file.buffered().sync_data().map_err(io_error(operation, self.file.path()))
    }
}

impl Drop for StateFileWriter {
    fn drop(&mut self) {
        // Remove the path only if it still names this file. Another attempt at the same save may have replaced it.
        if !self.sealed && self.file.is_at_its_path() {
            // If the removal fails, the file is still unsealed, so no reader accepts it.
            let _removed = fs::remove_file(self.file.path());
        }
    }
}

/// Writes memory into a state file, from any number of threads.
#[derive(Clone, Copy, Debug)]
pub struct MemoryWriter<'a> {
    writer: &'a StateFileWriter,
}

impl MemoryWriter<'_> {
    /// Writes up to [`GROUP_CHUNKS`] consecutive chunks of one region. Zero pages are omitted, and the others are
    /// checksummed. Returns the number of non-zero pages.
    ///
    /// `memory` must not change during the call, and must end at a chunk boundary or at the end of the region.
    /// Page-aligned memory is written with O_DIRECT.
    pub fn write_group(&self, first_chunk: u64, memory: &[u8]) -> Result<u64, StateFileError> {
        let place = self.check_group(first_chunk, memory.len() as u64)?;
        if !self.writer.is_packed() {
            return self.write_plain(first_chunk, place, memory);
        }
        let chunks = (first_chunk..).zip((place..).step_by(CHUNK)).zip(memory.chunks(CHUNK));
        chunks.map(|((chunk, place), bytes)| self.write_packed(chunk, place, bytes)).sum()
    }

    /// Like `write_group`, but takes a scratch copy of the memory. This function may encrypt the copy in place.
    pub fn write_copy(&self, first_chunk: u64, copy: &mut [u8]) -> Result<u64, StateFileError> {
        match &self.writer.cipher {
            Some(cipher) if !self.writer.is_packed() => {
                let place = self.check_group(first_chunk, copy.len() as u64)?;
                self.write_sealed(cipher, first_chunk, place, copy)
            }
            _ => self.write_group(first_chunk, copy),
        }
    }

    /// Writes a chunk compressed if that saves at least a page, and uncompressed otherwise.
    fn write_packed(&self, chunk: u64, place: u64, memory: &[u8]) -> Result<u64, StateFileError> {
        let written = PACKED.with_borrow_mut(|buffer| {
            let (buffer, present) = (buffer.as_mut_slice(), chunk::present_pages(memory));
            let Some(length) = packed::pack(present, memory, buffer) else { return Ok(None) };
            let (cipher, bytes) = (self.writer.cipher.as_ref(), &mut buffer[..length]);
            let entry = packed::close(cipher, present, chunk, place, bytes);
            self.note(chunk, &entry, length as u32);
            let whole = length.next_multiple_of(PAGE_SIZE as usize);
            buffer[length..whole].fill(0);
            self.writer.put("writing memory", &buffer[..whole], place)?;
            Ok(Some(entry.page_count()))
        })?;
        written.map_or_else(|| self.write_plain(chunk, place, memory), Ok)
    }

    fn write_plain(
        &self,
        first_chunk: u64,
        place: u64,
        memory: &[u8],
    ) -> Result<u64, StateFileError> {
        let Some(cipher) = &self.writer.cipher else {
            let chunks = (first_chunk..).zip(memory.chunks(CHUNK));
            let entries = chunks.map(|(chunk, bytes)| ChunkEntry::of(chunk, bytes)).collect();
            return self.write_entries(first_chunk, place, entries, memory);
        };
        COPY.with_borrow_mut(|copy| {
            let bytes = &mut copy.as_mut_slice()[..memory.len()];
            bytes.copy_from_slice(memory);
            self.write_sealed(cipher, first_chunk, place, bytes)
        })
    }

    fn write_sealed(
        &self,
        cipher: &Cipher,
        first_chunk: u64,
        place: u64,
        bytes: &mut [u8],
    ) -> Result<u64, StateFileError> {
        let chunks = (place..).step_by(CHUNK).zip(bytes.chunks_mut(CHUNK));
        let entries = chunks.map(|(at, bytes)| ChunkEntry::sealed(cipher, at, bytes)).collect();
        self.write_entries(first_chunk, place, entries, bytes)
    }

    /// Records the chunk table entries of consecutive chunks, and writes the pages that those entries mark as present.
    /// `bytes` starts at the file offset `place`.
    fn write_entries(
        &self,
        first_chunk: u64,
        place: u64,
        entries: Vec<ChunkEntry>,
        bytes: &[u8],
    ) -> Result<u64, StateFileError> {
        (first_chunk..).zip(&entries).for_each(|(chunk, entry)| self.note(chunk, entry, 0));
        let presents: Vec<u64> = entries.iter().map(|entry| entry.present).collect();
        for (first, count) in chunk::extents(&presents, GAP_PAGES_MAX) {
            let start = first * PAGE_SIZE as usize;
            let bytes = &bytes[start..start + count * PAGE_SIZE as usize];
            self.writer.put("writing memory", bytes, place + start as u64)?;
        }
        Ok(entries.iter().map(ChunkEntry::page_count).sum())
    }

    /// Records a chunk's entry and its compressed length, which is 0 if it is not compressed.
    fn note(&self, chunk: u64, entry: &ChunkEntry, packed: u32) {
        let cell = &self.writer.entries[chunk as usize];
        let before = cell.present.swap(entry.present, Ordering::AcqRel);
        let is_first = before == 0 || self.writer.cipher.is_none();
        assert!(is_first, "rewriting an encrypted chunk would reuse its nonce");
        cell.checksum.store(entry.checksum, Ordering::Release);
        cell.tag_rest.store(entry.tag_rest, Ordering::Release);
        cell.packed.store(packed, Ordering::Release);
    }

    /// Appends a segment to pre-copy round `round`, which must be at least 1. Segments of one round must not share
    /// pages.
    pub fn append(
        &self,
        round: u32,
        buffer: &mut SegmentBuffer,
    ) -> Result<SegmentRef, StateFileError> {
        let (header, cipher) = (&self.writer.header, self.writer.cipher.as_ref());
        assert!(header.version >= FORMAT_ROUNDS && round > 0, "the file does not allow this round");
        let offset = self.writer.reserve(buffer.length(cipher.is_some()), PAGE_SIZE);
        let (bytes, segment) = buffer.finish(&header.identity, round, offset, cipher);
        self.writer.put("writing memory", bytes, offset)?;
        self.writer.segments.lock().insert(segment);
        Ok(segment)
    }

    /// Checks that the `length` bytes starting at chunk `first` are whole chunks of one region, and span at most
    /// `GROUP_CHUNKS` chunks. Returns their file offset.
    fn check_group(&self, first: u64, length: u64) -> Result<u64, StateFileError> {
        assert!(self.writer.fixed.is_none(), "after freeze_fixed pages go into segments");
        let layout = &self.writer.layout;
        let last = first.saturating_add(length.div_ceil(CHUNK_SIZE)).saturating_sub(1);
        let bad = || {
            let problem = FormatError::NoSuchChunk { chunk: last, count: layout.chunk_count() };
            invalid(self.writer.path())(problem)
        };
        let start = layout.place(first).ok_or_else(bad)?;
        let end = layout.place(last).ok_or_else(bad)?;
        let whole = end.region == start.region
            && end.file_offset + end.length == start.file_offset + length
            && length <= GROUP_CHUNKS * CHUNK_SIZE;
        if whole { Ok(start.file_offset) } else { Err(bad()) }
    }
}
