//! A value that tasks share and wait on, in any async runtime.

use std::future::poll_fn;
use std::task::{Poll, Waker};

use parking_lot::Mutex;

/// A shared value that futures can wait on. The closures passed to its methods run under its lock, so they must not
/// access the same `Watch` again.
#[derive(Default)]
pub(crate) struct Watch<T>(Mutex<Shared<T>>);

#[derive(Default)]
struct Shared<T> {
    value: T,
    waiting: Vec<Waker>,
}

impl<T> Watch<T> {
    pub fn new(value: T) -> Self {
        Self(Mutex::new(Shared { value, waiting: Vec::new() }))
    }

    pub fn read<R>(&self, read: impl FnOnce(&T) -> R) -> R {
        read(&self.0.lock().value)
    }

    pub fn update<R>(&self, change: impl FnOnce(&mut T) -> R) -> R {
        let (result, waiting) = {
            let Shared { value, waiting } = &mut *self.0.lock();
            (change(value), std::mem::take(waiting))
        };
        waiting.into_iter().for_each(Waker::wake);
        result
    }

    pub async fn until<R>(&self, mut test: impl FnMut(&T) -> Option<R>) -> R {
        let found = poll_fn(|context| {
            let Shared { value, waiting } = &mut *self.0.lock();
            if let Some(found) = test(value) {
                return Poll::Ready(found);
            }
            if !waiting.iter().any(|known| known.will_wake(context.waker())) {
                waiting.push(context.waker().clone());
            }
            Poll::Pending
        });
        found.await
    }

    pub async fn until_true(&self, mut test: impl FnMut(&T) -> bool) {
        self.until(|value| if test(value) { Some(()) } else { None }).await;
    }
}
