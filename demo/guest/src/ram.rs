//! Allocates the RAM above 1 MiB that the guest's image does not occupy. Nothing is ever freed.

use crate::boot;
use crate::pvh::Region;
use bellwether_guest_logic::pages::{PAGE_BYTES, PageSet};

/// The loader's structures and any leftovers of firmware lie below this address.
const LOW_MEMORY_END: u64 = 1 << 20;
const REGIONS_MAX: usize = 32;

pub struct Ram {
    free: [Region; REGIONS_MAX],
    count: usize,
}

impl Ram {
    pub fn new(ram: &[Region]) -> Self {
        let mut free = [Region::default(); REGIONS_MAX];
        let mut count = 0;
        let reserved_end = LOW_MEMORY_END.max(boot::image_end());
        for region in ram.iter().take(REGIONS_MAX) {
            let start = region.start.max(reserved_end).next_multiple_of(PAGE_BYTES);
            let end = region.end / PAGE_BYTES * PAGE_BYTES;
            if start < end {
                free[count] = Region { start, end };
                count += 1;
            }
        }
        Self { free, count }
    }

    pub fn free_pages(&self) -> u64 {
        self.regions().map(|r| (r.end - r.start) / PAGE_BYTES).sum()
    }

    /// Allocates contiguous pages, and returns the address of the first.
    pub fn take_contiguous(&mut self, pages: u64) -> Option<u64> {
        let bytes = pages * PAGE_BYTES;
        let region = self.free[..self.count].iter_mut().find(|r| r.end - r.start >= bytes)?;
        let start = region.start;
        region.start += bytes;
        Some(start)
    }

    /// Allocates pages that need not be contiguous. Returns `None` if there are not enough.
    pub fn take_scattered(&mut self, pages: u64) -> Option<PageSet> {
        if pages > self.free_pages() {
            return None;
        }
        let mut set = PageSet::default();
        for region in &mut self.free[..self.count] {
            let missing = pages - set.pages();
            let take = missing.min((region.end - region.start) / PAGE_BYTES);
            if take > 0 {
                set.push(region.start, take);
                region.start += take * PAGE_BYTES;
            }
        }
        Some(set)
    }

    fn regions(&self) -> impl Iterator<Item = &Region> {
        self.free[..self.count].iter()
    }
}
