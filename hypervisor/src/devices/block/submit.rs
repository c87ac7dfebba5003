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

/// So many requests keep any storage busy; the others wait in their queue.
pub const REQUESTS_MAX: usize = 64;

/// A stretch of the disk, and its bytes in memory of ours.
pub struct Part {
    pub offset: u64,
    pub len: usize,
    /// At least as long.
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

/// One thing that a disk does for a request.
pub enum Io {
    Read(Part),
    Write(Part),
    /// Makes a hole, or zeroes.
    Allocate {
        how: FallocateFlags,
        range: Range<u64>,
    },
}

/// What is asked, with those who wait for it. It keeps the bytes until the disk is done with them.
pub enum Submission {
    One(Job, Io),
    /// Makes all writes durable that have completed before.
    Sync(Vec<Job>),
}

/// What has become of it: the bytes that were moved, or an error.
pub type Done = (Submission, io::Result<usize>);

/// How a disk is asked.
pub enum Way {
    Ring(Box<Ring>),
    /// By system calls, which have returned before anybody can wait for them.
    Calls(Vec<Done>),
}

impl Way {
    /// Direct I/O, unless it is disabled or unavailable. One call after the other would
    /// then wait for the storage each time, so it takes both or none.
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

    /// Asks for all of it.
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

    /// Moves what is done.
    pub fn take_done(&mut self, into: &mut Vec<Done>) {
        match self {
            Self::Ring(ring) => ring.take_done(into),
            Self::Calls(done) => into.append(done),
        }
    }

    /// Waits until something is done, or until the doorbell rings if there is one.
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

/// Moves no bytes, and so returns 0.
pub fn allocate(file: &File, how: FallocateFlags, range: &Range<u64>) -> io::Result<usize> {
    fallocate(file, how, range.start, range.end - range.start).map(|()| 0)
}
