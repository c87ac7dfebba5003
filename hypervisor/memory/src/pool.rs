//! A pool of reusable buffers. A new buffer must first be zeroed and mapped. That would add to a migration's downtime
//! if it happened while the last pages are written and read.

use bellwether_statefile::{AlignedBuf, STRETCH_MAX};
use parking_lot::Mutex;

/// A pool that grows to the largest number of buffers that were in use at once.
#[derive(Debug)]
pub struct Pool<T> {
    free: Mutex<Vec<T>>,
    make: fn() -> T,
}

impl<T> Pool<T> {
    /// Runs `work` with a buffer from the pool. The buffer still has its previous contents.
    pub(crate) fn with<R>(&self, work: impl FnOnce(&mut T) -> R) -> R {
        let used = self.free.lock().pop();
        let mut buffer = used.unwrap_or_else(self.make);
        let outcome = work(&mut buffer);
        self.free.lock().push(buffer);
        outcome
    }
}

impl Pool<AlignedBuf> {
    /// Creates a pool of buffers that fit the longest read. A new buffer is touched before it is handed out. Its page
    /// fault thus happens before the caller claims a chunk, and does not delay the threads that wait for that chunk.
    pub(crate) fn for_reads() -> Self {
        let make = || {
            let mut buffer = AlignedBuf::for_bulk(STRETCH_MAX);
            buffer.as_mut_slice()[0] = 1;
            buffer
        };
        Self { free: Mutex::default(), make }
    }
}

impl<T: Default> Default for Pool<T> {
    fn default() -> Self {
        Self { free: Mutex::default(), make: T::default }
    }
}
