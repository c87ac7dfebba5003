//! Device hotplug: polls the hotplug registers that the VMM's ACPI tables describe.

use crate::ports::{inl, inw, outl, outw};

/// ACPI's general-purpose event registers (ACPI 6.5, 4.8.4.1), and the bit of the hotplug event.
const EVENT_STATUS: u16 = 0x608;
const EVENT_ENABLE: u16 = 0x60a;
const EVENT: u16 = 1 << 1;
/// Three registers with one bit per PCI slot. They report added devices, report removal requests, and eject devices.
const INSERTED: u16 = 0x610;
const LEAVING: u16 = 0x614;
const EJECT: u16 = 0x618;
/// The polling interval. It is long, because a port access costs about as much as an interrupt.
const POLL_INTERVAL_NS: u64 = 100_000_000;

pub struct Slots {
    next_look_ns: u64,
}

/// Hotplug events, with one bit per slot.
#[derive(Clone, Copy, Default)]
pub struct SlotChanges {
    pub come: u32,
    pub leaving: u32,
}

impl Slots {
    /// Enables the hotplug event. Returns `None` if the machine has no hotplug registers.
    pub fn find() -> Option<Self> {
        // SAFETY: enabling the hotplug event only makes changes visible. Machines without hotplug registers have a
        // read-only timer at this port, so the write is harmless there.
        let is_there = unsafe {
            outw(EVENT_ENABLE, EVENT);
            inw(EVENT_ENABLE) == EVENT
        };
        is_there.then_some(Self { next_look_ns: 0 })
    }

    pub fn look(&mut self, now_ns: u64) -> SlotChanges {
        if now_ns < self.next_look_ns {
            return SlotChanges::default();
        }
        self.next_look_ns = now_ns + POLL_INTERVAL_NS;
        // SAFETY: only this module reads these registers, and every event that is read here is passed to the caller.
        unsafe {
            if inw(EVENT_STATUS) & EVENT == 0 {
                return SlotChanges::default();
            }
            outw(EVENT_STATUS, EVENT);
            SlotChanges { come: inl(INSERTED), leaving: inl(LEAVING) }
        }
    }

    /// Ejects a device, which must no longer be in use.
    pub fn eject(&self, slot: u8) {
        // SAFETY: the caller guarantees that the device is not in use.
        unsafe { outl(EJECT, 1 << slot) };
    }
}
