//! One sync: stop the guest, copy what has changed, let it continue, send the copy, and release its output.

use std::io;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bellwether_memory::{BatchSender, BatchSink, Copier, PreCopyError, StopSignal, collect_dirty};
use bellwether_statefile::{PAGE_SIZE, Section};

use super::{Options, Rates, StandbyError};
use crate::direct::SYNC_BYTES_MAX;
use crate::gate::Hold;
use crate::machine::Machine;
use crate::precopy::{Output, UnsealedPreCopy};
use crate::snapshot::SaveError;
use crate::status_cache::StatusCache;

/// The time between two syncs while no output waits. It bounds the dirty memory, and the delay of the serial console.
const INTERVAL_MAX: Duration = Duration::from_millis(50);
/// The guest runs at least this long between two syncs.
const INTERVAL_MIN: Duration = Duration::from_millis(2);
const SEND_BYTES: usize = 256 << 10;
/// The memory that stays allocated after a large sync.
const KEPT_BYTES: usize = 16 << 20;
/// The standby's timeout grows with the data that can still be in socket buffers or being applied, at this rate.
const BYTES_PER_MS: u32 = 32 << 10;

/// The period over which the latency and the link's rate are averaged.
const WINDOW: Duration = Duration::from_secs(2);

/// The syncs since the current averaging period began.
struct Window {
    begun: Instant,
    syncs: u32,
    bytes: u64,
    took: Duration,
}

impl Window {
    fn new() -> Self {
        Self { begun: Instant::now(), syncs: 0, bytes: 0, took: Duration::ZERO }
    }

    /// Counts a sync, and returns the averages if that ends the period.
    fn add(&mut self, bytes: u64, took: Duration) -> Option<Rates> {
        (self.syncs, self.bytes, self.took) =
            (self.syncs + 1, self.bytes + bytes, self.took + took);
        let elapsed = Some(self.begun.elapsed()).filter(|it| *it >= WINDOW)?;
        let Self { syncs, bytes, took, .. } = std::mem::replace(self, Self::new());
        Some(Rates {
            latency: took / syncs,
            bytes_per_s: bytes * 1000 / elapsed.as_millis() as u64,
        })
    }
}

/// The batches of pages of one sync.
#[derive(Default)]
struct Staged(Vec<u8>);

impl BatchSink for Staged {
    fn send_batch(&mut self, head: &[u8], pages: &[u8]) -> io::Result<()> {
        self.0.extend_from_slice(head);
        self.0.extend_from_slice(pages);
        Ok(())
    }
}

pub(super) struct Syncer {
    machine: Arc<Machine>,
    seeded: UnsealedPreCopy,
    token: NonZeroU64,
    options: Options,
    stop: Arc<StopSignal>,
    pages: BatchSender<Staged>,
    resumed_at: Instant,
    window: Window,
}

impl Syncer {
    pub fn new(
        machine: Arc<Machine>,
        mut seeded: UnsealedPreCopy,
        token: NonZeroU64,
        options: Options,
        stop: Arc<StopSignal>,
    ) -> Self {
        if let Output::Network(link) = &mut seeded.output {
            link.abort_on(Arc::clone(&stop));
        }
        let pages = BatchSender::new(Staged::default());
        Self {
            machine,
            seeded,
            token,
            options,
            stop,
            pages,
            resumed_at: Instant::now(),
            window: Window::new(),
        }
    }

    pub fn wait_and_sync(&mut self, status_cache: &StatusCache) -> Result<(), StandbyError> {
        let rest = |interval: Duration| interval.saturating_sub(self.resumed_at.elapsed());
        self.machine.gate.barrier.wait_wanted(rest(INTERVAL_MAX));
        if self.stop.wait(rest(INTERVAL_MIN)) {
            return Err(StandbyError::Stopped);
        }
        self.sync(status_cache)
    }

    pub fn sync(&mut self, status_cache: &StatusCache) -> Result<(), StandbyError> {
        let (begun, previous_bytes) = (Instant::now(), self.pages.sink.0.len());
        let machine = Arc::clone(&self.machine);
        machine.gate.barrier.begin_wait();
        let frozen = machine.gate.freeze(|| self.stop.is_set()).ok_or(StandbyError::Stopped)?;
        // A guest that has ended cannot be resumed. The driver decides whether its standby remains.
        if machine.gate.is_held(Hold::Ended) {
            self.resumed_at = Instant::now();
            let has_synced = !machine.gate.barrier.is_open();
            return if has_synced { Ok(()) } else { Err(SaveError::GuestEnded.into()) };
        }
        machine.gate.barrier.cut();
        let sections = self.capture()?;
        let paused = frozen.elapsed();
        drop(frozen);
        self.resumed_at = Instant::now();
        let slowed = self.send(sections, previous_bytes)?;
        machine.gate.barrier.acknowledge();

        let (bytes, took) = (self.pages.sink.0.len() as u64, begun.elapsed());
        let report = &mut status_cache.view().protection;
        report.syncs += 1;
        report.bytes += bytes;
        report.paused += paused + slowed;
        report.took += took;
        report.recent = self.window.add(bytes, took).unwrap_or(report.recent);
        Ok(())
    }

    /// Copies the dirty pages, and returns the state of everything else. The gate must be frozen.
    fn capture(&mut self) -> Result<Vec<Section>, StandbyError> {
        let UnsealedPreCopy { rest, spent, throttle_guard, hinting, .. } = &mut self.seeded;
        (*throttle_guard, *hinting) = (None, None);
        let (ram, never) = (&self.machine.ram, StopSignal::default());
        let sections = self.machine.live_sections()?;
        // Saving a vCPU or a device may write to guest memory.
        collect_dirty(ram, &spent.log, rest).map_err(PreCopyError::Log)?;
        let bytes = rest.count() * PAGE_SIZE;
        if bytes > SYNC_BYTES_MAX {
            return Err(StandbyError::Outrun { mib: bytes >> 20, limit_mib: SYNC_BYTES_MAX >> 20 });
        }
        self.pages.sink.0.clear();
        self.pages.sink.0.shrink_to(KEPT_BYTES.max(bytes as usize));
        let still = Copier::of_still(ram, &spent.buffers, &never);
        self.pages.round(&Copier { log: Some(&spent.log), ..still }, rest)?;
        Ok(sections)
    }

    /// Sends the sync, and waits for its acknowledgement. Returns for how long that has stopped the guest.
    fn send(
        &mut self,
        sections: Vec<Section>,
        previous_bytes: usize,
    ) -> Result<Duration, StandbyError> {
        let Output::Network(link) = &mut self.seeded.output else {
            return Err(StandbyError::NotSeeded);
        };
        let pages = &self.pages.sink.0;
        let backlog = Duration::from_millis((previous_bytes + pages.len()) as u64) / BYTES_PER_MS;
        link.begin_sync(self.token, sections, pages.len(), self.options.timeout + backlog)?;
        let mut frozen = None;
        for part in pages.chunks(SEND_BYTES) {
            // Otherwise each sync would be larger than the one before.
            let is_behind = self.resumed_at.elapsed() > INTERVAL_MAX;
            if is_behind && self.options.may_slow_down && frozen.is_none() {
                frozen = self.machine.gate.freeze(|| self.stop.is_set());
            }
            link.send_pages(part)?;
        }
        link.await_done()?;
        Ok(frozen.map_or(Duration::ZERO, |it| it.elapsed()))
    }
}
