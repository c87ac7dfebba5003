//! Limits the threads that do file work.
//!
//! A thread that waits for a hung mount cannot be stopped. It keeps its permits until it returns, so later calls
//! wait without a thread. Each storage has its own permits, so one that hangs does not hold up the others.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use bellwether_volume::{self as volume, Report, VolumeError};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tonic::Status;

use super::status;

/// The limit on all threads for file work: half of Tokio's blocking threads, because the rest of the agent needs some
/// too.
const THREADS_MAX: usize = 256;
const THREADS_PER_STORAGE_MAX: usize = 32;

/// A group of calls that share a limit on threads.
#[derive(PartialEq, Eq, Hash, Debug)]
pub(super) enum Lane {
    /// The calls that check the storage at this path. They run one at a time.
    Check(PathBuf),
    /// The file operations on the storage at this path. With `None`, those on all disks that were given by path rather
    /// than by storage.
    Work(Option<PathBuf>),
}

#[derive(Debug)]
pub(super) struct Threads {
    all: Arc<Semaphore>,
    lanes: Mutex<HashMap<Lane, Weak<Semaphore>>>,
}

impl Default for Threads {
    fn default() -> Self {
        Self { all: Arc::new(Semaphore::new(THREADS_MAX)), lanes: Mutex::default() }
    }
}

impl Threads {
    /// Runs `work` when a thread is free. If this future is dropped, the work's progress callback fails with
    /// `Cancelled`.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        lane: Lane,
        work: impl FnOnce(Report) -> volume::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let in_lane = self.semaphore(lane).acquire_owned().await.map_err(internal)?;
        let in_all = Arc::clone(&self.all).acquire_owned().await.map_err(internal)?;
        let (caller, _waiting) = oneshot::channel::<()>();
        let thread = tokio::task::spawn_blocking(move || {
            let _permits = (in_lane, in_all);
            work(&|_| if caller.is_closed() { Err(VolumeError::Cancelled) } else { Ok(()) })
        });
        thread.await.map_err(internal)?.map_err(status)
    }

    fn semaphore(&self, lane: Lane) -> Arc<Semaphore> {
        let mut lanes = self.lanes.lock();
        lanes.retain(|_, semaphore| semaphore.strong_count() > 0);
        if let Some(semaphore) = lanes.get(&lane).and_then(Weak::upgrade) {
            return semaphore;
        }
        let semaphore = Arc::new(Semaphore::new(match lane {
            Lane::Check(_) => 1,
            Lane::Work(_) => THREADS_PER_STORAGE_MAX,
        }));
        lanes.insert(lane, Arc::downgrade(&semaphore));
        semaphore
    }
}

fn internal(error: impl std::error::Error) -> Status {
    Status::internal(format!("a thread for file work failed: {error}"))
}
