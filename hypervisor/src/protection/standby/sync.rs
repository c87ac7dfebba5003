//! One sync: stop the guest, copy what has changed, let it continue, send the copy, and release its output.

use std::convert::Infallible;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use bellwether_memory::{BatchSender, BatchSink, Copier, PageSet, PreCopyError, StopSignal};
use bellwether_schedule::be_prompt;
use bellwether_statefile::PAGE_SIZE;

use super::backlog::Backlog;
use super::report::{Period, Sample};
use super::{Options, ProtectionStatus, StandbyError};
use crate::base::gate::Hold;
use crate::machine::Machine;
use crate::migration::network::{Outgoing, SYNC_BYTES_MAX};
use crate::migration::precopy::{Output, UnsealedPreCopy};
use crate::migration::snapshot::SaveError;

/// The time between two syncs while no output waits. It bounds the dirty memory, and the delay of the serial console.
const INTERVAL_MAX: Duration = Duration::from_millis(50);
/// The guest runs at least this long between two syncs.
const INTERVAL_MIN: Duration = Duration::from_millis(2);
/// Where saving the vCPUs and devices is slow, the two intervals are at least these multiples of the time for that. Otherwise
/// the guest would hardly run.
const SAVES_PER_INTERVAL_MAX: u32 = 50;
const SAVES_PER_INTERVAL_MIN: u32 = 4;
/// This bounds the stretched intervals.
const SAVE_TIME_MAX: Duration = Duration::from_millis(20);
/// The memory that stays allocated after a large sync.
const KEPT_BYTES: usize = 16 << 20;
/// The standby's timeout grows with the data that can still be in socket buffers or being applied, at this rate.
const BYTES_PER_MS: u32 = 32 << 10;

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

/// The VM whose state is sent, and where the syncs are reported.
pub(super) struct Primary<'a> {
    pub machine: &'a Machine,
    pub status: &'a dyn ProtectionStatus,
}

/// Continues a pre-copy with syncs, until one fails or `stop` is set. Calls `on_first` when the first is acknowledged.
pub(super) fn run(
    primary: Primary<'_>,
    seeded: &mut UnsealedPreCopy,
    token: NonZeroU64,
    options: Options,
    stop: &Arc<StopSignal>,
    on_first: impl FnOnce(),
) -> Result<Infallible, StandbyError> {
    let Primary { machine, status } = primary;
    let UnsealedPreCopy { output, rest, spent, throttle_guard, hinting, .. } = seeded;
    let Output::Network(link) = output else { return Err(StandbyError::NotSeeded) };
    link.abort_on(Arc::clone(stop));
    let (ram, has_ended) = (&machine.ram, StopSignal::default());
    let backlog = Backlog::new(ram, &spent.log, &machine.gate, std::mem::take(rest));
    let mut syncer = Syncer {
        machine,
        status,
        backlog: &backlog,
        copier: Copier {
            log: Some(&spent.log),
            ..Copier::of_still(ram, &spent.buffers, &has_ended)
        },
        link,
        token,
        options,
        stop,
        pages: BatchSender::new(Staged::default()),
        resumed_at: Instant::now(),
        save_times: [Duration::ZERO; 2],
        period: Period::new(),
    };
    thread::scope(|scope| {
        let count = || {
            be_prompt();
            backlog.keep_bounded(options.may_slow_down, &has_ended);
        };
        let builder = thread::Builder::new().name("brake".into());
        builder.spawn_scoped(scope, count).map_err(StandbyError::Thread)?;
        let outcome = syncer.sync(|| (*throttle_guard, *hinting) = (None, None)).and_then(|()| {
            on_first();
            syncer.repeat()
        });
        has_ended.set();
        outcome
    })
}

struct Syncer<'a> {
    machine: &'a Machine,
    status: &'a dyn ProtectionStatus,
    backlog: &'a Backlog<'a>,
    copier: Copier<'a>,
    link: &'a mut Outgoing,
    token: NonZeroU64,
    options: Options,
    stop: &'a StopSignal,
    pages: BatchSender<Staged>,
    resumed_at: Instant,
    /// How long the last two saves took. The shorter counts, so that one preemption delays no output.
    save_times: [Duration; 2],
    period: Period,
}

impl Syncer<'_> {
    fn repeat(&mut self) -> Result<Infallible, StandbyError> {
        loop {
            let save = self.save_times.into_iter().fold(SAVE_TIME_MAX, Duration::min);
            let rest = |interval: Duration| interval.saturating_sub(self.resumed_at.elapsed());
            self.machine
                .gate
                .barrier
                .wait_wanted(rest(INTERVAL_MAX.max(save * SAVES_PER_INTERVAL_MAX)));
            if self.stop.wait(rest(INTERVAL_MIN.max(save * SAVES_PER_INTERVAL_MIN))) {
                return Err(StandbyError::Stopped);
            }
            self.sync(|| ())?;
        }
    }

    /// Makes one sync. `on_frozen` runs just before the guest's state is saved.
    fn sync(&mut self, on_frozen: impl FnOnce()) -> Result<(), StandbyError> {
        let (begun, previous_bytes) = (Instant::now(), self.pages.sink.0.len());
        let (gate, backlog) = (&self.machine.gate, self.backlog);
        let is_first = gate.barrier.is_open();
        gate.barrier.begin_wait();
        let frozen = gate.freeze(|| self.stop.is_set()).ok_or(StandbyError::Stopped)?;
        // A guest that has ended cannot be resumed. The driver decides whether its standby remains.
        if gate.is_held(Hold::Ended) {
            self.resumed_at = Instant::now();
            return if is_first { Err(SaveError::GuestEnded.into()) } else { Ok(()) };
        }
        gate.barrier.cut();
        on_frozen();
        // Saving a vCPU or a device may write to guest memory, so the pages come last.
        let sections = self.machine.live_sections()?;
        self.save_times = [frozen.elapsed(), self.save_times[0]];
        let (staged, braked) =
            backlog.take(|pages| self.stage(pages)).map_err(PreCopyError::Log)?;
        staged?;
        let paused = frozen.elapsed().max(braked);
        drop(frozen);
        self.resumed_at = Instant::now();

        let pages = &self.pages.sink.0;
        let queued = Duration::from_millis((previous_bytes + pages.len()) as u64) / BYTES_PER_MS;
        self.link.sync(self.token, sections, pages, self.options.timeout + queued)?;
        gate.barrier.acknowledge();

        let sample = Sample { bytes: pages.len() as u64, paused, took: begun.elapsed() };
        backlog.note_sent(sample.bytes, self.resumed_at.elapsed());
        self.status.note_sync(&mut |report| self.period.add(sample, report));
        Ok(())
    }

    /// Copies the dirty pages into the sync's buffer.
    fn stage(&mut self, pages: &mut PageSet) -> Result<(), StandbyError> {
        let bytes = pages.count() * PAGE_SIZE;
        if bytes > SYNC_BYTES_MAX {
            return Err(StandbyError::Outrun { mib: bytes >> 20, limit_mib: SYNC_BYTES_MAX >> 20 });
        }
        self.pages.sink.0.clear();
        self.pages.sink.0.shrink_to(KEPT_BYTES.max(bytes as usize));
        BatchSender::round(std::slice::from_mut(&mut self.pages), &self.copier, pages)?;
        Ok(())
    }
}
