//! Reads the sparse VMDK extents of VMware Workstation and VirtualBox, unless they are compressed.
//!
//! ```text
//! header --> grain directory --> grain table --> grain: data, zeroes, or none (the parent's)
//! ```
//!
//! An entry of the directory or of a table is a sector of the file.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

use parking_lot::Mutex;

use crate::header::SECTOR_BYTES;
use crate::parent::Parent;
use crate::vhdx::number;
use crate::{Source, Stretch};

const TABLE_ENTRIES: u64 = 512;
const ENTRY_BYTES: u64 = 4;
const GRAIN_SECTORS_MAX: u64 = 1 << 21;
/// 64 TiB.
const SECTORS_MAX: u64 = 1 << 37;
const FLAG_ZERO_GRAINS: u64 = 1 << 2;
const FLAGS_COMPRESSED_OR_MARKERS: u64 = 3 << 16;
const ZERO_GRAIN: u32 = 1;

/// Sparse extents, one after the other.
#[derive(Default)]
pub struct Vmdk {
    extents: Vec<Extent>,
    parent: Parent,
    last_table: Mutex<Option<Table>>,
}

/// The disk's bytes from `start` to `end`.
struct Extent {
    start: u64,
    end: u64,
    file: File,
    grain_bytes: u64,
    directory: u64,
    has_zero_grains: bool,
}

/// The grain table for the disk's bytes from `start` on.
struct Table {
    start: u64,
    entries: Vec<u32>,
}

/// Where the disk's bytes are, from some offset to `end`.
struct Run<'a> {
    end: u64,
    found: Found<'a>,
}

enum Found<'a> {
    Zeroes,
    InParent,
    At(&'a File, u64),
}

impl Vmdk {
    /// Appends an extent of `bytes`. Returns false, and appends nothing, for a file that this reader does not support.
    pub fn push(&mut self, file: File, bytes: u64) -> io::Result<bool> {
        let mut header = [0; SECTOR_BYTES as usize];
        file.read_exact_at(&mut header, 0)?;
        let field = |at: usize, width: usize| number(&header, at, width);
        let (flags, sectors) = (field(8, 4), field(12, 8));
        let (grain_sectors, directory_sector) = (field(20, 8), field(56, 8));
        let is_compressed = flags & FLAGS_COMPRESSED_OR_MARKERS != 0 || field(77, 2) != 0;
        let is_supported = header.starts_with(b"KDMV")
            && (1..=3).contains(&field(4, 4))
            && !is_compressed
            && (1..=SECTORS_MAX).contains(&sectors)
            && sectors * SECTOR_BYTES == bytes
            && (1..=GRAIN_SECTORS_MAX).contains(&grain_sectors)
            && field(44, 4) == TABLE_ENTRIES
            && (1..=SECTORS_MAX).contains(&directory_sector);
        if is_supported {
            let start = self.bytes();
            self.extents.push(Extent {
                start,
                end: start + bytes,
                file,
                grain_bytes: grain_sectors * SECTOR_BYTES,
                directory: directory_sector * SECTOR_BYTES,
                has_zero_grains: flags & FLAG_ZERO_GRAINS != 0,
            });
        }
        Ok(is_supported)
    }

    #[must_use]
    pub fn with_parent(self, parent: Source) -> Self {
        Self { parent: Parent::new(parent), ..self }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.extents.last().map_or(0, |extent| extent.end)
    }

    pub(crate) fn stretch(&self, from: u64) -> io::Result<Stretch> {
        let Run { end, found } = self.find(from)?;
        match found {
            Found::Zeroes => Ok(Stretch { end, is_data: false }),
            Found::InParent => self.parent.stretch(from, end),
            Found::At(..) => Ok(Stretch { end, is_data: true }),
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
                Found::At(file, place) => file.read_exact_at(here, place)?,
            }
            into = rest;
            offset += bytes;
        }
        Ok(())
    }

    fn find(&self, offset: u64) -> io::Result<Run<'_>> {
        let index = self.extents.partition_point(|extent| extent.end <= offset);
        let extent = self.extents.get(index).ok_or(ErrorKind::UnexpectedEof)?;
        let start = offset - (offset - extent.start) % extent.table_bytes();
        let mut last = self.last_table.lock();
        let table = match last.take() {
            Some(table) if table.start == start => table,
            _ => extent.read_table(start)?,
        };
        last.insert(table).find(extent, offset)
    }
}

impl Extent {
    /// How much of the disk one grain table covers.
    fn table_bytes(&self) -> u64 {
        self.grain_bytes * TABLE_ENTRIES
    }

    fn read_table(&self, start: u64) -> io::Result<Table> {
        let mut entry = [0; ENTRY_BYTES as usize];
        let index = (start - self.start) / self.table_bytes();
        self.file.read_exact_at(&mut entry, self.directory + index * ENTRY_BYTES)?;
        let sector = u64::from(u32::from_le_bytes(entry));
        if sector == 0 {
            return Ok(Table { start, entries: Vec::new() });
        }
        let mut table = [0; (TABLE_ENTRIES * ENTRY_BYTES) as usize];
        self.file.read_exact_at(&mut table, sector * SECTOR_BYTES)?;
        let entries = table.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
        Ok(Table { start, entries })
    }
}

impl Table {
    fn find<'a>(&self, extent: &'a Extent, offset: u64) -> io::Result<Run<'a>> {
        let (index, within) = (
            (offset - self.start) / extent.grain_bytes,
            (offset - self.start) % extent.grain_bytes,
        );
        let Some(&entry) = self.entries.get(index as usize) else {
            let end = extent.end.min(self.start + extent.table_bytes());
            return Ok(Run { end, found: Found::InParent });
        };
        let found = match entry {
            0 => Found::InParent,
            ZERO_GRAIN if extent.has_zero_grains => Found::Zeroes,
            ZERO_GRAIN => {
                let text = "the image is damaged: a grain overlaps its header";
                return Err(io::Error::new(ErrorKind::InvalidData, text));
            }
            sector => Found::At(&extent.file, u64::from(sector) * SECTOR_BYTES + within),
        };
        Ok(Run { end: extent.end.min(offset - within + extent.grain_bytes), found })
    }
}
