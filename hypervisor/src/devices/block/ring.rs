//! Submits many concurrent disk requests from one thread, through `io_uring(7)`.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::{IoUring, opcode, squeue, types};
use rustix::time::Timespec;
use vmm_sys_util::eventfd::EventFd;

use super::rings::{self, SLOTS};
use super::submit::{Done, Io, Submission, allocate, wait_readable};

/// The delay before retrying a submission for which the kernel had no memory.
const SUBMIT_RETRY_DELAY: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

/// One disk's ring.
pub struct Ring {
    ring: ManuallyDrop<IoUring>,
    /// The disk's open file. It is not registered with the ring. The kernel releases registered files only some time
    /// after the process has exited, which would delay the release of the disk's lock.
    file: File,
    /// The submissions in flight, indexed by their `user_data`.
    slots: Vec<Option<Submission>>,
    free: Vec<usize>,
}

impl Ring {
    /// Creates a ring for an open file.
    pub fn new(file: &File) -> io::Result<Self> {
        let slots = (0..SLOTS).map(|_| None).collect();
        let (file, free) = (file.try_clone()?, (0..SLOTS).collect());
        let ring = ManuallyDrop::new(rings::take()?);
        Ok(Self { ring, file, slots, free })
    }

    pub fn submit(&mut self, submissions: impl Iterator<Item = Submission>) {
        for submission in submissions {
            self.push(submission);
        }
        self.enter();
    }

    fn push(&mut self, submission: Submission) {
        let slot = self.free.pop().expect("there are as many slots as submissions");
        let submission = self.slots[slot].insert(submission);
        let entry = entry(&self.file, submission).user_data(slot as u64);
        // SAFETY: the entry refers to a file that `self` keeps open, and to memory that the slot owns or keeps mapped.
        // The slot is neither accessed nor freed until the kernel completes the entry (`take_done`); `drop` also waits
        // for that.
        let pushed = unsafe { self.ring.submission().push(&entry) };
        pushed.expect("the ring has an entry for each slot");
    }

    /// Submits the queued entries, and returns whether the kernel took them all. If the kernel is out of memory, `wait`
    /// retries later. Until then the disk stalls, as if its storage were not responding.
    fn enter(&mut self) -> bool {
        if self.ring.submission().is_empty() {
            return true;
        }
        if let Err(error) = self.ring.submit() {
            tracing::debug!(%error, "io_uring submission failed; retrying");
        }
        self.ring.submission().is_empty()
    }

    pub fn has_done(&mut self) -> bool {
        !self.ring.completion().is_empty()
    }

    pub fn take_done(&mut self, into: &mut Vec<Done>) {
        for entry in self.ring.completion() {
            let slot = entry.user_data() as usize;
            let Some(submission) = self.slots.get_mut(slot).and_then(Option::take) else {
                continue;
            };
            self.free.push(slot);
            let result = entry.result();
            // For `fallocate`, NFS checks the process's credentials rather than those of the open file, so it may
            // refuse a jailed VMM. Retry without io_uring: `allocate` falls back to the jailer if it is refused too.
            if result == -libc::EACCES
                && let Submission::One(_, Io::Allocate { how, range }) = &submission
            {
                let outcome = allocate(&self.file, *how, range);
                into.push((submission, outcome));
                continue;
            }
            let moved = usize::try_from(result);
            into.push((submission, moved.map_err(|_| io::Error::from_raw_os_error(-result))));
        }
    }

    /// Waits for a completion or, if `doorbell` is given, a queue notification.
    pub fn wait(&mut self, doorbell: Option<&EventFd>) {
        let again = if self.enter() { None } else { Some(&SUBMIT_RETRY_DELAY) };
        // SAFETY: the ring's descriptor is open for as long as `self` is borrowed.
        let ring = unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) };
        wait_readable(ring, doorbell, again);
    }
}

impl Drop for Ring {
    /// Waits for all requests. The kernel may still write to their buffers, and the guest's writes must end before
    /// the disk's lock is released.
    fn drop(&mut self) {
        let mut done = Vec::new();
        while self.free.len() < SLOTS {
            self.take_done(&mut done);
            if done.drain(..).count() == 0 {
                self.wait(None);
            }
        }
        // SAFETY: the field is not used again.
        rings::return_to_pool(unsafe { ManuallyDrop::take(&mut self.ring) });
    }
}

fn entry(file: &File, submission: &mut Submission) -> squeue::Entry {
    let fd = types::Fd(file.as_raw_fd());
    match submission {
        Submission::One(_, Io::Read(part)) => {
            let offset = part.offset;
            let bytes = part.bytes_mut();
            let read = opcode::Read::new(fd, bytes.as_mut_ptr(), bytes.len() as u32);
            read.offset(offset).build()
        }
        Submission::One(_, Io::Write(part)) => {
            let bytes = part.bytes();
            let write = opcode::Write::new(fd, bytes.as_ptr(), bytes.len() as u32);
            write.offset(part.offset).build()
        }
        Submission::One(_, Io::Vectored(part)) => {
            let (vectors, count) = (part.vectors().as_ptr(), part.vectors().len() as u32);
            if part.is_write {
                opcode::Writev::new(fd, vectors, count).offset(part.offset).build()
            } else {
                opcode::Readv::new(fd, vectors, count).offset(part.offset).build()
            }
        }
        Submission::One(_, Io::Allocate { how, range }) => {
            let allocate = opcode::Fallocate::new(fd, range.end - range.start);
            allocate.offset(range.start).mode(how.bits() as i32).build()
        }
        Submission::Sync(_) => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use rustix::fs::{OFlags, fcntl_setfl};
    use vm_memory::{Bytes, GuestAddress};

    use super::super::buffers::Buffers;
    use super::super::execute::Job;
    use super::super::submit::{Part, is_refused_transfer, stop_direct_io};
    use super::super::vectored::Vectored;
    use super::*;

    #[test]
    fn a_restricted_ring_transfers_guest_memory() {
        let memory = bellwether_memory::GuestRam::new(2 << 20).unwrap().memory().clone();
        memory.write_obj(7u8, GuestAddress(1)).unwrap();
        let (mut ring, mut done) = (Ring::new(&tempfile::tempfile().unwrap()).unwrap(), Vec::new());
        for (address, is_write) in [(0, true), (8192, false)] {
            let mut part = Vectored::new(memory.clone().into(), 512, is_write);
            assert!(part.push(GuestAddress(address), 4096));
            ring.submit([Submission::One(Job::placeholder(), Io::Vectored(part))].into_iter());
            while done.is_empty() {
                ring.wait(None);
                ring.take_done(&mut done);
            }
            assert_eq!(done.remove(0).1.unwrap(), 4096);
        }
        assert_eq!(memory.read_obj::<u8>(GuestAddress(8193)).unwrap(), 7);
    }

    /// Storage with 4 KiB sectors rejects direct writes of 512 bytes. This test gets the same error from ordinary
    /// storage by writing 100 bytes.
    #[test]
    fn writes_that_are_refused_as_unaligned_go_through_the_page_cache() {
        // Use the build directory, because the temporary one may be a tmpfs without direct I/O.
        let file =
            tempfile::tempfile_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        fcntl_setfl(&file, OFlags::DIRECT).unwrap();
        let mut ring = Ring::new(&file).unwrap();
        ring.submit([0, 100].into_iter().map(|offset| {
            let mut part = Part { offset, len: 100, buffer: Buffers::default().lend(100) };
            part.bytes_mut().fill(7);
            Submission::One(Job::placeholder(), Io::Write(part))
        }));
        let complete = |ring: &mut Ring| {
            let mut done = Vec::new();
            while done.len() < 2 {
                ring.wait(None);
                ring.take_done(&mut done);
            }
            done
        };
        let first = complete(&mut ring);
        assert!(first.iter().all(|done| is_refused_transfer(done) || done.1.is_ok()));
        stop_direct_io(&file);
        ring.submit(first.into_iter().map(|(submission, _)| submission));
        let done = complete(&mut ring);
        assert!(done.iter().all(|(_, outcome)| matches!(outcome, Ok(100))));
        let mut written = [0; 200];
        file.read_exact_at(&mut written, 0).unwrap();
        assert_eq!(written, [7; 200]);
    }
}
