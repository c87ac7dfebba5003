//! A lock for the few objects that the panic handler must also access.

use core::cell::UnsafeCell;
use core::hint::spin_loop;
use core::sync::atomic::{AtomicBool, Ordering};

/// A spin lock. With one CPU it is never contended, because interrupt handlers take no locks.
pub struct Lock<T> {
    held: AtomicBool,
    value: UnsafeCell<T>,
}

// SAFETY: `with` gives one holder at a time access to the value.
unsafe impl<T: Send> Sync for Lock<T> {}

impl<T> Lock<T> {
    pub const fn new(value: T) -> Self {
        Self { held: AtomicBool::new(false), value: UnsafeCell::new(value) }
    }

    pub fn with<R>(&self, body: impl FnOnce(&mut T) -> R) -> R {
        while self.held.swap(true, Ordering::Acquire) {
            spin_loop();
        }
        // SAFETY: the lock was free and this call now holds it, so no other reference to the value exists.
        let result = body(unsafe { &mut *self.value.get() });
        self.held.store(false, Ordering::Release);
        result
    }

    /// Breaks the lock. Only for reporting a fatal error, after which nothing else runs.
    pub fn seize(&self) {
        self.held.store(false, Ordering::Release);
    }
}
