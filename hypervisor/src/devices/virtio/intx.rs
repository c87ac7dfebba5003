//! The interrupt pin of a virtio device on `pc-1`, for drivers that do not enable MSI-X (virtio 1.2, 4.1.4.5).
//!
//! The pin is asserted while the ISR status is not zero. Its IRQ is shared, and a guest disables an IRQ that no driver
//! acknowledges. So the pin stays low while there is no driver, or while the driver polls, as firmware drivers do.

use std::sync::atomic::{AtomicU8, Ordering, fence};

use parking_lot::Mutex;
use vm_memory::{Bytes, GuestAddress};

use super::Common;
use super::suppression::NO_INTERRUPT;
use crate::GuestMemory;
use crate::devices::line::Line;

pub(super) struct Intx {
    line: Line,
    memory: GuestMemory,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    has_msix: bool,
    is_disabled: bool,
    /// The address of each queue's available ring. Empty without a driver.
    rings: Vec<u64>,
}

impl Intx {
    pub fn new(line: Line, memory: GuestMemory) -> Self {
        Self { line, memory, state: Mutex::default() }
    }

    /// Records two settings from the configuration space: whether MSI-X is enabled, and whether the pin is disabled.
    pub fn configure(&self, has_msix: bool, is_disabled: bool) {
        let mut state = self.state.lock();
        state.has_msix = has_msix;
        state.is_disabled = is_disabled;
    }

    /// Records the addresses of the driver's available rings, or clears them if no driver is active. Call this after
    /// each change of the device status.
    pub fn set_driver(&self, common: &Common) {
        let mut rings = Vec::new();
        if common.is_active() {
            rings.extend(common.queues.iter().map(|queue| queue.driver));
        }
        self.state.lock().rings = rings;
    }

    /// Whether the driver wants an interrupt on the pin when this queue has used buffers.
    pub fn is_wanted_for(&self, queue: usize) -> bool {
        let ring = {
            let state = self.state.lock();
            if state.has_msix { None } else { state.rings.get(queue).copied() }
        };
        // Make the new used index visible before reading `NO_INTERRUPT`. A driver clears that flag and then checks the
        // index once more, so no completion is missed.
        fence(Ordering::SeqCst);
        let flags = ring.and_then(|at| self.memory.load(GuestAddress(at), Ordering::Acquire).ok());
        flags.is_some_and(|flags: u16| flags & NO_INTERRUPT == 0)
    }

    /// Sets the pin's level from the ISR status and the current settings. Returns whether an interrupt is pending, even
    /// if the pin is disabled.
    pub fn update(&self, isr: &AtomicU8) -> bool {
        let state = self.state.lock();
        let is_pending =
            !state.has_msix && !state.rings.is_empty() && isr.load(Ordering::SeqCst) != 0;
        self.line.set(is_pending && !state.is_disabled);
        is_pending
    }
}
