//! Reads a file that is still being written, limited to the pieces that its writer has announced.
//!
//! The reader is given offsets and checksums, and infers nothing from the file's length or its other content. The data
//! is trusted only after the seal, and only if the sealed tables contain the same checksums.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::buffer::AlignedBuf;
use crate::chunk::{CHUNK_SIZE, ChunkEntry, PAGE_SIZE};
use crate::cipher::{Cipher, StateKey};
use crate::error::{FormatError, StateFileError, invalid};
use crate::header::{FORMAT_ROUNDS, Header, Identity};
use crate::io::DirectFile;
use crate::layout::Layout;
use crate::reader::{self, ChunkFailure};
use crate::rounds::Segment;
use crate::segment::SegmentRef;
use crate::writer::GROUP_CHUNKS;

/// An unsealed state file whose format allows later pre-copy rounds (format 2 or higher), open for reading.
#[derive(Debug)]
pub struct TailFile {
    file: DirectFile,
    header: Header,
    layout: Layout,
    cipher: Option<Cipher>,
}

impl TailFile {
    /// Opens the file and checks that it has this identity. `key` is needed if the file is encrypted.
    pub fn open(
        path: &Path,
        identity: &Identity,
        key: Option<&StateKey>,
    ) -> Result<Self, StateFileError> {
        let file = reader::open(path)?;
        let (inspection, _) = reader::read_header(&file)?;
        let header = inspection.header;
        reader::check_save(&header, identity).map_err(invalid(path))?;
        if header.version < FORMAT_ROUNDS {
            return Err(invalid(path)(FormatError::NotSealed));
        }
        let layout =
            Layout::new(&header.regions).map_err(FormatError::from).map_err(invalid(path))?;
        let cipher = reader::cipher(&header, key).map_err(invalid(path))?;
        Ok(Self { file, header, layout, cipher })
    }

    pub fn path(&self) -> &Path {
        self.file.path()
    }

    /// Whether the path now names a different file, because the writer has restarted the same save.
    pub fn is_replaced(&self) -> bool {
        // On NFS, fstat fails for a file that another host has removed. `open` is then `None`, so any file at the path
        // counts as a different one.
        let open = self.file.buffered().metadata().ok().map(|open| open.ino());
        bellwether_broker::fs::stat(self.path()).is_ok_and(|named| Some(named.inode) != open)
    }

    pub fn header(&self) -> &Header {
        &self.header
    }

    pub fn layout(&self) -> &Layout {
        &self.layout
    }

    /// Reads up to [`GROUP_CHUNKS`] consecutive chunks of one region, and verifies them against `entries`, which the
    /// file's writer has announced. Afterwards `buffer` is valid only for the pages that those entries mark as present.
    pub fn read_chunks(
        &self,
        first: u64,
        entries: &[ChunkEntry],
        buffer: &mut AlignedBuf,
    ) -> Result<(), ChunkFailure> {
        let start = reader::check_group(&self.layout, self.path(), first, entries.len(), buffer)?;
        let mut presents = [0; GROUP_CHUNKS as usize];
        for ((chunk, entry), present) in (first..).zip(entries).zip(&mut presents) {
            // The chunk entries that the file's writer has announced are untrusted, and may name pages beyond the end
            // of a short chunk.
            let full = self.layout.place(chunk).map_or(0, |place| place.full_bitmap());
            *present = entry.present & full;
        }
        let presents = &presents[..entries.len()];
        self.file.forget_cached(start, entries.len() as u64 * CHUNK_SIZE);
        let buffer = buffer.as_mut_slice();
        reader::read_fixed(&self.file, start, first, presents, buffer)?;
        let places = (start..).step_by(CHUNK_SIZE as usize);
        for (((chunk, entry), place), bytes) in
            (first..).zip(entries).zip(places).zip(buffer.chunks_mut(CHUNK_SIZE as usize))
        {
            if !entry.open(self.cipher.as_ref(), chunk, place, bytes) {
                let problem = FormatError::ChunkDamaged { chunk };
                return Err(ChunkFailure { chunk, error: invalid(self.path())(problem) });
            }
        }
        Ok(())
    }

    /// Reads a segment that the file's writer has announced as complete. `buffer` must have room for
    /// [`STRETCH_MAX`](crate::STRETCH_MAX) bytes. Verifies the header and each page. Returns the segment, and the data
    /// of its non-zero pages in order.
    pub fn read_segment<'a>(
        &self,
        at: &SegmentRef,
        buffer: &'a mut AlignedBuf,
    ) -> Result<(Segment, &'a [u8]), StateFileError> {
        let operation = "reading a segment";
        at.check_place().map_err(invalid(self.path()))?;
        self.file.forget_cached(at.offset, 4 << 20);
        let is_encrypted = self.cipher.is_some();
        let head = &mut buffer.as_mut_slice()[..at.head_length(is_encrypted)];
        self.file.read_exact_at(operation, head, at.offset)?;
        let (identity, count) = (&self.header.identity, self.layout.page_count());
        let pages = at.decode_head(identity, count, is_encrypted, head);
        let pages = pages.map_err(invalid(self.path()))?;
        let data_pages = pages.iter().filter(|version| version.offset.is_some()).count();
        let data = &mut buffer.as_mut_slice()[..data_pages * PAGE_SIZE as usize];
        let start = at.offset + at.head_length(is_encrypted) as u64;
        self.file.read_exact_at(operation, data, start)?;
        let with_data = pages.iter().filter(|version| version.offset.is_some());
        for (version, bytes) in with_data.zip(data.chunks_mut(PAGE_SIZE as usize)) {
            version.open(self.cipher.as_ref(), bytes).map_err(invalid(self.path()))?;
        }
        Ok((Segment { at: *at, pages }, data))
    }
}
