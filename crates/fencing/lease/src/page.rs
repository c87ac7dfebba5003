//! The memory mapping of a lease page, and atomic access to its words.

use std::fs::File;
use std::io;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU64, Ordering, fence};

use rustix::mm::{MapFlags, ProtFlags};

use crate::LeaseView;

pub const PAGE_BYTES: usize = 4096;
const MAGIC: u64 = u64::from_le_bytes(*b"BWLEASE\n");
const VERSION: u64 = 1;

/// The word index of each of the page's two slots. A slot holds an epoch and its lease deadline.
const SLOTS: [usize; 2] = [8, 16];
/// The index of the word in which the VMM reports that it holds its guest paused.
const HELD: usize = 24;
const WORDS: usize = PAGE_BYTES / 8;

/// A shared mapping of the page.
#[derive(Debug)]
pub struct MappedPage {
    words: NonNull<[AtomicU64; WORDS]>,
    writable: bool,
}

// SAFETY: the mapping belongs to no thread, and all access to it is atomic.
unsafe impl Send for MappedPage {}
// SAFETY: as above.
unsafe impl Sync for MappedPage {}

#[derive(Clone, Copy)]
struct Slot {
    serial: u64,
    view: LeaseView,
}

impl MappedPage {
    /// Maps the file, which must be at least one page long. Truncating it later kills all readers with SIGBUS.
    pub fn map(file: &File, writable: bool) -> io::Result<Self> {
        let prot = if writable { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
        // SAFETY: the kernel chooses an unused address, so no existing memory is affected.
        let page = unsafe {
            rustix::mm::mmap(ptr::null_mut(), PAGE_BYTES, prot, MapFlags::SHARED, file, 0)
        }?;
        let words = NonNull::new(page.cast()).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { words, writable })
    }

    fn words(&self) -> &[AtomicU64; WORDS] {
        // SAFETY: the mapping is a page long, page-aligned, and lives as long as `self`. Other processes access it
        // only as atomic words.
        unsafe { self.words.as_ref() }
    }

    /// The current epoch and lease deadline; `None` if the page is corrupt.
    pub fn read(&self) -> Option<LeaseView> {
        self.newest().map(|(_, slot)| slot.view)
    }

    /// Writes an epoch and lease deadline to the slot that is not current. Returns false if the mapping is read-only or
    /// the page is corrupt.
    pub fn write(&self, view: LeaseView) -> bool {
        if !self.writable {
            return false;
        }
        let Some((newest, slot)) = self.newest() else { return false };
        let serial = slot.serial + 1;
        let at = SLOTS[1 - newest];
        let words = self.words();
        // Invalidate the slot first, so that a reader never accepts a mixture of old and new words.
        words[at + 3].store(0, Ordering::Relaxed);
        fence(Ordering::Release);
        words[at].store(serial.to_le(), Ordering::Relaxed);
        words[at + 1].store(view.epoch.to_le(), Ordering::Relaxed);
        words[at + 2].store(view.deadline_ns.to_le(), Ordering::Relaxed);
        words[at + 3].store(check(serial, view).to_le(), Ordering::Release);
        true
    }

    /// Records whether the VMM keeps its guest paused. Returns false if the mapping is read-only.
    pub fn set_held(&self, held: bool) -> bool {
        if self.writable {
            self.words()[HELD].store(u64::from(held).to_le(), Ordering::SeqCst);
        }
        self.writable
    }

    pub fn is_held(&self) -> bool {
        self.words()[HELD].load(Ordering::SeqCst) != 0
    }

    fn newest(&self) -> Option<(usize, Slot)> {
        newest(|index| u64::from_le(self.words()[index].load(Ordering::Acquire)))
    }
}

impl Drop for MappedPage {
    fn drop(&mut self) {
        // SAFETY: this mapping was made in `map`, and no reference to it outlives `self`.
        let _unmapped = unsafe { rustix::mm::munmap(self.words.as_ptr().cast(), PAGE_BYTES) };
    }
}

/// Of the page's two slots for a lease, returns the newest one with a valid checksum, and its index. Returns `None` if
/// neither is valid, or if the page's header is wrong.
fn newest(word: impl Fn(usize) -> u64) -> Option<(usize, Slot)> {
    if [word(0), word(1)] != [MAGIC, VERSION] {
        return None;
    }
    let valid = SLOTS.iter().enumerate().filter_map(|(index, at)| {
        let claimed = word(at + 3);
        let view = LeaseView { epoch: word(at + 1), deadline_ns: word(at + 2) };
        let slot = Slot { serial: word(*at), view };
        (claimed == check(slot.serial, view)).then_some((index, slot))
    });
    valid.max_by_key(|(_, slot)| slot.serial)
}

/// Parses a copy of the page. Returns the current lease, and whether the VMM keeps its guest paused.
pub fn parse(bytes: &[u8; PAGE_BYTES]) -> Option<(LeaseView, bool)> {
    let word = |index: usize| {
        bytes.as_chunks::<8>().0.get(index).map_or(0, |bytes| u64::from_le_bytes(*bytes))
    };
    newest(word).map(|(_, slot)| (slot.view, word(HELD) != 0))
}

/// A hash of a slot's words (the finalizer of SplitMix64, chained), never 0.
fn check(serial: u64, view: LeaseView) -> u64 {
    let mix = |hash: u64, word: u64| {
        let mut z = (hash ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    [serial, view.epoch, view.deadline_ns].into_iter().fold(MAGIC, mix) | 1
}

/// The bytes of a page that holds no lease yet.
pub fn fresh() -> Vec<u8> {
    let view = LeaseView::default();
    let mut words = [0u64; WORDS];
    words[0] = MAGIC;
    words[1] = VERSION;
    words[SLOTS[0]] = 1;
    words[SLOTS[0] + 3] = check(1, view);
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}
