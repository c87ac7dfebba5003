//! virtio-blk: one request at a time. An interrupt signals completion, which is read from the used ring.

use super::queue::{self, Buffer, Memory, Queue};
use super::transport::{
    ACKNOWLEDGE, DRIVER, DRIVER_OK, FEATURE_VERSION_1, FEATURES_OK, QueueNotifier, Reason,
    Transport,
};
use crate::interrupts::{VECTOR_CONFIG, VECTOR_DISK};
use crate::pci::{self, Function};
use bellwether_guest_logic::journal::{Request, SCAN_SECTORS};
use bellwether_guest_logic::journal_format::SECTOR_BYTES;
use core::cell::UnsafeCell;

pub const VENDOR_DEVICE: u32 = 0x1042_1af4;
const FEATURE_RO: u64 = 1 << 5;
pub const FEATURE_FLUSH: u64 = 1 << 9;

pub const TYPE_IN: u32 = 0;
pub const TYPE_OUT: u32 = 1;
pub const TYPE_FLUSH: u32 = 4;
/// The value that the driver puts in the status byte before a request. The specification defines no such status.
pub const STATUS_UNWRITTEN: u8 = 0xff;
const DATA_BYTES: usize = SCAN_SECTORS as usize * SECTOR_BYTES;

#[repr(C)]
struct Header {
    kind: u32,
    reserved: u32,
    sector: u64,
}

/// The buffers that the device reads and writes.
#[repr(C, align(4096))]
struct Dma {
    data: UnsafeCell<[u8; DATA_BYTES]>,
    header: UnsafeCell<Header>,
    status: UnsafeCell<u8>,
}

// SAFETY: only `Blk`, of which there is one, touches the buffers, and only while no request is in flight.
unsafe impl Sync for Dma {}

static QUEUE: Memory = Memory::new();
static DMA: Dma = Dma {
    data: UnsafeCell::new([0; DATA_BYTES]),
    header: UnsafeCell::new(Header { kind: 0, reserved: 0, sector: 0 }),
    status: UnsafeCell::new(0),
};

/// A virtio disk on PCI bus 0.
pub struct Blk {
    pub slot: u8,
    transport: Transport,
    queue: Queue,
    notifier: QueueNotifier,
    pub sectors: u64,
    pub read_only: bool,
    pub flush: bool,
    pub interrupts: bool,
    read_bytes: usize,
}

impl Blk {
    /// Starts the disk with this index. Returns `None` if there is no such disk, and an error if the disk cannot be
    /// used. No other `Blk` may exist.
    pub fn find(index: usize) -> Option<Result<Self, Reason>> {
        let function =
            pci::functions().filter(|f| f.vendor_device() == VENDOR_DEVICE).nth(index)?;
        Some(Self::start(function))
    }

    fn start(function: Function) -> Result<Self, Reason> {
        let transport = Transport::find(function)?;
        transport.reset()?;
        transport.add_status(ACKNOWLEDGE);
        transport.add_status(DRIVER);
        let offered = transport.device_features();
        if offered & FEATURE_VERSION_1 == 0 {
            return Err("no VIRTIO_F_VERSION_1");
        }
        let features = offered & (FEATURE_VERSION_1 | FEATURE_FLUSH | FEATURE_RO);
        transport.set_driver_features(features);
        transport.add_status(FEATURES_OK);
        if transport.status() & FEATURES_OK == 0 {
            return Err("features refused");
        }
        QUEUE.clear();
        let interrupts = transport.route_interrupts(VECTOR_CONFIG, VECTOR_DISK)?;
        let notifier = transport.enable_queue(0, queue::SIZE, QUEUE.areas())?;
        transport.add_status(DRIVER_OK);
        Ok(Self {
            slot: function.slot,
            queue: Queue::new(&QUEUE),
            notifier,
            sectors: transport.device_u64(0),
            transport,
            read_only: features & FEATURE_RO != 0,
            flush: features & FEATURE_FLUSH != 0,
            interrupts,
            read_bytes: 0,
        })
    }

    pub fn is_in_flight(&self) -> bool {
        self.queue.is_in_flight()
    }

    /// Resets the device. No request may be in flight.
    pub fn stop(&self) {
        if let Err(reason) = self.transport.reset() {
            crate::fatal!("virtio disk: {reason}");
        }
    }

    /// Starts a request. No other one may be in flight.
    pub fn submit(&mut self, request: &Request) {
        let data = address(DMA.data.get());
        let buffer =
            |bytes, device_writes| Some(Buffer { address: data, len: bytes as u32, device_writes });
        self.read_bytes = 0;
        let (kind, sector, buffer) = match *request {
            Request::Read { sector, sectors } => {
                self.read_bytes = (sectors as usize * SECTOR_BYTES).min(DATA_BYTES);
                (TYPE_IN, sector, buffer(self.read_bytes, true))
            }
            Request::Write { sector, data } => {
                // SAFETY: nothing is in flight, so the buffer is ours.
                unsafe { DMA.data.get().cast::<[u8; SECTOR_BYTES]>().write_volatile(data) };
                (TYPE_OUT, sector, buffer(SECTOR_BYTES, false))
            }
            Request::Flush => (TYPE_FLUSH, 0, None),
        };
        self.start_request(kind, sector, buffer);
    }

    /// Starts a write of generated data. No other request may be in flight.
    pub fn submit_words(&mut self, sector: u64, bytes: usize, mut next_word: impl FnMut() -> u64) {
        let (data, bytes) = (DMA.data.get().cast::<u64>(), bytes.min(DATA_BYTES));
        for index in 0..bytes / size_of::<u64>() {
            // SAFETY: nothing is in flight, so the buffer is ours. It is aligned, and the word is within it.
            unsafe { data.add(index).write_volatile(next_word()) };
        }
        self.read_bytes = 0;
        let buffer = Buffer { address: address(data), len: bytes as u32, device_writes: false };
        self.start_request(TYPE_OUT, sector, Some(buffer));
    }

    fn start_request(&mut self, kind: u32, sector: u64, data: Option<Buffer>) {
        // SAFETY: nothing is in flight, so the buffers are ours.
        unsafe {
            DMA.header.get().write_volatile(Header { kind, reserved: 0, sector });
            DMA.status.get().write_volatile(STATUS_UNWRITTEN);
        }
        let header = Buffer { address: address(DMA.header.get()), len: 16, device_writes: false };
        let status = Buffer { address: address(DMA.status.get()), len: 1, device_writes: true };
        match data {
            Some(data) => self.queue.submit(&[header, data, status]),
            None => self.queue.submit(&[header, status]),
        }
        self.notifier.ring();
    }

    /// Returns the status and the read data of the request in flight, or `None` if the device has not completed it yet.
    pub fn take_completion(&mut self) -> Option<(u8, &[u8])> {
        if !self.queue.take_completion() {
            return None;
        }
        // SAFETY: the device has returned the buffers, and `self` stays borrowed while they are read.
        let (status, data) = unsafe { (DMA.status.get().read_volatile(), &*DMA.data.get()) };
        if status == STATUS_UNWRITTEN {
            crate::fatal!("virtio completion without a status");
        }
        Some((status, &data[..self.read_bytes]))
    }
}

fn address<T>(buffer: *mut T) -> u64 {
    buffer.expose_provenance() as u64
}
