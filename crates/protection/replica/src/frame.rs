//! The frame format of a replica's record, staging log and journal. The crate's documentation has the layout.

use std::ops::Range;
use std::path::Path;

use bellwether_broker::fs::{self, Open};
use bellwether_volume::{Context, sync_parent};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use crate::disk::{Disk, unlink};
use crate::error::{Error, Result};
use crate::wire::Changes;

const MAGIC: &[u8; 7] = b"BWREPLI";
const VERSION: u8 = b'1';
const HEADER_BYTES: u64 = 24;
/// The offset of the first byte that the checksum covers.
const CHECKED_FROM: usize = 16;
const BODY_BYTES_MAX: u64 = 256 << 20;

/// Changes to one file. Each list holds pairs of start and end offsets.
#[derive(Clone, PartialEq, Message)]
pub struct Chunk {
    #[prost(string, tag = "1")]
    pub path: String,
    /// The byte ranges of the file whose new contents are in this frame's data, as pairs of start and end offsets.
    #[prost(uint64, repeated, tag = "2")]
    pub ranges: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    pub zeros: Vec<u64>,
    /// Used only in the staging log: the ranges whose changes in earlier frames are withdrawn.
    #[prost(uint64, repeated, tag = "4")]
    pub dropped: Vec<u64>,
}

impl Chunk {
    pub fn of(path: &str, changes: &Changes) -> Self {
        let (ranges, zeros) = (to_pairs(&changes.ranges), to_pairs(&changes.zeros));
        Self { path: path.into(), ranges, zeros, dropped: Vec::new() }
    }

    pub fn changes(&self, data: Vec<u8>) -> Changes {
        Changes {
            ranges: ranges(&self.ranges).collect(),
            data,
            zeros: ranges(&self.zeros).collect(),
        }
    }
}

pub fn to_pairs(ranges: &[Range<u64>]) -> Vec<u64> {
    ranges.iter().flat_map(|range| [range.start, range.end]).collect()
}

pub fn ranges(pairs: &[u64]) -> impl Iterator<Item = Range<u64>> {
    let (pairs, _) = pairs.as_chunks::<2>();
    pairs.iter().map(|&[start, end]| start..end).filter(|range| !range.is_empty())
}

pub fn encode(message: &impl Message, data: &[u8]) -> Vec<u8> {
    let message = message.encode_to_vec();
    let lengths = [message.len(), data.len()].map(|bytes| (bytes as u32).to_le_bytes());
    let mut frame =
        [&MAGIC[..], &[VERSION], &[0; 8], lengths.as_flattened(), &message, data].concat();
    let checksum = xxh3_64(&frame[CHECKED_FROM..]);
    frame[8..CHECKED_FROM].copy_from_slice(&checksum.to_le_bytes());
    frame
}

/// Reads the frames of a file in order.
pub struct Reader<'a> {
    disk: &'a Disk,
    /// The unread range of the file, after the last valid frame.
    pub rest: Range<u64>,
}

impl<'a> Reader<'a> {
    pub fn new(disk: &'a Disk) -> Result<Self> {
        Ok(Self { disk, rest: 0..disk.bytes()? })
    }

    /// The next message and its data. `None` at the end, and at a frame that is torn or damaged.
    pub fn read<M: Message + Default>(&mut self) -> Result<Option<(M, Vec<u8>)>> {
        let start = self.rest.start;
        let header = self.disk.read(&(start..start + HEADER_BYTES))?;
        let number = |at: Range<usize>| {
            header[at].iter().rfold(0, |number: u64, byte| number << 8 | u64::from(*byte))
        };
        let (message_bytes, data_bytes) = (number(16..20), number(20..24));
        let end = start + HEADER_BYTES + message_bytes + data_bytes;
        if !header.starts_with(MAGIC) || end > self.rest.end || end - start > BODY_BYTES_MAX {
            return Ok(None);
        }
        if start == 0 && header[MAGIC.len()] > VERSION {
            return Err(Error::Refused(format!(
                "`{}` was written by a later release; upgrade this node",
                self.disk.path.display()
            )));
        }
        let mut checked = self.disk.read(&(start + CHECKED_FROM as u64..end))?;
        if xxh3_64(&checked) != number(8..CHECKED_FROM) {
            return Ok(None);
        }
        let data = checked.split_off(checked.len() - data_bytes as usize);
        let Ok(message) = M::decode(&checked[HEADER_BYTES as usize - CHECKED_FROM..]) else {
            return Ok(None);
        };
        self.rest.start = end;
        Ok(Some((message, data)))
    }

    /// Like `read`, for a frame that must exist.
    pub fn require<M: Message + Default>(&mut self) -> Result<(M, Vec<u8>)> {
        self.read()?.ok_or_else(|| Error::Damaged(self.disk.path.clone()))
    }
}

/// The first message of a file; `None` if there is no such file.
pub fn first<M: Message + Default>(path: &Path) -> Result<Option<M>> {
    let Some(disk) = Disk::peek(path)? else { return Ok(None) };
    Ok(Some(Reader::new(&disk)?.require()?.0))
}

/// A file of frames that is renamed into place once it is complete. It is removed if it is dropped before that.
pub struct Writer {
    part: Disk,
    pub bytes: u64,
}

impl Writer {
    /// Starts a new file, whose directory must exist.
    pub fn create(path: &Path) -> Result<Self> {
        let part = path.with_added_extension("part");
        let how = Open::write().create(0o600).truncate();
        let file = fs::open(&part, how).context("create", &part)?;
        Ok(Self { part: Disk::new(file, &part)?, bytes: 0 })
    }

    pub fn append(&mut self, message: &impl Message, data: &[u8]) -> Result<()> {
        let frame = encode(message, data);
        self.part.write(self.bytes, &frame)?;
        self.bytes += frame.len() as u64;
        Ok(())
    }

    pub fn commit(self) -> Result<()> {
        self.part.sync_data()?;
        let path = self.part.path.with_extension("");
        fs::rename(&self.part.path, &path).context("rename", &self.part.path)?;
        Ok(sync_parent(&path)?)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        let _removed_by_the_next_job = unlink(&self.part.path);
    }
}
