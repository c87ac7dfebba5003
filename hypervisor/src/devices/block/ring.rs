//! Asking the kernel for many things at once, from one thread: `io_uring(7)`.
//!
//! The kernel never sees guest memory here, only buffers of ours. A page of a restored guest may
//! still be missing, and a system call that needs it would stop for it in the middle of a submission;
//! the worker copies before and after, where it waits like any other thread.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, BorrowedFd};

use io_uring::{IoUring, Probe, opcode, squeue, types};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::Timespec;
use vmm_sys_util::eventfd::EventFd;

use super::submit::{Done, Io, REQUESTS_MAX, Submission};
use crate::kvm::kick::borrow_event;

/// Each request waits for one submission at most, and one sync serves several.
const SLOTS: usize = REQUESTS_MAX + 1;
/// What the kernel has no memory for is offered again after this.
const AGAIN: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

/// One disk's ring.
pub struct Ring {
    ring: IoUring,
    /// The disk's open file. It is not registered with the ring: the kernel lets go of registered files
    /// some time after their process has ended, and with them of the disk's lock.
    file: File,
    /// What the kernel works on, by the number that it gives back.
    slots: Vec<Option<Submission>>,
    free: Vec<usize>,
}

/// Whether this process can get an io_uring with all operations that disks use.
pub fn probe_io_uring() -> io::Result<()> {
    open_ring().map(drop)
}

fn open_ring() -> io::Result<IoUring> {
    let ring = IoUring::new(SLOTS.next_power_of_two() as u32)?;
    let mut known = Probe::new();
    ring.submitter().register_probe(&mut known)?;
    let needed =
        [opcode::Read::CODE, opcode::Write::CODE, opcode::Fallocate::CODE, opcode::Fsync::CODE];
    match needed.iter().all(|code| known.is_supported(*code)) {
        true => Ok(ring),
        false => Err(ErrorKind::Unsupported.into()),
    }
}

impl Ring {
    /// A ring for an open file, or why the kernel gives none.
    pub fn new(file: &File) -> io::Result<Self> {
        let ring = open_ring()?;
        let slots = (0..SLOTS).map(|_| None).collect();
        Ok(Self { ring, file: file.try_clone()?, slots, free: (0..SLOTS).collect() })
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
        // SAFETY: the entry names a file that `self` keeps open, and bytes of a buffer that lies in the
        // slot. Nobody touches or frees that buffer before the kernel has given the slot's number back
        // (`take_done`), also not when `self` goes (`drop`).
        let pushed = unsafe { self.ring.submission().push(&entry) };
        pushed.expect("the ring has an entry for each slot");
    }

    /// Gives the kernel what it has not taken yet. If it has no memory for it now, it is asked again:
    /// until then the disk stands still, like one whose storage does not answer.
    fn enter(&mut self) -> bool {
        if self.ring.submission().is_empty() {
            return true;
        }
        if let Err(error) = self.ring.submit() {
            tracing::debug!(%error, "the kernel takes no disk requests at the moment");
        }
        self.ring.submission().is_empty()
    }

    pub fn take_done(&mut self, into: &mut Vec<Done>) {
        for entry in self.ring.completion() {
            let slot = entry.user_data() as usize;
            let Some(submission) = self.slots.get_mut(slot).and_then(Option::take) else {
                continue;
            };
            self.free.push(slot);
            let result = entry.result();
            let moved = usize::try_from(result);
            into.push((submission, moved.map_err(|_| io::Error::from_raw_os_error(-result))));
        }
    }

    /// Waits until something is done, or until the doorbell rings if there is one.
    pub fn wait(&mut self, doorbell: Option<&EventFd>) {
        let again = if self.enter() { None } else { Some(&AGAIN) };
        // SAFETY: the ring's descriptor is open for as long as `self` is borrowed.
        let ring = unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) };
        let fds = [ring, doorbell.map_or(ring, borrow_event)];
        let mut fds = fds.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN));
        // Cut short by a signal, the caller finds nothing done and waits again.
        let _woken = poll(&mut fds[..1 + usize::from(doorbell.is_some())], again);
        if let Some(doorbell) = doorbell.filter(|_| !fds[1].revents().is_empty()) {
            let _rung = doorbell.read();
        }
    }
}

impl Drop for Ring {
    /// The kernel may still write to the buffers, and the guest's writes are to end before its disk is
    /// let go.
    fn drop(&mut self) {
        let mut done = Vec::new();
        while self.free.len() < SLOTS {
            self.take_done(&mut done);
            if done.drain(..).count() == 0 {
                self.wait(None);
            }
        }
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
        Submission::One(_, Io::Allocate { how, range }) => {
            let allocate = opcode::Fallocate::new(fd, range.end - range.start);
            allocate.offset(range.start).mode(how.bits() as i32).build()
        }
        Submission::Sync(_) => opcode::Fsync::new(fd).flags(types::FsyncFlags::DATASYNC).build(),
    }
}
