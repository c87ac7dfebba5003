//! The map of a thin copy. Each of its sectors is valid by itself, so a power loss cannot tear it.
//!
//! ```text
//! sector 0:  "BWTHIN01", the header in postcard, padding                        checksum
//! sector n:  a bit for each of 3968 blocks, the XOR of those blocks' hashes     checksum
//! ```

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::Invalid;
use crate::BLOCK_BYTES;
use crate::record::Version;
use crate::tracker::WRITTEN_WITHIN_S;

const MAGIC: &[u8; 8] = b"BWTHIN01";
const SECTOR_BYTES: usize = 512;
const HASHES_AT: usize = 496;
const CHECKSUM_AT: usize = 504;
const SECTOR_BLOCKS: u64 = HASHES_AT as u64 * 8;

type Sector = [u8; SECTOR_BYTES];

/// A block's number, and the hash of its data.
pub type Entry = (u64, u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    /// The length of the disk's file at the checkpoint.
    pub bytes: u64,
    /// The [`path_hash`] of the disk.
    pub disk: u64,
    /// The disk's file when it was last idle.
    pub version: Version,
    /// When a writer last announced its writes, in Unix seconds. `None` while the disk is idle.
    pub writing_s: Option<i64>,
    pub invalid: Option<Invalid>,
}

pub fn path_hash(disk: &Path) -> u64 {
    xxh3_64(PathBuf::from_iter(disk).as_os_str().as_bytes())
}

fn sealed(number: usize, mut sector: Sector) -> Sector {
    let checksum = xxh3_64_with_seed(&sector[..CHECKSUM_AT], number as u64);
    sector[CHECKSUM_AT..].copy_from_slice(&checksum.to_le_bytes());
    sector
}

fn read_at(file: &File, into: &mut [u8], offset: usize) -> io::Result<()> {
    match file.read_exact_at(into, offset as u64) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(Invalid::Damaged.into()),
        result => result,
    }
}

impl Header {
    pub fn read(file: &File) -> io::Result<Self> {
        let mut sector = [0; SECTOR_BYTES];
        read_at(file, &mut sector, 0)?;
        let body = if sealed(0, sector) == sector { sector.strip_prefix(MAGIC) } else { None };
        Ok(body.and_then(|it| postcard::from_bytes(it).ok()).ok_or(Invalid::Damaged)?)
    }

    fn sector(&self) -> io::Result<Sector> {
        let mut sector = [0; SECTOR_BYTES];
        sector[..MAGIC.len()].copy_from_slice(MAGIC);
        postcard::to_slice(self, &mut sector[MAGIC.len()..]).map_err(io::Error::other)?;
        Ok(sealed(0, sector))
    }

    pub fn write(&self, file: &File) -> io::Result<()> {
        file.write_all_at(&self.sector()?, 0)?;
        file.sync_data()
    }

    /// Checks that only announced writes have changed the disk. `stored_s` is the map's modification time, which stands in
    /// for the writer's clock if the storage's is ahead.
    pub fn check(&self, now: Option<Version>, stored_s: i64) -> Result<(), Invalid> {
        let now = now.filter(|it| it.inode == self.version.inode).ok_or(Invalid::Replaced)?;
        let is_announced = self.writing_s.is_some_and(|at_s| {
            let until_s = at_s.max(stored_s).saturating_add(WRITTEN_WITHIN_S);
            now.modified >= self.version.modified && now.modified.0 <= until_s
        });
        if is_announced || now == self.version { Ok(()) } else { Err(Invalid::Modified) }
    }

    fn sectors(&self) -> usize {
        self.bytes.div_ceil(BLOCK_BYTES * SECTOR_BLOCKS) as usize
    }
}

/// The blocks that a copy has.
#[derive(PartialEq, Eq)]
pub struct Blocks(Vec<Sector>);

impl Blocks {
    pub fn none(header: &Header) -> Self {
        Self((1..=header.sectors()).map(|number| sealed(number, [0; SECTOR_BYTES])).collect())
    }

    pub fn read(file: &File, header: &Header) -> io::Result<Self> {
        // A VMM writes the map, and must not be able to exhaust an agent's memory.
        if header.bytes > super::copy::DISK_BYTES_MAX {
            return Err(Invalid::Damaged.into());
        }
        let mut sectors = vec![[0; SECTOR_BYTES]; header.sectors()];
        read_at(file, sectors.as_flattened_mut(), SECTOR_BYTES)?;
        let is_whole = (1..).zip(&sectors).all(|(number, it)| sealed(number, *it) == *it);
        if !is_whole {
            return Err(Invalid::Damaged.into());
        }
        Ok(Self(sectors))
    }

    /// The content of the map's file.
    pub fn after(&self, header: &Header) -> io::Result<Vec<u8>> {
        Ok([&header.sector()?, self.0.as_flattened()].concat())
    }

    pub fn has(&self, block: u64) -> bool {
        let sector = &self.0[(block / SECTOR_BLOCKS) as usize];
        sector[(block % SECTOR_BLOCKS / 8) as usize] & 1 << (block % 8) != 0
    }

    pub fn count(&self) -> u64 {
        let words = self.0.iter().flat_map(|it| it[..HASHES_AT].as_chunks().0);
        words.map(|it| u64::from(u64::from_le_bytes(*it).count_ones())).sum()
    }

    /// Adds blocks that are new. If `file` is given, they count only once they are durable there.
    pub fn add(&mut self, entries: &[Entry], file: Option<&File>) -> io::Result<()> {
        let mut changed = BTreeMap::new();
        for (block, hash) in entries {
            let index = (block / SECTOR_BLOCKS) as usize;
            let sector = changed.entry(index).or_insert(self.0[index]);
            sector[(block % SECTOR_BLOCKS / 8) as usize] |= 1 << (block % 8);
            sector[HASHES_AT..]
                .iter_mut()
                .zip(hash.to_le_bytes())
                .for_each(|(it, byte)| *it ^= byte);
        }
        for (index, sector) in &mut changed {
            *sector = sealed(index + 1, *sector);
            file.map(|it| it.write_all_at(sector, ((index + 1) * SECTOR_BYTES) as u64))
                .transpose()?;
        }
        file.map(File::sync_data).transpose()?;
        changed.into_iter().for_each(|(index, sector)| self.0[index] = sector);
        Ok(())
    }
}
