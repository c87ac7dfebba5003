//! Disk jobs. Each request is submitted separately, and completions are collected only after an interrupt.

use super::dma::{Dma, next_random};
use super::ring::Ring;
use super::waiter::Waiter;
use super::{NS_PER_MS, Totals, negotiate};
use crate::ram::Ram;
use crate::virtio::blk::{
    FEATURE_FLUSH, STATUS_UNWRITTEN, TYPE_FLUSH, TYPE_IN, TYPE_OUT, VENDOR_DEVICE,
};
use crate::virtio::transport::{DRIVER_OK, Reason};
use bellwether_guest_logic::bench::{
    BLOCK_BYTES, DEPTH_MAX, DiskJob, IN_FLIGHT_BYTES_MAX, REQUEST_BYTES_MAX,
};
use bellwether_guest_logic::journal_format::SECTOR_BYTES;
use core::iter::once;

const SECTORS_PER_BLOCK: u64 = BLOCK_BYTES / SECTOR_BYTES as u64;
/// The data of a large request is split into buffers of this size.
const SEGMENT_BYTES: u64 = 64 << 10;
/// The space for one request's header and status byte: one cache line per request slot.
const CONTROL_BYTES: u64 = 64;
const HEADER_BYTES: u64 = 16;
const ONE_WRITE: DiskJob =
    DiskJob { writes: true, is_random: true, bytes: BLOCK_BYTES, depth: 1, ms: 0 };

pub struct Disk {
    ring: Ring,
    control: Dma,
    data: Dma,
    blocks: u64,
    /// The disk position at which the next sequential request starts.
    position: u64,
    random: u64,
    /// The first disk block of each request in flight, indexed by the request's slot in the ring.
    first_blocks: [u64; DEPTH_MAX as usize],
}

impl Disk {
    pub fn start(ram: &mut Ram) -> Result<Self, Reason> {
        let (transport, features) = negotiate(VENDOR_DEVICE, FEATURE_FLUSH, 0)?;
        let ring = Ring::new(&transport, features, 0, REQUEST_BYTES_MAX / SEGMENT_BYTES + 2, ram)?;
        transport.add_status(DRIVER_OK);
        let data = Dma::take(ram, IN_FLIGHT_BYTES_MAX)?;
        data.scramble();
        Ok(Self {
            ring,
            control: Dma::take(ram, DEPTH_MAX * CONTROL_BYTES)?,
            data,
            blocks: transport.device_u64(0) / SECTORS_PER_BLOCK,
            position: 0,
            // Seed from the TSC, so that two guests on one disk choose different blocks. Otherwise one guest would read
            // blocks that the other has already brought into a cache.
            random: crate::gates::rdtsc() | 1,
            first_blocks: [0; DEPTH_MAX as usize],
        })
    }

    pub fn transfer(&mut self, job: DiskJob, waiter: &mut Waiter) -> Result<Totals, Reason> {
        self.admit(job)?;
        let start_ns = waiter.now_ns();
        let mut requests = 0;
        (0..job.depth).for_each(|slot| self.submit(slot, job));
        while self.ring.in_flight() > 0 {
            let done = self.complete(waiter);
            let goes_on = waiter.now_ns() < start_ns + job.ms * NS_PER_MS;
            for slot in (0..job.depth).filter(|slot| done & 1 << slot != 0) {
                requests += 1;
                if !job.writes {
                    self.verify(slot, job);
                }
                if goes_on {
                    self.submit(slot, job);
                }
            }
        }
        let (ns, notifications) = (waiter.now_ns() - start_ns, self.ring.take_notifications());
        Ok(Totals { requests, bytes: requests * job.bytes, ns, notifications })
    }

    pub fn flush(&mut self, ms: u64, waiter: &mut Waiter) -> Result<Totals, Reason> {
        self.admit(ONE_WRITE)?;
        let (end_ns, mut totals) = (waiter.now_ns() + ms * NS_PER_MS, Totals::default());
        while waiter.now_ns() < end_ns {
            self.submit(0, ONE_WRITE);
            while self.complete(waiter) == 0 {}
            let start_ns = waiter.now_ns();
            self.request(0, TYPE_FLUSH, 0, 0);
            while self.complete(waiter) == 0 {}
            totals.ns += waiter.now_ns() - start_ns;
            totals.requests += 1;
        }
        Ok(Totals { notifications: self.ring.take_notifications(), ..totals })
    }

    fn admit(&self, job: DiskJob) -> Result<(), Reason> {
        let fits = job.depth <= self.ring.slots() && job.bytes <= self.blocks * BLOCK_BYTES;
        fits.then_some(()).ok_or("the disk or its queue is too small")
    }

    fn submit(&mut self, slot: u64, job: DiskJob) {
        let blocks = job.bytes / BLOCK_BYTES;
        let first = if job.is_random {
            next_random(&mut self.random) % (self.blocks / blocks) * blocks
        } else {
            let first = if self.position + blocks > self.blocks { 0 } else { self.position };
            self.position = first + blocks;
            first
        };
        self.first_blocks[slot as usize] = first;
        for index in 0..blocks {
            let number = if job.writes { first + index } else { u64::MAX };
            self.data.write(slot * job.bytes + index * BLOCK_BYTES, number);
        }
        self.request(slot, if job.writes { TYPE_OUT } else { TYPE_IN }, first, job.bytes);
    }

    fn request(&mut self, slot: u64, kind: u32, block: u64, bytes: u64) {
        let control = slot * CONTROL_BYTES;
        self.control.write(control, [u64::from(kind), block * SECTORS_PER_BLOCK]);
        self.control.write(control + HEADER_BYTES, STATUS_UNWRITTEN);
        let header = self.control.buffer(control, HEADER_BYTES, false);
        let status = self.control.buffer(control + HEADER_BYTES, 1, true);
        let data =
            self.data.pieces(slot * bytes..(slot + 1) * bytes, SEGMENT_BYTES, kind == TYPE_IN);
        self.ring.add(slot, once(header).chain(data).chain(once(status)));
        self.ring.notify();
    }

    /// Waits for an interrupt, and returns the slots that have completed as a bit mask.
    fn complete(&mut self, waiter: &mut Waiter) -> u64 {
        waiter.wait();
        let mut done = 0;
        loop {
            self.ring.disable_interrupts();
            while let Some((slot, _)) = self.ring.pop() {
                let status: u8 = self.control.read(slot * CONTROL_BYTES + HEADER_BYTES);
                if status != 0 {
                    crate::fatal!("virtio disk status={status}");
                }
                done |= 1 << slot;
            }
            if self.ring.enable_interrupts(0) {
                return done;
            }
        }
    }

    fn verify(&self, slot: u64, job: DiskJob) {
        for index in 0..job.bytes / BLOCK_BYTES {
            let block = self.first_blocks[slot as usize] + index;
            let found: u64 = self.data.read(slot * job.bytes + index * BLOCK_BYTES);
            if found != block {
                crate::fatal!("virtio disk block={block} found={found}");
            }
        }
    }
}
