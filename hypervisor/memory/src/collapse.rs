//! Huge pages for the memory of a running guest (ADR 0036).
//!
//! Distributions give shared memory no huge pages, and khugepaged leaves it alone. So a thread does khugepaged's work:
//! it finds the blocks of 2 MiB that the guest has filled, and collapses each into a huge page.

use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use bellwether_statefile::PAGE_SIZE;

use crate::huge::{self, Block, HUGE_PAGE, REFUSALS_MAX};
use crate::ram::{GuestRam, RamError};

const BLOCK_PAGES: u64 = HUGE_PAGE / PAGE_SIZE;
/// How often the thread checks whether the guest's memory has changed in size.
const PERIOD: Duration = Duration::from_secs(1);
/// The pause after a scan, for each block that it examined and left. It is about fifty times the cost of examining one.
const PAUSE_PER_BLOCK: Duration = Duration::from_millis(1);
/// The pause after a scan in which the kernel refused every request. It may search its memory for long before it does.
const PAUSE_AFTER_REFUSALS: Duration = Duration::from_secs(60);

/// Starts the thread that gives `ram` huge pages. It ends when `ram` is dropped.
///
/// It works only while `may_work` returns true. That must not happen before a restore has begun, because a collapse
/// fills the holes that stand for pages which are not loaded yet.
pub fn collapse_in_background(
    ram: &Arc<GuestRam>,
    may_work: impl Fn() -> bool + Send + 'static,
) -> io::Result<()> {
    if !huge::are_enabled() {
        return Ok(());
    }
    let ram = Arc::downgrade(ram);
    let work = move || {
        let (mut pause, mut scanned_at_bytes) = (PERIOD, None);
        loop {
            #[expect(
                clippy::disallowed_methods,
                reason = "the kernel reports no growth of a memfd"
            )]
            thread::sleep(pause);
            pause = PERIOD;
            let Some(ram) = ram.upgrade() else { return };
            let bytes = ram.resident_bytes().ok();
            if bytes == scanned_at_bytes {
                continue;
            }
            match scan(&ram, &may_work) {
                Ok(scan) => {
                    let is_done = scan.is_complete && scan.refused + scan.busy == 0;
                    scanned_at_bytes = if is_done { bytes } else { None };
                    pause += scan.pause();
                }
                Err(error) => return tracing::warn!(%error, "guest memory keeps its small pages"),
            }
        }
    };
    thread::Builder::new().name("ram-collapse".to_owned()).spawn(work).map(drop)
}

/// The outcome of a scan, in blocks.
#[derive(Default, PartialEq, Eq, Debug)]
struct Scan {
    collapsed: u32,
    refused: u32,
    /// Blocks with pinned pages, as during disk I/O. They do not end the scan.
    busy: u32,
    sparse: u32,
    is_complete: bool,
}

impl Scan {
    fn pause(&self) -> Duration {
        let is_refused = self.refused + self.busy > 0 && self.collapsed == 0;
        PAUSE_PER_BLOCK * self.sparse + PAUSE_AFTER_REFUSALS * u32::from(is_refused)
    }
}

/// Collapses each block that is full enough. Stops early once `may_work` returns false, or if the kernel keeps refusing.
fn scan(ram: &GuestRam, may_work: impl Fn() -> bool) -> Result<Scan, RamError> {
    let mut scan = Scan::default();
    for (region, place) in ram.mapped().iter().enumerate() {
        // Such a region, like the firmware's, is not aligned in the memfd.
        if !place.guest.length.is_multiple_of(HUGE_PAGE) {
            continue;
        }
        let mut data = 0;
        for offset in (0..place.guest.length).step_by(HUGE_PAGE as usize) {
            let at = place.file_offset + offset;
            let mut blocks = ram.lock_blocks();
            let block = &mut blocks[(at / HUGE_PAGE) as usize];
            let pages_min = match block {
                Block::Unknown => huge::dense_pages(HUGE_PAGE),
                // A collapse would take back the pages that the balloon has freed.
                Block::Ballooned => BLOCK_PAGES,
                Block::Huge => continue,
            };
            if data <= at {
                data = ram.seek_data(at)?;
            }
            if data >= at + HUGE_PAGE {
                continue;
            }
            if !may_work() || !ram.is_whole() || scan.refused >= REFUSALS_MAX {
                return Ok(scan);
            }
            if ram.resident_pages(region, offset)? < pages_min {
                scan.sparse += 1;
                continue;
            }
            match ram.make_huge(region, offset) {
                Ok(()) => {
                    *block = Block::Huge;
                    scan.collapsed += 1;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => scan.busy += 1,
                Err(_) => scan.refused += 1,
            }
        }
    }
    Ok(Scan { is_complete: true, ..scan })
}

#[cfg(test)]
mod tests {
    use vm_memory::{Bytes, GuestAddress};

    use super::*;

    /// Memory in which the guest has written this many pages of each block.
    fn filled(pages: &[u64]) -> GuestRam {
        let ram = GuestRam::new(HUGE_PAGE * pages.len() as u64).unwrap();
        for (block, pages) in (0..).zip(pages) {
            let bytes = vec![7; (pages * PAGE_SIZE) as usize];
            ram.memory().write_slice(&bytes, GuestAddress(block * HUGE_PAGE)).unwrap();
        }
        ram
    }

    /// Whether the host makes huge pages of shared memory on request, and only then.
    fn host_collapses() -> bool {
        huge::probe_huge_pages().is_ok() && filled(&[1]).resident_bytes().unwrap() == PAGE_SIZE
    }

    fn complete(collapsed: u32, sparse: u32) -> Scan {
        Scan { collapsed, sparse, refused: 0, busy: 0, is_complete: true }
    }

    #[test]
    fn dense_blocks_are_collapsed_once() {
        let ram = filled(&[512, 447, 0, 448]);
        let scans = [(); 2].map(|()| scan(&ram, || true).unwrap());
        if host_collapses() {
            assert_eq!(scans, [complete(2, 1), complete(0, 1)]);
            assert_eq!(ram.resident_bytes().unwrap(), 2 * HUGE_PAGE + 447 * PAGE_SIZE);
        }
        let byte = |page| ram.memory().read_obj::<u8>(GuestAddress(page * PAGE_SIZE)).unwrap();
        assert_eq!([511, 3 * 512 + 447, 3 * 512 + 448].map(byte), [7, 7, 0]);
    }

    #[test]
    fn ballooned_page_stays_free_until_the_guest_uses_it() {
        let ram = filled(&[512]);
        ram.free_pages(PAGE_SIZE, PAGE_SIZE).unwrap();
        assert_eq!(scan(&ram, || true).unwrap(), complete(0, 1));
        ram.memory().write_obj(7u8, GuestAddress(PAGE_SIZE)).unwrap();
        let again = scan(&ram, || true).unwrap();
        assert_eq!((again.collapsed + again.refused + again.busy, again.sparse), (1, 0));
    }

    #[test]
    fn memory_is_left_alone_while_it_loads_or_the_guest_is_stopped() {
        let ram = filled(&[500]);
        assert_eq!(scan(&ram, || false).unwrap(), Scan::default());
        assert!(ram.begin_loading());
        assert_eq!(scan(&ram, || true).unwrap(), Scan::default());
    }

    /// Before Linux 6.4, `SEEK_DATA` skips a block while it is being collapsed. A read must not.
    #[test]
    fn block_is_no_hole_during_its_collapse() {
        let ram = filled(&[1; 32]);
        for offset in (0..ram.size()).step_by(HUGE_PAGE as usize) {
            thread::scope(|scope| {
                let collapse = scope.spawn(|| ram.make_huge(0, offset));
                while !collapse.is_finished() {
                    assert_eq!(ram.first_nonzero_page(offset..ram.size()).unwrap(), Some(offset));
                }
            });
        }
    }
}
