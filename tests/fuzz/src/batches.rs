//! Fuzzes the batches of pages that a migration's source sends over the network.
//!
//! Discarding the received data must always leave the memory empty.

use std::sync::Arc;

use bellwether_memory::{BatchReceiver, GuestRam};
use bellwether_statefile::{MemoryRegion, PAGE_SIZE};

use crate::Target;

pub struct Batches;

impl Target for Batches {
    fn seeds(&self) -> Vec<Vec<u8>> {
        let head = |numbers: [u64; 10]| numbers.map(u64::to_le_bytes).concat();
        let page =
            [head([0, 1 << 20, 2, 0, 0, 0, 0, 0, 0, 0]), vec![7; PAGE_SIZE as usize]].concat();
        vec![
            [page, head([0, 1 << 20, 0, 0, 0, 0, 7, 0, 0, 0])].concat(),
            head([1, 0, 0, 0, 0, 0, 0, 1, 0, 0]),
        ]
    }

    fn run(&mut self, mut input: &[u8]) -> bool {
        let region = |start, pages| MemoryRegion { start, length: pages * PAGE_SIZE };
        let ram = Arc::new(GuestRam::with_regions(&[region(0, 300), region(1 << 32, 70)]).unwrap());
        let receiver = BatchReceiver::new(Arc::clone(&ram)).unwrap();
        let is_accepted = loop {
            match receiver.receive(&mut input) {
                Ok(_) if !input.is_empty() => {}
                outcome => break outcome.is_ok(),
            }
        };
        receiver.discard().unwrap();
        assert_eq!(ram.resident_bytes().unwrap(), 0);
        is_accepted
    }
}
