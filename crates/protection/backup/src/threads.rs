//! Parallel loops, a bounded work queue, and progress counters.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Instant;

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::{Error, ErrorKind, Result};

/// How many requests for small objects are in flight at once.
pub const REQUESTS: usize = 8;

/// How many threads hash and compress. The limit leaves the rest of a large host to its guests.
pub fn cpus() -> usize {
    thread::available_parallelism().map_or(1, usize::from).min(6)
}

/// How many threads read and decode packs: more than CPUs, because each also waits for the repository's storage.
pub fn readers() -> usize {
    cpus() + 2
}

/// Sleeps until the deadline. Use it only for rate limits, and for polling a repository, which cannot notify of
/// changes.
pub fn pause_until(deadline: Instant) {
    while let Some(rest) = deadline.checked_duration_since(Instant::now()) {
        thread::park_timeout(rest);
    }
}

pub fn spawn(name: &str, work: impl FnOnce() + Send + 'static) -> Result<JoinHandle<()>> {
    let spawned = thread::Builder::new().name(name.to_owned()).spawn(work);
    spawned.map_err(|error| Error::new(ErrorKind::Busy, format!("start a thread: {error}")))
}

/// Calls `work` for each item on up to `threads` threads, until the first error.
pub fn for_each<I, E>(
    threads: usize,
    items: I,
    work: impl Fn(I::Item) -> Result<(), E> + Sync,
) -> Result<(), E>
where
    I: IntoIterator<IntoIter: Send>,
    E: Send,
{
    let items = items.into_iter();
    let threads = threads.min(items.size_hint().1.unwrap_or(threads));
    let (items, failed) = (Mutex::new(items), AtomicBool::new(false));
    let run = || {
        while !failed.load(Relaxed) {
            let Some(item) = items.lock().next() else { break };
            work(item).inspect_err(|_| failed.store(true, Relaxed))?;
        }
        Ok(())
    };
    thread::scope(|scope| {
        let spawn = |_| thread::Builder::new().spawn_scoped(scope, run).ok();
        let others: Vec<_> = (1..threads).filter_map(spawn).collect();
        let results = others.into_iter().map(|it| it.join().unwrap_or_else(|e| resume_unwind(e)));
        results.fold(run(), Result::and)
    })
}

/// Threads that process a bounded queue of jobs. After a job fails, the threads take no more jobs, and every call on
/// the pool returns that error. Dropping the pool discards the queue, and waits for the running jobs.
pub struct Pool<T> {
    shared: Arc<Shared<T>>,
    capacity: usize,
    threads: Vec<JoinHandle<()>>,
}

struct Shared<T> {
    queue: Mutex<Queue<T>>,
    submitted: Condvar,
    completed: Condvar,
}

struct Queue<T> {
    jobs: VecDeque<T>,
    /// Queued and running jobs.
    unfinished: usize,
    error: Option<Error>,
    is_closed: bool,
}

impl<T: Send + 'static> Pool<T> {
    /// Starts a thread for each worker. `capacity` bounds the queued and running jobs together.
    pub fn new<W>(name: &str, capacity: usize, workers: impl Iterator<Item = W>) -> Result<Self>
    where
        W: FnMut(T) -> Result<()> + Send + 'static,
    {
        let queue = Queue { jobs: VecDeque::new(), unfinished: 0, error: None, is_closed: false };
        let (submitted, completed) = Default::default();
        let shared = Arc::new(Shared { queue: Mutex::new(queue), submitted, completed });
        let mut pool = Self { shared, capacity, threads: Vec::new() };
        for worker in workers {
            let shared = pool.shared.clone();
            pool.threads.push(spawn(name, move || shared.serve(worker))?);
        }
        Ok(pool)
    }

    pub fn submit(&self, job: T) -> Result<()> {
        let mut queue = self.wait_for_fewer_than(self.capacity)?;
        queue.jobs.push_back(job);
        queue.unfinished += 1;
        drop(queue);
        self.shared.submitted.notify_one();
        Ok(())
    }

    /// Waits until all jobs are done.
    pub fn drain(&self) -> Result<()> {
        self.wait_for_fewer_than(1).map(drop)
    }

    fn wait_for_fewer_than(&self, jobs: usize) -> Result<MutexGuard<'_, Queue<T>>> {
        let mut queue = self.shared.queue.lock();
        while queue.error.is_none() && queue.unfinished >= jobs {
            self.shared.completed.wait(&mut queue);
        }
        if let Some(error) = &queue.error {
            return Err(error.clone());
        }
        Ok(queue)
    }
}

impl<T> Shared<T> {
    fn serve(&self, mut worker: impl FnMut(T) -> Result<()>) {
        while let Some(job) = self.next() {
            let result = catch_unwind(AssertUnwindSafe(|| worker(job)))
                .unwrap_or_else(|_| Err(Error::invalid("a worker thread panicked")));
            let mut queue = self.queue.lock();
            queue.unfinished -= 1;
            if let Err(error) = result {
                queue.error.get_or_insert(error);
            }
            drop(queue);
            self.completed.notify_all();
        }
    }

    fn next(&self) -> Option<T> {
        let mut queue = self.queue.lock();
        while queue.jobs.is_empty() && !queue.is_closed {
            self.submitted.wait(&mut queue);
        }
        if queue.is_closed || queue.error.is_some() { None } else { queue.jobs.pop_front() }
    }
}

impl<T> Drop for Pool<T> {
    fn drop(&mut self) {
        self.shared.queue.lock().is_closed = true;
        self.shared.submitted.notify_all();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Progress counters that another thread reads while a call is running.
#[derive(Default, Debug)]
pub struct Progress {
    bytes: AtomicU64,
    total_bytes: AtomicU64,
}

impl Progress {
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    /// The total amount of work; 0 while it is unknown.
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes.load(Relaxed)
    }

    pub(crate) fn advance(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn expect(&self, bytes: u64) {
        self.total_bytes.fetch_add(bytes, Relaxed);
    }
}
