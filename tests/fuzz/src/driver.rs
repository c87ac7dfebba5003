//! A virtio driver that records which memory it has allowed the device to write.
//!
//! Devices run on their own threads, but only within [`Driver::run`], so an input has the same effect each time.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_memory::GuestRam;
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::devices::block::{Caching, DiskFaults};
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::virtio::{
    FEATURE_EVENT_INDEX, FEATURE_VERSION_1, VirtioDevice, VirtioPci,
};
use bellwether_vmm::kvm::Vm;
use bellwether_vmm::kvm::kick::borrow_event;
use bellwether_vmm::machine::slots::{Host, Unit};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use vm_memory::{Bytes, GuestAddress};

use crate::attack::{Descriptor, INDIRECT, NEXT, RAM, WRITE, at};

/// The driver uses the end of memory: rings, then indirect tables, then buffers.
pub const RINGS: u64 = RAM - 0x4_0000;
const TABLES: u64 = RINGS + 0xc000;
pub const BUFFERS: u64 = RINGS + 0x1_0000;
/// Offsets from a queue's descriptor table.
const AVAILABLE: u64 = 0x1000;
const USED: u64 = 0x1400;
const RING_BYTES: u64 = 0x2000;
const PAGE: usize = 4096;

const STATUS: u64 = 0x14;
const NEEDS_RESET: u8 = 64;
const HANG: Duration = Duration::from_secs(60);

/// Creates a VM without vCPUs. Its vCPU gate is closed, so its devices do not run yet. Each disk gets two queues, and
/// each NIC two queue pairs.
pub fn host() -> Host {
    let (ram, gate) = (Arc::new(GuestRam::new(RAM).unwrap()), Arc::new(Gate::new()));
    let (vm, disk_faults) = (Arc::new(Vm::new(&ram).unwrap()), DiskFaults::new(Arc::clone(&gate)));
    let machine = bellwether_types::vm::MachineType::Virt1;
    let interrupts = bellwether_vmm::devices::line::Interrupts::new(|_, _| ());
    Host {
        vm,
        ram,
        gate,
        disk_faults,
        caching: Caching::UntilFlush,
        vcpus: 2,
        machine,
        is_revised: true,
        interrupts,
    }
}

/// How closely the driver has followed the virtio specification so far. That decides what the device must guarantee.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub enum Conduct {
    /// The driver follows the specification. Each reply must belong to a request, and fit into its buffers.
    Honest,
    /// The driver has sent malformed requests. The device may still write only to the used rings and to writable
    /// buffers.
    Malformed,
    /// The device may read descriptors that the driver never wrote. The device must merely not crash or hang.
    Wild,
}

/// A well-formed request.
#[derive(Default)]
pub struct Request<'a> {
    pub queue: usize,
    pub payload: &'a [u8],
    /// The size of the device-writable buffer.
    pub room: usize,
    /// The payload and the writable buffer are each split into this many additional descriptors.
    pub cuts: usize,
    pub is_indirect: bool,
}

struct Ring {
    table: u64,
    size: u16,
    next_descriptor: u16,
    available: u16,
    seen: u16,
    /// The writable buffer of each pending request, by its head descriptor.
    waiting: BTreeMap<u32, Range<u64>>,
}

pub struct Driver<'a> {
    host: &'a Host,
    device: &'a dyn VirtioDevice,
    transport: &'a VirtioPci,
    rings: Vec<Ring>,
    /// A copy of the driver's memory that contains only the driver's own writes.
    written: Vec<u8>,
    writable: Vec<Range<u64>>,
    next_table: u64,
    next_buffer: u64,
    pub conduct: Conduct,
}

impl<'a> Driver<'a> {
    /// Resets the device and starts it. Negotiates those of `features` that the device offers, and sets up queues with
    /// at most `size` entries.
    pub fn start<D: VirtioDevice>(
        host: &'a Host,
        unit: &'a Unit<D>,
        features: u64,
        size: u16,
    ) -> Self {
        let mut driver = Self {
            host,
            device: &*unit.device,
            transport: &unit.transport,
            rings: Vec::new(),
            written: vec![0; (RAM - RINGS) as usize],
            writable: Vec::new(),
            next_table: TABLES,
            next_buffer: BUFFERS,
            conduct: Conduct::Honest,
        };
        driver.set(STATUS, 0, 1);
        host.ram.free_pages(0, RINGS).unwrap();
        host.ram.memory().write_slice(&driver.written, GuestAddress(RINGS)).unwrap();
        let features = features & unit.device.features() | FEATURE_VERSION_1;
        for half in 0..2 {
            driver.set(0x08, half, 4);
            driver.set(0x0c, features >> (32 * half), 4);
        }
        driver.set(STATUS, 11, 1);
        for (queue, size_max) in (0..).zip(unit.device.queue_sizes()) {
            driver.add_queue(queue, size.min(*size_max), features);
        }
        driver.set(STATUS, 15, 1);
        assert_eq!(driver.status(), 15, "the device does not start after a reset");
        driver
    }

    fn add_queue(&mut self, queue: u64, size: u16, features: u64) {
        let table = RINGS + queue * RING_BYTES;
        self.set(0x16, queue, 2);
        self.set(0x18, size.into(), 2);
        for (register, offset) in [(0x20, 0), (0x28, AVAILABLE), (0x30, USED)] {
            self.set(register, table + offset, 8);
        }
        self.set(0x1c, 1, 2);
        // With the event index, the used ring ends with `avail_event`.
        let event_bytes = if features & FEATURE_EVENT_INDEX == 0 { 0 } else { 2 };
        self.writable.push(table + USED..table + USED + 4 + 8 * u64::from(size) + event_bytes);
        let waiting = BTreeMap::new();
        self.rings.push(Ring { table, size, next_descriptor: 0, available: 0, seen: 0, waiting });
    }

    fn set(&self, register: u64, value: u64, bytes: usize) {
        self.transport.bar_write(register, &value.to_le_bytes()[..bytes]);
    }

    fn status(&self) -> u8 {
        let mut status = [0];
        self.transport.bar_read(STATUS, &mut status);
        status[0]
    }

    pub fn is_broken(&self) -> bool {
        self.status() & NEEDS_RESET != 0
    }

    pub fn lapse(&mut self, conduct: Conduct) {
        if conduct > self.conduct {
            self.conduct = conduct;
        }
    }

    fn write(&mut self, address: u64, bytes: &[u8]) {
        self.host.ram.memory().write_slice(bytes, GuestAddress(address)).unwrap();
        self.written[(address - RINGS) as usize..][..bytes.len()].copy_from_slice(bytes);
    }

    fn read(&self, range: Range<u64>) -> Vec<u8> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        self.host.ram.memory().read_slice(&mut bytes, GuestAddress(range.start)).unwrap();
        bytes
    }

    fn write_descriptor(&mut self, place: u64, descriptor: Descriptor) {
        let Descriptor { address, len, flags, .. } = descriptor;
        let end = address.saturating_add(len.into());
        let is_in_tables = address >= TABLES && end <= BUFFERS && address.is_multiple_of(16);
        let is_on_rings = address < BUFFERS && end > RINGS;
        if flags & INDIRECT != 0 && !is_in_tables || flags & WRITE != 0 && is_on_rings {
            self.lapse(Conduct::Wild);
        }
        if flags & WRITE != 0 {
            self.writable.push(address..end);
        }
        self.write(place, &descriptor.bytes());
    }

    /// Overwrites a descriptor in a queue's table, or in the indirect tables if `queue` is `None`.
    pub fn forge_descriptor(&mut self, queue: Option<usize>, index: u8, descriptor: Descriptor) {
        self.lapse(Conduct::Malformed);
        let table = queue.map_or(TABLES, |queue| self.rings[queue].table);
        self.write_descriptor(table + 16 * u64::from(index), descriptor);
    }

    /// Adds a head descriptor to the available ring, and advances the available index by `count`.
    pub fn publish(&mut self, queue: usize, head: u16, count: u16) {
        let ring = &mut self.rings[queue];
        let (start, slot) = (ring.table + AVAILABLE, u64::from(ring.available % ring.size));
        ring.available = ring.available.wrapping_add(count);
        let available = ring.available;
        self.write(start + 4 + 2 * slot, &head.to_le_bytes());
        self.write(start + 2, &available.to_le_bytes());
    }

    /// Makes a request available, unless memory or the queue is full.
    pub fn offer(&mut self, request: &Request<'_>) {
        let Request { queue, payload, room, cuts, is_indirect } = *request;
        let start = self.next_buffer;
        let room = start + payload.len() as u64..start + (payload.len() + room) as u64;
        let mut chain = pieces(start..room.start, cuts, 0);
        chain.extend(pieces(room.clone(), cuts, WRITE));
        if chain.is_empty() {
            chain.push(at(start, 0, 0, 0));
        }
        let ring = &mut self.rings[queue];
        if ring.waiting.is_empty() {
            ring.next_descriptor = 0;
        }
        let (table, head) = (ring.table, ring.next_descriptor);
        let (count, table_bytes) =
            (if is_indirect { 1 } else { chain.len() as u16 }, 16 * chain.len() as u64);
        if room.end >= RAM || head + count > ring.size || self.next_table + table_bytes > BUFFERS {
            return;
        }
        ring.next_descriptor += count;
        self.next_buffer = room.end;
        ring.waiting.insert(head.into(), room);
        self.write(start, payload);
        if is_indirect {
            self.write_chain(self.next_table, 0, &chain);
            chain = vec![at(self.next_table, table_bytes as u32, INDIRECT, 0)];
            self.next_table += table_bytes;
        }
        self.write_chain(table, head, &chain);
        self.publish(queue, head, 1);
    }

    fn write_chain(&mut self, table: u64, head: u16, chain: &[Descriptor]) {
        let last = head + chain.len() as u16 - 1;
        for (index, piece) in (head..).zip(chain) {
            let flags = if index == last { piece.flags } else { piece.flags | NEXT };
            let descriptor = Descriptor { flags, next: index + 1, ..*piece };
            self.write_descriptor(table + 16 * u64::from(index), descriptor);
        }
    }

    /// Lets the device work until it is idle. `doorbells` lists one queue to notify for each of the device's threads.
    /// `finish_pass` must block until those threads have finished their current work, by taking a lock that they hold
    /// while they work.
    pub fn run(&self, doorbells: &[usize], finish_pass: impl FnOnce()) {
        self.host.gate.release(Hold::NotStarted);
        let deadline = Instant::now() + HANG;
        for doorbell in doorbells.iter().map(|queue| &self.device.queue_events()[*queue]) {
            // Notify twice: once a thread has consumed the second notification, it has finished handling the first.
            for _ in 0..2 {
                doorbell.write(1).unwrap();
                let mut rung = [PollFd::from_borrowed_fd(borrow_event(doorbell), PollFlags::IN)];
                while poll(&mut rung, Some(&Timespec::default())) != Ok(0) {
                    assert!(Instant::now() < deadline, "the device never stops working");
                    std::thread::yield_now();
                }
            }
        }
        finish_pass();
        self.host.gate.hold(Hold::NotStarted);
        assert!(self.host.gate.wait_disks_idle(HANG), "the device would block a save");
    }

    /// The bytes that the device has written for each request completed since the last call.
    pub fn answers(&mut self, queue: usize) -> Vec<Vec<u8>> {
        let (memory, used) = (self.host.ram.memory(), self.rings[queue].table + USED);
        let count: u16 = memory.read_obj(GuestAddress(used + 2)).unwrap();
        let mut answers = Vec::new();
        while self.conduct == Conduct::Honest && self.rings[queue].seen != count {
            let ring = &mut self.rings[queue];
            let entry = GuestAddress(used + 4 + 8 * u64::from(ring.seen % ring.size));
            let [head, bytes]: [u32; 2] = memory.read_obj(entry).unwrap();
            let room = ring.waiting.remove(&head).expect("an answer to no request");
            ring.seen += 1;
            let end = room.start + u64::from(bytes);
            assert!(end <= room.end, "an answer of {bytes} bytes exceeds its buffers");
            answers.push(self.read(room.start..end));
        }
        answers
    }

    pub fn unanswered(&self, queue: usize) -> usize {
        self.rings[queue].waiting.len()
    }

    /// Checks that the device has written only where it was allowed to. If `may_zero` is set, it may also have written
    /// zeros elsewhere.
    pub fn check_memory(mut self, may_zero: bool) {
        if self.conduct == Conduct::Wild {
            return;
        }
        let found = self.read(RINGS..RAM);
        for range in &self.writable {
            let [start, end] =
                [range.start, range.end].map(|at| (at.clamp(RINGS, RAM) - RINGS) as usize);
            self.written[start..end].copy_from_slice(&found[start..end]);
        }
        for (page, (found, written)) in
            found.chunks(PAGE).zip(self.written.chunks(PAGE)).enumerate()
        {
            let is_zeroed = || found.iter().zip(written).all(|(is, was)| is == was || *is == 0);
            assert!(found == written || may_zero && is_zeroed(), "a stray write in page {page}");
        }
    }
}

/// Descriptors for a range, in up to `cuts + 1` pieces.
fn pieces(range: Range<u64>, cuts: usize, flags: u16) -> Vec<Descriptor> {
    let step = (range.end - range.start).div_ceil(cuts as u64 + 1).max(1);
    let piece = |start: u64| at(start, step.min(range.end - start) as u32, flags, 0);
    range.clone().step_by(step as usize).map(piece).collect()
}
