//! A test driver that keeps many requests in flight on a virtio block queue, and the device that it drives.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_memory::GuestRam;
use bellwether_test_support::wait::eventually;
use bellwether_types::vm::DiskSpec;
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::devices::block::{Block, BlockV2, Caching, Disk, DiskFaults};
use bellwether_vmm::devices::saved::SavedDevice;
use bellwether_vmm::devices::virtio::{Link, Msix, VirtioDevice};
use bellwether_vmm::kvm::Vm;
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};

/// The timeout for anything that is expected to happen, long enough for the slowest machine.
pub const LONG: Duration = Duration::from_secs(60);

pub const READ: u32 = 0;
pub const WRITE: u32 = 1;
pub const FLUSH: u32 = 4;
pub const DISCARD: u32 = 11;
pub const WRITE_ZEROES: u32 = 13;

const QUEUE_SIZE: u16 = 256;
const TABLE: u64 = 0x1000;
const AVAILABLE: u64 = 0x2000;
const USED: u64 = 0x3000;
/// The guest address of the control data of the request slots. Each slot has a 16-byte request header, a 16-byte sector
/// range (for discard and write-zeroes) and a status byte.
const HEADERS: u64 = 0x4000;
const HEADER_BYTES: u64 = 64;
const DATA: u64 = 1 << 20;
const RAM_STEP: u64 = 2 << 20;

const NEXT: u16 = 1;
const DEVICE_WRITES: u16 = 2;
const FEATURES: u64 = 1 << 32 | 1 << 9;

/// The driver's data in guest memory: a queue, and request slots with their data buffers.
pub struct Driver {
    pub ram: Arc<GuestRam>,
    /// The start of this driver's part of guest memory.
    base: u64,
    slot_bytes: u64,
    available: u16,
    seen: u16,
}

impl Driver {
    /// Creates a driver with `slots` request slots, numbered from 0. The maximum is 85.
    pub fn new(slots: u16, slot_bytes: u64) -> Self {
        Self::several(1, slots, slot_bytes).remove(0)
    }

    /// Creates one driver per queue, all in the same guest memory. Each has its own `slots` request slots.
    pub fn several(queues: u64, slots: u16, slot_bytes: u64) -> Vec<Self> {
        let size = (DATA + u64::from(slots) * slot_bytes).next_multiple_of(RAM_STEP);
        let ram = Arc::new(GuestRam::new(queues * size).unwrap());
        let driver = |queue| {
            let (ram, base) = (Arc::clone(&ram), queue * size);
            Self { ram, base, slot_bytes, available: 0, seen: 0 }
        };
        (0..queues).map(driver).collect()
    }

    /// Moves the driver to a restored copy of its memory.
    pub fn in_memory(self, ram: Arc<GuestRam>) -> Self {
        Self { ram, ..self }
    }

    /// Clears the rings after a device reset.
    pub fn restart(&mut self) {
        (self.available, self.seen) = (0, 0);
        self.write(self.base + AVAILABLE, 0);
        self.write(self.base + USED, 0);
    }

    /// Where the data of a slot begins.
    pub fn data(&self, slot: u16) -> GuestAddress {
        GuestAddress(self.base + DATA + u64::from(slot) * self.slot_bytes)
    }

    /// Adds a request to the queue's available ring, using the buffers of `slot`. The slot must have no request in
    /// flight.
    pub fn put(&mut self, slot: u16, kind: u32, sector: u64, bytes: u32) {
        let data = self.data(slot).0;
        let flags = if kind == READ { DEVICE_WRITES } else { 0 };
        self.put_chain(slot, kind, sector, (bytes > 0).then_some((data, bytes, flags)));
    }

    /// Like `put`, for a discard or write-zeroes request.
    pub fn put_range(&mut self, slot: u16, kind: u32, sector: u64, sectors: u32) {
        let range = self.base + HEADERS + u64::from(slot) * HEADER_BYTES + 16;
        self.write(range, sector);
        self.write(range + 8, u64::from(sectors));
        self.put_chain(slot, kind, 0, Some((range, 16, 0)));
    }

    /// Adds a request whose data is in several buffers. No other request may be in flight.
    pub fn put_scattered(&mut self, kind: u32, buffers: &[(u64, u32)]) {
        let flags = if kind == READ { DEVICE_WRITES } else { 0 };
        self.put_chain(0, kind, 0, buffers.iter().map(|&(address, len)| (address, len, flags)));
    }

    fn put_chain(
        &mut self,
        slot: u16,
        kind: u32,
        sector: u64,
        data: impl IntoIterator<Item = (u64, u32, u16)>,
    ) {
        let header = self.base + HEADERS + u64::from(slot) * HEADER_BYTES;
        self.write(header, u64::from(kind));
        self.write(header + 8, sector);
        self.write(header + 32, u64::MAX);
        let first = slot * 3;
        let status = (header + 32, 1, DEVICE_WRITES);
        let chain = [(header, 16, 0)].into_iter().chain(data).chain([status]);
        let chain: Vec<_> = chain.collect();
        for (index, (address, len, flags)) in (first..).zip(&chain) {
            let is_last = usize::from(index - first) + 1 == chain.len();
            let flags = if is_last { *flags } else { flags | NEXT };
            let rest = u64::from(*len) | u64::from(flags) << 32 | u64::from(index + 1) << 48;
            let place = self.base + TABLE + u64::from(index) * 16;
            self.write(place, *address);
            self.write(place + 8, rest);
        }
        let ring = self.base + AVAILABLE;
        let place = 4 + 2 * u64::from(self.available % QUEUE_SIZE);
        self.ram.memory().write_obj(first, GuestAddress(ring + place)).unwrap();
        self.available = self.available.wrapping_add(1);
        self.ram.memory().write_obj(self.available, GuestAddress(ring + 2)).unwrap();
    }

    fn write(&self, address: u64, value: u64) {
        self.ram.memory().write_obj(value, GuestAddress(address)).unwrap();
    }

    /// Returns the number of requests in flight.
    pub fn under_way(&self) -> u16 {
        self.available.wrapping_sub(self.used())
    }

    fn used(&self) -> u16 {
        self.ram.memory().read_obj(GuestAddress(self.base + USED + 2)).unwrap()
    }

    pub fn has_answers(&self) -> bool {
        self.used() != self.seen
    }

    /// Returns the slot and status of the next completion, if there is one.
    pub fn answer(&mut self) -> Option<(u16, u8)> {
        if !self.has_answers() {
            return None;
        }
        let place = self.base + USED + 4 + 8 * u64::from(self.seen % QUEUE_SIZE);
        let head: u32 = self.ram.memory().read_obj(GuestAddress(place)).unwrap();
        self.seen = self.seen.wrapping_add(1);
        let slot = head as u16 / 3;
        let status = self.base + HEADERS + u64::from(slot) * HEADER_BYTES + 32;
        Some((slot, self.ram.memory().read_obj(GuestAddress(status)).unwrap()))
    }

    /// Waits for the next completion.
    pub fn wait(&mut self) -> (u16, u8) {
        let mut found = None;
        eventually("a request is never answered", || {
            found = self.answer();
            found.is_some()
        });
        found.unwrap()
    }

    /// Builds the device's view of the queue, as the virtio PCI transport would.
    pub fn queue(&self) -> Queue {
        let mut queue = Queue::new(QUEUE_SIZE).unwrap();
        queue.try_set_desc_table_address(GuestAddress(self.base + TABLE)).unwrap();
        queue.try_set_avail_ring_address(GuestAddress(self.base + AVAILABLE)).unwrap();
        queue.try_set_used_ring_address(GuestAddress(self.base + USED)).unwrap();
        queue.set_ready(true);
        queue
    }
}

/// The block device under test. It has a vCPU gate of its own, which is initially open.
pub struct Device {
    pub block: Block,
    pub gate: Arc<Gate>,
    pub faults: Arc<DiskFaults>,
    _vm: Vm,
}

impl Device {
    /// Creates a device with one queue. `words` are the disk's options besides its path and format.
    pub fn new(path: &Path, words: &str, ram: &Arc<GuestRam>) -> Self {
        Self::with_queues(1, path, words, ram)
    }

    pub fn with_queues(queues: usize, path: &Path, words: &str, ram: &Arc<GuestRam>) -> Self {
        let spec: DiskSpec = format!("path={},format=raw{words}", path.display()).parse().unwrap();
        let disk = Disk::open(0, &spec, Caching::UntilFlush).unwrap();
        let vm = Vm::new(ram).unwrap();
        let link = Link::new(Msix::new(Arc::clone(&vm.irq), queues + 1).unwrap(), queues);
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        let faults = DiskFaults::new(Arc::clone(&gate));
        let memory = ram.memory().clone();
        let block = Block::new(disk, &spec.options, memory, Arc::clone(&faults), link).unwrap();
        Self { block, gate, faults, _vm: vm }
    }

    /// Activates the device with a fresh queue.
    pub fn start(&self, driver: &Driver) {
        self.start_all(std::slice::from_ref(driver));
    }

    pub fn start_all(&self, drivers: &[Driver]) {
        self.block.activate(FEATURES, drivers.iter().map(|it| Some(it.queue())).collect());
        self.ring();
    }

    /// Restores this device from another device's saved state, and then notifies this device's queue.
    pub fn take_over(&self, state: &BlockV2) {
        self.block.restore(state).unwrap();
        self.ring();
    }

    pub fn ring(&self) {
        self.block.queue_events().iter().for_each(|it| it.write(1).unwrap());
    }

    /// Closes the vCPU gate, and waits until no request is in flight.
    pub fn stop(&self) {
        self.gate.hold(Hold::Save);
        assert!(self.gate.wait_disks_idle(LONG), "requests are still in flight");
    }
}
