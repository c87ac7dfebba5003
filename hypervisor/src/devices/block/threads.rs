//! Runs concurrent disk requests on a pool of threads, where io_uring or direct I/O is unavailable.
//!
//! Each submission gets an idle or a new thread. None waits behind another, because the lease that allowed it could
//! end meanwhile.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SendError, Sender};
use std::thread::{self, JoinHandle};

use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};

use super::submit::{Done, Submission, call, wait_readable};
use crate::kvm::kick::borrow_event;

/// The most requests that a disk may have in flight on its pool.
pub const THREADS_MAX: usize = 16;

/// One disk's pool. Its threads start when they are first needed.
pub struct Threads {
    shared: Arc<Shared>,
    threads: Vec<(Sender<Submission>, JoinHandle<()>)>,
    /// The indexes of the threads that have no submission.
    idle: Vec<usize>,
    completions: Receiver<(Option<usize>, Done)>,
}

struct Shared {
    file: File,
    /// Takes each completed submission, with the index of its thread.
    completions: Sender<(Option<usize>, Done)>,
    completed: EventFd,
}

impl Threads {
    pub fn new(file: &File) -> io::Result<Self> {
        let (sender, completions) = mpsc::channel();
        let shared = Arc::new(Shared {
            file: file.try_clone()?,
            completions: sender,
            completed: EventFd::new(EFD_NONBLOCK)?,
        });
        Ok(Self { shared, threads: Vec::new(), idle: Vec::new(), completions })
    }

    /// Hands a submission to a thread. If no thread can be started, the caller's executes it.
    pub fn submit(&mut self, submission: Submission) {
        let sent = match self.idle.pop().or_else(|| self.spawn().ok()) {
            Some(index) => self.threads[index].0.send(submission),
            None => Err(SendError(submission)),
        };
        if let Err(SendError(submission)) = sent {
            self.shared.execute(None, submission);
        }
    }

    fn spawn(&mut self) -> io::Result<usize> {
        let (sender, submissions) = mpsc::channel();
        let (shared, index) = (Arc::clone(&self.shared), self.threads.len());
        let thread = thread::Builder::new().name("disk-io".into()).spawn(move || {
            for submission in submissions {
                shared.execute(Some(index), submission);
            }
        })?;
        self.threads.push((sender, thread));
        Ok(index)
    }

    pub fn take_done(&mut self, into: &mut Vec<Done>) {
        for (thread, done) in self.completions.try_iter() {
            self.idle.extend(thread);
            into.push(done);
        }
    }

    /// Waits for a completion or, if `doorbell` is given, a queue notification. It may return without either.
    pub fn wait(&self, doorbell: Option<&EventFd>) {
        wait_readable(borrow_event(&self.shared.completed), doorbell, None);
        let _cleared = self.shared.completed.read();
    }
}

impl Shared {
    fn execute(&self, thread: Option<usize>, mut submission: Submission) {
        let outcome = call(&self.file, &mut submission);
        let _pool_is_gone = self.completions.send((thread, (submission, outcome)));
        let _woken = self.completed.write(1);
    }
}

impl Drop for Threads {
    /// Waits for all requests, because the guest's writes must end before the disk's lock is released.
    fn drop(&mut self) {
        for (submissions, thread) in self.threads.drain(..) {
            drop(submissions);
            let _ended = thread.join();
        }
    }
}
