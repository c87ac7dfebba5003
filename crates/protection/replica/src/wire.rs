//! The encodings in the frames of `replica.proto`. What is decoded here comes from another site, and is not trusted.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::LazyLock;

pub use bellwether_broker::fs::is_zero;
use bellwether_proto::v1;
pub use bellwether_tracking::BLOCK_BYTES;
use bellwether_tracking::Bitmap;

pub const PAGE_BYTES: u64 = 4096;
pub const HASH_BYTES: usize = 16;
/// The total size of the page hashes of one block. A short last block is padded with zeros, so it has as many hashes as
/// a full block.
pub const BLOCK_HASH_BYTES: usize = HASH_BYTES * (BLOCK_BYTES / PAGE_BYTES) as usize;
/// The most blocks in one `PageHashes`.
pub const HASHED_BLOCKS_MAX: usize = 1024;
/// The most data in one `Pages` or `MemoryRange`.
pub const DATA_BYTES_MAX: usize = 1 << 20;
pub const FILE_BYTES_MAX: u64 = 16 << 40;
/// The compression level. It is the fastest, so that one core can fill a link of 1 Gbit/s.
const LEVEL: i32 = 1;

pub type PageHash = [u8; HASH_BYTES];

static ZERO_PAGE: [u8; PAGE_BYTES as usize] = [0; PAGE_BYTES as usize];
pub static ZERO_HASH: LazyLock<PageHash> = LazyLock::new(|| hash(&ZERO_PAGE, &[]));

fn hash(data: &[u8], padding: &[u8]) -> PageHash {
    let whole = blake3::Hasher::new().update(data).update(padding).finalize();
    std::array::from_fn(|at| whole.as_bytes()[at])
}

/// The hash of a page. A short page is hashed as if it were padded with zeros.
pub fn page_hash(page: &[u8]) -> PageHash {
    if is_zero(page) { *ZERO_HASH } else { hash(page, &ZERO_PAGE[page.len()..]) }
}

/// Appends the hash of each page of a block, [`BLOCK_HASH_BYTES`] in total. A short block is hashed as if it were
/// padded with zeros.
pub fn hash_block(block: &[u8], into: &mut Vec<u8>) {
    let hashes = block.chunks(PAGE_BYTES as usize).map(page_hash);
    let padded = hashes.chain(std::iter::repeat(*ZERO_HASH)).take(BLOCK_HASH_BYTES / HASH_BYTES);
    padded.for_each(|hash| into.extend_from_slice(&hash));
}

/// Encodes which blocks of a file are in `set`, as a compressed bitmap.
pub fn pack_blocks(set: &Bitmap, file_bytes: u64) -> io::Result<Vec<u8>> {
    let set = within(set.in_blocks_of(BLOCK_BYTES), file_bytes);
    if set.is_empty() {
        Ok(Vec::new())
    } else {
        zstd::bulk::compress(&set.to_bytes(file_bytes), LEVEL)
    }
}

/// Decodes a block set, without the blocks beyond the end of the file.
pub fn unpack_blocks(packed: &[u8], file_bytes: u64) -> io::Result<Bitmap> {
    let mut bits = Vec::new();
    if !packed.is_empty() {
        let wanted = file_bytes.min(FILE_BYTES_MAX).div_ceil(BLOCK_BYTES).div_ceil(8);
        io::copy(&mut io::Read::take(zstd::Decoder::with_buffer(packed)?, wanted), &mut bits)?;
    }
    Ok(within(Bitmap::from_bytes(BLOCK_BYTES, &bits), file_bytes))
}

fn within(mut set: Bitmap, file_bytes: u64) -> Bitmap {
    let beyond: Vec<_> = set.blocks_from(file_bytes.next_multiple_of(BLOCK_BYTES)).collect();
    beyond.iter().for_each(|block| set.clear(block));
    set
}

/// The decoded contents of a `Pages` message.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// The changed ranges. Their contents are concatenated in `data`.
    pub ranges: Vec<Range<u64>>,
    pub data: Vec<u8>,
    pub zeros: Vec<Range<u64>>,
}

impl Changes {
    /// Adds a page that follows all earlier ones.
    pub fn push(&mut self, offset: u64, page: &[u8]) {
        let ranges = if is_zero(page) {
            &mut self.zeros
        } else {
            self.data.extend_from_slice(page);
            &mut self.ranges
        };
        let end = offset + page.len() as u64;
        match ranges.last_mut().filter(|last| last.end == offset) {
            Some(last) => last.end = end,
            None => ranges.push(offset..end),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.zeros.is_empty()
    }

    /// Each range of `ranges` with its contents.
    pub fn extents(&self) -> impl Iterator<Item = (u64, &[u8])> {
        self.ranges.iter().scan(self.data.as_slice(), |rest, range| {
            let data;
            (data, *rest) = rest.split_at_checked((range.end - range.start) as usize)?;
            Some((range.start, data))
        })
    }

    pub fn pack(&self, vm_id: &str, name: &str) -> io::Result<v1::Pages> {
        let pairs = |ranges: &[Range<u64>]| {
            ranges.iter().flat_map(|range| [range.start, range.end - range.start]).collect()
        };
        Ok(v1::Pages {
            vm_id: vm_id.into(),
            name: name.into(),
            ranges: pairs(&self.ranges),
            zeros: pairs(&self.zeros),
            data: zstd::bulk::compress(&self.data, LEVEL)?,
        })
    }

    /// Checks that the ranges ascend, lie within the file, and consist of whole pages except for the file's last page.
    pub fn unpack(pages: &v1::Pages, file_bytes: u64) -> io::Result<Self> {
        let (ranges, zeros) =
            (ranges(&pages.ranges, file_bytes)?, ranges(&pages.zeros, file_bytes)?);
        let bytes: u64 = ranges.iter().map(|range| range.end - range.start).sum();
        if bytes > DATA_BYTES_MAX as u64 {
            return Err(malformed("has too much data"));
        }
        let data = if pages.data.is_empty() {
            Vec::new()
        } else {
            zstd::bulk::decompress(&pages.data, bytes as usize)?
        };
        if data.len() as u64 == bytes {
            Ok(Self { ranges, data, zeros })
        } else {
            Err(malformed("has less data than its ranges"))
        }
    }
}

fn ranges(pairs: &[u64], file_bytes: u64) -> io::Result<Vec<Range<u64>>> {
    let mut previous = 0;
    let range = |pair: &[u64]| {
        let &[start, length] = pair else { return None };
        let end = start.checked_add(length).filter(|end| *end <= file_bytes)?;
        let is_whole = start % PAGE_BYTES == 0 && (end % PAGE_BYTES == 0 || end == file_bytes);
        let ascends = std::mem::replace(&mut previous, end) <= start;
        (length > 0 && is_whole && ascends).then_some(start..end)
    };
    let ranges: Option<_> = pairs.chunks(2).map(range).collect();
    ranges.ok_or_else(|| malformed("has an invalid range"))
}

fn malformed(what: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("a frame from the other site {what}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_survive_packing_and_bad_ranges_are_refused() {
        let mut changes = Changes::default();
        for (offset, page) in [(0, &[1; 4096][..]), (4096, &[0; 4096]), (8192, &[2; 512])] {
            changes.push(offset, page);
        }
        let packed = changes.pack("vm", "disk-0").unwrap();
        assert_eq!(Changes::unpack(&packed, 8704).unwrap(), changes);
        assert!(changes.extents().eq([(0, &[1; 4096][..]), (8192, &[2; 512])]));
        assert!(Changes::unpack(&packed, 8192).is_err() && Changes::unpack(&packed, 9216).is_err());
        for ranges in [vec![0], vec![0, 4096], vec![8192, 512, 0, 4096], vec![4096, u64::MAX]] {
            assert!(Changes::unpack(&v1::Pages { ranges, ..packed.clone() }, 8704).is_err());
        }
    }

    #[test]
    fn a_packed_block_set_is_truncated_to_the_file_size() {
        let mut set = Bitmap::new(BLOCK_BYTES);
        set.set(&(BLOCK_BYTES..5 * BLOCK_BYTES));
        let packed = pack_blocks(&set, 3 * BLOCK_BYTES + 1).unwrap();
        assert_eq!(unpack_blocks(&packed, 1 << 40).unwrap().bytes(), 3 * BLOCK_BYTES);
        assert_eq!(unpack_blocks(&packed, 2 * BLOCK_BYTES).unwrap().bytes(), BLOCK_BYTES);
        assert!(pack_blocks(&set, BLOCK_BYTES).unwrap().is_empty());
    }
}
