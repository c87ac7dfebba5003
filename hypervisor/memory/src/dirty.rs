//! Dirty page tracking. The guest's writes come from KVM's dirty log, and the VMM's own from the bitmap attached to
//! guest memory.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use bellwether_statefile::PAGE_SIZE;

use crate::StopSignal;
use crate::ram::GuestRam;

/// Number of dirty log words cleared per call (64 MiB of memory). Faulting vCPUs block during the call.
const CLEAR_WORDS: usize = 256;

/// The non-zero words of a region's bitmap, as (index, bits) in ascending order.
pub type DirtyWords = Vec<(usize, u64)>;

/// Extracts the non-zero words of a bitmap. Most words are zero, so they are tested in groups, which vectorises.
pub fn dirty_words(bitmap: &[u64]) -> DirtyWords {
    const WORDS_PER_GROUP: usize = 64;
    let has_any = |words: &[u64]| words.iter().fold(0, |all, word| all | word) != 0;
    let groups = bitmap.chunks(WORDS_PER_GROUP).enumerate().filter(|(_, words)| has_any(words));
    let words =
        groups.flat_map(|(group, words)| (group * WORDS_PER_GROUP..).zip(words.iter().copied()));
    words.filter(|(_, word)| *word != 0).collect()
}

/// The dirty log of the guest's own writes. `region` is an index into the guest's memory regions. Each bit of a
/// word is one page, starting at the least significant bit.
pub trait DirtyLog: Sync {
    /// Returns the pages of a region that were written since they were last cleared. If the log cannot clear pages in a
    /// separate step, this call also clears them all.
    fn collect(&self, region: usize) -> io::Result<DirtyWords>;

    /// Clears these pages, so that their next write is logged. `words` starts at word `first` of the region.
    fn clear(&self, region: usize, first: usize, words: &[u64]) -> io::Result<()>;
}

/// A set of pages of guest memory. Pages are numbered through all regions, as in a state file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PageSet {
    regions: Vec<RegionSet>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct RegionSet {
    pages: Range<u64>,
    /// The region's page bitmap, as a map from a word's index to its 64 bits. Only non-zero words are stored, so that
    /// iterating over a small set is fast even if memory is large.
    words: BTreeMap<usize, u64>,
}

impl PageSet {
    /// Creates an empty set for this memory.
    pub fn empty(ram: &GuestRam) -> Self {
        let mut first_page = 0;
        let regions = ram.regions().into_iter().map(|region| {
            let pages = first_page..first_page + region.length / PAGE_SIZE;
            first_page = pages.end;
            RegionSet { pages, words: BTreeMap::new() }
        });
        Self { regions: regions.collect() }
    }

    /// Creates a set that contains `pages`.
    pub(crate) fn of(ram: &GuestRam, pages: &[u64]) -> Self {
        let mut set = Self::empty(ram);
        pages.iter().for_each(|page| set.insert(*page));
        set
    }

    pub fn count(&self) -> u64 {
        let words = self.regions.iter().flat_map(|region| region.words.values());
        words.map(|word| u64::from(word.count_ones())).sum()
    }

    /// The pages, ascending.
    pub fn pages(&self) -> impl Iterator<Item = u64> + '_ {
        self.regions.iter().flat_map(|region| {
            region.words.iter().flat_map(|(number, word)| {
                let first = region.pages.start + *number as u64 * 64;
                bits(*word).map(move |bit| first + u64::from(bit))
            })
        })
    }

    /// Yields the non-zero bitmap words, as (region, word index, bits).
    pub(crate) fn words(&self) -> impl Iterator<Item = (usize, usize, u64)> + '_ {
        self.regions.iter().enumerate().flat_map(|(region, set)| {
            set.words.iter().map(move |(number, word)| (region, *number, *word))
        })
    }

    /// Adds a page; one outside of the memory is ignored.
    pub fn insert(&mut self, page: u64) {
        if let Some(region) = self.regions.iter_mut().find(|region| region.pages.contains(&page)) {
            let index = page - region.pages.start;
            region.add([((index / 64) as usize, 1 << (index % 64))]);
        }
    }

    /// Clears these pages in the dirty log, one range at a time. Returns early if `stop` is set.
    pub(crate) fn clear_in(&self, log: &dyn DirtyLog, stop: &StopSignal) -> io::Result<()> {
        for (region, set) in self.regions.iter().enumerate() {
            let mut from = 0;
            while let Some((first, _)) = set.words.range(from..).next()
                && !stop.is_set()
            {
                from = first + CLEAR_WORDS;
                let mut words = Vec::new();
                for (number, word) in set.words.range(*first..from) {
                    words.resize(number - first, 0);
                    words.push(*word);
                }
                log.clear(region, *first, &words)?;
            }
        }
        Ok(())
    }
}

impl RegionSet {
    fn add(&mut self, words: impl IntoIterator<Item = (usize, u64)>) {
        for (number, word) in words {
            *self.words.entry(number).or_default() |= word;
        }
    }
}

/// The indices of a word's set bits, in ascending order.
fn bits(mut word: u64) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        if word == 0 {
            return None;
        }
        let bit = word.trailing_zeros();
        word &= word - 1;
        Some(bit)
    })
}

/// Adds to `into` the pages that the guest or the VMM has written since they were last cleared. This clears the VMM's
/// bitmap. If the guest's dirty log can be cleared in a separate step, it is left as it is, and the caller must clear
/// each page there just before copying the page.
pub fn collect_dirty(ram: &GuestRam, log: &dyn DirtyLog, into: &mut PageSet) -> io::Result<()> {
    for (region, set) in into.regions.iter_mut().enumerate() {
        set.add(ram.take_own_writes(region));
        set.add(log.collect(region)?);
    }
    Ok(())
}

/// Returns the dirty pages and clears them in the log, unless `stop` interrupts the clearing. A concurrent pre-copy
/// would miss these pages, so the caller must be the log's only user.
pub fn take_dirty(ram: &GuestRam, log: &dyn DirtyLog, stop: &StopSignal) -> io::Result<PageSet> {
    let mut dirty = PageSet::empty(ram);
    collect_dirty(ram, log, &mut dirty)?;
    dirty.clear_in(log, stop)?;
    Ok(dirty)
}

#[cfg(test)]
mod tests {

    use bellwether_statefile::MemoryRegion;
    use parking_lot::Mutex;
    use vm_memory::{Bytes, GuestAddress};

    use super::*;

    fn ram() -> GuestRam {
        let region = |start, length| MemoryRegion { start, length };
        GuestRam::with_regions(&[region(0, 70 * PAGE_SIZE), region(1 << 32, 130 * PAGE_SIZE)])
            .unwrap()
    }

    /// A fake log that reports page 3 of each region as dirty, and records the calls to `clear`.
    #[derive(Default)]
    struct FakeDirtyLog(Mutex<Vec<(usize, usize, Vec<u64>)>>);

    impl DirtyLog for FakeDirtyLog {
        fn collect(&self, _: usize) -> io::Result<DirtyWords> {
            Ok(vec![(0, 8)])
        }

        fn clear(&self, region: usize, first: usize, words: &[u64]) -> io::Result<()> {
            self.0.lock().push((region, first, words.to_vec()));
            Ok(())
        }
    }

    #[test]
    fn the_writes_of_the_vmm_are_merged_with_the_log() {
        let ram = ram();
        ram.memory().write_slice(&[1; 5000], GuestAddress(4000)).unwrap();
        ram.memory().write_obj(1u8, GuestAddress((1 << 32) + 129 * PAGE_SIZE)).unwrap();
        let mut set = PageSet::empty(&ram);
        collect_dirty(&ram, &FakeDirtyLog::default(), &mut set).unwrap();
        assert_eq!(set.pages().collect::<Vec<_>>(), [0, 1, 2, 3, 70 + 3, 70 + 129]);
        assert_eq!(set.count(), 6);
        let mut again = PageSet::empty(&ram);
        collect_dirty(&ram, &FakeDirtyLog::default(), &mut again).unwrap();
        assert_eq!(again.pages().collect::<Vec<_>>(), [3, 73]);
    }

    #[test]
    fn the_dirty_log_is_cleared_per_region_and_skips_large_gaps() {
        let cleared = |ram: &GuestRam, pages: &[u64]| {
            let log = FakeDirtyLog::default();
            PageSet::of(ram, pages).clear_in(&log, &StopSignal::default()).unwrap();
            log.0.into_inner()
        };
        let near = cleared(&ram(), &[69, 70, 70 + 129, 1000]);
        assert_eq!(near, [(0, 1, vec![1 << 5]), (1, 0, vec![1, 0, 2])]);
        let far = cleared(&GuestRam::new(1 << 30).unwrap(), &[1, 64 * CLEAR_WORDS as u64]);
        assert_eq!(far, [(0, 0, vec![2]), (0, CLEAR_WORDS, vec![1])]);
    }
}
