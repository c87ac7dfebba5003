//! Suppresses notifications in both directions, by the flags of a split virtqueue (virtio 1.2, 2.7.7 and 2.7.10).
//!
//! The flags need no feature bit. A device sets its "do not notify" flag only while its thread has entered the vCPU
//! gate and holds the queues. So that flag is never set during a save or a reset.
//!
//! With the event index, a driver notifies only for the one entry that the device has asked for. The device asks for the
//! next entry wherever it would clear its flag.

use std::sync::atomic::{Ordering, fence};

use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};

use crate::GuestMemory;

/// `VIRTQ_AVAIL_F_NO_INTERRUPT`
pub(super) const NO_INTERRUPT: u16 = 1;

/// Switches the queues to the event index, if the driver has accepted it.
pub fn negotiate(queues: &mut [Option<Queue>], features: u64) {
    for queue in queues.iter_mut().flatten() {
        queue.set_event_idx(features & super::FEATURE_EVENT_INDEX != 0);
    }
}

/// Whether the driver wants an interrupt for the last `used` entries of the used ring.
pub fn wants_interrupt(queue: &Queue, memory: &GuestMemory, used: usize) -> bool {
    // Make the new used index visible before reading `NO_INTERRUPT`. A driver clears that flag and then checks the
    // index once more, so no completion is missed.
    fence(Ordering::SeqCst);
    if queue.event_idx_enabled() {
        let at = GuestAddress(queue.avail_ring() + 4 + 2 * u64::from(queue.size()));
        let since = |event: u16| queue.next_used().wrapping_sub(event).wrapping_sub(1);
        return !memory.load(at, Ordering::Acquire).is_ok_and(|it| usize::from(since(it)) >= used);
    }
    let flags = memory.load(GuestAddress(queue.avail_ring()), Ordering::Acquire);
    !flags.is_ok_and(|flags: u16| flags & NO_INTERRUPT != 0)
}

/// Whether the driver has made buffers available that were not taken yet.
pub fn has_available(queue: &Queue, memory: &GuestMemory) -> bool {
    queue.avail_idx(memory, Ordering::Acquire).is_ok_and(|index| index.0 != queue.next_avail())
}

/// A bit mask of the queues for which the driver has been told not to send notifications.
#[derive(Default)]
pub struct Suppressed(u64);

impl Suppressed {
    pub fn add(&mut self, index: usize, queue: &mut Queue, memory: &GuestMemory) {
        if self.0 & 1 << index == 0 && queue.disable_notification(memory).is_ok() {
            self.0 |= 1 << index;
        }
    }

    /// Re-enables notifications. If it returns true, the caller must check the queues once more before it sleeps.
    pub fn clear(&mut self, queues: &mut [Option<Queue>], memory: &GuestMemory) -> bool {
        let mask = std::mem::take(&mut self.0);
        let suppressed = queues.iter_mut().enumerate().filter(|(index, _)| mask & 1 << index != 0);
        for queue in suppressed.filter_map(|(_, queue)| queue.as_mut()) {
            // This cannot fail, because the same flag was written when notifications were suppressed.
            let _has_available = queue.enable_notification(memory);
        }
        mask != 0
    }
}
