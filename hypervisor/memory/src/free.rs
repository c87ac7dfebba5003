//! Free page hints: pages that the guest reports as free during a pre-copy need not be written to the file.
//!
//! The guest may reuse such a page at any time, even before the hint arrives. So no page is removed from guest memory,
//! and the order matters: **start dirty logging, then request hints, then skip pages**. The dirty log is not cleared
//! for skipped pages. If the guest has written to one since the hints were requested, the page shows up as dirty and is
//! copied in the next round.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use bellwether_statefile::PAGE_SIZE;

use crate::bitmap;
use crate::dirty::DirtyLog;
use crate::ram::{GuestRam, RamError};

/// Number of dirty log words (64 pages each) cleared per call. The guest's page faults block during the call.
const STEP_WORDS: usize = 64;

/// A bitmap of the pages that the guest has reported as free since dirty tracking began.
#[derive(Debug)]
pub struct FreePages {
    regions: Vec<Vec<AtomicU64>>,
}

impl FreePages {
    /// Starts dirty tracking for all memory. The guest may be asked for free page hints only after this call.
    pub fn watch(ram: &GuestRam, log: &dyn DirtyLog) -> io::Result<Self> {
        let mut regions = Vec::new();
        for (region, place) in ram.mapped().iter().enumerate() {
            let words = (place.guest.length / PAGE_SIZE).div_ceil(64) as usize;
            drop(ram.take_own_writes(region));
            for first in (0..words).step_by(STEP_WORDS) {
                let all = [u64::MAX; STEP_WORDS];
                log.clear(region, first, &all[..STEP_WORDS.min(words - first)])?;
            }
            regions.push((0..words).map(|_| AtomicU64::new(0)).collect());
        }
        Ok(Self { regions })
    }

    /// Marks the whole pages within a guest-physical range as free.
    pub fn insert(&self, ram: &GuestRam, address: u64, length: u64) -> Result<(), RamError> {
        let Some((region, range)) = ram.whole_pages(address, length)? else { return Ok(()) };
        for (word, bits) in bitmap::words_of(range.start / PAGE_SIZE..range.end / PAGE_SIZE) {
            if let Some(word) = self.word_at(region, word) {
                word.fetch_or(bits, Ordering::Relaxed);
            }
        }
        Ok(())
    }

    /// One word of a region's bitmap, which covers 64 pages.
    pub(crate) fn word(&self, region: usize, word: usize) -> u64 {
        self.word_at(region, word).map_or(0, |word| word.load(Ordering::Relaxed))
    }

    fn word_at(&self, region: usize, word: usize) -> Option<&AtomicU64> {
        self.regions.get(region)?.get(word)
    }
}

#[cfg(test)]
mod tests {

    use bellwether_statefile::MemoryRegion;
    use parking_lot::Mutex;

    use super::*;

    /// A fake dirty log that records each `clear` call: the region, the first word of the bitmap, and the number of
    /// words.
    #[derive(Default)]
    struct Cleared(Mutex<Vec<(usize, usize, usize)>>);

    impl DirtyLog for Cleared {
        fn collect(&self, _: usize) -> io::Result<crate::DirtyWords> {
            Ok(vec![])
        }

        fn clear(&self, region: usize, first: usize, words: &[u64]) -> io::Result<()> {
            self.0.lock().push((region, first, words.len()));
            Ok(())
        }
    }

    #[test]
    fn only_whole_pages_within_guest_memory_are_marked_free() {
        let region = |start, pages| MemoryRegion { start, length: pages * PAGE_SIZE };
        let ram = GuestRam::with_regions(&[region(0, 70 * 64), region(1 << 32, 130)]).unwrap();
        let log = Cleared::default();
        let free = FreePages::watch(&ram, &log).unwrap();
        assert_eq!(*log.0.lock(), [(0, 0, 64), (0, 64, 6), (1, 0, 3)]);
        let high = 1 << 32;
        free.insert(&ram, high + 62 * PAGE_SIZE + 1, 67 * PAGE_SIZE).unwrap();
        assert_eq!([0, 1, 2, 3].map(|word| free.word(1, word)), [1 << 63, u64::MAX, 1, 0]);
        free.insert(&ram, 0, 64 * PAGE_SIZE).unwrap();
        assert_eq!((free.word(0, 0), free.word(0, 1)), (u64::MAX, 0));
        assert!(free.insert(&ram, high, 131 * PAGE_SIZE).is_err());
        free.insert(&ram, u64::MAX, u64::MAX).unwrap();
    }
}
