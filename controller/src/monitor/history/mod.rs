//! The history of what VMs, nodes and storages have used. It is in files on every controller, and not in the Raft log
//! (ADR 0068).
//!
//! ```text
//!   poll --> hour --means--> day --means--> month      the leader
//!              ^              ^               ^
//!              +----------- copy -------------+        both ways, whatever the other lacks
//!              v              v               v
//!            hour            day            month      each other controller
//! ```
//!
//! Nothing else depends on it, so no failure here stops a controller.

pub mod charts;
pub mod copy;
mod frame;
mod sample;
mod segment;
mod store;
#[cfg(test)]
mod tests;
mod tier;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bellwether_types::VmId;
use parking_lot::Mutex;

use self::frame::Contents;
use self::store::Store;
use super::blocking;
use crate::base::controller::Controller;
use crate::base::error::Error;

pub use frame::Subject;
pub use sample::{Mark, Rates, Sample};
pub use tier::Range;

const DIRECTORY: &str = "usage";
/// The most marks of one VM that wait for a frame.
const WAITING_MARKS_MAX: usize = 64;

#[derive(Default)]
struct History {
    /// Opened on first use, and locked only on blocking threads.
    store: Mutex<Option<Store>>,
    /// Each frame takes one mark of each VM from here.
    waiting_marks: Mutex<BTreeMap<VmId, VecDeque<Mark>>>,
    is_failing: AtomicBool,
}

impl History {
    /// Logs the first of a series of failed writes.
    fn note_write(&self, written: &io::Result<()>) {
        let was_failing = self.is_failing.swap(written.is_err(), Ordering::Relaxed);
        if !was_failing && let Err(error) = written {
            tracing::warn!(
                %error,
                "cannot write the usage history; check the free space and the permissions of the data directory"
            );
        }
    }
}

async fn with_store<T: Send + 'static>(
    controller: &Arc<Controller>,
    work: impl FnOnce(&mut Store) -> T + Send + 'static,
) -> Result<T, Error> {
    let controller = Arc::clone(controller);
    blocking(move || {
        let mut store = controller.part::<History>().store.lock();
        work(store.get_or_insert_with(|| Store::open(&controller.data_dir.join(DIRECTORY))))
    })
    .await
}

/// Prepares a new leader: queues the marks that its predecessor had no time to write. Returns when each VM was started.
pub async fn take_over(controller: &Arc<Controller>) -> BTreeMap<VmId, u64> {
    controller.part::<History>().waiting_marks.lock().clear();
    let mut marks = Vec::from_iter(controller.state().tasks.values().filter_map(Mark::of));
    let read = with_store(controller, move |store| {
        let written = store.marks(Range::Month, |mark| marks.contains(mark));
        marks.retain(|mark| !written.contains(mark));
        (marks, store.starts())
    });
    let (marks, starts) = read.await.unwrap_or_default();
    for mark in marks {
        add_mark(controller, mark);
    }
    starts
}

pub fn add_mark(controller: &Controller, mark: Mark) {
    let mut waiting = controller.part::<History>().waiting_marks.lock();
    let of_vm = waiting.entry(mark.vm).or_default();
    if of_vm.len() == WAITING_MARKS_MAX {
        of_vm.pop_front();
    }
    of_vm.push_back(mark);
}

/// Writes the samples of one polling round.
pub async fn record(
    controller: &Arc<Controller>,
    at_ms: u64,
    span_ms: u64,
    samples: Vec<(Subject, Sample)>,
) {
    let history = controller.part::<History>();
    let mut marks = Vec::new();
    history.waiting_marks.lock().retain(|_, of_vm| {
        marks.extend(of_vm.pop_front());
        !of_vm.is_empty()
    });
    if samples.is_empty() && marks.is_empty() {
        return;
    }
    let span_ms = u32::try_from(span_ms).unwrap_or(u32::MAX);
    let write = move |store: &mut Store| {
        store.record(at_ms, span_ms, &Contents { samples: samples.into_iter().collect(), marks })
    };
    if let Ok(written) = with_store(controller, write).await {
        history.note_write(&written);
    }
}

/// The samples of a range that ends now, with their times.
pub async fn samples(
    controller: &Arc<Controller>,
    subject: Subject,
    range: Range,
) -> Result<Vec<(u64, Sample)>, Error> {
    let now_ms = controller.clock.now_ms();
    with_store(controller, move |store| store.samples(subject, range, now_ms)).await
}
