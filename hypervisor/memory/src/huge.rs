//! Huge pages for guest memory (ADR 0036). The destination of a migration requests them before it fills the memory.
//!
//! One huge page is faster to allocate, map into the guest, copy from and free than 512 small pages. They are only
//! an optimisation: where none is available, the same bytes go into small pages.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{LazyLock, OnceLock};

use bellwether_statefile::{CHUNK_SIZE, ChunkEntry, ChunkPlace, GROUP_CHUNKS, PAGE_SIZE};

use crate::ram::{GuestRam, RamError};

/// A transparent huge page of x86-64.
pub(crate) const HUGE_PAGE: u64 = 2 << 20;
/// A MiB of guest memory causes the allocation of the huge page that contains it only if at least this many of its
/// pages (seven eighths) are non-zero. So memory that the guest never touched or has released stays unallocated on the
/// destination too.
const DENSE_PAGES: u64 = dense_pages(GROUP_CHUNKS * CHUNK_SIZE);
/// Stop requesting huge pages after this many failures, in a row during a migration or in one scan. The kernel may
/// search its memory for a long time before each failure.
pub(crate) const REFUSALS_MAX: u32 = 16;
const POLICY: &str = "/sys/kernel/mm/transparent_hugepage/enabled";
const SHMEM_POLICY: &str = "/sys/kernel/mm/transparent_hugepage/shmem_enabled";

/// The number of pages that must be in use for `bytes` of memory to be worth a huge page.
pub(crate) const fn dense_pages(bytes: u64) -> u64 {
    bytes / PAGE_SIZE / 8 * 7
}

/// Why guest memory gets no huge pages on this host.
#[derive(Debug, thiserror::Error)]
pub enum HugePageError {
    #[error("transparent huge pages are disabled")]
    Disabled,
    #[error("the kernel refused a huge page for guest memory: {0}")]
    Refused(#[source] std::io::Error),
    #[error(transparent)]
    Ram(#[from] RamError),
}

/// Tests whether huge pages are available, by requesting one as the destination of a migration does.
pub fn probe_huge_pages() -> Result<(), HugePageError> {
    if !are_enabled() {
        return Err(HugePageError::Disabled);
    }
    GuestRam::new(HUGE_PAGE)?.make_huge(0, 0).map_err(HugePageError::Refused)
}

/// Whether the host allows transparent huge pages. `MADV_COLLAPSE` ignores the host's setting, so this function reads
/// the setting itself, once.
pub(crate) fn are_enabled() -> bool {
    static ARE_ENABLED: LazyLock<bool> = LazyLock::new(|| {
        std::fs::read_to_string(POLICY).is_ok_and(|policy| !policy.contains("[never]"))
    });
    *ARE_ENABLED
}

/// Whether `SEEK_DATA` can miss data of a guest. Before Linux 6.4, it skips a block that khugepaged is collapsing.
pub(crate) fn khugepaged_hides_data() -> bool {
    // The file stays open, because the setting can change and a jailed VMM cannot open it again.
    static SETTING: LazyLock<Option<std::io::Result<File>>> = LazyLock::new(|| {
        let kernel = rustix::system::uname();
        if !is_before_6_4(&kernel.release().to_string_lossy()) {
            return None;
        }
        Some(File::open(SHMEM_POLICY))
    });
    // A collapse may still be under way after the setting was turned off.
    static WAS_ON: AtomicBool = AtomicBool::new(false);
    let Some(Ok(file)) = &*SETTING else { return SETTING.is_some() };
    let mut text = [0; 128];
    let length = file.read_at(&mut text, 0).unwrap_or(0);
    let text = String::from_utf8_lossy(&text[..length]);
    let is_on = !text.contains("[never]") && !text.contains("[deny]");
    WAS_ON.fetch_or(is_on, Ordering::Relaxed) || is_on
}

fn is_before_6_4(release: &str) -> bool {
    let numbers = release.split(['.', '-']).map(|it| it.parse::<u32>().unwrap_or(0));
    numbers.take(2).lt([6, 4])
}

/// The state of the pages of an aligned 2 MiB of the memfd.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Block {
    Unknown,
    /// The guest has released some of them.
    Ballooned,
    Huge,
}

/// Records for which 2 MiB ranges of guest memory a huge page has already been requested.
#[derive(Debug)]
pub(crate) struct HugePages {
    /// The outcome for each 2 MiB of guest memory's memfd, so that each huge page is requested only once. Empty if the
    /// host has disabled huge pages.
    asked: Vec<OnceLock<bool>>,
    refusals: AtomicU32,
}

impl HugePages {
    pub(crate) fn of(ram: &GuestRam) -> Self {
        let count = if are_enabled() { ram.size() / HUGE_PAGE } else { 0 };
        Self { asked: (0..count).map(|_| OnceLock::new()).collect(), refusals: AtomicU32::new(0) }
    }

    /// Allocates a huge page for the MiB of guest memory that starts at chunk `first`, if that MiB has enough non-zero
    /// pages. Call this before loading the MiB.
    ///
    /// One MiB is half of a huge page. A thread that loads the other half waits here until the allocation is done,
    /// because the kernel would have to copy anything written earlier into the huge page.
    pub(crate) fn ensure_for(&self, ram: &GuestRam, first: ChunkPlace, entries: &[ChunkEntry]) {
        let pages = entries.iter().map(ChunkEntry::page_count).sum();
        self.ensure(ram, first.region, first.offset, pages);
    }

    /// Like `ensure_for`, but the piece is the MiB at `offset` in `region`. `pages` is the number of non-zero pages in
    /// that MiB. Returns whether it is in a huge page.
    pub(crate) fn ensure(&self, ram: &GuestRam, region: usize, offset: u64, pages: u64) -> bool {
        let offset = offset / HUGE_PAGE * HUGE_PAGE;
        let number = (ram.mapped()[region].file_offset + offset) / HUGE_PAGE;
        let Some(asked) = self.asked.get(number as usize) else { return false };
        if pages < DENSE_PAGES || self.refusals.load(Ordering::Relaxed) >= REFUSALS_MAX {
            return asked.get() == Some(&true);
        }
        *asked.get_or_init(|| match ram.make_huge(region, offset) {
            Ok(()) => {
                self.refusals.store(0, Ordering::Relaxed);
                true
            }
            Err(error) => {
                if self.refusals.fetch_add(1, Ordering::Relaxed) + 1 == REFUSALS_MAX {
                    tracing::info!(%error, "using small pages for the remaining guest memory");
                }
                false
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_unknown_kernel_counts_as_old() {
        let releases = ["5.15.0-91-generic", "6.1.0-40-amd64", "?", "6.4.0", "6.12-rc1", "7.0.1"];
        assert_eq!(releases.map(super::is_before_6_4), [true, true, true, false, false, false]);
    }
}
