//! The two descriptor rings, and DMA. The chip owns the descriptors from the head up to, but excluding, the tail.

use vm_memory::{Bytes, GuestAddress};

use super::saved::Chip;
use crate::GuestMemory;

const DESCRIPTOR_BYTES: u32 = 16;
/// The offsets of a ring's registers, relative to its base address register.
const LENGTH: u32 = 0x08;
const HEAD: u32 = 0x10;
const TAIL: u32 = 0x18;

/// The driver gave an address that is not in guest memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{bytes} bytes at {address:#x} are not in guest memory")]
pub struct Fault {
    address: u64,
    bytes: usize,
}

/// A copy of a descriptor.
pub struct Descriptor {
    address: u64,
    /// The descriptor's two 64-bit halves. The first is usually the address of a buffer.
    pub words: [u64; 2],
}

impl Descriptor {
    /// Writes `bytes` back into the descriptor's second half, with a single store that is ordered after all earlier
    /// DMA.
    pub fn write_back(&self, memory: &GuestMemory, at: u64, bytes: &[u8]) -> Result<(), Fault> {
        std::sync::atomic::fence(std::sync::atomic::Ordering::Release);
        write(memory, self.address + 8 + at, bytes)
    }
}

/// The `ring` parameter of these methods is the offset of the ring's base address register.
impl Chip {
    pub(super) fn ring_size(&self, ring: u32) -> u32 {
        self.get(ring + LENGTH) / DESCRIPTOR_BYTES
    }

    /// The number of descriptors that the chip owns. It is 0 while the head or tail is outside the ring, as they may be
    /// during setup.
    pub(super) fn owned(&self, ring: u32) -> u32 {
        let (size, head, tail) =
            (self.ring_size(ring), self.get(ring + HEAD), self.get(ring + TAIL));
        if head < size && tail < size { (tail + size - head) % size } else { 0 }
    }

    pub(super) fn head_address(&self, ring: u32) -> u64 {
        self.get_pair(ring)
            .wrapping_add(u64::from(self.get(ring + HEAD)) * u64::from(DESCRIPTOR_BYTES))
    }

    /// Reads the descriptor at the head, which the chip must own, and advances the head.
    pub(super) fn pop(&mut self, ring: u32, memory: &GuestMemory) -> Result<Descriptor, Fault> {
        let (head, address) = (self.get(ring + HEAD), self.head_address(ring));
        let mut bytes = [0; DESCRIPTOR_BYTES as usize];
        read(memory, address, &mut bytes)?;
        self.set(ring + HEAD, (head + 1) % self.ring_size(ring));
        let both = u128::from_le_bytes(bytes);
        Ok(Descriptor { address, words: [both as u64, (both >> 64) as u64] })
    }
}

pub fn read(memory: &GuestMemory, address: u64, data: &mut [u8]) -> Result<(), Fault> {
    let fault = Fault { address, bytes: data.len() };
    memory.read_slice(data, GuestAddress(address)).map_err(|_| fault)
}

pub fn write(memory: &GuestMemory, address: u64, data: &[u8]) -> Result<(), Fault> {
    let fault = Fault { address, bytes: data.len() };
    memory.write_slice(data, GuestAddress(address)).map_err(|_| fault)
}
