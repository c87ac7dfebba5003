//! Disk operations, and the two I/O backends that execute them.
//!
//! | backend | used for | requests in flight |
//! |---|---|---|
//! | [`Ring`] | direct I/O | many, completing in any order |
//! | system calls | buffered I/O, and images that are not raw | one |
//!
//! A request takes the same steps on both ([`super::execute`]); only the concurrency differs.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bellwether_broker::fs::fallocate;
use bellwether_types::DiskCache;
use rustix::fs::FallocateFlags;
use vmm_sys_util::eventfd::EventFd;

use super::buffers::Buffer;
use super::disk::Disk;
use super::execute::Job;
use super::ring::Ring;

/// The maximum number of requests in flight, enough to keep any storage busy. The others wait in their queue.
pub const REQUESTS_MAX: usize = 64;

/// A range of the disk, and the bounce buffer for its data.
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
    /// Synchronous system calls. Holds their results until they are collected.
    Calls(Vec<Done>),
}

impl IoBackend {
    /// Chooses io_uring with direct I/O, or buffered system calls if either is disabled or unavailable. Direct I/O
    /// without io_uring is not used, because every call would wait for the storage.
    pub fn choose(disk: &Disk, cache: DiskCache) -> Self {
        let path = disk.path().display();
        let ring = match cache {
            DiskCache::None if disk.is_raw() => Ring::new(disk.file()),
            _ => return Self::Calls(Vec::new()),
        };
        match ring.and_then(|ring| disk.bypass_cache().map(|()| ring)) {
            Ok(ring) => {
                tracing::debug!(disk = %path, "using direct I/O");
                Self::Ring(Box::new(ring))
            }
            Err(error) => {
                tracing::warn!(disk = %path, %error, "direct I/O is unavailable; using the host's page cache");
                Self::Calls(Vec::new())
            }
        }
    }

    pub fn requests_max(&self) -> usize {
        match self {
            Self::Ring(_) => REQUESTS_MAX,
            Self::Calls(_) => 1,
        }
    }

    pub fn submit(&mut self, disk: &Disk, submissions: impl Iterator<Item = Submission>) {
        match self {
            Self::Ring(ring) => ring.submit(submissions),
            Self::Calls(done) => done.extend(submissions.map(|mut submission| {
                let outcome = call(disk, &mut submission);
                (submission, outcome)
            })),
        }
    }

    /// Whether [`Self::take_done`] may find something. It is cheap enough to spin on.
    pub fn has_done(&mut self) -> bool {
        match self {
            Self::Ring(ring) => ring.has_done(),
            Self::Calls(done) => !done.is_empty(),
        }
    }

    /// Moves the completed submissions to `into`.
    pub fn take_done(&mut self, into: &mut Vec<Done>) {
        match self {
            Self::Ring(ring) => ring.take_done(into),
            Self::Calls(done) => into.append(done),
        }
    }

    /// Waits for a completion or, if `doorbell` is given, a queue notification.
    pub fn wait(&mut self, doorbell: Option<&EventFd>) {
        if let Self::Ring(ring) = self {
            ring.wait(doorbell);
        }
    }
}

fn call(disk: &Disk, submission: &mut Submission) -> io::Result<usize> {
    let file = disk.file();
    match submission {
        Submission::One(_, Io::Read(part)) => {
            let offset = part.offset;
            disk.read_at(part.bytes_mut(), offset)
        }
        Submission::One(_, Io::Write(part)) => file.write_at(part.bytes(), part.offset),
        Submission::One(_, Io::Allocate { how, range }) => allocate(file, *how, range),
        Submission::Sync(_) => file.sync_data().map(|()| 0),
    }
}

/// Calls `fallocate`. Returns 0, because no bytes are transferred.
pub fn allocate(file: &File, how: FallocateFlags, range: &Range<u64>) -> io::Result<usize> {
    fallocate(file, how, range.start, range.end - range.start).map(|()| 0)
}
