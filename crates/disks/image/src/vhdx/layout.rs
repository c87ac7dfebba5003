//! Parses the headers, the region table and the metadata of a VHDX ([MS-VHDX] 2.2 and 2.6).

use std::fs::File;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;

use super::{CHUNK_SECTORS, ENTRY_BYTES, Locator, MIB, VhdxError, number};

/// A GUID in its byte order on disk.
pub type Guid = [u8; 16];

/// The offsets of the two copies of the header, and of the region table.
const HEADERS: [u64; 2] = [64 << 10, 128 << 10];
pub const REGION_TABLES: [u64; 2] = [192 << 10, 256 << 10];
const HEADER_BYTES: u64 = 4 << 10;
/// The size of the region table, and of the metadata table.
pub const TABLE_BYTES: u64 = 64 << 10;
const TABLE_ENTRY_BYTES: usize = 32;
const TABLE_ENTRIES_MAX: u64 = 2047;

const BAT_REGION: Guid = guid(0x2dc27766_f623_4200_9d64_115e9bfd4a08);
pub const METADATA_REGION: Guid = guid(0x8b7ca206_4790_4b9a_b8fe_575f050f886e);
const REGION_IS_REQUIRED: u64 = 1;

pub const FILE_PARAMETERS: Guid = guid(0xcaa16737_fa36_4d43_b3b6_33f0aa44e76b);
const DISK_SIZE: Guid = guid(0x2fa54224_cd1b_4876_b211_5dbed83bf4b8);
const DISK_ID: Guid = guid(0xbeca12ab_b2e6_4523_93ef_c309e000c746);
const LOGICAL_SECTOR_SIZE: Guid = guid(0x8141bf1d_a96f_4709_ba47_f233a8faab5f);
const PHYSICAL_SECTOR_SIZE: Guid = guid(0xcda348c7_445d_4471_9cc9_e9885251c556);
const PARENT_LOCATOR: Guid = guid(0xa8d35f2d_b30b_454d_abf7_d3d84834ab0c);
const ITEM_IS_USERS: u64 = 1;
const ITEM_IS_REQUIRED: u64 = 1 << 2;
/// A flag in the fifth byte of the file parameters.
pub const HAS_PARENT: u8 = 1 << 1;

const BLOCK_BYTES: RangeInclusive<u64> = MIB..=256 * MIB;
const DISK_BYTES: RangeInclusive<u64> = 1..=64 << 40;

/// Converts a GUID as it is written in text. On disk, its first three fields are little-endian.
pub(super) const fn guid(text: u128) -> Guid {
    let b = text.to_be_bytes();
    [
        b[3], b[2], b[1], b[0], b[5], b[4], b[7], b[6], b[8], b[9], b[10], b[11], b[12], b[13],
        b[14], b[15],
    ]
}

/// The CRC-32C of a header or a region table. Its own field, bytes 4 to 7, counts as zero.
fn checksum(structure: &[u8]) -> u32 {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut crc = u32::MAX;
    for (index, byte) in structure.iter().enumerate() {
        if !(4..8).contains(&index) {
            crc ^= u32::from(*byte);
        }
        for _ in 0..8 {
            crc = (crc >> 1) ^ ((crc & 1) * POLYNOMIAL);
        }
    }
    !crc
}

/// The tables and sizes that locate the disk's data.
pub(super) struct Layout {
    pub data_id: Guid,
    pub disk_bytes: u64,
    pub block_bytes: u64,
    pub sector_bytes: u64,
    pub locator: Option<Locator>,
    bat_offset: u64,
}

impl Layout {
    pub fn read(file: &File, file_bytes: u64) -> Result<Self, VhdxError> {
        let reader = Reader { file, file_bytes };
        if reader.read(0, 8)? != b"vhdxfile" {
            return Err(VhdxError::Damaged("its signature is missing"));
        }
        let data_id = reader.data_id()?;
        let regions = reader.regions()?;
        let items = reader.items(&regions.metadata)?;
        let mut layout = Self {
            data_id,
            disk_bytes: number(sized(&items.disk_size, 8)?, 0, 8),
            block_bytes: number(sized(&items.parameters, 8)?, 0, 4),
            sector_bytes: number(sized(&items.sector_size, 4)?, 0, 4),
            locator: None,
            bat_offset: regions.bat.start,
        };
        if sized(&items.parameters, 8)?[4] & HAS_PARENT != 0 {
            layout.locator = Some(Locator::parse(&items.locator)?);
        }
        layout.check(regions.bat.end)?;
        Ok(layout)
    }

    fn check(&self, bat_end: u64) -> Result<(), VhdxError> {
        if !BLOCK_BYTES.contains(&self.block_bytes) || !self.block_bytes.is_power_of_two() {
            return Err(VhdxError::Damaged("its block size is invalid"));
        }
        if !matches!(self.sector_bytes, 512 | 4096) {
            return Err(VhdxError::Damaged("its sector size is invalid"));
        }
        if !DISK_BYTES.contains(&self.disk_bytes)
            || !self.disk_bytes.is_multiple_of(self.sector_bytes)
        {
            return Err(VhdxError::Damaged("its virtual size is invalid"));
        }
        let last = self.blocks() - 1;
        let last_entry =
            if self.locator.is_some() { self.bitmap_entry(last) } else { self.block_entry(last) };
        if last_entry + ENTRY_BYTES > bat_end {
            return Err(VhdxError::Damaged("its block allocation table is too small"));
        }
        Ok(())
    }

    pub fn blocks(&self) -> u64 {
        self.disk_bytes.div_ceil(self.block_bytes)
    }

    pub fn chunk_blocks(&self) -> u64 {
        CHUNK_SECTORS * self.sector_bytes / self.block_bytes
    }

    /// The file offset of a block's BAT entry.
    pub fn block_entry(&self, block: u64) -> u64 {
        self.bat_offset + (block + block / self.chunk_blocks()) * ENTRY_BYTES
    }

    /// The file offset of the BAT entry of the sector bitmap that covers a block.
    pub fn bitmap_entry(&self, block: u64) -> u64 {
        let next_chunk = (block + 1).next_multiple_of(self.chunk_blocks());
        self.block_entry(next_chunk) - ENTRY_BYTES
    }
}

fn sized(item: &[u8], bytes: usize) -> Result<&[u8], VhdxError> {
    item.get(..bytes).ok_or(VhdxError::Damaged("a metadata item is missing"))
}

struct Regions {
    bat: Range<u64>,
    metadata: Range<u64>,
}

/// The metadata items that are used. One that is missing is empty.
#[derive(Default)]
struct Items {
    parameters: Vec<u8>,
    disk_size: Vec<u8>,
    sector_size: Vec<u8>,
    locator: Vec<u8>,
}

struct Reader<'a> {
    file: &'a File,
    file_bytes: u64,
}

impl Reader<'_> {
    fn range(&self, offset: u64, bytes: u64) -> Result<Range<u64>, VhdxError> {
        let end = offset.saturating_add(bytes);
        if end > self.file_bytes { Err(VhdxError::Incomplete) } else { Ok(offset..end) }
    }

    fn read(&self, offset: u64, bytes: u64) -> Result<Vec<u8>, VhdxError> {
        self.range(offset, bytes)?;
        let mut data = vec![0; bytes as usize];
        self.file.read_exact_at(&mut data, offset)?;
        Ok(data)
    }

    /// The copies of a structure that have the right signature and checksum.
    fn valid_copies(
        &self,
        offsets: [u64; 2],
        bytes: u64,
        signature: &[u8],
    ) -> Result<Vec<Vec<u8>>, VhdxError> {
        let mut copies = Vec::new();
        for offset in offsets {
            let copy = self.read(offset, bytes)?;
            if copy.starts_with(signature) && number(&copy, 4, 4) == u64::from(checksum(&copy)) {
                copies.push(copy);
            }
        }
        Ok(copies)
    }

    /// Checks the current header, which has the higher sequence number, and returns its `DataWriteGuid`.
    fn data_id(&self) -> Result<Guid, VhdxError> {
        let copies = self.valid_copies(HEADERS, HEADER_BYTES, b"head")?;
        let current = copies.iter().max_by_key(|header| number(header, 8, 8));
        let header = current.ok_or(VhdxError::Damaged("no header has a valid checksum"))?;
        if number(header, 66, 2) != 1 {
            return Err(VhdxError::Unsupported("version"));
        }
        // Until the log is replayed, any table may be out of date.
        if guid_at(header, 48) != Guid::default() {
            return Err(VhdxError::Log);
        }
        Ok(guid_at(header, 32))
    }

    fn regions(&self) -> Result<Regions, VhdxError> {
        let copies = self.valid_copies(REGION_TABLES, TABLE_BYTES, b"regi")?;
        let table =
            copies.first().ok_or(VhdxError::Damaged("no region table has a valid checksum"))?;
        let (mut bat, mut metadata) = (None, None);
        for entry in entries(&table[16..], number(table, 8, 4))? {
            let range = self.range(number(entry, 16, 8), number(entry, 24, 4))?;
            match guid_at(entry, 0) {
                BAT_REGION => bat = Some(range),
                METADATA_REGION => metadata = Some(range),
                _ if number(entry, 28, 4) & REGION_IS_REQUIRED != 0 => {
                    return Err(VhdxError::Unsupported("region"));
                }
                _ => {}
            }
        }
        match (bat, metadata) {
            (Some(bat), Some(metadata)) if bat.start >= MIB && metadata.start >= MIB => {
                Ok(Regions { bat, metadata })
            }
            _ => Err(VhdxError::Damaged("a region is missing")),
        }
    }

    fn items(&self, region: &Range<u64>) -> Result<Items, VhdxError> {
        let table = self.read(region.start, TABLE_BYTES)?;
        if !table.starts_with(b"metadata") {
            return Err(VhdxError::Damaged("its metadata table is missing"));
        }
        let mut items = Items::default();
        for entry in entries(&table[32..], number(&table, 10, 2))? {
            let flags = number(entry, 24, 4);
            let is_system = flags & ITEM_IS_USERS == 0;
            let item = match guid_at(entry, 0) {
                FILE_PARAMETERS if is_system => &mut items.parameters,
                DISK_SIZE if is_system => &mut items.disk_size,
                LOGICAL_SECTOR_SIZE if is_system => &mut items.sector_size,
                PARENT_LOCATOR if is_system => &mut items.locator,
                DISK_ID | PHYSICAL_SECTOR_SIZE => continue,
                _ if flags & ITEM_IS_REQUIRED == 0 => continue,
                _ => return Err(VhdxError::Unsupported("metadata item")),
            };
            let (offset, bytes) = (region.start + number(entry, 16, 4), number(entry, 20, 4));
            if !item.is_empty() || bytes > MIB || offset + bytes > region.end {
                return Err(VhdxError::Damaged("a metadata item is invalid"));
            }
            *item = self.read(offset, bytes)?;
        }
        Ok(items)
    }
}

fn entries(table: &[u8], count: u64) -> Result<&[[u8; TABLE_ENTRY_BYTES]], VhdxError> {
    if count > TABLE_ENTRIES_MAX {
        return Err(VhdxError::Damaged("a table has too many entries"));
    }
    Ok(&table.as_chunks().0[..count as usize])
}

fn guid_at(bytes: &[u8], at: usize) -> Guid {
    std::array::from_fn(|index| bytes[at + index])
}
