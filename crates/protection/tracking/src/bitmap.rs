//! A set of equally sized blocks of a disk, addressed by byte ranges.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// A set of blocks. Its memory grows with the highest block that is set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bitmap {
    /// A block has `1 << shift` bytes.
    shift: u8,
    words: Vec<u64>,
}

impl Bitmap {
    /// An empty set. `block_bytes` is a power of two.
    pub fn new(block_bytes: u64) -> Self {
        Self { shift: block_bytes.trailing_zeros() as u8, words: Vec::new() }
    }

    /// Parses a bitmap in which block n is bit n % 8 of byte n / 8.
    pub fn from_bytes(block_bytes: u64, bytes: &[u8]) -> Self {
        let word = |bytes: &[u8]| bytes.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte));
        Self { words: bytes.chunks(8).map(word).collect(), ..Self::new(block_bytes) }
    }

    /// The form that [`Self::from_bytes`] reads, for a disk of this size.
    pub fn to_bytes(&self, disk_bytes: u64) -> Vec<u8> {
        let mut bytes: Vec<u8> = self.words.iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes.resize(disk_bytes.div_ceil(self.block_bytes()).div_ceil(8) as usize, 0);
        bytes
    }

    pub fn block_bytes(&self) -> u64 {
        1 << self.shift
    }

    pub fn is_empty(&self) -> bool {
        self.words.iter().all(|word| *word == 0)
    }

    /// The size of all blocks that are set.
    pub fn bytes(&self) -> u64 {
        self.words.iter().map(|word| u64::from(word.count_ones())).sum::<u64>() << self.shift
    }

    /// Adds every block that the range touches. Returns whether one was new.
    pub fn set(&mut self, range: &Range<u64>) -> bool {
        let mut is_new = false;
        for (index, mask) in self.masks(range) {
            if self.words.len() <= index {
                self.words.resize(index + 1, 0);
            }
            is_new |= self.words[index] & mask != mask;
            self.words[index] |= mask;
        }
        is_new
    }

    /// Removes every block that the range touches.
    pub fn clear(&mut self, range: &Range<u64>) {
        for (index, mask) in self.masks(range) {
            if let Some(word) = self.words.get_mut(index) {
                *word &= !mask;
            }
        }
    }

    /// Whether any block that the range touches is set.
    pub fn any(&self, range: &Range<u64>) -> bool {
        self.masks(range).any(|(index, mask)| self.word(index) & mask != 0)
    }

    /// Whether every block that the range touches is set.
    pub fn all(&self, range: &Range<u64>) -> bool {
        self.masks(range).all(|(index, mask)| self.word(index) & mask == mask)
    }

    /// Adds all blocks that are set in `other`. The two bitmaps may have different block sizes.
    pub fn add(&mut self, other: &Self) {
        for block in other.blocks_from(0) {
            self.set(&block);
        }
    }

    /// The same set in blocks of another size.
    pub fn in_blocks_of(&self, block_bytes: u64) -> Self {
        let mut scaled = Self::new(block_bytes);
        scaled.add(self);
        scaled
    }

    /// The blocks that are set and end after `offset`, in order.
    pub fn blocks_from(&self, offset: u64) -> impl Iterator<Item = Range<u64>> + '_ {
        let first = offset >> self.shift;
        let words = (0u64..).zip(&self.words).skip((first / 64) as usize);
        words
            .filter(|(_, word)| **word != 0)
            .flat_map(|(index, word)| {
                (0..64u64).filter(move |bit| word >> bit & 1 != 0).map(move |bit| index * 64 + bit)
            })
            .filter(move |block| *block >= first)
            .map(|block| block << self.shift..(block + 1) << self.shift)
    }

    fn word(&self, index: usize) -> u64 {
        self.words.get(index).copied().unwrap_or(0)
    }

    /// For each word of the bitmap that `range` touches: the word's index, and the mask of the touched bits.
    fn masks(&self, range: &Range<u64>) -> impl Iterator<Item = (usize, u64)> + use<> {
        let (first, end) = if range.is_empty() {
            (0, 0)
        } else {
            (range.start >> self.shift, ((range.end - 1) >> self.shift) + 1)
        };
        (first / 64..end.div_ceil(64)).map(move |index| {
            let low = first.saturating_sub(index * 64);
            let high = (end - index * 64).min(64);
            (index as usize, u64::MAX >> (64 - (high - low)) << low)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_sets_exactly_the_blocks_that_it_touches() {
        for (range, blocks) in
            [(0..0, 0..0), (7..7, 0..0), (3..4, 0..1), (3..5, 0..2), (252..513, 63..129)]
        {
            let mut map = Bitmap::new(4);
            assert_eq!(map.set(&range), !blocks.is_empty());
            assert!(!map.set(&range) && map.all(&range));
            assert!(map.blocks_from(0).map(|it| it.start / 4).eq(blocks), "{range:?}");
            assert_eq!(Bitmap::from_bytes(4, &map.to_bytes(1000)).bytes(), map.bytes());
            map.clear(&range);
            assert!(map.is_empty());
        }
    }

    #[test]
    fn conversion_to_a_larger_block_size_keeps_set_ranges_covered() {
        let mut map = Bitmap::new(4);
        map.set(&(20..21));
        let large = map.in_blocks_of(16);
        assert_eq!(large.to_bytes(64), [2]);
        assert!(large.any(&(0..17)) && !large.any(&(0..16)) && !large.all(&(0..17)));
        assert_eq!(large.blocks_from(31).next(), Some(16..32));
        assert_eq!(large.blocks_from(32).next(), None);
    }
}
