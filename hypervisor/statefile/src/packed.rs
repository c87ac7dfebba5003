//! Compressed chunks, for long-lived files: a saved VM may stay on the storage for months.
//!
//! ```text
//! present pages, concatenated --LZ4--> --encrypted, if the file is--> written at the chunk's offset
//! ```
//!
//! A chunk keeps its offset, so that it can still be found and read on its own. The space that it does not need is
//! a hole in the file. A chunk that does not shrink by at least a page is written uncompressed. A separate table
//! holds the compressed lengths: 4 bytes for each chunk, 0 for an uncompressed one.

use lz4_flex::block::{compress_into, decompress_into, get_maximum_output_size};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::chunk::{CHUNK_SIZE, ChunkEntry, PAGE_SIZE, runs};
use crate::cipher::Cipher;

const PAGE: usize = PAGE_SIZE as usize;

/// The buffer size needed to compress a chunk, rounded up to whole pages.
pub(crate) fn room() -> usize {
    get_maximum_output_size(CHUNK_SIZE as usize).next_multiple_of(PAGE)
}

/// Compresses a chunk's present pages into `packed`, which must hold [`room`] bytes. Returns the compressed length,
/// or `None` if compression does not save at least a page.
pub(crate) fn pack(present: u64, memory: &[u8], packed: &mut [u8]) -> Option<usize> {
    let mut row = Vec::with_capacity(present.count_ones() as usize * PAGE);
    for (first, count) in runs(present) {
        row.extend_from_slice(memory.get(first * PAGE..(first + count) * PAGE)?);
    }
    let length = compress_into(&row, packed).ok()?;
    (length.next_multiple_of(PAGE) < row.len()).then_some(length)
}

/// Decompresses a chunk's pages to their offsets in `memory`. Returns false if `packed` is invalid.
pub(crate) fn unpack(present: u64, packed: &[u8], memory: &mut [u8]) -> bool {
    let mut row = vec![0; present.count_ones() as usize * PAGE];
    if !decompress_into(packed, &mut row).is_ok_and(|length| length == row.len()) {
        return false;
    }
    let mut rest = row.as_slice();
    runs(present).all(|(first, count)| {
        let Some((pages, behind)) = rest.split_at_checked(count * PAGE) else { return false };
        rest = behind;
        let place = memory.get_mut(first * PAGE..(first + count) * PAGE);
        place.map(|place| place.copy_from_slice(pages)).is_some()
    })
}

/// Builds the table entry for a compressed chunk at the file offset `place`. With a cipher, also encrypts the chunk in
/// place.
pub(crate) fn close(
    cipher: Option<&Cipher>,
    present: u64,
    chunk: u64,
    place: u64,
    packed: &mut [u8],
) -> ChunkEntry {
    let [checksum, tag_rest] = match cipher {
        Some(cipher) => cipher.seal(place, packed),
        None => [xxh3_64_with_seed(packed, chunk), 0],
    };
    ChunkEntry { present, checksum, tag_rest }
}

/// Verifies a compressed chunk, and decrypts it in place if the file is encrypted.
pub(crate) fn open(
    cipher: Option<&Cipher>,
    entry: &ChunkEntry,
    chunk: u64,
    place: u64,
    packed: &mut [u8],
) -> bool {
    match cipher {
        Some(cipher) => cipher.open(place, [entry.checksum, entry.tag_rest], packed),
        None => xxh3_64_with_seed(packed, chunk) == entry.checksum,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn chunk_is_compressed_only_if_that_saves_a_page() {
        let mut packed = vec![0; room()];
        let memory = vec![7; 4 * PAGE];
        assert_eq!(pack(0, &memory, &mut packed), None);
        assert_eq!(pack(0b1, &memory, &mut packed), None, "a single page cannot shrink");
        let length = pack(0b1101, &memory, &mut packed).unwrap();
        let mut back = vec![0; 4 * PAGE];
        assert!(unpack(0b1101, &packed[..length], &mut back));
        assert!(back[..PAGE] == memory[..PAGE] && back[2 * PAGE..] == memory[2 * PAGE..]);
        assert!(back[PAGE..2 * PAGE].iter().all(|byte| *byte == 0), "an absent page is left alone");
        assert!(!unpack(0b1111, &packed[..length], &mut back));
        assert!(!unpack(0b1101, &packed[..length - 1], &mut back));
    }

    proptest! {
        #[test]
        fn invalid_compressed_bytes_never_panic(
            present in any::<u64>(), bytes in proptest::collection::vec(any::<u8>(), 0..2000),
        ) {
            let mut memory = vec![0; 8 * PAGE];
            let _outcome = unpack(present, &bytes, &mut memory);
        }
    }
}
