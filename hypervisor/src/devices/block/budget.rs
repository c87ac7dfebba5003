//! The state that the disks of a point share: the limit of their scratch space, and the point's failure.

use std::io::{self, ErrorKind};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use bellwether_types::size::describe;
use tokio::sync::Notify;

#[derive(Clone, Debug, thiserror::Error)]
pub enum PointError {
    /// The point was interrupted for this reason. A new attempt may succeed.
    #[error("the point was interrupted: {0}")]
    Aborted(&'static str),
    #[error(
        "the guest changed its disks faster than the backup could read them: {0}; use a faster \
         repository or a higher bandwidth limit, or back up at a quieter time"
    )]
    NoFreeSpace(String),
    #[error("{0}")]
    Failed(String),
}

pub struct Budget {
    bytes_max: u64,
    bytes: AtomicU64,
    failure: OnceLock<PointError>,
    failed: Notify,
}

impl Budget {
    pub fn new(bytes_max: u64) -> Self {
        Self { bytes_max, bytes: 0.into(), failure: OnceLock::new(), failed: Notify::new() }
    }

    pub fn take(&self, bytes: u64) -> io::Result<()> {
        if self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes <= self.bytes_max {
            return Ok(());
        }
        let text = format!("its {} of scratch space are used up", describe(self.bytes_max));
        Err(io::Error::new(ErrorKind::StorageFull, text))
    }

    pub fn refund(&self, bytes: u64) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Fails the point. Only the first error is kept.
    pub fn fail(&self, error: PointError) {
        if self.failure.set(error).is_ok() {
            self.failed.notify_one();
        }
    }

    pub fn fail_copy(&self, error: &io::Error) {
        self.fail(match error.kind() {
            ErrorKind::StorageFull => PointError::NoFreeSpace(error.to_string()),
            _ => PointError::Failed(format!("copy a block to the scratch space: {error}")),
        });
    }

    pub fn has_failed(&self) -> bool {
        self.failure.get().is_some()
    }

    pub fn check(&self) -> Result<(), PointError> {
        self.failure.get().cloned().map_or(Ok(()), Err)
    }

    /// Waits until the point fails, and returns the error. Only one task may wait.
    pub async fn failure(&self) -> PointError {
        loop {
            match self.check() {
                Ok(()) => self.failed.notified().await,
                Err(error) => return error,
            }
        }
    }
}
