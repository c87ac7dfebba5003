//! Synchronisation between tasks: signals, one-shot values, queues, and waiting for the first of two futures.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use futures::future::{Either, select};
use parking_lot::Mutex;

use crate::kernel::{HostId, Kernel, Nanos, TaskNo};

/// A change counter. Each change wakes all waiters.
#[derive(Clone)]
pub struct Signal {
    kernel: Kernel,
    version: Rc<Cell<u64>>,
    waiting: Rc<RefCell<Vec<TaskNo>>>,
}

impl Signal {
    pub fn new(kernel: &Kernel) -> Self {
        Self { kernel: kernel.clone(), version: Rc::default(), waiting: Rc::default() }
    }

    pub fn notify(&self) {
        self.version.set(self.version.get() + 1);
        for task in self.waiting.take() {
            self.kernel.wake(task);
        }
    }

    pub fn version(&self) -> u64 {
        self.version.get()
    }

    /// Waits until the signal's version differs from `seen`.
    pub fn changed_since(&self, seen: u64) -> impl Future<Output = ()> + use<> {
        let signal = self.clone();
        std::future::poll_fn(move |_| {
            if signal.version.get() != seen {
                Poll::Ready(())
            } else {
                signal.wait();
                Poll::Pending
            }
        })
    }

    /// Waits until a condition holds, checking it at each change of this signal.
    pub fn until<T>(&self, mut condition: impl FnMut() -> Option<T>) -> impl Future<Output = T> {
        let signal = self.clone();
        std::future::poll_fn(move |_| match condition() {
            Some(value) => Poll::Ready(value),
            None => {
                signal.wait();
                Poll::Pending
            }
        })
    }

    fn wait(&self) {
        let task = self.kernel.current();
        let mut waiting = self.waiting.borrow_mut();
        if !waiting.contains(&task) {
            waiting.push(task);
        }
    }
}

/// A one-shot value.
pub struct Promise<T> {
    value: Rc<RefCell<Option<T>>>,
    signal: Signal,
}

impl<T> Clone for Promise<T> {
    fn clone(&self) -> Self {
        Self { value: Rc::clone(&self.value), signal: self.signal.clone() }
    }
}

impl<T> Promise<T> {
    pub fn new(kernel: &Kernel) -> Self {
        Self { value: Rc::default(), signal: Signal::new(kernel) }
    }

    /// Sets the value. Only the first call has an effect.
    pub fn keep(&self, value: T) {
        if self.signal.version() == 0 {
            *self.value.borrow_mut() = Some(value);
            self.signal.notify();
        }
    }

    pub async fn wait(self) -> T {
        let value = self.value;
        self.signal.until(move || value.borrow_mut().take()).await
    }
}

/// A queue with one reader.
pub struct Queue<T> {
    items: Rc<RefCell<VecDeque<T>>>,
    signal: Signal,
}

impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Self { items: Rc::clone(&self.items), signal: self.signal.clone() }
    }
}

impl<T> Queue<T> {
    pub fn new(kernel: &Kernel) -> Self {
        Self { items: Rc::default(), signal: Signal::new(kernel) }
    }

    pub fn push(&self, item: T) {
        self.items.borrow_mut().push_back(item);
        self.signal.notify();
    }

    /// The number of queued items.
    pub fn waiting(&self) -> usize {
        self.items.borrow().len()
    }

    pub fn try_pop(&self) -> Option<T> {
        self.items.borrow_mut().pop_front()
    }

    pub async fn pop(&self) -> T {
        let items = Rc::clone(&self.items);
        self.signal.until(move || items.borrow_mut().pop_front()).await
    }
}

/// Provides wakers for product code that needs them. The simulator's `Kernel` polls tasks without a real waker.
pub struct Wakers {
    kernel: Kernel,
    woken: Arc<Mutex<Vec<TaskNo>>>,
}

struct Wakeup(TaskNo, Arc<Mutex<Vec<TaskNo>>>);

impl Wake for Wakeup {
    fn wake(self: Arc<Self>) {
        self.1.lock().push(self.0);
    }
}

impl Wakers {
    pub fn new(kernel: &Kernel) -> Self {
        Self { kernel: kernel.clone(), woken: Arc::default() }
    }

    /// Runs `work` with a working `Waker`, instead of the no-op waker that `Kernel` passes. A wake-up is delivered only
    /// if the future that waits and the future that wakes it both run through this method.
    pub async fn run<T>(&self, work: impl Future<Output = T>) -> T {
        let waker = Waker::from(Arc::new(Wakeup(self.kernel.current(), Arc::clone(&self.woken))));
        let mut work = Box::pin(work);
        let polled = std::future::poll_fn(|_| {
            let polled = work.as_mut().poll(&mut Context::from_waker(&waker));
            let mut woken = self.woken.lock();
            woken.drain(..).for_each(|task| self.kernel.wake(task));
            polled
        });
        polled.await
    }
}

/// Waits for the first of two futures. If both are ready, the left one wins.
pub async fn first<A, B>(
    left: impl Future<Output = A>,
    right: impl Future<Output = B>,
) -> Either<A, B> {
    let (left, right) = (Box::pin(left), Box::pin(right));
    match select(left, right).await {
        Either::Left((value, _)) => Either::Left(value),
        Either::Right((value, _)) => Either::Right(value),
    }
}

/// Waits for a future, with a timeout measured by the host's clock.
pub async fn within<T>(
    kernel: &Kernel,
    host: HostId,
    at_most: Nanos,
    what: impl Future<Output = T>,
) -> Option<T> {
    match first(what, kernel.sleep(host, at_most)).await {
        Either::Left(value) => Some(value),
        Either::Right(()) => None,
    }
}

/// Runs the futures concurrently, and waits for all of them.
pub async fn all<T>(futures: impl Iterator<Item = impl Future<Output = T>>) -> Vec<T> {
    let mut waiting: Vec<_> = futures.map(|future| (Box::pin(future), None)).collect();
    std::future::poll_fn(|context| {
        let mut ready = true;
        for (future, value) in waiting.iter_mut().filter(|(_, value)| value.is_none()) {
            match future.as_mut().poll(context) {
                Poll::Ready(it) => *value = Some(it),
                Poll::Pending => ready = false,
            }
        }
        if ready { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    waiting.into_iter().filter_map(|(_, value)| value).collect()
}
