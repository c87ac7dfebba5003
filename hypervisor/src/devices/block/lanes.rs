//! A *lane* is one worker's share of a disk: its queues and its doorbell. This is all that the workers coordinate.

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};
use virtio_queue::Queue;
use vmm_sys_util::eventfd::EventFd;

use super::Active;

pub(super) struct Lanes {
    lanes: Vec<(EventFd, Mutex<Option<Active>>)>,
    syncs: Mutex<Syncs>,
    /// How much guest memory the kernel has.
    pub vectored_bytes: AtomicUsize,
    /// Set if the driver has corrupted a queue, and must reset the device.
    pub is_broken: AtomicBool,
    /// Set once the storage has refused direct I/O.
    pub is_cached: AtomicBool,
    /// Workers share this lock while they use direct I/O. After a fallback to the page cache, they take turns.
    pub mode: RwLock<()>,
    /// Held during a resize, which counts as a request in flight.
    pub resizing: Mutex<()>,
}

#[derive(Default)]
struct Syncs {
    /// The lanes that want to sync, in order. Only the first may, because the kernel would report a lost write to only one
    /// of two concurrent syncs.
    waiting: VecDeque<usize>,
    begun: u64,
    is_last_ok: bool,
}

/// A lane's turn to sync. It ends with [`Lanes::end_sync`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Turn {
    Needed,
    /// Another lane's sync has done the work.
    Covered,
}

impl Lanes {
    pub fn new(count: usize) -> io::Result<Self> {
        // An eventfd is blocking, because its worker reads it to sleep.
        let lanes = (0..count)
            .map(|_| Ok((EventFd::new(0)?, Mutex::default())))
            .collect::<io::Result<_>>()?;
        let (syncs, vectored_bytes, is_broken, is_cached, mode, resizing) = Default::default();
        Ok(Self { lanes, syncs, vectored_bytes, is_broken, is_cached, mode, resizing })
    }

    pub fn count(&self) -> usize {
        self.lanes.len()
    }

    /// The doorbell of a lane, or of the lane that serves a queue.
    pub fn doorbell(&self, number: usize) -> &EventFd {
        &self.lanes[number % self.count()].0
    }

    pub fn ring(&self) {
        self.lanes.iter().for_each(|lane| drop(lane.0.write(1)));
    }

    /// A worker holds this lock for as long as it has requests in flight.
    pub fn active(&self, lane: usize) -> MutexGuard<'_, Option<Active>> {
        self.lanes[lane].1.lock()
    }

    /// Waits for each lane in turn, and visits it if the driver uses it.
    pub fn each(&self, mut visit: impl FnMut(&mut Active)) {
        (0..self.count()).for_each(|lane| self.active(lane).iter_mut().for_each(&mut visit));
    }

    pub fn is_drained(&self) -> bool {
        self.resizing.try_lock().is_some()
            && self.lanes.iter().all(|lane| lane.1.try_lock().is_some())
    }

    /// Deals the driver's queues to the lanes. A queue keeps its number.
    pub fn assign(&self, mut queues: Vec<Option<Queue>>, has_flush: bool, is_broken: bool) {
        let mut lanes = Vec::from_iter((0..self.count()).map(|lane| self.active(lane)));
        self.is_broken.store(is_broken, Ordering::SeqCst);
        for (lane, active) in lanes.iter_mut().enumerate() {
            let own = queues
                .iter_mut()
                .enumerate()
                .map(|(at, it)| it.take_if(|_| at % self.count() == lane));
            **active = Active::new(own.collect(), has_flush);
        }
    }

    /// The number of the first sync that covers all writes so far.
    pub fn next_sync(&self) -> u64 {
        self.syncs.lock().begun + 1
    }

    /// Asks for the sync with this number, or a later one. After `None`, the lane's doorbell rings at its turn.
    pub fn begin_sync(&self, lane: usize, wanted: u64) -> Option<Turn> {
        let mut syncs = self.syncs.lock();
        if !syncs.waiting.contains(&lane) {
            syncs.waiting.push_back(lane);
        }
        if syncs.waiting[0] != lane {
            return None;
        }
        if syncs.is_last_ok && syncs.begun >= wanted {
            return Some(Turn::Covered);
        }
        syncs.begun += 1;
        Some(Turn::Needed)
    }

    pub fn end_sync(&self, is_ok: bool) {
        let mut syncs = self.syncs.lock();
        syncs.is_last_ok = is_ok;
        syncs.waiting.pop_front();
        syncs.waiting.front().inspect(|next| drop(self.doorbell(**next).write(1)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_successful_sync_covers_a_flush() {
        let lanes = Lanes::new(4).unwrap();
        assert_eq!(lanes.begin_sync(0, lanes.next_sync()), Some(Turn::Needed));
        let wanted = lanes.next_sync();
        (1..4).for_each(|lane| assert_eq!(lanes.begin_sync(lane, wanted), None));
        for (lane, is_last_ok, turn) in
            [(1, true, Turn::Needed), (2, false, Turn::Needed), (3, true, Turn::Covered)]
        {
            lanes.end_sync(is_last_ok);
            assert_eq!(lanes.begin_sync(lane, wanted), Some(turn));
        }
    }
}
