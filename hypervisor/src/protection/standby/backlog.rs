//! The pages that the guest has changed since the last sync, and the brake that bounds them.
//!
//! A sync can wait for the link, the standby or the storage while the vCPUs run. So another thread counts the pages. If there
//! are too many, it asks for a sync, and may stop the vCPUs until then.

use std::io;
use std::time::{Duration, Instant};

use bellwether_memory::{DirtyLog, GuestRam, PageSet, StopSignal, collect_dirty};
use bellwether_statefile::PAGE_SIZE;
use parking_lot::Mutex;

use crate::base::gate::Gate;
use crate::migration::network::SYNC_BYTES_MAX;

const CHECK_INTERVAL: Duration = Duration::from_millis(10);
/// The guest may change as much as the link carries in this time, within the bounds below.
const LEAD: Duration = Duration::from_millis(50);
const LIMIT_BYTES_MIN: u64 = 4 << 20;
/// The rest of a sync's buffer is for what the guest changes between two checks, and for disk reads in flight.
const LIMIT_BYTES_MAX: u64 = SYNC_BYTES_MAX / 4;

struct Dirty {
    pages: PageSet,
    limit_bytes: u64,
    taken_at: Instant,
    braked_at: Option<Instant>,
}

pub(super) struct Backlog<'a> {
    ram: &'a GuestRam,
    log: &'a dyn DirtyLog,
    gate: &'a Gate,
    dirty: Mutex<Dirty>,
}

impl<'a> Backlog<'a> {
    pub fn new(ram: &'a GuestRam, log: &'a dyn DirtyLog, gate: &'a Gate, pages: PageSet) -> Self {
        let dirty = Dirty {
            pages,
            limit_bytes: LIMIT_BYTES_MAX,
            taken_at: Instant::now(),
            braked_at: None,
        };
        Self { ram, log, gate, dirty: Mutex::new(dirty) }
    }

    /// Bounds the backlog until `stop` is set, and then releases the brake.
    pub fn keep_bounded(&self, may_brake: bool, stop: &StopSignal) {
        while !stop.wait(CHECK_INTERVAL) {
            let mut dirty = self.dirty.lock();
            if dirty.braked_at.is_some() || dirty.taken_at.elapsed() < CHECK_INTERVAL / 2 {
                continue;
            }
            let _the_next_sync_reports_it = collect_dirty(self.ram, self.log, &mut dirty.pages);
            if dirty.pages.count() * PAGE_SIZE >= dirty.limit_bytes {
                if may_brake {
                    dirty.braked_at = Some(Instant::now());
                    self.gate.set_braked(true);
                }
                self.gate.barrier.ask_for_sync();
            }
        }
        self.gate.set_braked(false);
    }

    /// Passes the pages to `copy`, which must clear them, and releases the brake. Also returns for how long that was on.
    /// The gate must be frozen.
    pub fn take<T>(&self, copy: impl FnOnce(&mut PageSet) -> T) -> io::Result<(T, Duration)> {
        let mut dirty = self.dirty.lock();
        collect_dirty(self.ram, self.log, &mut dirty.pages)?;
        let copied = copy(&mut dirty.pages);
        dirty.taken_at = Instant::now();
        let braked_at = dirty.braked_at.take().inspect(|_| self.gate.set_braked(false));
        Ok((copied, braked_at.map_or(Duration::ZERO, |it| it.elapsed())))
    }

    /// Adapts the limit to the rate at which the last sync was sent.
    pub fn note_sent(&self, bytes: u64, took: Duration) {
        let carried = bytes * LEAD.as_micros() as u64 / (took.as_micros() as u64).max(1);
        self.dirty.lock().limit_bytes = carried.clamp(LIMIT_BYTES_MIN, LIMIT_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
    use std::thread;

    use bellwether_memory::DirtyWords;
    use bellwether_test_support::wait::eventually;

    use super::*;
    use crate::base::gate::Hold;

    /// A log in which this many MiB are dirty.
    struct Log(AtomicUsize);

    impl DirtyLog for Log {
        fn collect(&self, _: usize) -> io::Result<DirtyWords> {
            Ok((0..4 * self.0.load(SeqCst)).map(|word| (word, u64::MAX)).collect())
        }

        fn clear(&self, _: usize, _: usize, _: &[u64]) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_guest_that_is_ahead_of_its_link_waits_for_the_next_sync_or_for_the_end() {
        let (ram, log) = (GuestRam::new(16 << 20).unwrap(), Log(AtomicUsize::new(8)));
        let (gate, stop) = (Gate::new(), StopSignal::default());
        gate.release(Hold::NotStarted);
        let backlog = Backlog::new(&ram, &log, &gate, PageSet::empty(&ram));
        let is_braked = || backlog.dirty.lock().braked_at.is_some();
        let seen = thread::scope(|scope| {
            scope.spawn(|| backlog.keep_bounded(true, &stop));
            eventually("the pages are counted", || backlog.dirty.lock().pages.count() == 2048);
            let on_a_fast_link = is_braked();
            backlog.note_sent(1 << 20, Duration::from_secs(1));
            eventually("the brake is on", is_braked);
            let vcpu = scope.spawn(|| drop(gate.enter(|| ())));
            let has_run = gate.wait_entered(5 * CHECK_INTERVAL).is_some();
            log.0.store(0, SeqCst);
            let taken = backlog.take(|it| std::mem::replace(it, PageSet::empty(&ram)).count());
            vcpu.join().unwrap();
            log.0.store(8, SeqCst);
            eventually("the brake is on again", is_braked);
            stop.set();
            (on_a_fast_link, has_run, taken.unwrap().0)
        });
        assert_eq!(seen, (false, false, 2048));
        drop(gate.enter(|| ()));
    }
}
