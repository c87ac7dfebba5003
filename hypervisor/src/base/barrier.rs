//! The output barrier of fault tolerance: nothing leaves the VM until the standby has the state that caused it.
//!
//! ```text
//!          cut               acknowledge
//! open ----------> sent -------------------> acknowledged
//!  ^                | ^--------- cut -----------+ |
//!  +----- open -----+-----------------------------+
//! ```
//!
//! Output waits in the guest's own virtqueues, so it needs no buffer. The standby's copy still has it there, and so repeats
//! whatever the primary may not have sent. A ring has a [`Window`]; output that waits in a device's saved state has a
//! [`Ticket`].

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use virtio_queue::{Queue, QueueT};

use crate::GuestMemory;
use crate::base::clock;

const OPEN: u8 = 0;
const SENT: u8 = 1;
const ACKNOWLEDGED: u8 = 2;
/// A sync that takes longer can keep a healthy guest from answering or from petting its watchdog.
const STALL_NS: u64 = 200_000_000;

/// A device through which output leaves the VM.
pub trait Outlet: Send + Sync {
    /// Notes the waiting output, which the new sync covers. Unless it is the first, the previous sync was acknowledged.
    fn cut(&self, _is_first: bool) {}
    /// Sends the output of the last cut, or all output if the barrier has opened. It must not wait for a disk request.
    fn release(&self, is_open: bool);
}

/// The number of the first sync that covers some output.
#[derive(Clone, Copy, Debug)]
pub struct Ticket(u64);

#[derive(Default)]
pub struct Barrier {
    state: AtomicU8,
    /// How many syncs have begun, and the number of the last one that was acknowledged.
    cuts: AtomicU64,
    acknowledged: AtomicU64,
    outlets: Mutex<Vec<Weak<dyn Outlet>>>,
    /// Whether there is output that no sync covers yet.
    is_wanted: Mutex<bool>,
    wanted: Condvar,
    /// When the current wait began, or 0, and when the last stall ended. Both are on CLOCK_BOOTTIME.
    waits_since_ns: AtomicU64,
    stalled_at_ns: AtomicU64,
}

impl Barrier {
    pub fn register(&self, outlet: &Arc<impl Outlet + 'static>) {
        let mut outlets = self.outlets.lock();
        outlets.retain(|it| it.strong_count() > 0);
        outlets.push(Arc::downgrade(outlet) as _);
    }

    pub fn is_open(&self) -> bool {
        self.state.load(Ordering::SeqCst) == OPEN
    }

    /// A ticket for output that is part of its device's saved state by now.
    pub fn ticket(&self) -> Ticket {
        Ticket(self.cuts.load(Ordering::SeqCst) + 1)
    }

    /// Whether that output may leave the VM. If not, the barrier later wakes its outlets.
    pub fn admits(&self, Ticket(sync): Ticket) -> bool {
        if self.is_open() || self.acknowledged.load(Ordering::SeqCst) >= sync {
            return true;
        }
        if self.cuts.load(Ordering::SeqCst) < sync {
            self.ask_for_sync();
        }
        false
    }

    /// Notes that the guest waits from now until the next release.
    pub fn begin_wait(&self) {
        let (now, order) = (clock::boottime_ns(), Ordering::SeqCst);
        let _or_waits_already = self.waits_since_ns.compare_exchange(0, now, order, order);
    }

    /// The last moment at which the guest had been waiting for long.
    pub fn stalled_at_ns(&self) -> u64 {
        let (since, now) = (self.waits_since_ns.load(Ordering::SeqCst), clock::boottime_ns());
        let is_stalled = since != 0 && now.saturating_sub(since) > STALL_NS;
        if is_stalled { now } else { self.stalled_at_ns.load(Ordering::SeqCst) }
    }

    /// Begins a sync, and closes the barrier if it was open. The gate must be frozen.
    pub fn cut(&self) {
        *self.is_wanted.lock() = false;
        self.cuts.fetch_add(1, Ordering::SeqCst);
        let is_first = self.state.swap(SENT, Ordering::SeqCst) == OPEN;
        self.outlets().for_each(|it| it.cut(is_first));
    }

    /// Releases the output that the last cut has covered.
    pub fn acknowledge(&self) {
        self.acknowledged.store(self.cuts.load(Ordering::SeqCst), Ordering::SeqCst);
        self.release(ACKNOWLEDGED);
    }

    /// Releases all output. No standby may be able to resume any more.
    pub fn open(&self) {
        self.release(OPEN);
    }

    fn release(&self, state: u8) {
        self.stalled_at_ns.store(self.stalled_at_ns(), Ordering::SeqCst);
        self.waits_since_ns.store(0, Ordering::SeqCst);
        self.state.store(state, Ordering::SeqCst);
        self.outlets().for_each(|it| it.release(state == OPEN));
    }

    pub fn ask_for_sync(&self) {
        *self.is_wanted.lock() = true;
        self.wanted.notify_all();
    }

    /// Waits until a sync is asked for, or for `longest`.
    pub fn wait_wanted(&self, longest: Duration) {
        let mut is_wanted = self.is_wanted.lock();
        self.wanted.wait_while_for(&mut is_wanted, |is_wanted| !*is_wanted, longest);
    }

    fn outlets(&self) -> impl Iterator<Item = Arc<dyn Outlet>> {
        let outlets = self.outlets.lock().clone();
        outlets.into_iter().filter_map(|it| it.upgrade())
    }
}

/// How many of a ring's next entries the last two syncs cover.
#[derive(Clone, Copy, Debug, Default)]
pub struct Window {
    by_previous: u16,
    by_last: u16,
}

impl Window {
    /// Implements [`Outlet::cut`] for a device's queues.
    pub fn cut_all(
        windows: &mut [Self],
        queues: &[Option<Queue>],
        memory: &GuestMemory,
        is_first: bool,
    ) {
        for (window, queue) in windows.iter_mut().zip(queues) {
            let available = queue.as_ref().and_then(|queue| {
                let index = queue.avail_idx(memory, Ordering::Acquire).ok()?;
                Some(index.0.wrapping_sub(queue.next_avail()))
            });
            window.cut(available.unwrap_or(0), is_first);
        }
    }

    /// Implements [`Outlet::cut`] for a ring with this many waiting entries.
    pub fn cut(&mut self, waiting: u16, is_first: bool) {
        *self = Self { by_previous: if is_first { 0 } else { self.by_last }, by_last: waiting };
    }

    /// Whether the next chain, which must be available, may leave the VM. If not, the barrier later wakes the device.
    pub fn admits(self, barrier: &Barrier) -> bool {
        let covered = match barrier.state.load(Ordering::SeqCst) {
            OPEN => return true,
            SENT => self.by_previous,
            _ => self.by_last,
        };
        if self.by_last == 0 {
            barrier.ask_for_sync();
        }
        covered > 0
    }

    /// Notes that a chain was taken.
    pub fn advance(&mut self) {
        self.by_previous = self.by_previous.saturating_sub(1);
        self.by_last = self.by_last.saturating_sub(1);
    }
}
