//! Device hotplug: polls the registers behind the VMM's ACPI tables.

use crate::ports::{inl, inw, outl, outw};

/// ACPI's general events (ACPI 6.5, 4.8.4.1), and the one about devices.
const EVENT_STATUS: u16 = 0x608;
const EVENT_ENABLE: u16 = 0x60a;
const EVENT: u16 = 1 << 1;
/// A bit for each slot: has a new device; is to let its device go; has let it go.
const COME: u16 = 0x610;
const LEAVING: u16 = 0x614;
const EJECT: u16 = 0x618;
/// They are looked at this often: a port access costs as much as a small interrupt.
const LOOK_NS: u64 = 100_000_000;

pub struct Slots {
    next_look_ns: u64,
}

/// What has changed; a bit is a slot.
#[derive(Clone, Copy, Default)]
pub struct News {
    pub come: u32,
    pub leaving: u32,
}

impl Slots {
    /// None where there is no such hardware.
    pub fn find() -> Option<Self> {
        // SAFETY: the event only lets changes show. Elsewhere a timer is there, which cannot be written.
        let is_there = unsafe {
            outw(EVENT_ENABLE, EVENT);
            inw(EVENT_ENABLE) == EVENT
        };
        is_there.then_some(Self { next_look_ns: 0 })
    }

    pub fn look(&mut self, now_ns: u64) -> News {
        if now_ns < self.next_look_ns {
            return News::default();
        }
        self.next_look_ns = now_ns + LOOK_NS;
        // SAFETY: only this module reads these registers, and what is read is returned.
        unsafe {
            if inw(EVENT_STATUS) & EVENT == 0 {
                return News::default();
            }
            outw(EVENT_STATUS, EVENT);
            News { come: inl(COME), leaving: inl(LEAVING) }
        }
    }

    /// Lets a device go, which nothing uses any more.
    pub fn eject(&self, slot: u8) {
        // SAFETY: as the caller says.
        unsafe { outl(EJECT, 1 << slot) };
    }
}
