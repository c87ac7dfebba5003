//! Compares a disk with a copy elsewhere, by the hashes of their blocks.

use std::io;
use std::ops::Range;

use bellwether_image::{Source, Stretch};
use bellwether_proto::v1;

use super::Ranges;
use crate::{Error, Job};

/// The `BlockHashes.block_bytes`.
pub const HASHED_BLOCK_BYTES: u32 = 256 << 10;
const BLOCK_BYTES: u64 = HASHED_BLOCK_BYTES as u64;

/// Hashes the blocks of a disk.
pub struct BlockHasher {
    buffer: Vec<u8>,
    of_zeros: blake3::Hash,
}

impl Default for BlockHasher {
    fn default() -> Self {
        let buffer = vec![0; HASHED_BLOCK_BYTES as usize];
        Self { of_zeros: blake3::hash(&buffer), buffer }
    }
}

impl BlockHasher {
    /// The hash of the data that `read` puts into a buffer of `bytes`, which is at most one block.
    pub fn of_data<E>(
        &mut self,
        bytes: u64,
        read: impl FnOnce(&mut [u8]) -> Result<(), E>,
    ) -> Result<[u8; 32], E> {
        let block = &mut self.buffer[..bytes as usize];
        read(block)?;
        Ok(blake3::hash(block).into())
    }

    /// The hash of a hole of `bytes`, which is at most one block.
    pub fn of_hole(&self, bytes: u64) -> [u8; 32] {
        if bytes == BLOCK_BYTES {
            self.of_zeros.into()
        } else {
            blake3::hash(&vec![0; bytes as usize]).into()
        }
    }
}

/// The blocks of `disk` that have another hash, or none.
pub(crate) fn compare(
    job: &Job,
    step: &str,
    disk: &Source,
    messages: impl IntoIterator<Item = v1::BlockHashes>,
) -> Result<Ranges, Error> {
    let mut ranges = Ranges::new(disk.bytes());
    let mut hasher = BlockHasher::default();
    let mut holes = Holes { disk, last: Stretch { end: 0, is_data: false } };
    let mut offset = 0;
    for message in messages {
        let (hashes, rest) = message.hashes.as_chunks::<32>();
        if message.offset != offset || message.block_bytes != HASHED_BLOCK_BYTES || !rest.is_empty()
        {
            let text = "the hashes of the copy are not as expected; use the `bell` of the cluster's release";
            return Err(Error::during(step)(io::Error::other(text)));
        }
        job.report(step, offset.min(disk.bytes()), disk.bytes())?;
        for expected in hashes {
            let block = offset..disk.bytes().min(offset + BLOCK_BYTES);
            offset += BLOCK_BYTES;
            if block.is_empty() {
                continue;
            }
            let bytes = block.end - block.start;
            let hash = if holes.cover(&block).map_err(Error::during(step))? {
                hasher.of_hole(bytes)
            } else {
                job.report(step, block.start, disk.bytes())?;
                let hashed = hasher.of_data(bytes, |into| disk.read_exact_at(into, block.start));
                hashed.map_err(Error::during(step))?
            };
            if hash != *expected {
                ranges.push(block);
            }
        }
    }
    ranges.push(offset..disk.bytes());
    Ok(ranges)
}

/// Finds the holes of a disk in ascending order.
struct Holes<'a> {
    disk: &'a Source,
    last: Stretch,
}

impl Holes<'_> {
    fn cover(&mut self, block: &Range<u64>) -> io::Result<bool> {
        let mut from = block.start;
        while from < block.end {
            if self.last.end <= from {
                self.last = self.disk.stretch(from)?;
            }
            if self.last.is_data {
                return Ok(false);
            }
            from = self.last.end;
        }
        Ok(true)
    }
}
