//! Memory chunks: the unit of checksums, of on-demand loading, and of the chunk table.
//!
//! A chunk is 256 KiB of one region. That is 64 pages, so one word records which of its pages are present. An absent
//! page is all zero, and the file's content at its offset is never read. The checksum is XXH3-64 over the present pages
//! in order. The chunk's index is the seed, so data that belongs to another chunk fails the check too.
//!
//! The size is a compromise, because each page fault of a running guest costs the read of one chunk. With O_DIRECT,
//! reading 64 KiB took 0.21 ms, 256 KiB took 0.61 ms, and 1 MiB took 1.5 ms. So 1 MiB chunks would make each fault 2.5
//! times slower. 64 KiB chunks would make the table four times larger and halve the throughput. Bulk transfers handle
//! [`crate::GROUP_CHUNKS`] chunks (1 MiB) at once, and are not affected.

pub use bellwether_broker::fs::is_zero;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::bytes::{Decoder, Encoder};
use crate::cipher::Cipher;

/// The format's page size, which is the only base page size of x86-64.
pub const PAGE_SIZE: u64 = 4096;
/// The number of pages in a chunk. Each has one bit in the presence bitmap.
pub const CHUNK_PAGES: u64 = 64;
/// The size of a chunk in bytes.
pub const CHUNK_SIZE: u64 = PAGE_SIZE * CHUNK_PAGES;
/// The size of a chunk table entry, which holds the presence bitmap and the checksum.
pub(crate) const CHUNK_ENTRY_SIZE: u64 = 16;

/// The page size as a `usize`.
const PAGE: usize = 4096;

/// An entry of the chunk table.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ChunkEntry {
    /// Bit n is set if page n of the chunk is in the file. Otherwise the page is zero.
    pub present: u64,
    /// XXH3-64 over the present pages, seeded with the index of the chunk; 0 when there are none.
    pub checksum: u64,
    /// In an encrypted file, the second half of the chunk's authentication tag. `checksum` holds the first half.
    pub tag_rest: u64,
}

impl ChunkEntry {
    /// Builds the entry for a chunk's memory: finds its zero pages and checksums the others.
    pub fn of(chunk: u64, memory: &[u8]) -> Self {
        let present = present_pages(memory);
        Self { present, checksum: checksum(chunk, present, memory), tag_rest: 0 }
    }

    /// Encrypts a chunk's memory in place for the file offset `place`, and returns its entry.
    pub(crate) fn sealed(cipher: &Cipher, place: u64, memory: &mut [u8]) -> Self {
        let present = present_pages(memory);
        if present == 0 {
            return Self::default();
        }
        let [checksum, tag_rest] = in_a_row(present, memory, |row| cipher.seal(place, row));
        Self { present, checksum, tag_rest }
    }

    /// Verifies a chunk's bytes against this entry of the chunk table. If the file is encrypted, also decrypts the
    /// bytes in place. Returns whether they are intact.
    pub(crate) fn open(
        &self,
        cipher: Option<&Cipher>,
        chunk: u64,
        place: u64,
        bytes: &mut [u8],
    ) -> bool {
        match cipher {
            _ if self.present == 0 => self.checksum == 0,
            None => checksum(chunk, self.present, bytes) == self.checksum,
            Some(cipher) => in_a_row(self.present, bytes, |row| {
                cipher.open(place, [self.checksum, self.tag_rest], row)
            }),
        }
    }

    /// The number of this chunk's pages that are present in the file.
    pub fn page_count(&self) -> u64 {
        u64::from(self.present.count_ones())
    }
}

/// The bitmap of the non-zero pages in `memory`, which must be at most one chunk long.
pub(crate) fn present_pages(memory: &[u8]) -> u64 {
    let mut present = 0;
    for (page, bytes) in memory.chunks(PAGE).take(64).enumerate() {
        present |= u64::from(!is_zero(bytes)) << page;
    }
    present
}

/// The checksum over those pages of a chunk whose bits are set in `present`. Pages beyond the end of `memory` count as
/// empty.
pub(crate) fn checksum(chunk: u64, present: u64, memory: &[u8]) -> u64 {
    let run_bytes = |first: usize, count: usize| {
        let end = ((first + count) * PAGE).min(memory.len());
        memory.get(first * PAGE..end).unwrap_or(&[])
    };
    let mut all = runs(present);
    match (all.next(), all.next()) {
        (None, _) => 0,
        (Some((first, count)), None) => xxh3_64_with_seed(run_bytes(first, count), chunk),
        _ => {
            let mut hasher = Xxh3::with_seed(chunk);
            runs(present).for_each(|(first, count)| hasher.update(run_bytes(first, count)));
            hasher.digest()
        }
    }
}

/// Passes a chunk's present pages to `work` as one contiguous slice. Changes to that slice end up in `chunk`.
fn in_a_row<T>(present: u64, chunk: &mut [u8], work: impl FnOnce(&mut [u8]) -> T) -> T {
    let end = |run: (usize, usize)| (run.0 + run.1) * PAGE;
    let mut all = runs(present);
    if let (Some(run), None) = (all.next(), all.next()) {
        let end = end(run).min(chunk.len());
        return work(chunk.get_mut(run.0 * PAGE..end).unwrap_or_default());
    }
    let mut row = Vec::with_capacity(chunk.len());
    for run in runs(present) {
        row.extend_from_slice(chunk.get(run.0 * PAGE..end(run)).unwrap_or_default());
    }
    let outcome = work(&mut row);
    let mut pages = row.chunks(PAGE);
    for page in runs(present).flat_map(|(first, count)| first..first + count) {
        if let (Some(to), Some(from)) =
            (chunk.get_mut(page * PAGE..(page + 1) * PAGE), pages.next())
        {
            to.copy_from_slice(from);
        }
    }
    outcome
}

/// The runs of set bits, as (first page, number of pages), in order.
pub fn runs(mut present: u64) -> impl Iterator<Item = (usize, usize)> {
    let mut base = 0usize;
    std::iter::from_fn(move || {
        if present == 0 {
            return None;
        }
        let gap = present.trailing_zeros();
        present >>= gap;
        let length = present.trailing_ones();
        present = present.checked_shr(length).unwrap_or(0);
        let first = base + gap as usize;
        base = first + length as usize;
        Some((first, length as usize))
    })
}

/// The runs of present pages across consecutive chunks, as (first page, number of pages). Gaps of up to `gap_max`
/// absent pages are included in a run, because an extra request would cost more.
pub(crate) fn extents(presents: &[u64], gap_max: usize) -> Vec<(usize, usize)> {
    let mut extents: Vec<(usize, usize)> = Vec::new();
    for (chunk, present) in presents.iter().enumerate() {
        for (first, count) in runs(*present) {
            let first = chunk * CHUNK_PAGES as usize + first;
            match extents.last_mut() {
                Some((start, length)) if first - (*start + *length) <= gap_max => {
                    *length = first + count - *start;
                }
                _ => extents.push((first, count)),
            }
        }
    }
    extents
}

/// The chunk table as bytes.
pub(crate) fn encode_table(entries: impl Iterator<Item = ChunkEntry>) -> Vec<u8> {
    let mut encoder = Encoder::default();
    entries.for_each(|entry| {
        encoder.u64(entry.present).u64(entry.checksum);
    });
    encoder.into_bytes()
}

/// Encodes the table that holds the second half of each chunk's authentication tag, for an encrypted file.
pub(crate) fn encode_rests(entries: impl Iterator<Item = ChunkEntry>) -> Vec<u8> {
    let mut encoder = Encoder::default();
    entries.for_each(|entry| {
        encoder.u64(entry.tag_rest);
    });
    encoder.into_bytes()
}

/// Decodes a chunk table. A partial entry at the end is dropped, which the caller detects from the count.
pub(crate) fn decode_table(bytes: &[u8]) -> Vec<ChunkEntry> {
    let entry = |bytes: &[u8; CHUNK_ENTRY_SIZE as usize]| {
        let mut decoder = Decoder::new(bytes);
        Some(ChunkEntry { present: decoder.u64()?, checksum: decoder.u64()?, tag_rest: 0 })
    };
    bytes.as_chunks().0.iter().filter_map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_cover_exactly_the_set_bits() {
        for present in [0, 1, 1 << 63, u64::MAX, 0b1011_0001, 0xf000_0000_0000_000f] {
            let mut covered = 0u64;
            for (first, count) in runs(present) {
                (first..first + count).for_each(|page| covered |= 1 << page);
            }
            assert_eq!(covered, present);
        }
        assert_eq!(runs(u64::MAX).collect::<Vec<_>>(), [(0, 64)]);
    }

    #[test]
    fn extents_join_over_small_gaps_and_chunk_borders() {
        assert_eq!(extents(&[1 << 63, 1], 0), [(63, 2)]);
        assert_eq!(extents(&[0b1001, 0], 2), [(0, 4)]);
        assert_eq!(extents(&[0b1001, 0], 1), [(0, 1), (3, 1)]);
        assert_eq!(extents(&[0, 0], 9), []);
    }

    #[test]
    fn a_checksum_covers_the_chunk_index_and_present_pages_only() {
        let mut memory = vec![0u8; 4 * PAGE];
        memory[PAGE] = 7;
        memory[3 * PAGE] = 9;
        let entry = ChunkEntry::of(5, &memory);
        assert_eq!(entry.present, 0b1010);
        assert_ne!(entry.checksum, ChunkEntry::of(6, &memory).checksum);
        memory[0] = 1;
        assert_eq!(checksum(5, entry.present, &memory), entry.checksum);
        memory[3 * PAGE] = 8;
        assert_ne!(checksum(5, entry.present, &memory), entry.checksum);
    }

    #[test]
    fn single_run_checksum_equals_the_streaming_checksum() {
        let memory: Vec<u8> = (0..2 * PAGE).map(|i| (i % 251) as u8).collect();
        let mut hasher = Xxh3::with_seed(3);
        memory.chunks(1000).for_each(|piece| hasher.update(piece));
        assert_eq!(checksum(3, 0b11, &memory), hasher.digest());
    }
}
