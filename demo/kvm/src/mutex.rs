//! The library's mutex.

#![expect(
    clippy::disallowed_types,
    reason = "the comment of `Mutex` says why it is the standard one"
)]

use std::sync::{MutexGuard, PoisonError};

/// The standard mutex, without poisoning.
///
/// It is not `parking_lot`'s, because `close` takes a lock, and a program may call that in a signal handler or after
/// `fork`. A contended `parking_lot` mutex allocates, registers a thread-local destructor, and locks a table that all
/// mutexes share. This one is a single futex.
pub struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub const fn new(value: T) -> Self {
        Self(std::sync::Mutex::new(value))
    }

    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
