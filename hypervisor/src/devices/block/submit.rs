//! Disk operations, and the I/O backends that execute them.
//!
//! | backend | used for | requests in flight |
//! |---|---|---|
//! | [`Ring`] | direct I/O | many, completing in any order |
//! | [`Threads`] | hosts without io_uring, and storage without direct I/O of single sectors | the same |
//! | system calls | `cache=host`, and images that are not raw | one |
//!
//! A request takes the same steps on each ([`super::execute`]); only the concurrency differs.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;

use bellwether_broker::fs::fallocate;
use bellwether_types::DiskCache;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FallocateFlags, OFlags, fcntl_getfl, fcntl_setfl};
use rustix::time::Timespec;
use vmm_sys_util::eventfd::EventFd;

use super::buffers::Buffer;
use super::disk::Disk;
use super::execute::Job;
use super::ring::Ring;
use super::threads::{THREADS_MAX, Threads};
use super::vectored::Vectored;
use crate::kvm::kick::borrow_event;

/// The maximum number of requests in flight, enough to keep any storage busy. The others wait in their queue.
pub const REQUESTS_MAX: usize = 64;

/// A range of the disk's file, and the bounce buffer for its data.
pub struct Part {
    pub offset: u64,
    pub len: usize,
    /// At least `len` bytes long.
    pub buffer: Buffer,
}

impl Part {
    pub fn bytes(&self) -> &[u8] {
        &self.buffer.as_slice()[..self.len]
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.buffer.as_mut_slice()[..self.len]
    }
}

/// One I/O operation of a request.
pub enum Io {
    Read(Part),
    Write(Part),
    Vectored(Vectored),
    /// Punches a hole or zeroes a range, with `fallocate`.
    Allocate {
        how: FallocateFlags,
        range: Range<u64>,
    },
}

/// An operation and the requests that wait for it. It owns the buffer until the operation completes.
pub enum Submission {
    One(Job, Io),
    /// Makes all previously completed writes durable.
    Sync(Vec<Job>),
}

/// A completed submission, with the number of bytes transferred or an error.
pub type Done = (Submission, io::Result<usize>);

/// The I/O backend of a disk.
pub enum IoBackend {
    Ring(Box<Ring>),
    Threads(Threads),
    /// Synchronous system calls. Holds their results until they are collected.
    Calls(Vec<Done>),
}

impl IoBackend {
    /// Chooses the backend, and turns on direct I/O if the disk is to use it.
    pub fn choose(disk: &Disk, cache: DiskCache) -> Self {
        if cache != DiskCache::None || !disk.is_raw() {
            return Self::Calls(Vec::new());
        }
        let path = disk.path().display();
        match disk.bypass_cache().map(|()| Ring::new(disk.file())) {
            Ok(Ok(ring)) => return Self::Ring(Box::new(ring)),
            Ok(Err(error)) => {
                tracing::warn!(disk = %path, %error, "io_uring is unavailable; using threads");
            }
            Err(error) => {
                tracing::warn!(disk = %path, %error, "direct I/O is unavailable; using the host's page cache");
            }
        }
        Threads::new(disk.file()).map(Self::Threads).unwrap_or_else(|error| {
            tracing::warn!(disk = %path, %error, "the disk serves one request at a time");
            Self::Calls(Vec::new())
        })
    }

    /// This backend, and one for each further queue that gets its own worker. Only io_uring needs those.
    pub fn for_queues(self, disk: &Disk, queues: usize) -> Vec<Self> {
        let is_parallel =
            matches!(self, Self::Ring(_)) && disk.index() < super::rings::PARALLEL_DISKS;
        if !is_parallel {
            return vec![self];
        }
        let more = (1..queues).map_while(|_| Ring::new(disk.file()).ok());
        std::iter::once(self).chain(more.map(|ring| Self::Ring(Box::new(ring)))).collect()
    }

    pub fn requests_max(&self) -> usize {
        match self {
            Self::Ring(_) => REQUESTS_MAX,
            Self::Threads(_) => THREADS_MAX,
            Self::Calls(_) => 1,
        }
    }

    pub fn submit(&mut self, disk: &Disk, submissions: impl Iterator<Item = Submission>) {
        match self {
            Self::Ring(ring) => ring.submit(submissions),
            Self::Threads(threads) => submissions.for_each(|it| threads.submit(it)),
            Self::Calls(done) => done.extend(submissions.map(|mut submission| {
                let outcome = match &mut submission {
                    // The image may not be raw.
                    Submission::One(_, Io::Read(part)) => {
                        let offset = part.offset;
                        disk.read_at(part.bytes_mut(), offset)
                    }
                    other => call(disk.file(), other),
                };
                (submission, outcome)
            })),
        }
    }

    /// Whether [`Self::take_done`] is known to find something. It is cheap enough to spin on.
    pub fn has_done(&mut self) -> bool {
        match self {
            Self::Ring(ring) => ring.has_done(),
            Self::Threads(_) => false,
            Self::Calls(done) => !done.is_empty(),
        }
    }

    /// Moves the completed submissions to `into`.
    pub fn take_done(&mut self, into: &mut Vec<Done>) {
        match self {
            Self::Ring(ring) => ring.take_done(into),
            Self::Threads(threads) => threads.take_done(into),
            Self::Calls(done) => into.append(done),
        }
    }

    /// Waits for a completion or, if `doorbell` is given, a queue notification.
    pub fn wait(&mut self, doorbell: Option<&EventFd>) {
        match self {
            Self::Ring(ring) => ring.wait(doorbell),
            Self::Threads(threads) => threads.wait(doorbell),
            Self::Calls(_) => {}
        }
    }
}

/// Waits until `completions` is readable, or the doorbell rings.
pub fn wait_readable(
    completions: BorrowedFd,
    doorbell: Option<&EventFd>,
    limit: Option<&Timespec>,
) {
    let fds = [completions, doorbell.map_or(completions, borrow_event)];
    let mut fds = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
    // If a signal interrupts the wait, the caller finds no completion and waits again.
    let _woken = poll(&mut fds[..1 + usize::from(doorbell.is_some())], limit);
    if let Some(doorbell) = doorbell
        && !fds[1].revents().is_empty()
    {
        let _rung = doorbell.read();
    }
}

/// Whether a disk uses direct I/O. Some storage needs direct requests to be larger than a sector, and reports that only
/// at the first write. The disk then falls back to the page cache, which accepts any size.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum DirectIo {
    On,
    Off,
}

impl DirectIo {
    pub fn of(file: &File) -> Self {
        let is_on = fcntl_getfl(file).is_ok_and(|flags| flags.contains(OFlags::DIRECT));
        if is_on { Self::On } else { Self::Off }
    }
}

/// Whether a read or write has failed as unaligned direct I/O does.
pub fn is_refused_transfer(done: &Done) -> bool {
    matches!(done, (Submission::One(_, Io::Read(_) | Io::Write(_)), Err(error))
        if error.raw_os_error() == Some(libc::EINVAL))
}

pub fn stop_direct_io(file: &File) {
    match fcntl_getfl(file).and_then(|flags| fcntl_setfl(file, flags - OFlags::DIRECT)) {
        Ok(()) => tracing::warn!("the storage rejected direct I/O; using the host's page cache"),
        // The retried request will fail again, and will then be handled like any other disk error.
        Err(error) => tracing::warn!(%error, "cannot disable direct I/O on a disk"),
    }
}

/// Executes a submission on a raw disk, and waits for it.
pub fn call(file: &File, submission: &mut Submission) -> io::Result<usize> {
    match submission {
        Submission::One(_, Io::Read(part)) => {
            let offset = part.offset;
            file.read_at(part.bytes_mut(), offset)
        }
        Submission::One(_, Io::Write(part)) => file.write_at(part.bytes(), part.offset),
        Submission::One(_, Io::Vectored(part)) => part.call(file),
        Submission::One(_, Io::Allocate { how, range }) => allocate(file, *how, range),
        Submission::Sync(_) => file.sync_data().map(|()| 0),
    }
}

/// Calls `fallocate`. Returns 0, because no bytes are transferred.
pub fn allocate(file: &File, how: FallocateFlags, range: &Range<u64>) -> io::Result<usize> {
    fallocate(file, how, range.start, range.end - range.start).map(|()| 0)
}
