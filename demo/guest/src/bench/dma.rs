//! Memory that is shared with a device.

use crate::ram::Ram;
use crate::virtio::queue::Buffer;
use crate::virtio::transport::Reason;
use bellwether_guest_logic::pages::PAGE_BYTES;
use core::ptr::with_exposed_provenance_mut;

pub struct Dma {
    pub address: u64,
    len: u64,
}

impl Dma {
    /// Allocates zeroed pages. They are all touched here, so that no job pays for the host's page faults.
    pub fn take(ram: &mut Ram, len: u64) -> Result<Self, Reason> {
        let address = ram.take_contiguous(len.div_ceil(PAGE_BYTES)).ok_or("too little memory")?;
        let dma = Self { address, len };
        // SAFETY: the pages were just allocated, and are mapped.
        unsafe { dma.at::<u8>(0).write_bytes(0, len as usize) };
        Ok(dma)
    }

    /// Fills the memory with random bytes, which the storage can neither compress nor recognise as zeros.
    pub fn scramble(&self) {
        let mut state = self.address;
        (0..self.len / 8).for_each(|word| self.write(word * 8, next_random(&mut state)));
    }

    /// Reads the value at `offset`. `T` must be an integer, or an array of integers.
    pub fn read<T: Copy>(&self, offset: u64) -> T {
        // SAFETY: `at` has checked the pointer, and any bit pattern is an integer.
        unsafe { self.at::<T>(offset).read_volatile() }
    }

    pub fn write<T: Copy>(&self, offset: u64, value: T) {
        // SAFETY: `at` has checked the pointer, and there are no references to this memory.
        unsafe { self.at::<T>(offset).write_volatile(value) };
    }

    pub fn buffer(&self, offset: u64, len: u64, device_writes: bool) -> Buffer {
        assert!(offset + len <= self.len);
        Buffer { address: self.address + offset, len: len as u32, device_writes }
    }

    /// Splits a range of the memory into buffers of at most `piece` bytes.
    pub fn pieces(
        &self,
        range: core::ops::Range<u64>,
        piece: u64,
        device_writes: bool,
    ) -> impl Iterator<Item = Buffer> + Clone {
        let end = range.end;
        let buffer = move |start: u64| self.buffer(start, piece.min(end - start), device_writes);
        range.step_by(piece as usize).map(buffer)
    }

    fn at<T>(&self, offset: u64) -> *mut T {
        let pointer = with_exposed_provenance_mut::<T>((self.address + offset) as usize);
        assert!(offset + size_of::<T>() as u64 <= self.len && pointer.is_aligned());
        pointer
    }
}

/// Marsaglia's xorshift. The state must not be 0.
pub fn next_random(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state
}
