//! Polled virtqueues that carry one request at a time, and reuse a single buffer.

use super::queue::{self, Buffer, Memory, Queue};
use super::transport::{QueueNotifier, Reason, Transport};
use core::cell::UnsafeCell;

pub const BUFFER_BYTES: usize = 2048;

/// The memory of one queue.
#[repr(C, align(4096))]
pub struct Place {
    queue: Memory,
    buffer: UnsafeCell<[u8; BUFFER_BYTES]>,
}

// SAFETY: each `Place` has one `Lane`. Only that `Lane` touches the buffer, and never while the device holds it.
unsafe impl Sync for Place {}

impl Place {
    pub const fn new() -> Self {
        Self { queue: Memory::new(), buffer: UnsafeCell::new([0; BUFFER_BYTES]) }
    }
}

/// One queue that carries one buffer at a time.
pub struct Lane {
    place: &'static Place,
    queue: Queue,
    notifier: QueueNotifier,
}

impl Lane {
    pub fn new(transport: &Transport, queue: u16, place: &'static Place) -> Result<Self, Reason> {
        let notifier = transport.enable_queue(queue, queue::SIZE, place.queue.areas())?;
        Ok(Self { place, queue: Queue::new(&place.queue), notifier })
    }

    fn submit(&mut self, len: usize, device_writes: bool) {
        let address = self.place.buffer.get().expose_provenance() as u64;
        self.queue.submit(&[Buffer { address, len: len as u32, device_writes }]);
        self.notifier.ring();
    }

    /// Gives the buffer to the device to write into.
    pub fn listen(&mut self) {
        self.submit(BUFFER_BYTES, true);
    }

    pub fn send(&mut self, bytes: &[u8]) {
        let len = bytes.len().min(BUFFER_BYTES);
        // SAFETY: the caller has seen that nothing is in flight, so the buffer is ours.
        unsafe { (&mut *self.place.buffer.get())[..len].copy_from_slice(&bytes[..len]) };
        self.submit(len, false);
    }

    /// Submits ranges of memory, given by address and length, as device-writable buffers.
    pub fn lend(&mut self, ranges: impl Iterator<Item = (u64, u64)>) {
        let mut buffers =
            [Buffer { address: 0, len: 0, device_writes: true }; queue::SIZE as usize];
        let mut count = 0;
        for (buffer, (address, len)) in buffers.iter_mut().zip(ranges) {
            (buffer.address, buffer.len) = (address, len as u32);
            count += 1;
        }
        self.queue.submit(&buffers[..count]);
        self.notifier.ring();
    }

    /// Whether the device has consumed the last buffer that was sent.
    pub fn is_free(&mut self) -> bool {
        !self.queue.is_in_flight() || self.queue.take_completion()
    }

    /// If the device has filled the buffer, passes its data to `take` and gives the buffer back to the device.
    pub fn receive(&mut self, take: impl FnOnce(&[u8])) {
        if self.queue.take_completion() {
            let len = self.queue.written().min(BUFFER_BYTES);
            // SAFETY: the device has given the buffer back.
            take(unsafe { &(&*self.place.buffer.get())[..len] });
            self.listen();
        }
    }
}
