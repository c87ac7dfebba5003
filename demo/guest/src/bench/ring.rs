//! A split virtqueue with many requests in flight (virtio 1.2, 2.7).
//!
//! Like Linux, this driver puts every chain of several buffers into an indirect table. It notifies the device only if
//! the device asks for that, and it suppresses interrupts while it polls. If the device offers event indexes, they
//! control both notifications and interrupts.
//!
//! A request occupies a *slot*, which owns a fixed part of the descriptors.

use super::dma::Dma;
use crate::ram::Ram;
use crate::virtio::queue::Buffer;
use crate::virtio::transport::{QueueNotifier, Reason, Transport};
use core::sync::atomic::{Ordering, fence};

const FEATURE_INDIRECT: u64 = 1 << 28;
const FEATURE_EVENT_INDEX: u64 = 1 << 29;
pub const FEATURES: u64 = FEATURE_INDIRECT | FEATURE_EVENT_INDEX;

pub const SIZE_MAX: u16 = 1024;
const DESCRIPTOR_BYTES: u64 = 16;
const NEXT: u16 = 1;
const DEVICE_WRITES: u16 = 2;
const INDIRECT: u16 = 4;
/// Offsets in both rings. The event index follows the entries.
const FLAGS: u64 = 0;
const INDEX: u64 = 2;
const ENTRIES: u64 = 4;
/// `VIRTQ_AVAIL_F_NO_INTERRUPT` and `VIRTQ_USED_F_NO_NOTIFY`
const SUPPRESS: u16 = 1;

pub struct Ring {
    size: u64,
    descriptors: Dma,
    available: Dma,
    used: Dma,
    /// The indirect descriptor tables, one for each request that can be in flight. `None` if they are not used.
    tables: Option<Dma>,
    chain_max: u64,
    /// The number of the queue's descriptors that are set aside for each request slot.
    stride: u64,
    has_event_index: bool,
    notifier: QueueNotifier,
    next_available: u16,
    /// The value that `next_available` had when `notify` was last called.
    notified: u16,
    next_used: u16,
    notifications: u64,
}

impl Ring {
    /// Enables a queue, for chains of at most `chain_max` buffers. Its interrupts are on.
    pub fn new(
        transport: &Transport,
        features: u64,
        queue: u16,
        chain_max: u64,
        ram: &mut Ram,
    ) -> Result<Self, Reason> {
        let entries = transport.queue_size(queue).min(SIZE_MAX);
        let size = u64::from(entries);
        let descriptors = Dma::take(ram, size * DESCRIPTOR_BYTES)?;
        let available = Dma::take(ram, ENTRIES + size * 2 + 2)?;
        let used = Dma::take(ram, ENTRIES + size * 8 + 2)?;
        let is_indirect = features & FEATURE_INDIRECT != 0;
        let tables = is_indirect.then(|| Dma::take(ram, size * chain_max * DESCRIPTOR_BYTES));
        transport.share_queue_vector(queue);
        let areas = [descriptors.address, available.address, used.address];
        Ok(Self {
            size,
            descriptors,
            available,
            used,
            tables: tables.transpose()?,
            chain_max,
            stride: if is_indirect { 1 } else { chain_max },
            has_event_index: features & FEATURE_EVENT_INDEX != 0,
            notifier: transport.enable_queue(queue, entries, areas)?,
            next_available: 0,
            notified: 0,
            next_used: 0,
            notifications: 0,
        })
    }

    pub fn slots(&self) -> u64 {
        self.size / self.stride
    }

    pub fn in_flight(&self) -> u16 {
        self.next_available.wrapping_sub(self.next_used)
    }

    /// How often the device was notified since the last call.
    pub fn take_notifications(&mut self) -> u64 {
        core::mem::take(&mut self.notifications)
    }

    /// Makes a request available in a free slot.
    pub fn add(&mut self, slot: u64, buffers: impl Iterator<Item = Buffer> + Clone) {
        let (head, count) = (slot * self.stride, buffers.clone().count() as u64);
        assert!(count <= self.chain_max);
        match self.tables.as_ref().filter(|_| count > 1) {
            Some(tables) => {
                let start = slot * self.chain_max * DESCRIPTOR_BYTES;
                write_chain(tables, start, 0, buffers);
                let table = tables.buffer(start, count * DESCRIPTOR_BYTES, false);
                write_descriptor(&self.descriptors, head * DESCRIPTOR_BYTES, table, INDIRECT, 0);
            }
            None => write_chain(&self.descriptors, 0, head, buffers),
        }
        let entry = u64::from(self.next_available) % self.size;
        self.available.write(ENTRIES + entry * 2, head as u16);
        self.next_available = self.next_available.wrapping_add(1);
        fence(Ordering::Release);
        self.available.write(INDEX, self.next_available);
    }

    /// Notifies the device of the requests added since the last call, unless the device has suppressed notifications.
    pub fn notify(&mut self) {
        fence(Ordering::SeqCst);
        let new = self.next_available;
        let old = core::mem::replace(&mut self.notified, new);
        let is_wanted = if self.has_event_index {
            let event: u16 = self.used.read(ENTRIES + self.size * 8);
            new.wrapping_sub(event).wrapping_sub(1) < new.wrapping_sub(old)
        } else {
            new != old && self.used.read::<u16>(FLAGS) & SUPPRESS == 0
        };
        if is_wanted {
            self.notifications += 1;
            self.notifier.ring();
        }
    }

    /// The slot of the next completed request, and how many bytes the device has written.
    pub fn pop(&mut self) -> Option<(u64, u64)> {
        if self.completed() == 0 {
            return None;
        }
        fence(Ordering::Acquire);
        let entry = u64::from(self.next_used) % self.size;
        let [head, written] = self.used.read::<[u32; 2]>(ENTRIES + entry * 8).map(u64::from);
        if self.in_flight() == 0 || head >= self.size || head % self.stride != 0 {
            crate::fatal!("virtio unexpected completion head={head}");
        }
        self.next_used = self.next_used.wrapping_add(1);
        Some((head / self.stride, written))
    }

    /// Suppresses interrupts. With event indexes nothing has to be written: the device interrupts only once, when its
    /// used index passes the event index.
    pub fn disable_interrupts(&self) {
        if !self.has_event_index {
            self.available.write(FLAGS, SUPPRESS);
        }
    }

    /// Requests an interrupt for when more than `skip` requests are complete. Returns false if that is already the
    /// case.
    pub fn enable_interrupts(&self, skip: u16) -> bool {
        if self.has_event_index {
            self.available.write(ENTRIES + self.size * 2, self.next_used.wrapping_add(skip));
        } else {
            self.available.write(FLAGS, 0u16);
        }
        fence(Ordering::SeqCst);
        self.completed() <= skip
    }

    fn completed(&self) -> u16 {
        self.used.read::<u16>(INDEX).wrapping_sub(self.next_used)
    }
}

/// Writes a descriptor chain, beginning at descriptor number `first`. The descriptor table begins at byte offset
/// `start` of `table`.
fn write_chain(table: &Dma, start: u64, first: u64, buffers: impl Iterator<Item = Buffer>) {
    let mut buffers = (first..).zip(buffers).peekable();
    while let Some((index, buffer)) = buffers.next() {
        let more = if buffers.peek().is_some() { NEXT } else { 0 };
        let flags = more | if buffer.device_writes { DEVICE_WRITES } else { 0 };
        write_descriptor(table, start + index * DESCRIPTOR_BYTES, buffer, flags, index as u16 + 1);
    }
}

fn write_descriptor(table: &Dma, offset: u64, buffer: Buffer, flags: u16, next: u16) {
    table.write(offset, buffer.address);
    table.write(offset + 8, u64::from(buffer.len) | u64::from(flags) << 32 | u64::from(next) << 48);
}
