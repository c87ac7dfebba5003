//! The queue pairs of a multiqueue NIC. Each vCPU transmits on its own pair and receives the replies there.
//!
//! ```text
//! queue   0 receive, 1 transmit | 2, 3 | ... | control
//!         tap queue 0           | 1    | ...
//! ```
//!
//! Each pair has a tap queue and a thread. The kernel distributes packets across the active tap queues, and
//! remembers on which one a connection last transmitted. A driver starts with the first pair, and sets the number
//! of active pairs through the control queue.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use vmm_sys_util::eventfd::EventFd;

use super::Uplink;
use crate::devices::virtio::engine::{Engine, EngineV1};

/// The maximum number of queue pairs. A guest with more vCPUs shares them.
pub const PAIRS_MAX: usize = bellwether_tap::ENDS_MAX;

/// The number of queues of a NIC with `pairs` queue pairs, including the control queue.
pub const fn queues_of(pairs: usize) -> usize {
    2 * pairs + 1
}

/// The indices of the queues that the thread of queue pair `pair` serves.
pub fn numbers_of(pair: usize, pairs: usize) -> Vec<usize> {
    let control = (pair == 0).then_some(2 * pairs);
    [2 * pair, 2 * pair + 1].into_iter().chain(control).collect()
}

/// The queues of a NIC's tap device, and how many of them are active.
pub struct Ends {
    pub uplink: Uplink,
    in_use: AtomicUsize,
    /// For each queue pair, the state shared with the thread that serves it. The threads are woken when the number of
    /// active pairs changes. Set when the NIC is created.
    pub engines: OnceLock<Vec<Arc<Engine>>>,
}

impl Ends {
    pub fn new(uplink: Uplink) -> Self {
        Self { uplink, in_use: AtomicUsize::new(1), engines: OnceLock::new() }
    }

    pub fn in_use(&self) -> usize {
        self.in_use.load(Ordering::SeqCst)
    }

    /// Activates the first `pairs` tap queues. Returns false if the count is out of range, or the kernel refuses.
    pub fn set_in_use(&self, pairs: usize) -> bool {
        if !(1..=self.uplink.taps.len()).contains(&pairs) {
            return false;
        }
        let before = self.in_use();
        // Threads read the first `in_use` tap queues, and must not read a detached one. So lower `in_use` before
        // detaching queues, and raise it only after attaching them.
        self.in_use.fetch_min(pairs, Ordering::SeqCst);
        let (low, high) = (before.min(pairs), before.max(pairs));
        let switched =
            self.uplink.taps[low..high].iter().try_for_each(|tap| tap.set_in_use(pairs > before));
        if let Err(error) = switched {
            tracing::warn!(%error, pairs, "cannot change the NIC's active queue pairs");
            return false;
        }
        self.in_use.store(pairs, Ordering::SeqCst);
        self.engines.get().into_iter().flatten().for_each(|engine| engine.ring());
        true
    }
}

/// Takes the queues that one queue pair's [`Engine`] serves out of the list of all the device's queues.
pub fn share<T>(engine: &Engine, all: &mut [Option<T>]) -> Vec<Option<T>> {
    engine.numbers().iter().map(|number| all.get_mut(*number).and_then(Option::take)).collect()
}

/// Saves the state of each engine, which serves some of the NIC's queues, and merges the results into one state with
/// `queues` queues.
pub fn save(engines: &[Arc<Engine>], queues: usize) -> EngineV1 {
    let mut all = EngineV1 { features: 0, is_broken: false, queues: None };
    for engine in engines {
        let part = engine.save();
        all.features |= part.features;
        all.is_broken |= part.is_broken;
        let Some(part) = part.queues else { continue };
        let whole = all.queues.get_or_insert_with(|| vec![None; queues]);
        for (number, queue) in engine.numbers().iter().zip(part) {
            if let Some(place) = whole.get_mut(*number) {
                *place = queue;
            }
        }
    }
    all
}

/// The eventfds through which the guest notifies the NIC's queues, collected from the engines that serve them and
/// ordered by queue index.
pub fn doorbells(engines: &[Arc<Engine>]) -> io::Result<Vec<EventFd>> {
    let pairs = engines.iter().flat_map(|engine| engine.numbers().iter().zip(engine.doorbells()));
    let mut pairs: Vec<_> = pairs.collect();
    pairs.sort_by_key(|(number, _)| **number);
    pairs.into_iter().map(|(_, doorbell)| doorbell.try_clone()).collect()
}
