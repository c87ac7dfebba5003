//! KVM's memory slots: which parts of guest memory the vCPUs see, and where.
//!
//! | region | slots |
//! |---|---|
//! | RAM | one. With a display, low RAM has two, and the VGA window between them exits to the VMM |
//! | added RAM | one for each addition |
//! | the flash of `pc-1` | two, read-only: the UEFI variables, which the flash device can hide, and the code |
//! | video RAM | one, wherever the guest has put its BAR; none until then |

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bellwether_memory::{DirtyWords, GuestRam, dirty_words};
use bellwether_statefile::PAGE_SIZE;
use kvm_bindings::{KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, kvm_userspace_memory_region};
use kvm_ioctls::VmFd;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use vm_memory::GuestMemoryBackend;
use vm_memory::bitmap::Bitmap;

use super::ioctl::{clear_dirty_log, get_dirty_log};
use super::{KvmError, call};
use crate::base::layout;

/// The memory that one word of a dirty log covers.
const WORD_BYTES: u64 = 64 * PAGE_SIZE;
/// A machine starts with fewer slots than this.
const FIRST_ADDED_INDEX: u32 = 64;

// A writable slot must start at a word boundary of its region's dirty log, so that no bits need shifting.
const _: () = assert!(layout::VGA_WINDOW.end.is_multiple_of(WORD_BYTES));

/// A part of one region of guest memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) index: u32,
    pub(super) length: u64,
    region: usize,
    /// The slot's offset in its region.
    offset: u64,
    host: usize,
    /// The slot's address in `GuestMemory`, which stays the same when the guest moves the slot.
    nominal: u64,
    /// The slot's current guest-physical address, or `None` while it is unmapped.
    address: Option<u64>,
    is_read_only: bool,
}

impl Slot {
    /// Splits a slot of RAM. The second part gets `index`.
    fn split(self, at: u64, index: u32) -> (Self, Self) {
        let (offset, host, nominal) =
            (self.offset + at, self.host + at as usize, self.nominal + at);
        let (length, address) = (self.length - at, Some(nominal));
        (
            Self { length: at, ..self },
            Self { index, length, offset, host, nominal, address, ..self },
        )
    }

    /// Whether the slot needs a dirty log, because the guest can write to it.
    fn has_log(&self) -> bool {
        self.address.is_some() && !self.is_read_only
    }

    /// The range of words that the slot covers in its region's dirty log.
    fn words(&self) -> Range<usize> {
        let (start, end) = (self.offset, self.offset + self.length);
        (start / WORD_BYTES) as usize..end.div_ceil(WORD_BYTES) as usize
    }
}

struct Table {
    slots: Vec<Slot>,
    /// The RAM that has not been added yet. It is unmapped.
    room: Option<Slot>,
    is_logged: bool,
}

/// The slots of one `GuestRam`.
pub(super) struct Slots {
    fd: Arc<VmFd>,
    table: RwLock<Table>,
    // Dropped last: the memory must outlive the VM that maps it.
    ram: Arc<GuestRam>,
}

impl Slots {
    /// Maps the memory without its last `room_bytes`, with slots numbered from `first` on.
    pub(super) fn map(
        fd: &Arc<VmFd>,
        ram: &Arc<GuestRam>,
        first: u32,
        room_bytes: u64,
    ) -> Result<Self, KvmError> {
        let mut slots = slots_of(ram, first);
        let room = slots.pop_if(|_| room_bytes > 0).map(|last| {
            let (present, room) = last.split(last.length - room_bytes, FIRST_ADDED_INDEX);
            slots.extend((present.length > 0).then_some(present));
            room
        });
        let table = RwLock::new(Table { slots, room, is_logged: false });
        let this = Self { fd: Arc::clone(fd), table, ram: Arc::clone(ram) };
        for slot in this.read().slots.iter().filter(|slot| slot.address.is_some()) {
            this.set(slot, false)?;
        }
        Ok(this)
    }

    /// Maps the next `bytes` of the RAM that has not been added yet, which must have as many.
    pub(super) fn add(&self, bytes: u64) -> Result<(), KvmError> {
        let mut table = self.write();
        let room = table.room.filter(|room| bytes <= room.length);
        let room = room.ok_or(KvmError::Missing("room for more memory"))?;
        let (added, rest) = room.split(bytes, room.index + 1);
        self.set(&added, table.is_logged)?;
        table.slots.push(added);
        table.room = Some(rest);
        Ok(())
    }

    pub(super) fn count(&self) -> u32 {
        self.read().slots.len() as u32
    }

    /// Maps a slot into the guest at `address`, or unmaps it if `address` is `None`. `nominal` identifies the slot by
    /// its fixed address in `GuestMemory`. A slot that would overlap another one is unmapped instead.
    pub(super) fn place(&self, nominal: u64, address: Option<u64>) -> Result<(), KvmError> {
        let mut table = self.write();
        let Some(at) = table.slots.iter().position(|slot| slot.nominal == nominal) else {
            return Ok(());
        };
        let slot = table.slots[at];
        let overlaps = |start: u64, other: &Slot| {
            let is_near = |theirs: u64| {
                theirs < start.saturating_add(slot.length) && start < theirs + other.length
            };
            other.index != slot.index && other.address.is_some_and(is_near)
        };
        let address = address.filter(|start| !table.slots.iter().any(|it| overlaps(*start, it)));
        if address == slot.address {
            return Ok(());
        }
        if slot.address.is_some() {
            self.set(&Slot { address: None, ..slot }, false)?;
            table.slots[at].address = None;
            if table.is_logged && slot.has_log() {
                // KVM discarded the slot's dirty log when the slot was deleted, so treat all its pages as dirty.
                self.mark_dirty(&slot);
            }
        }
        if address.is_some() {
            self.set(&Slot { address, ..slot }, table.is_logged)?;
            table.slots[at].address = address;
        }
        Ok(())
    }

    fn mark_dirty(&self, slot: &Slot) {
        if let Some(region) = self.ram.memory().iter().nth(slot.region) {
            region.bitmap().mark_dirty(slot.offset as usize, slot.length as usize);
        }
    }

    /// Enables or disables dirty logging for all slots. If one slot fails, the others are still processed.
    pub(super) fn set_logged(&self, is_logged: bool) -> Result<(), KvmError> {
        let mut table = self.write();
        table.is_logged = is_logged;
        let logged = table.slots.iter().filter(|slot| slot.has_log());
        let outcomes: Vec<_> = logged.map(|slot| self.set(slot, is_logged)).collect();
        outcomes.into_iter().collect()
    }

    /// Reads the dirty log of a region. `room` is the buffer for each slot's log.
    pub(super) fn collect(&self, region: usize, room: &mut Vec<u64>) -> io::Result<DirtyWords> {
        let mut dirty = DirtyWords::new();
        for slot in self.read().slots.iter().filter(|it| it.region == region && it.has_log()) {
            let words = dirty_words(get_dirty_log(&self.fd, slot, room)?).into_iter();
            dirty.extend(words.map(|(number, word)| (slot.words().start + number, word)));
        }
        Ok(dirty)
    }

    /// Clears bits in the dirty log of a region. `words` is a bitmap of the pages to clear. `words[0]` corresponds to
    /// word `first` of the region's log.
    pub(super) fn clear(&self, region: usize, first: usize, words: &[u64]) -> io::Result<()> {
        for slot in self.read().slots.iter().filter(|it| it.region == region && it.has_log()) {
            let own = slot.words();
            let (from, to) = (first.max(own.start), (first + words.len()).min(own.end));
            if from < to {
                let (pages, part) = (slot.length / PAGE_SIZE, &words[from - first..to - first]);
                clear_dirty_log(&self.fd, slot.index, pages, from - own.start, part)?;
            }
        }
        Ok(())
    }

    /// Creates a slot, changes its flags, or deletes it if it has no address.
    fn set(&self, slot: &Slot, is_logged: bool) -> Result<(), KvmError> {
        let flags = match (slot.is_read_only, is_logged) {
            (true, _) => KVM_MEM_READONLY,
            (false, true) => KVM_MEM_LOG_DIRTY_PAGES,
            (false, false) => 0,
        };
        let region = kvm_userspace_memory_region {
            slot: slot.index,
            flags,
            guest_phys_addr: slot.address.unwrap_or(0),
            memory_size: slot.address.map_or(0, |_| slot.length),
            userspace_addr: slot.host as u64,
        };
        // SAFETY: the slot lies in a region of the memory that `self` holds for as long as it is mapped, and no two
        // slots overlap.
        unsafe { self.fd.set_user_memory_region(region) }.map_err(call("set a memory slot"))
    }

    fn read(&self) -> RwLockReadGuard<'_, Table> {
        self.table.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, Table> {
        self.table.write()
    }
}

fn slots_of(ram: &GuestRam, first: u32) -> Vec<Slot> {
    let regions = ram.regions();
    let has_display = regions.iter().any(|region| region.start == layout::VIDEO_RAM);
    let mut slots = Vec::new();
    for (region, place) in regions.iter().enumerate() {
        let Some(host) = ram.host_address(region) else { continue };
        let (head_end, tail_start) = match place.start {
            0 if has_display => (layout::VGA_WINDOW.start, layout::VGA_WINDOW.end),
            layout::FLASH => (layout::VARIABLES_BYTES, layout::VARIABLES_BYTES),
            _ => (place.length, place.length),
        };
        let parts = [0..head_end.min(place.length), tail_start..place.length];
        for part in parts.into_iter().filter(|part| !part.is_empty()) {
            let nominal = place.start + part.start;
            slots.push(Slot {
                index: first + slots.len() as u32,
                length: part.end - part.start,
                region,
                offset: part.start,
                host: host + part.start as usize,
                nominal,
                address: (nominal != layout::VIDEO_RAM).then_some(nominal),
                is_read_only: place.start == layout::FLASH,
            });
        }
    }
    slots
}
