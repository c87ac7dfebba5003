//! Loads chunks of a state file into guest memory. Two kinds of thread use it: *fault threads* load the chunks that the
//! guest is waiting for, and *fill threads* load the rest in the background.
//!
//! ```text
//!   untouched --claimed--> loading ----------> loaded      its checksum matches
//!       ^                     |--------------> failed      it is corrupt: permanent
//!       |  Loader::begin_again \-- timeout ---> unread     the storage could not read it
//!       \-----------------------------------------/
//! ```
//!
//! The thread that sets a chunk to `loading` is the only one that loads it. A chunk's pages reach the guest only
//! after its checksum is verified. A failed read is retried until the read timeout expires.

use std::convert::Infallible;
use std::io;
use std::iter::repeat;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bellwether_statefile::{
    AlignedBuf, CHUNK_SIZE, GROUP_CHUNKS, PAGE_SIZE, STRETCH_MAX, StateFile, chunk,
};
use bellwether_types::backoff::Backoff;
use parking_lot::{Condvar, Mutex, MutexGuard};
use rustix::event::EventfdFlags;

use crate::ram::{Content, GuestRam};
use crate::restore::{EventSink, LazyEvent, LoadError, LoadPhase, Progress, RestoreError};
use crate::userfault::Userfaultfd;
use crate::wanted::{self, Wanted};
use crate::workers::{self, Caller};

const UNTOUCHED: u8 = 0;
const LOADING: u8 = 1;
const LOADED: u8 = 2;
const FAILED: u8 = 3;
const UNREAD: u8 = 4;

/// The initial and maximum delay before a failed read is retried.
const RETRY: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));

/// Number of chunks that a background (fill) thread takes at a time when only a few pages are missing.
const SPARSE_CHUNKS: u64 = 64;

/// How pages get into guest memory.
pub(crate) enum Sink {
    /// The memory may be in use, so pages are installed atomically through userfaultfd.
    Userfault(Userfaultfd),
    /// Like `Userfault`, but memory already holds prefetched pages, some of them stale. A page is mapped only in
    /// response to a fault.
    Behind(Userfaultfd),
    /// The memory is not in use yet, so pages are written directly through the mapping.
    Mapping,
}

impl Sink {
    pub(crate) fn userfaultfd(&self) -> Option<&Userfaultfd> {
        match self {
            Self::Userfault(userfaultfd) | Self::Behind(userfaultfd) => Some(userfaultfd),
            Self::Mapping => None,
        }
    }
}

/// The result of an attempt to claim a chunk for loading.
pub(crate) enum Claim {
    /// The caller has claimed the chunk, and must load it.
    Ours,
    /// Another thread is loading the chunk, and will wake the waiters.
    Theirs,
    /// The chunk is already loaded.
    Loaded,
    /// The chunk is corrupt or unreadable. Its waiters stay blocked.
    Failed,
}

pub(crate) struct Loader {
    pub(crate) ram: Arc<GuestRam>,
    pub(crate) file: StateFile,
    pub(crate) sink: Sink,
    /// An eventfd that becomes readable when the fault threads must exit.
    pub(crate) ended: OwnedFd,
    pub(crate) wanted: Wanted,
    /// The load state of each chunk in `wanted`, in the same order.
    chunks: Vec<AtomicU8>,
    /// The groups of chunks, in the order in which the background (fill) threads load them. Those threads compute the
    /// list themselves, to keep that work out of the downtime.
    groups: OnceLock<Vec<Range<u64>>>,
    /// The index in `groups` of the next group of chunks that a background thread will load.
    next: AtomicUsize,
    status: Mutex<Status>,
    changed: Condvar,
    on_event: Option<EventSink>,
    pace: Option<Pace>,
    /// How long a failed read is retried.
    read_timeout: Duration,
    loaded_bytes: AtomicU64,
    pub(crate) faults_loaded: AtomicU64,
    pub(crate) faults_zero: AtomicU64,
    pub(crate) fault_micros_max: AtomicU64,
}

/// The rate limit, read timeout and event callback of a load.
pub(crate) struct LoadSettings {
    pub(crate) bytes_per_s: Option<u64>,
    pub(crate) read_timeout: Duration,
    pub(crate) on_event: Option<EventSink>,
}

struct Status {
    /// Chunks with pages that are not loaded yet.
    remaining: u64,
    /// Number of faults being served. Background loading pauses while this is not zero.
    urgent: usize,
    /// Number of threads that are blocked in `Loader::need`, waiting for a specific chunk.
    needing: usize,
    /// A caller needs all of the memory, so the rate limit no longer applies.
    is_hurried: bool,
    /// A thread has started to unregister the memory from userfaultfd, which must happen only once.
    completing: bool,
    complete: bool,
    failed: Option<Arc<LoadError>>,
    /// How often the load was restarted after a failure.
    retries: u64,
}

struct Pace {
    started: Instant,
    bytes_per_s: u64,
    taken: AtomicU64,
}

impl Loader {
    /// Creates a loader for the `wanted` pages. The file's other pages must already be in memory.
    pub(crate) fn new(
        ram: Arc<GuestRam>,
        file: StateFile,
        sink: Sink,
        settings: LoadSettings,
        wanted: Wanted,
    ) -> io::Result<Self> {
        let LoadSettings { bytes_per_s, read_timeout, on_event } = settings;
        let missing_bytes = wanted::bytes(wanted.chunks.iter().copied());
        let pace = bytes_per_s.map(|rate| Pace {
            started: Instant::now(),
            bytes_per_s: rate.max(1),
            taken: AtomicU64::new(0),
        });
        Ok(Self {
            ended: rustix::event::eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            status: Mutex::new(Status {
                remaining: wanted.chunks.len() as u64,
                urgent: 0,
                needing: 0,
                is_hurried: false,
                completing: false,
                complete: false,
                failed: None,
                retries: 0,
            }),
            groups: OnceLock::new(),
            next: AtomicUsize::new(0),
            changed: Condvar::new(),
            loaded_bytes: AtomicU64::new(wanted.total_bytes - missing_bytes),
            faults_loaded: AtomicU64::new(0),
            faults_zero: AtomicU64::new(0),
            fault_micros_max: AtomicU64::new(0),
            ram,
            file,
            sink,
            chunks: wanted.chunks.iter().map(|_| AtomicU8::new(UNTOUCHED)).collect(),
            wanted,
            on_event,
            pace,
            read_timeout,
        })
    }

    /// Blocks until `chunk` is in memory, or returns the error that ended the load.
    pub(crate) fn need(&self, chunk: u64) -> Result<(), RestoreError> {
        if let Claim::Ours = self.claim(chunk) {
            let mut buffer = AlignedBuf::new(STRETCH_MAX);
            self.urgently(|| {
                self.load(&[chunk], &mut buffer);
            });
        }
        let mut status = self.status.lock();
        status.needing += 1;
        let under_way = |status: &mut Status| !self.is_loaded(chunk) && status.failed.is_none();
        self.changed.wait_while(&mut status, under_way);
        status.needing -= 1;
        match &status.failed {
            Some(error) if !self.is_loaded(chunk) => Err(RestoreError::Load(Arc::clone(error))),
            _ => Ok(()),
        }
    }

    pub(crate) fn progress(&self) -> Progress {
        let status = self.status.lock();
        let phase = match &*status {
            Status { failed: Some(_), .. } => LoadPhase::Failed,
            Status { complete: true, .. } => LoadPhase::Complete,
            _ => LoadPhase::Loading,
        };
        Progress {
            phase,
            loaded_bytes: self.loaded_bytes.load(Ordering::Relaxed),
            total_bytes: self.wanted.total_bytes,
            faults_loaded: self.faults_loaded.load(Ordering::Relaxed),
            faults_zero: self.faults_zero.load(Ordering::Relaxed),
            fault_micros_max: self.fault_micros_max.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn hurry(&self) {
        self.status.lock().is_hurried = true;
        self.changed.notify_all();
    }

    /// Waits until the load completes or fails. Returns `None` on timeout.
    pub(crate) fn wait_done(&self, longest: Option<Duration>) -> Option<Result<(), RestoreError>> {
        let under_way = |status: &mut Status| !status.complete && status.failed.is_none();
        let mut status = self.status.lock();
        match longest {
            None => self.changed.wait_while(&mut status, under_way),
            Some(longest) => {
                self.changed.wait_while_for(&mut status, under_way, longest);
            }
        }
        match (&status.failed, status.complete) {
            (Some(error), _) => Some(Err(RestoreError::Load(Arc::clone(error)))),
            (None, true) => Some(Ok(())),
            (None, false) => None,
        }
    }

    /// Tries to take a chunk for loading.
    pub(crate) fn claim(&self, chunk: u64) -> Claim {
        let Some(state) = self.state(chunk) else { return Claim::Loaded };
        match state.compare_exchange(UNTOUCHED, LOADING, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => Claim::Ours,
            Err(LOADING) => Claim::Theirs,
            Err(LOADED) => Claim::Loaded,
            Err(_) => Claim::Failed,
        }
    }

    /// Loads chunks that the caller has claimed, as one batch; [`Self::joins`] decides which chunks may share one.
    /// If the batch fails, each chunk is read separately, so that the good ones still load. Returns the number of
    /// bytes loaded.
    pub(crate) fn load(&self, chunks: &[u64], buffer: &mut AlignedBuf) -> u64 {
        let Some(first) = chunks.first().copied() else { return 0 };
        let retries = self.status.lock().retries;
        match self.read(chunks, buffer) {
            Ok(()) => {
                // With `Sink::Behind` the pages were read straight into guest memory. The buffer is then unused and may
                // be too short, so pad it with empty slices.
                let bytes = buffer.as_slice().chunks(CHUNK_SIZE as usize).chain(repeat(&[][..]));
                chunks.iter().zip(bytes).map(|(chunk, bytes)| self.place(*chunk, bytes)).sum()
            }
            Err(_) if chunks.len() > 1 => {
                chunks.iter().map(|chunk| self.load(&[*chunk], buffer)).sum()
            }
            Err(error) => match self.read_again(first, error, buffer) {
                Ok(()) => self.place(first, buffer.as_slice()),
                Err(error) => {
                    let status = self.status.lock();
                    // The load was restarted meanwhile, so this error may be from before the storage was repaired.
                    if error.may_pass() && status.retries != retries {
                        drop(status);
                        return self.load(chunks, buffer);
                    }
                    self.set_state(first, if error.may_pass() { UNREAD } else { FAILED });
                    self.fail_with(status, error);
                    0
                }
            },
        }
    }

    /// Reads chunks into the buffer or, with `Sink::Behind`, into guest pages that are not mapped yet.
    fn read(&self, chunks: &[u64], buffer: &mut AlignedBuf) -> Result<(), LoadError> {
        match (&self.sink, chunks.first()) {
            (Sink::Behind(_), _) => self.read_behind(chunks, buffer),
            (_, Some(first)) => Ok(self.file.read_group(*first, chunks.len() as u64, buffer)?),
            (_, None) => Ok(()),
        }
    }

    /// Retries a read after a storage error, until the read timeout. A corrupt chunk is not retried.
    fn read_again(
        &self,
        chunk: u64,
        mut failure: LoadError,
        buffer: &mut AlignedBuf,
    ) -> Result<(), LoadError> {
        let deadline = Instant::now() + self.read_timeout;
        let mut backoff = RETRY;
        while failure.may_pass()
            && Instant::now() < deadline
            && !self.has_failed_within(backoff.next_delay())
        {
            match self.read(&[chunk], buffer) {
                Ok(()) => return Ok(()),
                Err(again) => failure = again,
            }
        }
        Err(failure)
    }

    /// Sleeps for up to `longest`. Returns true, without waiting further, if the load has failed.
    fn has_failed_within(&self, longest: Duration) -> bool {
        let under_way = |status: &mut Status| status.failed.is_none();
        let mut status = self.status.lock();
        self.changed.wait_while_for(&mut status, under_way, longest);
        status.failed.is_some()
    }

    /// Restarts a load that failed with a read error. Returns false if the load has not failed. If the load is
    /// restarted, the callback `accepted` runs before any new failure can be reported.
    pub(crate) fn begin_again(&self, accepted: impl FnOnce()) -> Result<bool, RestoreError> {
        let mut status = self.status.lock();
        let Some(error) = status.failed.clone() else { return Ok(false) };
        let damaged = self.chunks.iter().any(|chunk| chunk.load(Ordering::Acquire) == FAILED);
        if damaged || !error.may_pass() || status.completing {
            return Err(RestoreError::Load(error));
        }
        for chunk in &self.chunks {
            let (from, to) = (UNREAD, UNTOUCHED);
            let _other = chunk.compare_exchange(from, to, Ordering::AcqRel, Ordering::Acquire);
        }
        self.next.store(0, Ordering::Relaxed);
        self.ram.set_content(Content::Loading);
        status.failed = None;
        status.retries += 1;
        accepted();
        Ok(true)
    }

    /// Makes the pages of a verified chunk available to the guest. Returns their size in bytes, or 0 after a failure.
    fn place(&self, chunk: u64, bytes: &[u8]) -> u64 {
        let bytes = bytes.get(..CHUNK_SIZE as usize).unwrap_or(bytes);
        match self.place_pages(chunk, bytes) {
            Ok(placed) => {
                self.loaded_bytes.fetch_add(placed, Ordering::Relaxed);
                self.set_state(chunk, LOADED);
                self.wake_behind(chunk);
                let mut status = self.status.lock();
                status.remaining -= 1;
                if status.remaining == 0 || status.needing > 0 {
                    self.changed.notify_all();
                }
                placed
            }
            Err(source) => {
                self.set_state(chunk, FAILED);
                self.fail(LoadError::Place { chunk, source });
                0
            }
        }
    }

    fn place_pages(&self, chunk: u64, bytes: &[u8]) -> io::Result<u64> {
        let missing = || io::Error::from(io::ErrorKind::NotFound);
        let place = self.file.layout().place(chunk).ok_or_else(missing)?;
        let host = self.ram.host_address(place.region).ok_or_else(missing)?;
        let mut placed = 0;
        for (first, count) in chunk::runs(self.wanted.pages(chunk)) {
            let (from, length) = (first * PAGE_SIZE as usize, count * PAGE_SIZE as usize);
            placed += length as u64;
            let pages = || bytes.get(from..from + length).ok_or_else(missing);
            match &self.sink {
                Sink::Userfault(fd) => fd.copy(host + place.offset as usize + from, pages()?)?,
                Sink::Mapping => self.ram.fill(place.region, place.offset + from as u64, pages()?),
                // `read_behind` has already written the pages.
                Sink::Behind(_) => {}
            }
        }
        Ok(placed)
    }

    fn set_state(&self, chunk: u64, to: u8) {
        if let Some(state) = self.state(chunk) {
            state.store(to, Ordering::Release);
        }
    }

    /// Records and reports the first failure. The memory then stays incomplete unless the load is retried.
    pub(crate) fn fail(&self, error: LoadError) {
        self.fail_with(self.status.lock(), error);
    }

    fn fail_with(&self, mut status: MutexGuard<'_, Status>, error: LoadError) {
        if status.failed.is_some() || status.complete {
            return;
        }
        let event = LazyEvent::Failed { chunk: error.chunk(), error: error.to_string() };
        self.ram.set_content(Content::Failed);
        status.failed = Some(Arc::new(error));
        self.changed.notify_all();
        drop(status);
        self.report(event);
    }

    fn report(&self, event: LazyEvent) {
        if let Some(on_event) = &self.on_event {
            on_event(event);
        }
    }

    /// Runs `work`, and pauses background loading meanwhile.
    pub(crate) fn urgently(&self, work: impl FnOnce()) {
        self.status.lock().urgent += 1;
        work();
        let mut status = self.status.lock();
        status.urgent -= 1;
        if status.urgent == 0 {
            self.changed.notify_all();
        }
    }

    /// Takes the next range of chunks that contain pages which the restore must load.
    fn next_group(&self) -> Option<Range<u64>> {
        let step = if matches!(self.sink, Sink::Behind(_)) { SPARSE_CHUNKS } else { GROUP_CHUNKS };
        let groups = self.groups.get_or_init(|| self.wanted.hottest_first(&self.file, step));
        groups.get(self.next.fetch_add(1, Ordering::Relaxed)).cloned()
    }

    pub(crate) fn is_loaded(&self, chunk: u64) -> bool {
        self.state(chunk).is_none_or(|state| state.load(Ordering::Acquire) == LOADED)
    }

    /// The load state of a chunk, or `None` if the restore needs none of its pages.
    fn state(&self, chunk: u64) -> Option<&AtomicU8> {
        self.chunks.get(self.wanted.position(chunk)?)
    }

    /// Claims and loads the chunks of this range that no other thread has claimed.
    fn fill_group(&self, chunks: Range<u64>, buffer: &mut AlignedBuf) -> u64 {
        let (mut row, mut loaded) = (Vec::new(), 0);
        for chunk in chunks.filter(|chunk| matches!(self.claim(*chunk), Claim::Ours)) {
            if !self.joins(&row, chunk) {
                loaded += self.load(&row, buffer);
                row.clear();
            }
            row.push(chunk);
        }
        loaded + self.load(&row, buffer)
    }

    /// Whether `chunk` can be added to `row`, a batch of chunks that are read together.
    fn joins(&self, row: &[u64], chunk: u64) -> bool {
        let Some(last) = row.last() else { return true };
        let region = |chunk| self.file.layout().place(chunk).map(|place| place.region);
        match self.sink {
            Sink::Behind(_) => self.joins_behind(row),
            _ => last + 1 == chunk && region(*last) == region(chunk),
        }
    }

    /// Waits until no fault is being served and the rate limit allows another read. Returns false if background loading
    /// must stop.
    fn wait_turn(&self) -> bool {
        let mut status = self.status.lock();
        loop {
            // The fault threads may have loaded the last chunk, which leaves nothing to fill.
            if status.failed.is_some() || status.remaining == 0 {
                return false;
            }
            let pace = if status.is_hurried { None } else { self.pace.as_ref() };
            let delay = pace.map_or(Duration::ZERO, Pace::delay);
            if status.urgent == 0 && delay.is_zero() {
                return true;
            }
            // The condition variable is notified when a fault has been served. Nothing notifies it when the rate limit
            // allows the next read, so that wait needs a timeout.
            let longest = if delay.is_zero() { Duration::from_secs(1) } else { delay };
            self.changed.wait_for(&mut status, longest);
        }
    }

    fn fill(&self) {
        while self.wait_turn() {
            let Some(chunks) = self.next_group() else { return };
            let loaded = self.wanted.buffers.with(|buffer| self.fill_group(chunks, buffer));
            if let Some(pace) = &self.pace {
                pace.taken.fetch_add(loaded, Ordering::Relaxed);
            }
        }
    }

    /// Completes the load after the background threads have finished. Waits until the threads that serve page faults
    /// have finished their chunks too, then unregisters the memory from userfaultfd.
    fn complete(&self) {
        let under_way = |status: &mut Status| status.remaining > 0 && status.failed.is_none();
        {
            let mut status = self.status.lock();
            self.changed.wait_while(&mut status, under_way);
            // If a failed load was restarted, the threads of the old and the new run can both get here. Only one may
            // complete the load.
            if status.failed.is_some() || status.completing {
                return;
            }
            status.completing = true;
        }
        if let Err(source) = self.release() {
            // After this error, it is unknown which memory is still registered with userfaultfd. So fail the load, even
            // though all pages are loaded and faults on zero pages are still served.
            return self.fail(LoadError::Userfault { operation: "UFFDIO_UNREGISTER", source });
        }
        {
            let mut status = self.status.lock();
            if status.failed.is_some() {
                return;
            }
            self.ram.allow_huge_pages();
            self.ram.set_content(Content::Whole);
            status.complete = true;
            self.changed.notify_all();
        }
        self.report(LazyEvent::Complete);
    }

    /// Unregisters the memory from userfaultfd, and tells the fault threads to exit.
    fn release(&self) -> io::Result<()> {
        let Some(userfaultfd) = self.sink.userfaultfd() else { return Ok(()) };
        for region in self.ram.mapped() {
            let length = region.guest.length as usize;
            userfaultfd.unregister(region.host, length)?;
            // Wake the waiters once more. The kernel wakes them before it unregisters the range, and a fault that holds
            // only the per-VMA lock can arrive in between. That fault would block forever (seen on Linux 6).
            userfaultfd.wake(region.host, length)?;
        }
        rustix::io::write(&self.ended, &1u64.to_ne_bytes())?;
        Ok(())
    }
}

impl Drop for Loader {
    /// Leaks the userfaultfd of an unfinished load. If it were closed, threads that wait for a page would read zeros.
    fn drop(&mut self) {
        if !self.status.lock().complete {
            std::mem::forget(std::mem::replace(&mut self.sink, Sink::Mapping));
            std::mem::forget(Arc::clone(&self.ram));
        }
    }
}

impl Pace {
    /// How long to wait until the rate limit allows the next background read.
    fn delay(&self) -> Duration {
        let taken = self.taken.load(Ordering::Relaxed) as f64;
        let due = Duration::from_secs_f64(taken / self.bytes_per_s as f64);
        due.saturating_sub(self.started.elapsed())
    }
}

/// Loads all wanted pages on `threads` threads, including the calling one.
pub(crate) fn fill_all(loader: &Loader, threads: usize) {
    let fill = || {
        loader.fill();
        Ok(())
    };
    let Ok(()) = workers::run::<Infallible>("ram-fill", threads, Caller::Works, fill);
    loader.complete();
}
