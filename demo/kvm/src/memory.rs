//! Memory slots and their dirty log.
//!
//! Every write is marked, also while the log is off. The mark comes after the write, so whoever clears a mark and then
//! reads the page has the data, or finds the mark again.

use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering, fence};

use kvm_bindings::{KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, kvm_userspace_memory_region};

use crate::error::{Errno, Unsupported};

pub const PAGE_BYTES: u64 = 4096;
pub const SLOTS_MAX: u32 = 512;

#[derive(Clone)]
pub struct Slot {
    region: kvm_userspace_memory_region,
    /// One for each page.
    marks: Arc<[AtomicBool]>,
}

impl Slot {
    pub fn start(&self) -> u64 {
        self.region.guest_phys_addr
    }

    pub fn bytes(&self) -> u64 {
        self.region.memory_size
    }

    pub fn is_writable(&self) -> bool {
        self.region.flags & KVM_MEM_READONLY == 0
    }

    fn is_logged(&self) -> bool {
        self.region.flags & KVM_MEM_LOG_DIRTY_PAGES != 0
    }

    /// Where a guest address of this slot is in this process.
    pub fn host(&self, address: u64) -> *mut u8 {
        (self.region.userspace_addr + (address - self.start())) as *mut u8
    }

    pub fn marks(&self) -> &[AtomicBool] {
        &self.marks
    }

    /// Logs a write that has happened.
    pub fn mark(&self, address: u64, bytes: u64) {
        let offset = address - self.start();
        for page in offset / PAGE_BYTES..(offset + bytes).div_ceil(PAGE_BYTES) {
            self.marks[page as usize].store(true, Ordering::Release);
        }
    }

    /// Fills a bitmap that has a bit for each page.
    pub fn read_log(&self, bitmap: &mut [u64]) {
        bitmap.fill(0);
        for (page, mark) in self.marks.iter().enumerate() {
            if mark.load(Ordering::Acquire) {
                bitmap[page / 64] |= 1 << (page % 64);
            }
        }
    }

    /// Clears the marks of the pages in a bitmap that begins at `first_page`.
    pub fn clear_log(&self, first_page: usize, bitmap: &[u64]) {
        for (marks, word) in self.marks[first_page..].chunks(64).zip(bitmap) {
            if *word == 0 {
                continue;
            }
            for (bit, mark) in marks.iter().enumerate() {
                if word & 1 << bit != 0 {
                    mark.store(false, Ordering::Relaxed);
                }
            }
        }
        fence(Ordering::SeqCst);
    }
}

/// The slots of a VM at one moment. Copies share the memory and the marks.
#[derive(Clone, Default)]
pub struct Memory {
    slots: Vec<Slot>,
}

impl Memory {
    /// Adds, changes or removes a slot. A log that is turned on begins with all pages dirty, or with none.
    ///
    /// # Safety
    /// The region's memory must stay mapped for as long as the slot exists.
    pub unsafe fn set_slot(
        &mut self,
        region: kvm_userspace_memory_region,
        log_begins_dirty: bool,
    ) -> Result<(), Errno> {
        let is_aligned = (region.guest_phys_addr | region.memory_size).is_multiple_of(PAGE_BYTES);
        if region.slot >= SLOTS_MAX || !is_aligned {
            return Err(Errno::INVALID);
        }
        if region.memory_size == 0 {
            self.slots.retain(|slot| slot.region.slot != region.slot);
            return Ok(());
        }
        let Some(slot) = self.slots.iter_mut().find(|slot| slot.region.slot == region.slot) else {
            let pages = 0..region.memory_size / PAGE_BYTES;
            let marks = pages.map(|_| AtomicBool::new(log_begins_dirty)).collect();
            self.slots.push(Slot { region, marks });
            return Ok(());
        };
        if slot.bytes() != region.memory_size {
            return Err(Errno::INVALID);
        }
        let was_logged = slot.is_logged();
        slot.region = region;
        if slot.is_logged() && !was_logged {
            for mark in slot.marks() {
                mark.store(log_begins_dirty, Ordering::Relaxed);
            }
            fence(Ordering::SeqCst);
        }
        Ok(())
    }

    pub fn logged_slot(&self, index: u32) -> Result<&Slot, Errno> {
        let found = self.slots.iter().find(|slot| slot.region.slot == index && slot.is_logged());
        found.ok_or(Errno::NOT_FOUND)
    }

    /// The slot that holds all of this range.
    pub fn slot_of(&self, address: u64, bytes: u64) -> Option<&Slot> {
        let end = address.checked_add(bytes)?;
        self.slots.iter().find(|slot| address >= slot.start() && end - slot.start() <= slot.bytes())
    }

    fn writable_slot_of(&self, address: u64, bytes: u64) -> Result<&Slot, Unsupported> {
        match self.slot_of(address, bytes) {
            Some(slot) if slot.is_writable() => Ok(slot),
            _ => Err(Unsupported),
        }
    }

    pub fn read(&self, address: u64, data: &mut [u8]) -> Result<(), Unsupported> {
        let slot = self.slot_of(address, data.len() as u64).ok_or(Unsupported)?;
        // SAFETY: the range lies in a slot, whose memory is mapped.
        unsafe { ptr::copy(slot.host(address), data.as_mut_ptr(), data.len()) };
        Ok(())
    }

    /// Reads an integer of at most 8 bytes.
    pub fn load(&self, address: u64, bytes: u64) -> Result<u64, Unsupported> {
        let mut value = [0; 8];
        self.read(address, &mut value[..bytes as usize])?;
        Ok(u64::from_le_bytes(value))
    }

    /// Writes an integer of at most 8 bytes.
    pub fn store(&self, address: u64, bytes: u64, value: u64) -> Result<(), Unsupported> {
        let slot = self.writable_slot_of(address, bytes)?;
        let data = &value.to_le_bytes()[..bytes as usize];
        // SAFETY: the range lies in a writable slot, whose memory is mapped.
        unsafe { ptr::copy(data.as_ptr(), slot.host(address), data.len()) };
        slot.mark(address, bytes);
        Ok(())
    }

    pub fn fill(&self, address: u64, bytes: u64, value: u8) -> Result<(), Unsupported> {
        let slot = self.writable_slot_of(address, bytes)?;
        // SAFETY: the range lies in a writable slot, whose memory is mapped.
        unsafe { slot.host(address).write_bytes(value, bytes as usize) };
        slot.mark(address, bytes);
        Ok(())
    }

    pub fn copy(&self, from: u64, to: u64, bytes: u64) -> Result<(), Unsupported> {
        let source = self.slot_of(from, bytes).ok_or(Unsupported)?;
        let target = self.writable_slot_of(to, bytes)?;
        // SAFETY: both ranges lie in slots, whose memory is mapped.
        unsafe { ptr::copy(source.host(from), target.host(to), bytes as usize) };
        target.mark(to, bytes);
        Ok(())
    }
}
