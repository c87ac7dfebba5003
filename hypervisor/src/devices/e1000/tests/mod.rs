//! These tests drive the chip. Its worker needs a tap, and is tested in `tests/e1000.rs`.

mod frames;
mod setup;

use bellwether_memory::GuestRam;
use vm_memory::{Bytes, GuestAddress};

use super::registers::*;
use super::*;

const MAC: Mac = Mac([2, 0, 0x5e, 0x10, 0, 1]);
const RING_SIZE: u32 = 8;
const RECEIVE_RING: u64 = 0x1000;
const TRANSMIT_RING: u64 = 0x2000;
const BUFFERS: u64 = 0x10_0000;
const BUFFER_BYTES: u64 = 0x2_0000;

/// Bits of a transmit descriptor's second half.
const END: u64 = 1 << 24;
const REPORT: u64 = 1 << 27;
const CONTEXT: u64 = 1 << 29;
const DATA: u64 = CONTEXT | 1 << 20;

struct Driver {
    chip: Chip,
    ram: GuestRam,
}

impl Driver {
    /// Creates a driver with both rings enabled. The chip owns all receive descriptors but one.
    fn new() -> Self {
        let mut driver = Self { chip: Chip::new(MAC, true), ram: GuestRam::new(4 << 20).unwrap() };
        for index in 0..u64::from(RING_SIZE) {
            let buffer = BUFFERS + index * 0x4000;
            driver.poke(RECEIVE_RING + 16 * index, &buffer.to_le_bytes());
        }
        driver.set(&[(RDBAL, RECEIVE_RING as u32), (RDLEN, 16 * RING_SIZE), (RDT, RING_SIZE - 1)]);
        driver.set(&[(TDBAL, TRANSMIT_RING as u32), (TDLEN, 16 * RING_SIZE)]);
        driver.set(&[(RCTL, RCTL_EN | RCTL_BAM | RCTL_SECRC), (TCTL, TCTL_EN | TCTL_PSP)]);
        driver
    }

    fn set(&mut self, writes: &[(u32, u32)]) {
        for (register, value) in writes {
            self.chip.write_memory((*register).into(), &value.to_le_bytes());
        }
    }

    fn get(&mut self, register: u32) -> u32 {
        let mut bytes = [0; 4];
        self.chip.read_memory(register.into(), &mut bytes);
        u32::from_le_bytes(bytes)
    }

    fn poke(&self, address: u64, bytes: &[u8]) {
        self.ram.memory().write_slice(bytes, GuestAddress(address)).unwrap();
    }

    fn peek(&self, address: u64, count: usize) -> Vec<u8> {
        let mut bytes = vec![0; count];
        self.ram.memory().read_slice(&mut bytes, GuestAddress(address)).unwrap();
        bytes
    }

    /// Hands one transmit descriptor to the chip.
    fn post(&mut self, words: [u64; 2]) -> Result<Vec<Vec<u8>>, Fault> {
        let tail = self.get(TDT);
        self.poke(TRANSMIT_RING + 16 * u64::from(tail), &words.map(u64::to_le_bytes).concat());
        self.set(&[(TDT, (tail + 1) % RING_SIZE)]);
        self.chip.transmit(self.ram.memory())
    }

    fn send(&mut self, bytes: &[u8], bits: u64) -> Vec<Vec<u8>> {
        self.poke(BUFFERS + BUFFER_BYTES, bytes);
        self.post([BUFFERS + BUFFER_BYTES, bits | bytes.len() as u64]).unwrap()
    }

    fn offer(&mut self, frame: &[u8]) -> Reception {
        self.chip.receive(self.ram.memory(), frame).unwrap()
    }

    /// The data, status and VLAN tag of a receive descriptor.
    fn received(&self, index: u64) -> (Vec<u8>, u8, u16) {
        let back = self.peek(RECEIVE_RING + 16 * index + 8, 8);
        let word = |at: usize| u16::from_le_bytes([back[at], back[at + 1]]);
        (self.peek(BUFFERS + index * 0x4000, word(0).into()), back[4], word(6))
    }
}

fn frame(to: [u8; 6], bytes: usize) -> Vec<u8> {
    let header = [&to[..], &MAC.0, &[0x88, 0xb5]].concat();
    header.into_iter().chain((0..251).cycle()).take(bytes).collect()
}
