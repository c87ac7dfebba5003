//! The PCI hotplug registers, one bit per slot. The guest accesses them through methods in its ACPI tables
//! (`boot/plug.rs`; ADR 0020).
//!
//! ```text
//! +0  come     the slot has a new device; cleared on read
//! +4  leaving  the guest is asked to release the device; cleared on read
//! +8  eject    written by the guest: it has released these devices
//! ```
//!
//! A change to `come` or `leaving` raises an ACPI general-purpose event. An ejected device stays in its slot until the
//! VMM itself removes it, so a guest cannot lose a device whose removal was not requested.

use std::sync::Arc;

use parking_lot::Mutex;

use super::PlugPortsV1;
use crate::base::layout::{PLUG_EVENT, PLUG_PORT};
use crate::devices::power::AcpiPm;
use crate::devices::{PortDevice, to_number};
use crate::kvm::GuestEnd;

const INSERTED: u16 = 0;
const LEAVING: u16 = 4;
const EJECT: u16 = 8;

pub struct PlugPorts {
    slots: Mutex<PlugPortsV1>,
    acpi_pm: Arc<AcpiPm>,
}

impl PlugPorts {
    pub const PORTS: std::ops::Range<u16> = PLUG_PORT..PLUG_PORT + 12;

    pub fn new(acpi_pm: Arc<AcpiPm>) -> Self {
        Self { slots: Mutex::default(), acpi_pm }
    }

    /// Whether the guest has ever enabled the hotplug event.
    pub fn has_listener(&self) -> bool {
        self.acpi_pm.has_listener(PLUG_EVENT)
    }

    /// Tells the guest of a new device.
    pub fn announce(&self, slot: usize) {
        self.slots.lock().come |= 1 << slot;
        self.acpi_pm.raise(PLUG_EVENT);
    }

    /// Asks the guest to release a device. Repeated calls have no effect.
    pub fn ask(&self, slot: usize) {
        let bit = 1 << slot;
        {
            let mut slots = self.slots.lock();
            if slots.asked & bit != 0 {
                return;
            }
            slots.asked |= bit;
            slots.leaving |= bit;
            slots.let_go &= !bit;
        }
        self.acpi_pm.raise(PLUG_EVENT);
    }

    /// Cancels all pending removal requests. The guest may already be acting on one.
    pub fn withdraw(&self) {
        let mut slots = self.slots.lock();
        slots.asked = 0;
        slots.leaving = 0;
    }

    pub fn is_ejected_by_guest(&self, slot: usize) -> bool {
        self.slots.lock().let_go & 1 << slot != 0
    }

    /// Clears all hotplug state of a slot that is now empty.
    pub fn clear(&self, slot: usize) {
        let mut slots = self.slots.lock();
        let PlugPortsV1 { come, leaving, asked, let_go } = &mut *slots;
        for word in [come, leaving, asked, let_go] {
            *word &= !(1 << slot);
        }
    }

    pub fn save(&self) -> PlugPortsV1 {
        *self.slots.lock()
    }

    pub fn restore(&self, state: PlugPortsV1) {
        *self.slots.lock() = state;
    }
}

impl PortDevice for PlugPorts {
    fn read(&self, offset: u16, data: &mut [u8]) {
        data.fill(0xff);
        let Ok(data) = <&mut [u8; 4]>::try_from(data) else { return };
        let mut slots = self.slots.lock();
        *data = match offset {
            INSERTED => std::mem::take(&mut slots.come).to_le_bytes(),
            LEAVING => std::mem::take(&mut slots.leaving).to_le_bytes(),
            _ => return,
        };
    }

    fn write(&self, offset: u16, data: &[u8]) -> Option<GuestEnd> {
        if offset == EJECT && data.len() == 4 {
            let ejected = to_number(data) as u32;
            let mut slots = self.slots.lock();
            slots.let_go |= ejected;
            slots.asked &= !ejected;
        }
        None
    }
}
