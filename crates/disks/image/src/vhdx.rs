//! Reads Hyper-V's disk format ([MS-VHDX]): fixed, dynamic and differencing images.
//!
//! ```text
//! header, region table --> metadata: sizes, parent locator
//!                      \-> block allocation table (BAT) --> block: present, zero, the parent's, or partially present
//!                                                       \-> sector bitmap: which sectors of such blocks are present
//! ```
//!
//! A chunk is the blocks that one sector bitmap covers. In the BAT, the entry of a chunk's bitmap follows those of its
//! blocks. As for qcow2, entries are read on demand, and checked before they are used.

mod layout;
mod locator;

use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::os::unix::fs::FileExt;

use self::layout::Layout;
pub use self::layout::{
    FILE_PARAMETERS, Guid, HAS_PARENT, METADATA_REGION, REGION_TABLES, TABLE_BYTES,
};
pub use self::locator::Locator;
use crate::parent::Parent;
use crate::{Source, Stretch};

const MIB: u64 = 1 << 20;
const ENTRY_BYTES: u64 = 8;
const STATE_MASK: u64 = 7;
const NOT_PRESENT: u64 = 0;
const UNDEFINED: u64 = 1;
const ZERO: u64 = 2;
const UNMAPPED: u64 = 3;
/// The number that a draft of the format gave to `UNMAPPED`.
const UNMAPPED_DRAFT: u64 = 5;
const PRESENT: u64 = 6;
const PARTIALLY_PRESENT: u64 = 7;
/// A sector bitmap has 1 MiB.
const CHUNK_SECTORS: u64 = 8 * MIB;
/// The most bytes of a sector bitmap that one lookup reads.
const BITMAP_READ_BYTES: usize = 512;

/// Why a VHDX cannot be read. A message is the rest of a sentence that begins with the file's name.
#[derive(Debug, thiserror::Error)]
pub enum VhdxError {
    #[error("cannot be read: {0}")]
    Io(#[from] io::Error),
    #[error("is incomplete; copy it again")]
    Incomplete,
    #[error("has a log that is not empty, so it is in use or was not closed")]
    Log,
    #[error("is damaged: {0}; copy it again, or check it with `Test-VHD`")]
    Damaged(&'static str),
    #[error("uses an unknown {0} of the VHDX format; convert it with `Convert-VHD`")]
    Unsupported(&'static str),
}

impl From<VhdxError> for io::Error {
    fn from(error: VhdxError) -> Self {
        match error {
            VhdxError::Io(source) => source,
            other => Self::new(ErrorKind::InvalidData, format!("the image {other}")),
        }
    }
}

/// A VHDX image, open for reading.
pub struct Vhdx {
    file: File,
    file_bytes: u64,
    layout: Layout,
    parent: Parent,
}

/// Where the disk's bytes are, from some offset to `end`.
struct Run {
    end: u64,
    found: Found,
}

enum Found {
    Zeroes,
    InParent,
    /// At this offset of the file.
    At(u64),
}

impl Vhdx {
    /// Reads the headers and the metadata. If there is a [`Self::locator`], the caller must add the parent.
    pub fn open(mut file: File) -> Result<Self, VhdxError> {
        let file_bytes = file.seek(SeekFrom::End(0))?;
        let layout = Layout::read(&file, file_bytes)?;
        Ok(Self { file, file_bytes, layout, parent: Parent::default() })
    }

    #[must_use]
    pub fn with_parent(self, parent: Source) -> Self {
        Self { parent: Parent::new(parent), ..self }
    }

    /// The size of the disk.
    pub fn bytes(&self) -> u64 {
        self.layout.disk_bytes
    }

    /// The logical sector size: 512 or 4096.
    pub fn sector_bytes(&self) -> u32 {
        self.layout.sector_bytes as u32
    }

    /// The `DataWriteGuid`, which changes when the disk is first written after it was opened.
    pub fn data_id(&self) -> Guid {
        self.layout.data_id
    }

    /// The reference to the parent of a differencing image.
    pub fn locator(&self) -> Option<&Locator> {
        self.layout.locator.as_ref()
    }

    /// The image below this one, if that is a VHDX.
    pub fn parent(&self) -> Option<&Self> {
        match self.parent.disk() {
            Some(Source::Vhdx(parent)) => Some(parent),
            _ => None,
        }
    }

    /// The extent that begins at `from`. Its `is_data` says whether the image decides the contents itself, and not its
    /// parent.
    pub fn own_stretch(&self, from: u64) -> io::Result<Stretch> {
        let Run { end, found } = self.find(from)?;
        Ok(Stretch { end, is_data: !matches!(found, Found::InParent) })
    }

    /// Checks that the BAT is valid, and that all blocks are within the file.
    pub fn check_complete(&self) -> Result<(), VhdxError> {
        let (blocks, chunk_blocks) = (self.layout.blocks(), self.layout.chunk_blocks());
        for first in (0..blocks).step_by(chunk_blocks as usize) {
            let mut entries = vec![0; (chunk_blocks.min(blocks - first) * ENTRY_BYTES) as usize];
            self.file.read_exact_at(&mut entries, self.layout.block_entry(first))?;
            for (block, entry) in (first..).zip(entries.as_chunks().0) {
                let entry = u64::from_le_bytes(*entry);
                self.block(block, entry)?;
                if entry & STATE_MASK == PARTIALLY_PRESENT {
                    self.bitmap(block)?;
                }
            }
        }
        Ok(())
    }

    /// The extent of data or of zeroes that begins at `from`, which must be within the disk.
    pub(crate) fn stretch(&self, from: u64) -> io::Result<Stretch> {
        let Run { end, found } = self.find(from)?;
        match found {
            Found::Zeroes => Ok(Stretch { end, is_data: false }),
            Found::InParent => self.parent.stretch(from, end),
            Found::At(_) => Ok(Stretch { end, is_data: true }),
        }
    }

    pub(crate) fn read_exact_at(&self, mut into: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !into.is_empty() {
            let Run { end, found } = self.find(offset)?;
            let bytes = (end - offset).min(into.len() as u64);
            let (here, rest) = into.split_at_mut(bytes as usize);
            match found {
                Found::Zeroes => here.fill(0),
                Found::InParent => self.parent.read_exact_at(here, offset)?,
                Found::At(place) => self.file.read_exact_at(here, place)?,
            }
            into = rest;
            offset += bytes;
        }
        Ok(())
    }

    fn find(&self, offset: u64) -> Result<Run, VhdxError> {
        if offset >= self.bytes() {
            return Err(io::Error::from(ErrorKind::UnexpectedEof).into());
        }
        let block = offset / self.layout.block_bytes;
        let entry = self.entry(self.layout.block_entry(block))?;
        let mut run = self.block(block, entry)?;
        if let Found::At(place) = &mut run.found {
            *place += offset % self.layout.block_bytes;
        }
        if entry & STATE_MASK == PARTIALLY_PRESENT {
            let sectors = self.sectors(self.bitmap(block)?, offset)?;
            run.end = run.end.min(sectors.end);
            if !sectors.is_data {
                run.found = Found::InParent;
            }
        }
        Ok(run)
    }

    /// Interprets the BAT entry of a block, without regard to its sector bitmap.
    fn block(&self, block: u64, entry: u64) -> Result<Run, VhdxError> {
        let start = block * self.layout.block_bytes;
        let end = self.bytes().min(start + self.layout.block_bytes);
        let found = match entry & STATE_MASK {
            NOT_PRESENT => Found::InParent,
            UNDEFINED | ZERO | UNMAPPED | UNMAPPED_DRAFT => Found::Zeroes,
            PRESENT => Found::At(self.place(entry, end - start)?),
            PARTIALLY_PRESENT if self.locator().is_some() => {
                Found::At(self.place(entry, end - start)?)
            }
            _ => return Err(VhdxError::Damaged("a block has an invalid state")),
        };
        Ok(Run { end, found })
    }

    /// The file offset of the sector bitmap that covers a block.
    fn bitmap(&self, block: u64) -> Result<u64, VhdxError> {
        let entry = self.entry(self.layout.bitmap_entry(block))?;
        if entry & STATE_MASK != PRESENT {
            return Err(VhdxError::Damaged("a sector bitmap is missing"));
        }
        self.place(entry, MIB)
    }

    /// The sectors from the disk offset `from` that have the same bit in the bitmap at the file offset `bitmap`.
    fn sectors(&self, bitmap: u64, from: u64) -> io::Result<Stretch> {
        let sector = from / self.layout.sector_bytes;
        let (first_byte, first_bit) = (sector % CHUNK_SECTORS / 8, (sector % 8) as usize);
        let mut buffer = [0; BITMAP_READ_BYTES];
        let bits = &mut buffer[..BITMAP_READ_BYTES.min((MIB - first_byte) as usize)];
        self.file.read_exact_at(bits, bitmap + first_byte)?;
        let is_set = |bit: usize| bits[bit / 8] & (1 << (bit % 8)) != 0;
        let is_data = is_set(first_bit);
        let same_byte = if is_data { u8::MAX } else { 0 };
        let mut end_bit = first_bit;
        while end_bit < bits.len() * 8 && is_set(end_bit) == is_data {
            end_bit += if bits[end_bit / 8] == same_byte { 8 - end_bit % 8 } else { 1 };
        }
        let count = end_bit - first_bit;
        Ok(Stretch { end: (sector + count as u64) * self.layout.sector_bytes, is_data })
    }

    fn entry(&self, place: u64) -> io::Result<u64> {
        let mut entry = [0; ENTRY_BYTES as usize];
        self.file.read_exact_at(&mut entry, place)?;
        Ok(u64::from_le_bytes(entry))
    }

    /// The file offset in a BAT entry. Checks that the file has `bytes` bytes there.
    fn place(&self, entry: u64, bytes: u64) -> Result<u64, VhdxError> {
        let place = entry & !(MIB - 1);
        if place == 0 {
            return Err(VhdxError::Damaged("a block overlaps the headers"));
        }
        if place.saturating_add(bytes) > self.file_bytes {
            return Err(VhdxError::Incomplete);
        }
        Ok(place)
    }
}

/// The little-endian number of `width` bytes at `at`, which the caller knows to be within `bytes`.
pub(crate) fn number(bytes: &[u8], at: usize, width: usize) -> u64 {
    bytes[at..at + width].iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
}
