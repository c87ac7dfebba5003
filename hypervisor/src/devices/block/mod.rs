//! A disk, its worker thread, and the virtio block device (virtio 1.2, 5.2) that presents the disk to the guest. A disk
//! on another bus gets its requests from an inbox instead of virtqueues (`inbox.rs`), and processes them in the same
//! way. `admission.rs` decides when a request may be submitted.
//!
//! A worker thread takes requests from its queues, keeps several in flight, and adds each to the used ring on completion.
//! It leaves the vCPU gate only when none is in flight, so a disk is *drained* once its workers have left. With io_uring each
//! queue has a worker (`lanes.rs`); otherwise one serves them round-robin.
//!
//! The PCI transport negotiates with the driver. While the worker is inside the gate, no other thread accesses the
//! queues. The worker leaves when nothing is left to do, the gate closes or the device is reset. [`Block::save`]
//! accesses the queues only while the worker is outside the gate.

mod admission;
mod budget;
mod buffers;
mod copier;
mod disk;
mod execute;
mod fault;
mod filling;
mod inbox;
mod lanes;
mod limits;
mod mirror;
mod old;
mod polling;
mod preserved;
mod request;
mod ring;
mod rings;
mod saved;
mod submit;
mod synchronous;
mod thin;
mod threads;
mod vectored;
mod worker;

pub(crate) use admission::{DELAY_POLL_INTERVAL, RETRY_INTERVAL};
pub use bellwether_broker::fs::is_zero;
pub use budget::{Budget, PointError};
pub use copier::Copier;
pub use disk::{Caching, Disk, DiskError, SECTOR_BYTES, SyncError};
pub use fault::DiskFaults;
pub use inbox::{Client, DiskController};
pub use mirror::{Mirror, Stage};
pub use old::{OldContent, data_from};
pub use preserved::Preserved;
pub use request::{Parsed, RANGE_BYTES_MAX, Request, RequestError, RequestKind, parse};
pub use rings::{probe_io_uring, reserve_rings};
pub use saved::{BlockV2, DiskV1};
pub use synchronous::{Access, Refusal};
pub use thin::Locked;
pub(crate) use worker::wait;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::{io, thread};

use bellwether_types::vm::DiskOptions;
use bellwether_types::{DiskCache, DiskErrorPolicy};
use parking_lot::Mutex;
use virtio_queue::{Queue, QueueT};
use vm_memory::{Bytes, GuestAddress};
use vmm_sys_util::eventfd::EventFd;

use super::saved::SavedDevice;
use super::virtio::suppression::negotiate;
use super::virtio::{
    FEATURE_EVENT_INDEX, FEATURE_INDIRECT, FEATURE_VERSION_1, Link, QueueV1, VirtioDevice,
    read_image,
};
use crate::GuestMemory;
use crate::base::barrier::{Outlet, Window};
use crate::devices::StateError;
use inbox::Inbox;
use lanes::Lanes;
use limits::Limits;
use submit::IoBackend;

/// The maximum number of queues. A guest with more vCPUs shares them.
pub const QUEUES_MAX: usize = 4;
const QUEUE_SIZES: [u16; QUEUES_MAX] = [256; QUEUES_MAX];
const DEVICE_TYPE: u16 = 2;
/// Mass storage, SCSI: what drivers expect of virtio-blk.
const PCI_CLASS: u32 = 0x01_0000;

/// The discard alignment. File systems free space in blocks of 4 KiB.
const DISCARD_SECTORS: u32 = 8;

const FEATURE_SEG_MAX: u64 = 1 << 2;
const FEATURE_READ_ONLY: u64 = 1 << 5;
const FEATURE_BLK_SIZE: u64 = 1 << 6;
const FEATURE_FLUSH: u64 = 1 << 9;
const FEATURE_MQ: u64 = 1 << 12;
const FEATURE_DISCARD: u64 = 1 << 13;
const FEATURE_WRITE_ZEROES: u64 = 1 << 14;

/// The source of a request, to which its completion is reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A virtqueue, the head of a chain in it, and the chain's status byte.
    Queue {
        queue: usize,
        head: u16,
        status: GuestAddress,
    },
    Inbox {
        tag: u32,
    },
}

/// Where a disk's requests come from.
enum Source {
    Virtio(Arc<Link>),
    Inbox(Inbox),
}

/// The queues and negotiated features of an active virtio driver. A disk behind an emulated controller always has this
/// state, but without queues.
#[derive(Default)]
struct Active {
    queues: Vec<Option<Queue>>,
    windows: [Window; QUEUES_MAX],
    /// The next queue in the round-robin order.
    turn: usize,
    /// Requests that were taken from a queue and must be restarted.
    again: VecDeque<(Origin, Request)>,
    /// Whether the driver negotiated flushes. If not, each write is made durable before it is acknowledged.
    has_flush: bool,
}

impl Active {
    /// Returns `None` if the driver uses no queue.
    fn new(queues: Vec<Option<Queue>>, has_flush: bool) -> Option<Self> {
        if queues.iter().all(Option::is_none) {
            return None;
        }
        Some(Self { queues, has_flush, ..Self::default() })
    }

    /// Returns the queue states as if the requests in `again` had never been taken from their queues. To that end,
    /// their head indices are written back to the available ring, ahead of the pending requests.
    ///
    /// That write is safe. The ring entries are free, because the chains have not been returned. Drivers do not read
    /// those entries, and the guest is paused.
    fn untaken(&self, memory: &GuestMemory) -> Vec<Option<QueueV1>> {
        let mut queues: Vec<_> =
            self.queues.iter().map(|queue| queue.as_ref().map(QueueV1::of)).collect();
        for (origin, _) in self.again.iter().rev() {
            let Origin::Queue { queue, head, .. } = origin else { continue };
            let Some(queue) = &mut queues[*queue] else { continue };
            queue.next_avail = queue.next_avail.wrapping_sub(1);
            let place = 4 + 2 * u64::from(queue.next_avail % queue.size);
            // This cannot fail, because an active queue lies in guest memory.
            let _written = memory.write_obj(*head, GuestAddress(queue.driver + place));
        }
        queues
    }
}

/// A disk and its I/O backend. Creating it reads from the disk.
pub struct Backend {
    disk: Disk,
    io: IoBackend,
    is_measured: bool,
}

impl Backend {
    pub fn new(disk: Disk, cache: DiskCache) -> Self {
        Self { io: IoBackend::choose(&disk, cache), disk, is_measured: false }
    }

    /// Creates the backend for a file that will replace a running guest's disk, and whose length is already known.
    /// Switching to this backend later needs no I/O on the file.
    pub fn replacement(disk: Disk, cache: DiskCache) -> Self {
        Self { is_measured: true, ..Self::new(disk, cache) }
    }

    pub fn disk(&self) -> &Disk {
        &self.disk
    }
}

/// The state that the worker and the device share.
struct Shared {
    disk: Disk,
    /// Set if the disk's size is known to be current, because no other runner can have resized it since it was opened.
    is_measured: bool,
    on_error: DiskErrorPolicy,
    limits: Mutex<Limits>,
    memory: GuestMemory,
    faults: Arc<DiskFaults>,
    source: Source,
    lanes: Lanes,
    /// Tells the worker to stop taking requests, because a reset is waiting for the queues.
    is_resetting: AtomicBool,
    /// Tells the worker to exit, because the device was dropped.
    is_over: AtomicBool,
}

/// One disk with its worker thread. It is either a virtio block device, or gets its requests from an emulated
/// controller through an inbox (`inbox.rs`).
pub struct Block {
    shared: Arc<Shared>,
    /// For each queue, the eventfd that notifies its worker.
    doorbells: Vec<EventFd>,
    /// Number of queues offered to the driver.
    queues: AtomicUsize,
}

impl Block {
    /// Creates a virtio device for `disk`, and starts its worker. `link` determines the number of queues.
    pub fn new(
        disk: Disk,
        options: &DiskOptions,
        memory: GuestMemory,
        faults: Arc<DiskFaults>,
        link: Arc<Link>,
    ) -> io::Result<Self> {
        Self::on(Backend::new(disk, options.cache), options, memory, faults, link)
    }

    /// Like `new`, for an existing backend. It does no I/O on the disk.
    pub fn on(
        backend: Backend,
        options: &DiskOptions,
        memory: GuestMemory,
        faults: Arc<DiskFaults>,
        link: Arc<Link>,
    ) -> io::Result<Self> {
        Self::start(backend, options, memory, faults, Source::Virtio(link))
    }

    /// Creates a disk that is not a virtio device, and gets its requests through [`Self::submit`].
    pub fn with_inbox(
        backend: Backend,
        options: &DiskOptions,
        memory: GuestMemory,
        faults: Arc<DiskFaults>,
    ) -> io::Result<Self> {
        Self::start(backend, options, memory, faults, Source::Inbox(Inbox::default()))
    }

    fn start(
        Backend { disk, io, is_measured }: Backend,
        options: &DiskOptions,
        memory: GuestMemory,
        faults: Arc<DiskFaults>,
        source: Source,
    ) -> io::Result<Self> {
        let (queues, active) = match &source {
            Source::Virtio(link) => (link.queues().min(QUEUES_MAX), None),
            Source::Inbox(_) => (0, Some(Active { has_flush: true, ..Active::default() })),
        };
        let lane_backends = io.for_queues(&disk, queues);
        let lanes = Lanes::new(lane_backends.len())?;
        *lanes.active(0) = active;
        let doorbells =
            (0..queues).map(|it| lanes.doorbell(it).try_clone()).collect::<Result<_, _>>()?;
        let shared = Arc::new(Shared {
            disk,
            is_measured,
            on_error: options.on_error,
            limits: Mutex::new(Limits::new(options.limits)),
            memory,
            faults,
            source,
            lanes,
            is_resetting: AtomicBool::new(false),
            is_over: AtomicBool::new(false),
        });
        shared.faults.gate().barrier.register(&shared);
        let this = Self { shared, doorbells, queues: AtomicUsize::new(queues) };
        for (lane, io) in lane_backends.into_iter().enumerate() {
            let (shared, name) = (Arc::clone(&this.shared), format!("disk{}", this.disk().index()));
            thread::Builder::new().name(name).spawn(move || worker::run(&shared, lane, io))?;
        }
        Ok(this)
    }

    pub fn disk(&self) -> &Disk {
        &self.shared.disk
    }

    /// Waits until the requests that are in flight have ended.
    pub fn drain(&self) {
        self.shared.lanes.each(|_| ());
    }

    fn queues(&self) -> usize {
        self.queues.load(Ordering::SeqCst)
    }

    /// Makes the disk larger, and tells a virtio driver.
    pub fn resize(&self, bytes: u64) -> Result<(), DiskError> {
        let _in_flight = self.shared.lanes.resizing.lock();
        let announced = self.disk().thin().preserve(&self.locked(), &[]);
        announced.map_err(|source| DiskError::Open {
            path: self.disk().path().into(),
            access: "growing",
            source,
        })?;
        self.shared.disk.resize(bytes)?;
        self.shared.link().inspect(|link| link.notify_config());
        Ok(())
    }

    /// The part of a disk's saved state that is the same on every bus.
    pub fn save_disk(&self) -> DiskV1 {
        DiskV1 { sectors: self.disk().sectors(), read_only: self.disk().is_read_only() }
    }

    /// Checks that the disk is the one that the VM was saved with.
    pub fn restore_disk(&self, state: DiskV1) -> Result<(), StateError> {
        let disk = &self.shared.disk;
        if !self.shared.is_measured {
            disk.measure().map_err(|error| StateError::Disk(error.into()))?;
        }
        if state.read_only == disk.is_read_only() && disk.keep_length(state.sectors) {
            return Ok(());
        }
        Err(StateError::OtherDisk {
            path: disk.path().to_owned(),
            saved_sectors: state.sectors,
            was_read_only: state.read_only,
            sectors: disk.sectors(),
            is_read_only: disk.is_read_only(),
        })
    }
}

impl Drop for Block {
    /// Tells the worker to exit. The disk is closed once the worker has exited.
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::SeqCst);
        self.shared.lanes.ring();
    }
}

impl SavedDevice for Block {
    type Form = BlockV2;

    /// Returns the device's state. The worker must be outside the vCPU gate, so that no request is half done.
    fn save(&self) -> BlockV2 {
        let (mut queues, mut has_flush) = (vec![None; self.queues()], false);
        self.shared.lanes.each(|active| {
            has_flush = active.has_flush;
            queues
                .iter_mut()
                .zip(active.untaken(&self.shared.memory))
                .for_each(|(all, own)| *all = all.or(own));
        });
        let DiskV1 { sectors, read_only } = self.save_disk();
        BlockV2 { sectors, read_only, has_flush, is_broken: self.shared.is_broken(), queues }
    }

    /// Restores the device. Fails unless the disk's size and read-only mode match the saved state.
    fn restore(&self, state: &BlockV2) -> Result<(), StateError> {
        self.restore_disk(DiskV1 { sectors: state.sectors, read_only: state.read_only })?;
        if state.queues.len() != self.queues() {
            return Err(StateError::QueueCount {
                saved: state.queues.len(),
                actual: self.queues(),
            });
        }
        let queues = state.queues.iter().map(|queue| queue.map(QueueV1::to_queue).transpose());
        let queues: Vec<_> = queues.collect::<Result<_, _>>()?;
        if queues.iter().flatten().any(|queue| !queue.is_valid(&self.shared.memory)) {
            return Err(StateError::QueueOutsideMemory);
        }
        self.shared.lanes.assign(queues, state.has_flush, state.is_broken);
        Ok(())
    }
}

impl Outlet for Shared {
    fn cut(&self, is_first: bool) {
        self.lanes.each(|it| Window::cut_all(&mut it.windows, &it.queues, &self.memory, is_first));
    }

    fn release(&self, _: bool) {
        self.lanes.ring();
    }
}

impl Shared {
    fn link(&self) -> Option<&Link> {
        match &self.source {
            Source::Virtio(link) => Some(link),
            Source::Inbox(_) => None,
        }
    }

    fn is_broken(&self) -> bool {
        self.lanes.is_broken.load(Ordering::SeqCst)
    }
}

/// The configuration space (virtio 1.2, 5.2.4), with the fields that are offered: capacity, seg_max, blk_size,
/// num_queues, and the sector and segment limits of discard and write-zeroes.
fn config_of(disk: &Disk, queues: usize) -> [u8; 60] {
    let mut image = [0; 60];
    let mut put = |at: usize, bytes: &[u8]| image[at..at + bytes.len()].copy_from_slice(bytes);
    put(0, &disk.sectors().to_le_bytes());
    // A request's header and status take two descriptors of the queue.
    put(12, &(u32::from(QUEUE_SIZES[0]) - 2).to_le_bytes());
    put(20, &(disk.sector_bytes() as u32).to_le_bytes());
    put(34, &(queues as u16).to_le_bytes());
    let sectors_max = (RANGE_BYTES_MAX / SECTOR_BYTES) as u32;
    if disk.unmaps() {
        put(36, &sectors_max.to_le_bytes());
        put(40, &1u32.to_le_bytes());
        put(44, &DISCARD_SECTORS.to_le_bytes());
    }
    if !disk.is_read_only() {
        put(48, &sectors_max.to_le_bytes());
        put(52, &1u32.to_le_bytes());
        put(56, &[u8::from(disk.unmaps())]);
    }
    image
}

impl VirtioDevice for Block {
    fn device_type(&self) -> u16 {
        DEVICE_TYPE
    }

    fn pci_class(&self) -> u32 {
        PCI_CLASS
    }

    fn features(&self) -> u64 {
        let disk = &self.shared.disk;
        let access = if disk.is_read_only() { FEATURE_READ_ONLY } else { FEATURE_WRITE_ZEROES };
        let discard = if disk.unmaps() { FEATURE_DISCARD } else { 0 };
        let queues = if self.queues() > 1 { FEATURE_MQ } else { 0 };
        FEATURE_VERSION_1
            | FEATURE_INDIRECT
            | FEATURE_SEG_MAX
            | FEATURE_BLK_SIZE
            | FEATURE_FLUSH
            | access
            | discard
            | queues
            | self.shared.link().map_or(0, |link| link.if_revised(FEATURE_EVENT_INDEX))
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES[..self.queues()]
    }

    fn limit_queues(&self, queues: usize) {
        self.queues.fetch_min(queues.max(1), Ordering::SeqCst);
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let image = config_of(&self.shared.disk, self.queues());
        read_image(&image, offset, data);
    }

    fn queue_events(&self) -> &[EventFd] {
        &self.doorbells[..self.queues()]
    }

    fn restore_features(&self, features: u64) {
        self.shared.lanes.each(|active| negotiate(&mut active.queues, features));
    }

    fn activate(&self, features: u64, mut queues: Vec<Option<Queue>>) {
        negotiate(&mut queues, features);
        let has_flush = features & FEATURE_FLUSH != 0;
        self.shared.lanes.assign(queues, has_flush, false);
    }

    fn reset(&self) {
        // The worker holds the lock for as long as it serves requests. So once we have the lock, no request is
        // outstanding.
        self.shared.is_resetting.store(true, Ordering::SeqCst);
        self.shared.lanes.assign(Vec::new(), false, false);
        self.shared.is_resetting.store(false, Ordering::SeqCst);
    }
}
