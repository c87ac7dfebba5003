//! The change set: a file with the new contents of some ranges of a VM's disks.
//!
//! ```text
//! table     "BWCHANGE", version (u32), number of disks (u32)
//!           for each disk: its size, the number of its ranges, and the start and end of each (all u64)
//! data      for each disk: the contents of its ranges, one after the other
//! checksum  BLAKE3 of everything before; see `Checksum`
//! ```
//!
//! Numbers are little-endian. The table, the data of each disk and the checksum are padded with zeros to a multiple of
//! 4 KiB. So a block of zeros in a disk can be a hole in the file.

use std::fs::File;
use std::ops::{ControlFlow, Range};

use bellwether_image::Source;
use bellwether_types::DISKS_MAX;
use bellwether_types::size::SECTOR_BYTES;

use super::ranges::{ALIGNMENT_BYTES, RANGES_MAX, Ranges};
use crate::extents::PIECE_BYTES;
use crate::{BYTES_MAX, Error, Image, Job, Visit, for_each_extent_in};

const MAGIC: &[u8; 8] = b"BWCHANGE";
const VERSION: u32 = 1;
/// The size of the header, and of each pair of numbers after it.
const ENTRY_BYTES: u64 = 16;
const NAME: &str = "the change set";
const CHECKSUM_BLOCK_BYTES: usize = 64 << 10;

/// The layout of a change set, which is known before any data is read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ChangeSet {
    disks: Vec<Ranges>,
}

impl ChangeSet {
    /// Each of `disks` also has the disk's new size.
    pub const fn new(disks: Vec<Ranges>) -> Self {
        Self { disks }
    }

    pub fn disks(&self) -> &[Ranges] {
        &self.disks
    }

    /// The size of the file.
    pub fn bytes(&self) -> u64 {
        self.data_offset(self.disks.len()) + ALIGNMENT_BYTES
    }

    /// Visits the extents of the file, as [`crate::for_each_extent`] does. `read` must do that for the disk with the
    /// given position, at least within its ranges. The checksum comes last, so a failed `read` leaves no valid file.
    pub fn produce(
        &self,
        mut read: impl FnMut(usize, &Ranges, Visit<'_>) -> Result<ControlFlow<()>, Error>,
        mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        let mut checksum = Checksum::default();
        let mut emit = |offset: u64, data: &[u8]| {
            checksum.add(offset, data);
            visit(offset, data)
        };
        for (offset, piece) in (0..).step_by(PIECE_BYTES).zip(self.table().chunks(PIECE_BYTES)) {
            if emit(offset, piece).is_break() {
                return Ok(ControlFlow::Break(()));
            }
        }
        for (index, ranges) in self.disks.iter().enumerate() {
            let mut cursor = Cursor { rest: ranges.all(), place: self.data_offset(index) };
            let flow = read(index, ranges, &mut |at, data| cursor.pack(at, data, &mut emit))?;
            if flow.is_break() {
                return Ok(flow);
            }
        }
        Ok(visit(self.data_offset(self.disks.len()), &checksum.finish()))
    }

    /// Where the data of a disk begins in the file.
    fn data_offset(&self, index: usize) -> u64 {
        let entries: u64 = self.disks.iter().map(|disk| 1 + disk.all().len() as u64).sum();
        let mut offset = padded((1 + entries) * ENTRY_BYTES);
        for disk in &self.disks[..index] {
            offset += padded(disk.bytes());
        }
        offset
    }

    fn table(&self) -> Vec<u8> {
        let mut table = MAGIC.to_vec();
        table.extend(VERSION.to_le_bytes());
        table.extend((self.disks.len() as u32).to_le_bytes());
        for disk in &self.disks {
            table.extend(disk.disk_bytes().to_le_bytes());
            table.extend((disk.all().len() as u64).to_le_bytes());
            for range in disk.all() {
                table.extend(range.start.to_le_bytes());
                table.extend(range.end.to_le_bytes());
            }
        }
        table.resize(padded(table.len() as u64) as usize, 0);
        table
    }

    fn parse(file: &Image) -> Result<Self, Error> {
        let [magic, counts] = entries(file, 0, 1)?[0];
        if magic.to_le_bytes() != *MAGIC {
            return Err(damaged("it does not begin as one"));
        }
        let (version, disk_count) = (counts & u64::from(u32::MAX), counts >> 32);
        if version != u64::from(VERSION) {
            let reason = format!(
                "has version {version}, and only {VERSION} is supported; use the `bell` of the cluster's release"
            );
            return Err(Error::invalid(NAME, reason));
        }
        if disk_count > DISKS_MAX as u64 {
            return Err(damaged("it has too many disks"));
        }
        let (mut disks, mut offset) = (Vec::new(), ENTRY_BYTES);
        for _ in 0..disk_count {
            let [bytes, count] = entries(file, offset, 1)?[0];
            if !(1..=BYTES_MAX).contains(&bytes) || !bytes.is_multiple_of(SECTOR_BYTES) {
                return Err(damaged("a disk has an invalid size"));
            }
            if count > RANGES_MAX as u64 {
                return Err(damaged("a disk has too many ranges"));
            }
            let mut ranges = Ranges::new(bytes);
            for (index, [start, end]) in
                entries(file, offset + ENTRY_BYTES, count)?.into_iter().enumerate()
            {
                ranges.push(start..end);
                if ranges.all().get(index) != Some(&(start..end)) {
                    return Err(damaged(
                        "a range is out of order, not aligned, or beyond its disk",
                    ));
                }
            }
            disks.push(ranges);
            offset += (1 + count) * ENTRY_BYTES;
        }
        Ok(Self { disks })
    }
}

/// A change set in a file that was found to be whole.
pub struct StoredChanges {
    set: ChangeSet,
    file: Source,
}

impl StoredChanges {
    /// Reads the whole file, and checks its table, its size and its checksum.
    pub fn open(job: &Job, file: File) -> Result<Self, Error> {
        let image = Image::unnamed(file, NAME.into());
        let set = ChangeSet::parse(&image)?;
        let end = set.data_offset(set.disks.len());
        let expected = image.read(end, ALIGNMENT_BYTES)?;
        let file = image.into_bytes()?;
        if file.bytes() != set.bytes() {
            return Err(damaged("its size does not fit its table"));
        }
        let mut checksum = Checksum::default();
        let covered = 0..end;
        let covered = std::slice::from_ref(&covered);
        let _never_stopped =
            for_each_extent_in(job, "checking the changes", &file, covered, |at, data| {
                checksum.add(at, data);
                ControlFlow::Continue(())
            })?;
        if checksum.finish() != expected {
            return Err(damaged("its checksum is wrong"));
        }
        Ok(Self { set, file })
    }

    pub fn disks(&self) -> &[Ranges] {
        self.set.disks()
    }

    /// Visits the new extents of one of [`Self::disks`]. The rest of its ranges becomes zeros.
    pub fn read(
        &self,
        job: &Job,
        index: usize,
        mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        let (ranges, place) = (&self.set.disks[index], self.set.data_offset(index));
        let mut cursor = Cursor { rest: ranges.all(), place };
        let stored = place..place + ranges.bytes();
        let stored = std::slice::from_ref(&stored);
        for_each_extent_in(job, "writing the changes", &self.file, stored, |at, data| {
            cursor.unpack(at, data, &mut visit)
        })
    }
}

fn padded(bytes: u64) -> u64 {
    bytes.next_multiple_of(ALIGNMENT_BYTES)
}

fn damaged(why: &str) -> Error {
    Error::invalid(NAME, format!("is damaged: {why}; nothing was written, so try again"))
}

/// Reads `count` pairs of numbers.
fn entries(file: &Image, offset: u64, count: u64) -> Result<Vec<[u64; 2]>, Error> {
    let bytes = file.read(offset, count * ENTRY_BYTES)?;
    if (bytes.len() as u64) < count * ENTRY_BYTES {
        return Err(damaged("it ends within its table"));
    }
    let numbers = bytes.as_chunks::<8>().0;
    Ok(numbers.as_chunks::<2>().0.iter().map(|pair| pair.map(u64::from_le_bytes)).collect())
}

/// Translates ascending extents between a disk and the file.
struct Cursor<'a> {
    /// The ranges that are not passed yet.
    rest: &'a [Range<u64>],
    /// Where the first of them is in the file.
    place: u64,
}

impl Cursor<'_> {
    fn advance(&mut self) {
        self.place += self.rest[0].end - self.rest[0].start;
        self.rest = &self.rest[1..];
    }

    /// Visits the parts of a disk's extent that are in the ranges, with their offsets in the file.
    fn pack(&mut self, offset: u64, data: &[u8], visit: Visit<'_>) -> ControlFlow<()> {
        while let Some(range) = self.rest.first() {
            visit_moved(offset, data, range, self.place, visit)?;
            if offset + (data.len() as u64) < range.end {
                break;
            }
            self.advance();
        }
        ControlFlow::Continue(())
    }

    /// Visits the parts of the file's extent, with their offsets in the disk.
    fn unpack(&mut self, offset: u64, data: &[u8], visit: Visit<'_>) -> ControlFlow<()> {
        while let Some(range) = self.rest.first() {
            let stored = self.place..self.place + (range.end - range.start);
            visit_moved(offset, data, &stored, range.start, visit)?;
            if offset + (data.len() as u64) < stored.end {
                break;
            }
            self.advance();
        }
        ControlFlow::Continue(())
    }
}

/// Visits the part of an extent that lies in `from`, as if `from` began at `to`.
fn visit_moved(
    offset: u64,
    data: &[u8],
    from: &Range<u64>,
    to: u64,
    visit: Visit<'_>,
) -> ControlFlow<()> {
    let (start, end) = (offset.max(from.start), from.end.min(offset + data.len() as u64));
    if start >= end {
        return ControlFlow::Continue(());
    }
    visit(to + (start - from.start), &data[(start - offset) as usize..(end - offset) as usize])
}

/// Hashes the offset and the contents of each block of 64 KiB that is not all zeros. So holes cost nothing, and it does
/// not matter how the file is divided into extents.
struct Checksum {
    hasher: blake3::Hasher,
    block: Vec<u8>,
    block_offset: u64,
}

impl Default for Checksum {
    fn default() -> Self {
        Self {
            hasher: blake3::Hasher::new(),
            block: vec![0; CHECKSUM_BLOCK_BYTES],
            block_offset: 0,
        }
    }
}

impl Checksum {
    fn add(&mut self, mut offset: u64, mut data: &[u8]) {
        while !data.is_empty() {
            let within = offset % CHECKSUM_BLOCK_BYTES as u64;
            if offset - within != self.block_offset {
                self.end_block();
                self.block_offset = offset - within;
            }
            let free = &mut self.block[within as usize..];
            let (here, rest) = data.split_at(data.len().min(free.len()));
            free[..here.len()].copy_from_slice(here);
            offset += here.len() as u64;
            data = rest;
        }
    }

    fn end_block(&mut self) {
        if !bellwether_broker::fs::is_zero(&self.block) {
            self.hasher.update(&self.block_offset.to_le_bytes());
            self.hasher.update(blake3::hash(&self.block).as_bytes());
            self.block.fill(0);
        }
    }

    /// The last 4 KiB of the file.
    fn finish(mut self) -> Vec<u8> {
        self.end_block();
        let mut last = self.hasher.finalize().as_bytes().to_vec();
        last.resize(ALIGNMENT_BYTES as usize, 0);
        last
    }
}
