//! The virtio memory balloon (virtio 1.2, 5.5), through which a guest returns memory to its host.
//!
//! | queue | the guest |
//! |---|---|
//! | 0, 1 | inflates and deflates the balloon |
//! | 2 | reports memory statistics; the device keeps the buffer until it wants new ones |
//! | 3 | sends free page hints during a pre-copy (`hints.rs`) |
//! | 4 | reports pages that are currently free |
//!
//! Returned pages become holes in guest memory: they use no host memory, and are neither saved nor migrated. A
//! guest that runs out of memory deflates the balloon by itself.

mod hints;
mod saved;
mod stats;

pub use hints::Hinting;
pub use saved::BalloonV2;
pub use stats::Stats;

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use bellwether_memory::{DirtyLog, FreePages, GuestRam};
use parking_lot::Mutex;
use virtio_queue::Queue;
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::saved::SavedDevice;
use super::to_number;
use super::virtio::engine::{Backend, Broken, Engine, Queues};
use super::virtio::{FEATURE_INDIRECT, FEATURE_VERSION_1, Link, VirtioDevice, read_image};
use crate::base::clock;
use crate::base::gate::Gate;
use crate::devices::StateError;
use crate::kvm::kick::borrow_event;
use hints::Hints;

const INFLATE: usize = 0;
const DEFLATE: usize = 1;
const STATS: usize = 2;
const HINTS: usize = 3;
const REPORTING: usize = 4;
pub const QUEUES: usize = 5;
/// The queue count in older VMM versions, which had no free page hinting. Their last queue was for free page reporting.
const QUEUES_WITHOUT_HINTS: usize = 4;
const QUEUE_SIZES: [u16; QUEUES] = [128; QUEUES];
const DEVICE_TYPE: u16 = 5;
/// A device that fits no other class.
const PCI_CLASS: u32 = 0xff_0000;

const FEATURE_STATS: u64 = 1 << 1;
const FEATURE_DEFLATE_ON_OOM: u64 = 1 << 2;
const FEATURE_HINTS: u64 = 1 << 3;
const FEATURE_REPORTING: u64 = 1 << 5;

/// The balloon's page size, regardless of the guest's.
const PAGE_BYTES: u64 = 4096;
/// The maximum number of page numbers per buffer: four times what Linux sends.
const NUMBERS_MAX: usize = 1024;
const STATS_BYTES_MAX: usize = 512;
/// The maximum number of buffers per batch.
const BURST: usize = 64;
/// The minimum interval between requests for statistics, each of which wakes the guest.
const STATS_NS: u64 = 10_000_000_000;

/// The state that the device and its thread share.
struct Shared {
    /// The requested size of the balloon in pages, and the actual size that the guest reports.
    target: AtomicU32,
    actual: AtomicU32,
    has_driver: AtomicBool,
    stats: Mutex<Option<Stats>>,
    wants_stats: AtomicBool,
    ask: EventFd,
    gives_hints: AtomicBool,
    hints: Arc<Hints>,
}

pub struct Balloon {
    engine: Arc<Engine>,
    link: Arc<Link>,
    shared: Arc<Shared>,
    asked_ns: AtomicU64,
    ram: Arc<GuestRam>,
    /// Number of queues offered to the driver.
    queues: AtomicUsize,
}

impl Balloon {
    pub fn new(ram: Arc<GuestRam>, gate: Arc<Gate>, link: Arc<Link>) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            target: AtomicU32::new(0),
            actual: AtomicU32::new(0),
            has_driver: AtomicBool::new(false),
            stats: Mutex::default(),
            wants_stats: AtomicBool::new(false),
            ask: EventFd::new(EFD_NONBLOCK)?,
            gives_hints: AtomicBool::new(false),
            hints: Arc::default(),
        });
        let memory = ram.memory().clone();
        let taker = BalloonBackend { ram: Arc::clone(&ram), shared: Arc::clone(&shared) };
        let engine = Engine::start("balloon", QUEUES, memory, gate, Arc::clone(&link), taker)?;
        let (asked_ns, queues) = (AtomicU64::new(0), AtomicUsize::new(QUEUES));
        Ok(Self { engine, link, shared, asked_ns, ram, queues })
    }

    /// Requests free page hints until the returned value is dropped. Returns `None` if the driver does not support
    /// hints.
    pub fn ask_for_hints(&self, log: &dyn DirtyLog) -> io::Result<Option<Hinting>> {
        if !self.shared.gives_hints.load(Ordering::SeqCst) {
            return Ok(None);
        }
        let pages = FreePages::watch(&self.ram, log)?;
        let (hints, link) = (Arc::clone(&self.shared.hints), Arc::clone(&self.link));
        Ok(Some(Hinting::begin(hints, link, pages)))
    }

    /// Tells the driver to read the configuration again, in case the driver missed a change while the guest was paused.
    pub fn remind(&self) {
        if self.has_driver() {
            self.link.notify_config();
        }
    }

    /// Asks the guest to give up `bytes` of its memory.
    pub fn set_target(&self, bytes: u64) {
        let pages = u32::try_from(bytes / PAGE_BYTES).unwrap_or(u32::MAX);
        if self.shared.target.swap(pages, Ordering::SeqCst) != pages {
            self.link.notify_config();
        }
    }

    pub fn has_driver(&self) -> bool {
        self.shared.has_driver.load(Ordering::SeqCst)
    }

    /// The requested and the actual size of the balloon, in bytes.
    pub fn target_and_actual(&self) -> (u64, u64) {
        let bytes = |pages: &AtomicU32| u64::from(pages.load(Ordering::SeqCst)) * PAGE_BYTES;
        (bytes(&self.shared.target), bytes(&self.shared.actual))
    }

    /// The guest's last memory statistics. Also requests new ones if the last request was long ago.
    pub fn stats(&self) -> Option<Stats> {
        let now = clock::boottime_ns();
        let asked = self.asked_ns.load(Ordering::SeqCst);
        if asked == 0 || now - asked > STATS_NS {
            self.asked_ns.store(now, Ordering::SeqCst);
            self.shared.wants_stats.store(true, Ordering::SeqCst);
            // The write fails only if the counter is full, and then a wake-up is already pending.
            let _woken = self.shared.ask.write(1);
        }
        *self.shared.stats.lock()
    }
}

impl SavedDevice for Balloon {
    type Form = BalloonV2;

    fn save(&self) -> BalloonV2 {
        BalloonV2 {
            engine: self.engine.save(),
            target_pages: self.shared.target.load(Ordering::SeqCst),
            actual_pages: self.shared.actual.load(Ordering::SeqCst),
            hint_command: self.shared.hints.last(),
        }
    }

    fn restore(&self, state: &BalloonV2) -> Result<(), StateError> {
        self.shared.target.store(state.target_pages, Ordering::SeqCst);
        self.shared.actual.store(state.actual_pages, Ordering::SeqCst);
        self.shared.hints.restore(state.hint_command);
        let mut engine = state.engine.clone();
        if let Some(queues) = &mut engine.queues {
            queues.resize(QUEUES, None);
        }
        self.shared.note_driver(engine.queues.is_some().then_some(engine.features));
        self.engine.restore(&engine)
    }
}

impl Shared {
    /// Records the features of a newly activated driver. `None` means that no driver is active.
    fn note_driver(&self, features: Option<u64>) {
        self.has_driver.store(features.is_some(), Ordering::SeqCst);
        let gives_hints = features.is_some_and(|features| features & FEATURE_HINTS != 0);
        self.gives_hints.store(gives_hints, Ordering::SeqCst);
    }
}

/// The backend that the device's thread runs.
struct BalloonBackend {
    ram: Arc<GuestRam>,
    shared: Arc<Shared>,
}

impl Backend for BalloonBackend {
    fn host(&self) -> Option<BorrowedFd<'_>> {
        Some(borrow_event(&self.shared.ask))
    }

    fn serve(&mut self, queues: &mut Queues<'_>) -> Result<bool, Broken> {
        // Reset the eventfd first, so that any later signal wakes the thread again.
        let _woken = self.shared.ask.read();
        let inflated = self.inflate(queues)?;
        let deflated = deflate(queues)?;
        // A driver without the hinting feature uses the hinting queue's index for free page reporting.
        let hinted = if queues.features & FEATURE_HINTS != 0 {
            self.process_hints(queues)?
        } else {
            self.take_free(queues, HINTS)?
        };
        let reported = self.take_free(queues, REPORTING)?;
        self.process_stats(queues)?;
        Ok([inflated, deflated, hinted, reported].contains(&BURST))
    }
}

impl BalloonBackend {
    fn inflate(&self, queues: &mut Queues<'_>) -> Result<usize, Broken> {
        let mut bytes = [0; NUMBERS_MAX * 4];
        for count in 0..BURST {
            let Some(chain) = queues.pop(INFLATE)? else { return Ok(count) };
            let len = chain.gather(queues.memory, &mut bytes)?;
            let numbers = bytes[..len].as_chunks::<4>().0;
            let mut pages: Vec<u32> = numbers.iter().map(|it| u32::from_le_bytes(*it)).collect();
            pages.sort_unstable();
            for run in pages.chunk_by(|page, next| next - page <= 1) {
                let (first, last) = (u64::from(run[0]), u64::from(run[run.len() - 1]));
                self.take(first * PAGE_BYTES, (last - first + 1) * PAGE_BYTES);
            }
            queues.push(INFLATE, chain.head, 0)?;
        }
        Ok(BURST)
    }

    fn take_free(&self, queues: &mut Queues<'_>, queue: usize) -> Result<usize, Broken> {
        for count in 0..BURST {
            let Some(chain) = queues.pop(queue)? else { return Ok(count) };
            for piece in &chain.writable {
                self.take(piece.address.0, piece.len.into());
            }
            queues.push(queue, chain.head, 0)?;
        }
        Ok(BURST)
    }

    /// Processes the hinting queue. A readable buffer gives the command ID, and the writable buffers that follow
    /// are the free pages.
    fn process_hints(&self, queues: &mut Queues<'_>) -> Result<usize, Broken> {
        for count in 0..BURST {
            let Some(chain) = queues.pop(HINTS)? else { return Ok(count) };
            let mut command = [0; 4];
            if chain.gather(queues.memory, &mut command)? == command.len() {
                self.shared.hints.set_command_id(u32::from_le_bytes(command));
            }
            chain.writable.iter().for_each(|piece| self.shared.hints.note(&self.ram, piece));
            queues.push(HINTS, chain.head, 0)?;
        }
        Ok(BURST)
    }

    /// Frees a range of guest memory. A failure is harmless: the memory just stays allocated.
    fn take(&self, address: u64, length: u64) {
        if let Err(error) = self.ram.free_pages(address, length) {
            tracing::debug!(%error, address, length, "cannot release balloon pages");
        }
    }

    /// Reads the memory statistics from the buffer that the guest has queued. Marking that buffer as used asks the
    /// guest for new statistics, so the buffer is put back into the queue until new ones are wanted.
    fn process_stats(&self, queues: &mut Queues<'_>) -> Result<(), Broken> {
        let Some(chain) = queues.pop(STATS)? else { return Ok(()) };
        let mut bytes = [0; STATS_BYTES_MAX];
        let len = chain.gather(queues.memory, &mut bytes)?;
        let stats = Stats::read(&bytes[..len]);
        *self.shared.stats.lock() = Some(stats);
        if self.shared.wants_stats.swap(false, Ordering::SeqCst) {
            queues.push(STATS, chain.head, 0)
        } else {
            queues.unpop(STATS);
            Ok(())
        }
    }
}

/// Acknowledges deflate requests. Nothing else is needed, because the kernel allocates the pages when the guest
/// touches them.
fn deflate(queues: &mut Queues<'_>) -> Result<usize, Broken> {
    for count in 0..BURST {
        let Some(chain) = queues.pop(DEFLATE)? else { return Ok(count) };
        queues.push(DEFLATE, chain.head, 0)?;
    }
    Ok(BURST)
}

impl VirtioDevice for Balloon {
    fn device_type(&self) -> u16 {
        DEVICE_TYPE
    }

    fn pci_class(&self) -> u32 {
        PCI_CLASS
    }

    fn features(&self) -> u64 {
        let takes_hints = self.queues.load(Ordering::SeqCst) == QUEUES;
        let hints = if takes_hints { FEATURE_HINTS } else { 0 };
        FEATURE_VERSION_1
            | hints
            | FEATURE_INDIRECT
            | FEATURE_STATS
            | FEATURE_DEFLATE_ON_OOM
            | FEATURE_REPORTING
    }

    fn queue_sizes(&self) -> &[u16] {
        &QUEUE_SIZES[..self.queues.load(Ordering::SeqCst)]
    }

    /// Reduces the number of queues for a guest that was saved by an older build, which had no hinting queue.
    fn limit_queues(&self, queues: usize) {
        if queues == QUEUES_WITHOUT_HINTS {
            self.queues.store(queues, Ordering::SeqCst);
        }
    }

    /// The configuration space: num_pages (4 bytes), actual (4, written by the guest) and free_page_hint_cmd_id (4).
    fn read_config(&self, offset: u64, data: &mut [u8]) {
        let Shared { target, actual, hints, .. } = self.shared.as_ref();
        let pages = [target, actual].map(|pages| pages.load(Ordering::SeqCst));
        let image = [pages[0], pages[1], hints.command()].map(u32::to_le_bytes).concat();
        read_image(&image, offset, data);
    }

    fn write_config(&self, offset: u64, data: &[u8]) {
        if (offset, data.len()) == (4, 4) {
            self.shared.actual.store(to_number(data) as u32, Ordering::SeqCst);
        }
    }

    fn queue_events(&self) -> &[EventFd] {
        &self.engine.doorbells()[..self.queues.load(Ordering::SeqCst)]
    }

    fn activate(&self, features: u64, queues: Vec<Option<Queue>>) {
        self.shared.note_driver(Some(features));
        self.engine.activate(features, queues);
    }

    fn reset(&self) {
        self.engine.reset();
        self.shared.note_driver(None);
        // A new driver starts with an empty balloon.
        self.shared.actual.store(0, Ordering::SeqCst);
    }
}
