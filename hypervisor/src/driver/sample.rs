//! Measures the guest's dirty rate on request, without copying memory.
//!
//! A sample runs on its own thread, and reads dirty pages only while it owns the VM's single dirty log. The driver
//! ends it before a pre-copy, a save, a checkpoint or a stop begins.

use std::io;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use bellwether_converge::DirtyRate;
use bellwether_memory::{PageSet, StopSignal, take_dirty};
use bellwether_statefile::PAGE_SIZE;

use super::{Driver, Reply, VmmError};
use crate::lifecycle::Phase;
use crate::machine::{Machine, MachineError};

/// How long one measurement of the dirty rate takes.
const SAMPLE_DURATION: Duration = Duration::from_secs(1);
/// A dirty page is counted once per interval, which mimics the short final rounds of a pre-copy. If a page were counted
/// only once per sample, a guest that rapidly rewrites the same pages would appear idle.
const INTERVAL: Duration = Duration::from_millis(25);

/// A running or finished measurement of the dirty rate.
pub(super) struct Sample {
    /// Set when the measurement is over: the driver sets it to cancel the measurement, and the measuring thread sets it
    /// before it replies.
    over: Arc<StopSignal>,
    thread: JoinHandle<()>,
}

impl Driver {
    /// Starts to measure the dirty rate on a separate thread, which sends the reply.
    pub(crate) fn sample(&mut self, reply: Reply<DirtyRate>) {
        let machine = match self.measurable() {
            Ok(machine) => machine,
            Err(error) => return reply.send(Err(error)),
        };
        let over = Arc::new(StopSignal::default());
        let signal = Arc::clone(&over);
        let work = move || {
            let rate = measure(&machine, &signal);
            signal.set();
            reply.send(rate);
        };
        match thread::Builder::new().name("sample".into()).spawn(work) {
            Ok(thread) => self.sample = Some(Sample { over, thread }),
            Err(error) => tracing::warn!(%error, "cannot start the dirty rate sampling thread"),
        }
    }

    /// Cancels a dirty rate sample and waits until dirty logging is off. The wait does not depend on any storage.
    pub(super) fn end_sample(&mut self) {
        if let Some(Sample { over, thread }) = self.sample.take() {
            over.set();
            let _log_is_off_either_way = thread.join();
        }
    }

    fn measurable(&self) -> Result<Arc<Machine>, VmmError> {
        let machine = self.machine()?;
        // During a restore, turning dirty logging on or off blocks while any vCPU waits for a page. `end_sample` would
        // then block too.
        let is_loading = self.status_cache.view().memory.is_some();
        let why = if self.phase != Phase::Running || !machine.gate.is_open() {
            "the guest is not running"
        } else if is_loading {
            "its memory is still being restored"
        } else if self.job.as_ref().is_some_and(|job| !job.is_over()) {
            "a pre-copy is in progress"
        } else if self.protection.is_some() {
            "it has a standby"
        } else if self.sample.as_ref().is_some_and(|sample| !sample.over.is_set()) {
            "another sample is in progress"
        } else {
            return Ok(Arc::clone(machine));
        };
        Err(VmmError::NoSample(why))
    }
}

/// Measures the dirty rate. Dirty logging is off again when this returns.
fn measure(machine: &Machine, over: &StopSignal) -> Result<DirtyRate, VmmError> {
    let log = machine.vm.start_dirty_log().map_err(MachineError::Kvm)?;
    let failed = |source: io::Error| VmmError::Host { what: "sample the dirty rate", source };
    let take = || take_dirty(&machine.ram, &log, over).map_err(failed);
    // Discard the first result. All pages may start out as dirty, and KVM tracks a page only after its dirty bit has
    // been cleared.
    take()?;
    let begun = Instant::now();
    let (mut pages, mut seen, mut seen_early) = (0, PageSet::empty(&machine.ram), 0);
    while begun.elapsed() < SAMPLE_DURATION {
        if over.wait(INTERVAL) {
            return Err(VmmError::NoSample("interrupted by a pre-copy, save, checkpoint or stop"));
        }
        if !machine.gate.is_open() {
            return Err(VmmError::NoSample("the guest was paused during the sample"));
        }
        let dirty = take()?;
        pages += dirty.count();
        dirty.pages().for_each(|page| seen.insert(page));
        if begun.elapsed() < SAMPLE_DURATION * 2 / 3 {
            seen_early = seen.count();
        }
    }
    let is_all_seen = seen.count() <= seen_early + seen_early / 50;
    Ok(DirtyRate {
        bytes_per_s: ((pages * PAGE_SIZE) as f64 / begun.elapsed().as_secs_f64()) as u64,
        working_set_bytes: if is_all_seen { Some(seen.count() * PAGE_SIZE) } else { None },
        in_use_bytes: machine.ram.resident_bytes().ok(),
    })
}
