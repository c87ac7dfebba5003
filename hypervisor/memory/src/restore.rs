//! On-demand restore of guest memory: the VM starts immediately, and pages are loaded when they are touched.
//!
//! ```text
//!   start ----> loading ----> complete    unregistered from userfaultfd: ordinary memory
//!                 ^  |
//!           retry |  +------> failed      a chunk cannot be read in time, or its checksum is wrong
//!                 \--------------/        (no retry for a corrupt chunk)
//! ```
//!
//! - **Fault threads** serve threads that wait for a page. They read its chunk (256 KiB), verify it, and only then
//!   map its pages. A page that is not in the file is zero, and needs no read.
//! - **Fill threads** load the rest, 1 MiB at a time, most recently written pages first. They yield while a fault
//!   is being served.
//! - Faults from vCPUs in KVM, from device threads and from system calls on guest memory are handled alike, because
//!   all use the same mapping.
//!
//! **A failed read** is retried with backoff until `read_timeout` expires, and then the load has failed.
//! [`LazyRestore::retry`] restarts it for the chunks that are not corrupt, and the waiting threads then get their
//! pages.
//!
//! **After a failure** a corrupt chunk stays missing permanently. A thread that touches it blocks, and never reads
//! zeros or wrong data. All other chunks are still served on demand, so that the VMM can stop its other threads and
//! report the error. Only ending the process unblocks a thread that waits for a corrupt page (`SIGKILL` reaches
//! it). The VMM must not close the userfaultfd, because the thread would then read zeros. For that reason, dropping
//! a [`LazyRestore`] closes nothing: the load continues, and its threads keep the descriptor and the memory.
//!
//! **Until the load is complete**, guest memory must not be saved ([`crate::save_memory`] refuses), and no page may
//! be returned to the host (balloon, `MADV_REMOVE`), because the next access to it would block forever. The kernel
//! may not make huge pages either, which would fill the missing pages with zeros. If a page is present before it is
//! loaded, the load fails.
//!
//! Without userfaultfd, all memory is read and verified before [`LazyRestore::start`] returns.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use bellwether_statefile::{ChunkFailure, StateFile};

use crate::ahead::Ahead;
use crate::behind;
use crate::faults;
use crate::loader::{self, LoadSettings, Loader, Sink};
use crate::ram::{GuestRam, RamError};
use crate::userfault::Userfaultfd;
use crate::wanted::Wanted;

/// Where the userfaultfd comes from.
#[derive(Debug, Default)]
pub enum UserfaultSource {
    /// Open a userfaultfd now. If that fails, load all memory before the guest starts.
    #[default]
    Open,
    /// Use a userfaultfd that was opened earlier, for example before entering the jail.
    Given(Userfaultfd),
    /// Do not use userfaultfd: load all memory before the guest starts.
    Never,
}

fn micros(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_micros()).unwrap_or(u64::MAX)
}

/// An event from loading guest memory on demand. `Complete` is sent once, and `Failed` each time the load or a retry of
/// it fails. After `Failed` the VM must pause, and must not resume until a retry is accepted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LazyEvent {
    Complete,
    Failed { chunk: Option<u64>, error: String },
}

/// The event callback. It runs on one of the load's threads, and must not block.
pub type EventSink = Box<dyn Fn(LazyEvent) + Send + Sync>;

/// Options of a restore.
pub struct LazyOptions {
    /// Number of threads that serve faults, at least one. More threads hide the storage latency when several vCPUs
    /// wait.
    pub fault_threads: usize,
    /// Number of threads that load pages in the background, without waiting for a fault. At least one.
    pub fill_threads: usize,
    /// The combined rate limit of the background (fill) threads while the guest runs. Faults are not limited.
    pub fill_bytes_per_s_max: Option<u64>,
    pub userfaultfd: UserfaultSource,
    /// If at most this many bytes are missing after a prefetch, they are loaded before the guest runs. The missing
    /// pages are those that the guest wrote last, so it will soon touch them again. They are contiguous in the file, so
    /// reading them together is quicker than letting the guest fault on each one.
    pub at_once_bytes_max: u64,
    /// The limit that applies instead of `at_once_bytes_max` if the kernel's userfaultfd lacks minor faults. On such a
    /// kernel, each outdated prefetched page must be removed before its current version can be loaded on demand. Up to
    /// this size, it is faster to read all missing pages before the guest runs.
    pub at_once_instead_bytes_max: u64,
    /// How long a failed read is retried before the load fails.
    pub read_timeout: Duration,
    pub on_event: Option<EventSink>,
}

impl Default for LazyOptions {
    fn default() -> Self {
        Self {
            fault_threads: 2,
            fill_threads: 2,
            fill_bytes_per_s_max: None,
            userfaultfd: UserfaultSource::default(),
            at_once_bytes_max: 4 << 20,
            at_once_instead_bytes_max: 128 << 20,
            read_timeout: Duration::from_secs(30),
            on_event: None,
        }
    }
}

/// How the memory is restored.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RestoreMode {
    /// Pages are loaded when they are touched, and the rest in the background.
    OnDemand,
    /// All memory was loaded before the start, because userfaultfd is unavailable.
    Eager { reason: String },
    /// All memory was loaded before the start, most of it by prefetch.
    Ahead,
}

/// The state of a load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LoadPhase {
    Loading,
    Complete,
    Failed,
}

/// The progress of a load.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    pub phase: LoadPhase,
    pub loaded_bytes: u64,
    /// The total size of the pages in the file, excluding zero pages.
    pub total_bytes: u64,
    /// The number of faults that had to read a chunk from the file.
    pub faults_loaded: u64,
    /// The number of faults on zero pages, which need no read.
    pub faults_zero: u64,
    /// The longest time from reading a fault event to providing the page.
    pub fault_micros_max: u64,
}

/// Why memory could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Chunk(#[from] ChunkFailure),
    #[error("memory chunk {chunk}: mapping its pages into the guest: {source}")]
    Place { chunk: u64, source: io::Error },
    #[error("memory chunk {chunk}: {source}")]
    Fill { chunk: u64, source: RamError },
    #[error("{operation}: {source}")]
    Userfault { operation: &'static str, source: io::Error },
}

impl LoadError {
    /// Whether the error lies with the storage rather than the file's contents, so that a retry may succeed.
    pub fn may_pass(&self) -> bool {
        matches!(self, Self::Chunk(failure) if failure.may_pass())
    }

    /// The affected chunk, if any.
    pub fn chunk(&self) -> Option<u64> {
        match self {
            Self::Chunk(failure) => Some(failure.chunk),
            Self::Place { chunk, .. } | Self::Fill { chunk, .. } => Some(*chunk),
            Self::Userfault { .. } => None,
        }
    }
}

/// A restore of guest memory could not be started, or has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("restore of guest memory from {path}: the file's memory regions do not match the VM's")]
    OtherMemory { path: String },
    #[error("restore of guest memory from {path}: guest memory has already been restored")]
    NotFresh { path: String },
    #[error("restore of guest memory: {operation}: {source}")]
    Setup { operation: &'static str, source: Arc<io::Error> },
    #[error("restore of guest memory: {0}; the VM cannot continue")]
    Load(Arc<LoadError>),
    #[error("restore of guest memory: {0}")]
    Ram(Arc<RamError>),
}

/// A restore in progress. Dropping it does not stop the load.
pub struct LazyRestore {
    loader: Arc<Loader>,
    mode: RestoreMode,
    fill_threads: usize,
}

impl LazyRestore {
    /// Starts to load the memory of a file into fresh guest memory with the same regions. The VM
    /// may run and devices may use the memory as soon as this returns.
    ///
    /// After an error the memory must not be used. Drop it.
    pub fn start(
        ram: Arc<GuestRam>,
        file: StateFile,
        mut options: LazyOptions,
    ) -> Result<Self, RestoreError> {
        let path = || file.path().display().to_string();
        if file.header().regions != ram.regions() {
            return Err(RestoreError::OtherMemory { path: path() });
        }
        if !ram.begin_loading() {
            return Err(RestoreError::NotFresh { path: path() });
        }
        ram.forbid_huge_pages().map_err(of_ram)?;
        let (sink, mode) = choose_sink(&ram, std::mem::take(&mut options.userfaultfd));
        let wanted = Wanted::all_of(&file);
        Self::begin(ram, file, sink, mode, options, wanted)
    }

    /// Like [`Self::start`], for memory that was prefetched from the same file. If few pages are still missing, they
    /// are loaded before this returns. Otherwise they are loaded on demand. The threshold is
    /// [`LazyOptions::at_once_bytes_max`], or the higher [`LazyOptions::at_once_instead_bytes_max`] if the kernel's
    /// userfaultfd lacks minor faults.
    pub fn start_after(
        ahead: Ahead,
        file: StateFile,
        mut options: LazyOptions,
    ) -> Result<Self, RestoreError> {
        let ram = Arc::clone(ahead.ram());
        if file.header().regions != ram.regions() {
            return Err(RestoreError::OtherMemory { path: file.path().display().to_string() });
        }
        let begun = Instant::now();
        let compared = ahead.compare(&file);
        let (missing_bytes, compare_us) = (compared.missing_bytes(), micros(begun));
        compared.clear_zero(&ram, &file).map_err(of_ram)?;
        if missing_bytes > options.at_once_bytes_max {
            ram.forbid_huge_pages().map_err(of_ram)?;
            let source = std::mem::take(&mut options.userfaultfd);
            let source = match behind::hold_back(&ram, compared.places_missing(&file), source) {
                Ok(userfaultfd) => {
                    let all_us = micros(begun);
                    tracing::info!(
                        missing_bytes,
                        compare_us,
                        all_us,
                        "prefetch verified; loading the rest on demand"
                    );
                    let sink = Sink::Behind(userfaultfd);
                    let mode = RestoreMode::OnDemand;
                    return Self::begin(ram, file, sink, mode, options, compared.wanted());
                }
                Err(source) => source,
            };
            if missing_bytes > options.at_once_instead_bytes_max
                && compared.take_out_missing(&ram, &file).map_err(of_ram)?
            {
                let (sink, mode) = choose_sink(&ram, source);
                return Self::begin(ram, file, sink, mode, options, compared.wanted());
            }
        }
        compared.load_missing(&ram, &file)?;
        tracing::info!(
            missing_bytes,
            compare_us,
            all_us = micros(begun),
            "prefetch verified; loaded the rest before resuming"
        );
        let mut nothing = compared.wanted();
        nothing.chunks.clear();
        Self::begin(ram, file, Sink::Mapping, RestoreMode::Ahead, options, nothing)
    }

    fn begin(
        ram: Arc<GuestRam>,
        file: StateFile,
        sink: Sink,
        mode: RestoreMode,
        options: LazyOptions,
        wanted: Wanted,
    ) -> Result<Self, RestoreError> {
        let LazyOptions { fault_threads, fill_threads, read_timeout, on_event, .. } = options;
        let settings =
            LoadSettings { bytes_per_s: options.fill_bytes_per_s_max, read_timeout, on_event };
        let loader = Loader::new(ram, file, sink, settings, wanted)
            .map_err(|source| setup("creating an eventfd", source))?;
        let this = Self { loader: Arc::new(loader), mode, fill_threads: fill_threads.max(1) };
        match &this.mode {
            RestoreMode::OnDemand => this.spawn(fault_threads.max(1))?,
            RestoreMode::Eager { reason } => {
                tracing::warn!(%reason, "not restoring on demand; loading all guest memory first");
                this.hurry();
                loader::fill_all(&this.loader, this.fill_threads);
                this.wait_done()?;
            }
            RestoreMode::Ahead => {
                loader::fill_all(&this.loader, 1);
                this.wait_done()?;
            }
        }
        Ok(this)
    }

    /// Whether pages are loaded on demand or were all loaded before the start.
    pub fn mode(&self) -> &RestoreMode {
        &self.mode
    }

    pub fn progress(&self) -> Progress {
        self.loader.progress()
    }

    /// Blocks until the page at a guest-physical address is loaded, or returns the load's error. Call this before a
    /// system call in which the kernel accesses the page. If the page is corrupt, that system call would block
    /// uninterruptibly.
    pub fn wait_page(&self, address: u64) -> Result<(), RestoreError> {
        let regions = self.loader.ram.regions();
        let within = |start: u64, length| address.checked_sub(start).filter(|at| *at < length);
        let place = regions
            .iter()
            .enumerate()
            .find_map(|(region, it)| Some((region, within(it.start, it.length)?)));
        let chunk = place.and_then(|(region, at)| self.loader.file.layout().chunk_at(region, at));
        chunk.map_or(Ok(()), |chunk| self.loader.need(chunk))
    }

    /// Removes the rate limit, for a caller that needs all of the memory.
    pub fn hurry(&self) {
        self.loader.hurry();
    }

    /// Waits until all memory is loaded, or until the load has failed.
    pub fn wait_done(&self) -> Result<(), RestoreError> {
        self.loader.wait_done(None).unwrap_or(Ok(()))
    }

    /// Like [`Self::wait_done`], with a timeout. Returns `None` if the load is still in progress.
    pub fn wait_done_for(&self, longest: Duration) -> Option<Result<(), RestoreError>> {
        self.loader.wait_done(Some(longest))
    }

    /// Restarts a load that failed with a read error. Returns false if the load has not failed. If the load is
    /// restarted, the callback `accepted` runs before any new failure can be reported. Returns an error if the load
    /// cannot be restarted, for example because a chunk is corrupt. The memory is then lost.
    pub fn retry(&self, accepted: impl FnOnce()) -> Result<bool, RestoreError> {
        let again = self.loader.begin_again(accepted)?;
        if again {
            self.spawn_fill()?;
        }
        Ok(again)
    }

    fn spawn(&self, fault_threads: usize) -> Result<(), RestoreError> {
        for index in 0..fault_threads {
            let loader = Arc::clone(&self.loader);
            spawn(format!("ram-fault-{index}"), move || faults::serve(&loader))?;
        }
        self.spawn_fill()
    }

    fn spawn_fill(&self) -> Result<(), RestoreError> {
        let (loader, threads) = (Arc::clone(&self.loader), self.fill_threads);
        spawn("ram-fill".to_owned(), move || loader::fill_all(&loader, threads))
    }
}

fn spawn(name: String, work: impl FnOnce() + Send + 'static) -> Result<(), RestoreError> {
    let outcome = thread::Builder::new().name(name).spawn(work);
    outcome.map(drop).map_err(|source| setup("starting a thread", source))
}

fn of_ram(error: RamError) -> RestoreError {
    RestoreError::Ram(Arc::new(error))
}

fn setup(operation: &'static str, source: io::Error) -> RestoreError {
    RestoreError::Setup { operation, source: Arc::new(source) }
}

/// Registers all memory with a userfaultfd, or falls back to an eager restore and records the reason.
fn choose_sink(ram: &GuestRam, source: UserfaultSource) -> (Sink, RestoreMode) {
    let userfaultfd = match source {
        UserfaultSource::Open => Userfaultfd::open().map_err(|e| format!("userfaultfd: {e}")),
        UserfaultSource::Given(userfaultfd) => Ok(userfaultfd),
        UserfaultSource::Never => Err("disabled by the caller".to_owned()),
    };
    let registered = userfaultfd.and_then(|userfaultfd| {
        let register =
            |r: &crate::ram::MappedRegion| userfaultfd.register(r.host, r.guest.length as usize);
        let outcome = ram.mapped().iter().try_for_each(register);
        // Dropping the descriptor undoes the registrations. Nothing has accessed the memory yet.
        outcome.map(|()| userfaultfd).map_err(|e| format!("userfaultfd registration: {e}"))
    });
    match registered {
        Ok(userfaultfd) => (Sink::Userfault(userfaultfd), RestoreMode::OnDemand),
        Err(reason) => (Sink::Mapping, RestoreMode::Eager { reason }),
    }
}
