//! Runs a long file copy on a background thread, so that it does not block the VMM's driver thread.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

use bellwether_memory::{RateLimit, StopSignal};

/// The progress of a copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Copied {
    pub is_done: bool,
    pub bytes: u64,
    /// The estimated total number of bytes to copy. It is not exact, because holes are not copied.
    pub of_bytes: u64,
}

/// The stop signal, rate limit and progress counter that the copy shares with its owner.
pub struct Pace {
    stop: StopSignal,
    rate: Option<RateLimit>,
    bytes: AtomicU64,
}

impl Pace {
    /// Like [`Self::take`], with an error if the copy must stop.
    pub fn advance(&self, bytes: u64) -> io::Result<()> {
        if self.take(bytes) { Ok(()) } else { Err(io::Error::other("the copy was cancelled")) }
    }

    /// Counts `bytes` as copied and waits for the rate limit. Returns false if the copy must stop.
    pub fn take(&self, bytes: u64) -> bool {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        match &self.rate {
            Some(rate) => rate.take(bytes, &self.stop),
            None => !self.stop.is_set(),
        }
    }
}

type Outcome<T> = OnceLock<io::Result<T>>;

/// A background copy. Dropping it cancels the copy and waits for its thread.
pub struct BackgroundCopy<T> {
    pace: Arc<Pace>,
    outcome: Arc<Outcome<T>>,
    thread: Option<JoinHandle<()>>,
    of_bytes: u64,
}

impl<T: Send + Sync + 'static> BackgroundCopy<T> {
    pub fn start(
        of_bytes: u64,
        rate_bytes_per_s: Option<u64>,
        work: impl FnOnce(&Pace) -> io::Result<T> + Send + 'static,
    ) -> io::Result<Self> {
        let rate = rate_bytes_per_s.map(RateLimit::new);
        let pace = Pace { stop: StopSignal::default(), rate, bytes: AtomicU64::new(0) };
        let (pace, outcome) = (Arc::new(pace), Arc::<Outcome<T>>::default());
        let (ours, result_cell) = (Arc::clone(&pace), Arc::clone(&outcome));
        let run = move || {
            let outcome = work(&ours);
            if let Err(error) = &outcome {
                tracing::warn!(%error, "checkpoint disk copy failed");
            }
            let _set_once = result_cell.set(outcome);
        };
        let thread = Some(thread::Builder::new().name("checkpoint".into()).spawn(run)?);
        Ok(Self { pace, outcome, thread, of_bytes })
    }

    /// The copy's result, or `None` while it is running.
    pub fn outcome(&self) -> io::Result<Option<&T>> {
        match self.outcome.get() {
            Some(Err(error)) => Err(io::Error::new(error.kind(), error.to_string())),
            Some(Ok(outcome)) => Ok(Some(outcome)),
            None => Ok(None),
        }
    }

    pub fn copied(&self) -> io::Result<Copied> {
        let is_done = self.outcome()?.is_some();
        let bytes = self.pace.bytes.load(Ordering::Relaxed);
        Ok(Copied { is_done, bytes, of_bytes: self.of_bytes.max(bytes) })
    }
}

impl<T> Drop for BackgroundCopy<T> {
    fn drop(&mut self) {
        self.pace.stop.set();
        if let Some(thread) = self.thread.take() {
            let _panicked = thread.join();
        }
    }
}
