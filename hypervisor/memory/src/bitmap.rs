//! The dirty bitmap of a region, for the pages that the VMM itself has written.

use std::iter::repeat_with;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

use bellwether_statefile::PAGE_SIZE;
use vm_memory::bitmap::{Bitmap, NewBitmap, RefSlice, WithBitmapSlice};
use vm_memory::{GuestAddress, GuestMemoryBackend, MmapRegion};

use crate::dirty::DirtyWords;
use crate::mapping::Mapping;
use crate::ram::{Content, GuestMemory};

/// The number of bitmap words in a group, which shares one flag in `marks`. A group covers 16 MiB of memory.
const GROUP_WORDS: usize = 64;

/// Records the pages that the VMM itself writes. Tracking is always on. It costs two atomic instructions per write, and
/// checking an on/off flag without races would cost almost as much.
///
/// vm-memory's `AtomicBitmap` must scan every word to find the dirty pages, which would add to the downtime (ADR 0035).
/// Here each group of words has a *mark*, and only marked groups are scanned. A writer sets the bits first and the mark
/// second. `take` clears the mark first and the bits second. So no set bit is left in an unmarked group.
#[derive(Debug, Default)]
pub struct DirtyBitmap {
    pages: u64,
    words: Vec<AtomicU64>,
    marks: Vec<AtomicBool>,
    /// Keeps the region's mapping alive. vm-memory does not take ownership of a mapping that it did not create, so this
    /// crate has to store the mapping. Of this crate's values, only this bitmap lives as long as the region.
    _mapping: Option<Mapping>,
    /// The memory's [`Content`], for devices, which have only the regions.
    content: Arc<AtomicU8>,
}

/// Like [`crate::GuestRam::is_whole`], for devices.
pub fn is_whole(memory: &GuestMemory) -> bool {
    memory
        .iter()
        .all(|it| MmapRegion::bitmap(it).content.load(Ordering::Acquire) == Content::Whole as u8)
}

/// Records that a system call has written to a range of one region. No dirty log sees the kernel's writes.
pub fn mark_dirty(memory: &GuestMemory, address: GuestAddress, len: usize) {
    if let Some((region, offset)) = memory.to_region_addr(address) {
        MmapRegion::bitmap(region).mark_dirty(offset.0 as usize, len);
    }
}

impl DirtyBitmap {
    /// Creates the bitmap for a region of `length` bytes, and takes ownership of the region's mapping.
    pub(crate) fn keeping(mapping: Mapping, length: usize, content: Arc<AtomicU8>) -> Self {
        Self { _mapping: Some(mapping), content, ..Self::with_len(length) }
    }

    /// Returns and clears all bits set before the call. A concurrent write is reported by this call or the next.
    pub(crate) fn take(&self) -> DirtyWords {
        let mut taken = DirtyWords::new();
        let groups = self.marks.iter().zip(self.words.chunks(GROUP_WORDS));
        for (group, (mark, words)) in groups.enumerate() {
            if mark.load(Ordering::Relaxed) && mark.swap(false, Ordering::AcqRel) {
                let words = words.iter().map(|word| word.swap(0, Ordering::AcqRel));
                taken.extend((group * GROUP_WORDS..).zip(words).filter(|(_, word)| *word != 0));
            }
        }
        taken
    }
}

/// Yields the index and bit mask of each bitmap word that covers `pages`.
pub(crate) fn words_of(pages: Range<u64>) -> impl Iterator<Item = (usize, u64)> {
    let words = if pages.is_empty() { 0..0 } else { pages.start / 64..pages.end.div_ceil(64) };
    words.map(move |word| {
        let (from, to) = (pages.start.max(word * 64), pages.end.min((word + 1) * 64));
        (word as usize, u64::MAX >> (64 - (to - from)) << (from % 64))
    })
}

impl NewBitmap for DirtyBitmap {
    fn with_len(len: usize) -> Self {
        let pages = (len as u64).div_ceil(PAGE_SIZE);
        let words = pages.div_ceil(64) as usize;
        Self {
            pages,
            words: repeat_with(AtomicU64::default).take(words).collect(),
            marks: repeat_with(AtomicBool::default).take(words.div_ceil(GROUP_WORDS)).collect(),
            ..Self::default()
        }
    }
}

impl<'a> WithBitmapSlice<'a> for DirtyBitmap {
    type S = RefSlice<'a, Self>;
}

impl Bitmap for DirtyBitmap {
    fn mark_dirty(&self, offset: usize, len: usize) {
        if len == 0 {
            return;
        }
        let end = (offset.saturating_add(len) as u64).div_ceil(PAGE_SIZE).min(self.pages);
        for (word, bits) in words_of(offset as u64 / PAGE_SIZE..end) {
            self.words[word].fetch_or(bits, Ordering::AcqRel);
            self.marks[word / GROUP_WORDS].swap(true, Ordering::AcqRel);
        }
    }

    fn dirty_at(&self, offset: usize) -> bool {
        let page = offset / PAGE_SIZE as usize;
        let word = self.words.get(page / 64).map_or(0, |word| word.load(Ordering::Acquire));
        word >> (page % 64) & 1 == 1
    }

    fn slice_at(&self, offset: usize) -> RefSlice<'_, Self> {
        RefSlice::new(self, offset)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use vm_memory::bitmap::AtomicBitmap;

    use super::*;

    const PAGE: usize = PAGE_SIZE as usize;
    /// A page count that fills neither the last word of the bitmap nor the last group of words.
    const PAGES: usize = 2 * 64 * GROUP_WORDS + 70;

    #[test]
    fn concurrent_take_loses_no_write() {
        let bitmap = DirtyBitmap::with_len(100 * PAGES * PAGE);
        let take = || bitmap.take().iter().map(|(_, word)| word.count_ones()).sum::<u32>();
        let mut taken = 0;
        std::thread::scope(|scope| {
            let write = || (0..100 * PAGES).for_each(|page| bitmap.mark_dirty(page * PAGE, 1));
            let writer = scope.spawn(write);
            while !writer.is_finished() {
                taken += take();
            }
        });
        assert_eq!((taken + take()) as usize, 100 * PAGES);
    }

    proptest! {
        #[test]
        fn matches_the_vm_memory_atomic_bitmap(
            writes in proptest::collection::vec(
                (0..(PAGES + 99) * PAGE, prop_oneof![0..2usize, 0..200 * PAGE, Just(usize::MAX)]),
                0..4,
            ),
        ) {
            let ours = DirtyBitmap::with_len(PAGES * PAGE);
            let theirs = AtomicBitmap::with_len(PAGES * PAGE);
            for (offset, len) in writes {
                ours.slice_at(offset).mark_dirty(0, len);
                theirs.mark_dirty(offset, len);
                prop_assert_eq!(ours.dirty_at(offset), theirs.dirty_at(offset));
            }
            prop_assert_eq!(ours.take(), crate::dirty_words(&theirs.get_and_reset()));
            prop_assert_eq!(ours.take(), []);
        }
    }
}
