//! A split virtqueue that carries one request at a time, always in the same descriptors.
//!
//! The guest writes its journal records to the disk in order, so one request at a time is enough. A single request also
//! makes every unexpected completion visible: a device that completes a request twice, or completes an unknown one, is
//! faulty.

use core::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering, fence};

pub const SIZE: u16 = 16;
const ENTRIES: usize = SIZE as usize;
const NEXT: u16 = 1;
const DEVICE_WRITES: u16 = 2;

/// A descriptor: address, length, flags and the next index.
#[repr(C)]
struct Descriptor {
    address: AtomicU64,
    len: AtomicU32,
    flags: AtomicU16,
    next: AtomicU16,
}

#[repr(C, align(4096))]
pub struct Memory {
    descriptors: [Descriptor; ENTRIES],
    available_flags: AtomicU16,
    available_index: AtomicU16,
    available: [AtomicU16; ENTRIES],
    _event: [AtomicU32; 2],
    used_flags: AtomicU16,
    used_index: AtomicU16,
    used: [[AtomicU32; 2]; ENTRIES],
}

impl Memory {
    pub const fn new() -> Self {
        Self {
            descriptors: [const {
                Descriptor {
                    address: AtomicU64::new(0),
                    len: AtomicU32::new(0),
                    flags: AtomicU16::new(0),
                    next: AtomicU16::new(0),
                }
            }; ENTRIES],
            available_flags: AtomicU16::new(0),
            available_index: AtomicU16::new(0),
            available: [const { AtomicU16::new(0) }; ENTRIES],
            _event: [const { AtomicU32::new(0) }; 2],
            used_flags: AtomicU16::new(0),
            used_index: AtomicU16::new(0),
            used: [const { [const { AtomicU32::new(0) }; 2] }; ENTRIES],
        }
    }

    /// Resets both indexes to 0, before another device uses the memory.
    pub fn clear(&self) {
        self.available_index.store(0, Ordering::Relaxed);
        self.used_index.store(0, Ordering::Relaxed);
    }

    /// The addresses of the descriptor, driver and device areas.
    pub fn areas(&self) -> [u64; 3] {
        let areas: [*const (); 3] = [
            (&raw const self.descriptors).cast(),
            (&raw const self.available_flags).cast(),
            (&raw const self.used_flags).cast(),
        ];
        areas.map(|area| area.expose_provenance() as u64)
    }
}

/// A buffer of a request.
#[derive(Clone, Copy)]
pub struct Buffer {
    pub address: u64,
    pub len: u32,
    pub device_writes: bool,
}

pub struct Queue {
    memory: &'static Memory,
    index: u16,
    in_flight: bool,
}

impl Queue {
    /// Creates a queue in `memory`, which no other queue may use.
    pub const fn new(memory: &'static Memory) -> Self {
        Self { memory, index: 0, in_flight: false }
    }

    pub fn is_in_flight(&self) -> bool {
        self.in_flight
    }

    /// Puts a chain of buffers into the queue. The caller rings the doorbell.
    pub fn submit(&mut self, buffers: &[Buffer]) {
        assert!(!self.in_flight && !buffers.is_empty() && buffers.len() <= ENTRIES);
        for (i, (descriptor, buffer)) in self.memory.descriptors.iter().zip(buffers).enumerate() {
            let more = if i + 1 < buffers.len() { NEXT } else { 0 };
            let writes = if buffer.device_writes { DEVICE_WRITES } else { 0 };
            descriptor.address.store(buffer.address, Ordering::Relaxed);
            descriptor.len.store(buffer.len, Ordering::Relaxed);
            descriptor.flags.store(more | writes, Ordering::Relaxed);
            descriptor.next.store(i as u16 + 1, Ordering::Relaxed);
        }
        self.memory.available[usize::from(self.index % SIZE)].store(0, Ordering::Relaxed);
        self.index = self.index.wrapping_add(1);
        self.memory.available_index.store(self.index, Ordering::Release);
        self.in_flight = true;
        fence(Ordering::SeqCst);
    }

    /// How many bytes the device has written for the request that was completed last.
    pub fn written(&self) -> usize {
        let last = usize::from(self.index.wrapping_sub(1) % SIZE);
        self.memory.used[last][1].load(Ordering::Relaxed) as usize
    }

    /// Returns true if the request in flight has completed. Each completion is reported only once.
    pub fn take_completion(&mut self) -> bool {
        let used = self.memory.used_index.load(Ordering::Acquire);
        let before = if self.in_flight { self.index.wrapping_sub(1) } else { self.index };
        if used == before {
            return false;
        }
        let entry = &self.memory.used[usize::from(before % SIZE)];
        let head = entry[0].load(Ordering::Relaxed);
        if !self.in_flight || used != self.index || head != 0 {
            crate::fatal!(
                "virtio unexpected completion used={used} submitted={} head={head}",
                self.index
            );
        }
        self.in_flight = false;
        true
    }
}
