//! Executes one disk request in steps.
//!
//! ```text
//! begin --> allocate --> read or write, part by part --> sync --> answer
//!              |                    |                      |
//!              +--------------------+----------------------+
//!                                   | storage error, or the gate has closed
//!                                   v
//!                     restarted later: disk writes are idempotent
//! ```
//!
//! Most requests skip some steps. An invalid request completes with an error. A storage error does not complete the
//! request: the worker decides whether to report it to the guest.

use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bellwether_claim::DiskLock;
use rustix::fs::FallocateFlags;
use vm_memory::{Bytes, GuestAddress};

use super::buffers::Buffers;
use super::disk::SyncError;
use super::fault::Fault;
use super::request::{Request, RequestKind};
use super::submit::{Io, Part};
use super::vectored::Vectored;
use super::{Origin, SECTOR_BYTES, Shared};
use crate::GuestMemory;
use crate::devices::virtio::Piece;
use crate::devices::warnings::Warnings;

pub const STATUS_OK: u8 = 0;
pub const STATUS_IO_ERROR: u8 = 1;
const STATUS_UNSUPPORTED: u8 = 2;

/// The maximum size of one submission.
const PART_BYTES: u64 = 1 << 20;
/// The limit on guest memory in flight. A migration's downtime includes the wait for it.
const VECTORED_BYTES_MAX: usize = 16 << 20;

/// A request in progress.
pub struct Job {
    pub origin: Origin,
    pub request: Request,
    /// Whether the data must go through a bounce buffer.
    pub is_copied: bool,
    /// The request's byte range on the disk, and how many of those bytes are done.
    range: Range<u64>,
    done: u64,
    /// Whether the request's change must be synced before the request completes.
    is_durable: bool,
    step: Step,
}

#[derive(Clone, Copy)]
enum Step {
    Allocate(FallocateFlags),
    Transfer,
    Sync,
    Answer(u8),
}

/// The next step that a request needs.
pub enum Next {
    Submit(Io),
    /// A sync of all completed writes.
    Sync,
    /// The request is complete, with this status and this many data bytes written to guest memory.
    Answer(u8, u32),
}

pub struct Executor<'a> {
    shared: &'a Shared,
    buffers: Buffers,
    /// Guest memory, if this disk may give it to the kernel, and how much of it the kernel has.
    vectored: Option<Arc<GuestMemory>>,
    vectored_bytes: usize,
    warnings: Warnings,
}

impl<'a> Executor<'a> {
    pub fn new(shared: &'a Shared) -> Self {
        let vectored =
            if shared.disk.is_vectored() { Some(Arc::new(shared.memory.clone())) } else { None };
        let (buffers, warnings) = Default::default();
        Self { shared, buffers, vectored, vectored_bytes: 0, warnings }
    }

    pub fn has_room(&self) -> bool {
        // Only its own completions wake a lane, so each may have one request.
        self.buffers.has_room()
            && (self.vectored_bytes == 0
                || self.shared.lanes.vectored_bytes.load(Ordering::Relaxed) < VECTORED_BYTES_MAX)
    }

    /// Starts a request that has been admitted. `has_flush` is false if the driver has not negotiated flushes, and then
    /// every change is synced.
    pub fn begin(&mut self, origin: Origin, request: Request, has_flush: bool) -> Job {
        let disk = &self.shared.disk;
        let range = request.range();
        let mut done = 0;
        let step = match request.kind {
            kind if kind.is_change() && disk.is_read_only() => {
                self.invalid("write to a read-only disk")
            }
            RequestKind::Read { .. } | RequestKind::Write { .. } => Step::Transfer,
            // A discard is only a hint, so it may be ignored.
            RequestKind::Discard { .. } if !disk.unmaps() => Step::Answer(STATUS_OK),
            RequestKind::Discard { .. } | RequestKind::WriteZeroes { .. } if range.is_empty() => {
                Step::Answer(STATUS_OK)
            }
            RequestKind::Discard { .. } => Step::Allocate(disk.clearing(true)),
            RequestKind::WriteZeroes { may_unmap, .. } => Step::Allocate(disk.clearing(may_unmap)),
            RequestKind::Flush if disk.is_read_only() => Step::Answer(STATUS_OK),
            RequestKind::Flush => Step::Sync,
            RequestKind::GetId => {
                let (status, written) = self.get_id(&request.data);
                done = written;
                Step::Answer(status)
            }
            RequestKind::Unsupported => Step::Answer(STATUS_UNSUPPORTED),
            RequestKind::Invalid(why) => self.invalid(why),
        };
        // On a write-through disk, O_DSYNC makes writes durable but does not cover `fallocate`. A request that uses
        // `fallocate` therefore needs an explicit sync.
        let is_allocated = matches!(step, Step::Allocate(_)) && disk.writes_through();
        let is_durable =
            request.kind.is_change() && (request.is_durable || !has_flush || is_allocated);
        Job { origin, request, is_copied: true, range, done, is_durable, step }
    }

    pub fn next(&mut self, job: &mut Job) -> Next {
        loop {
            job.step = match job.step {
                Step::Allocate(how) => {
                    let range = self.shared.disk.codec().to_file(&job.range);
                    return Next::Submit(Io::Allocate { how, range });
                }
                Step::Transfer if job.done < job.len() => match self.part(job) {
                    Some(io) => return Next::Submit(io),
                    None => self.outside(),
                },
                Step::Transfer if job.is_durable => Step::Sync,
                Step::Transfer => Step::Answer(STATUS_OK),
                Step::Sync => return Next::Sync,
                Step::Answer(status) => return Next::Answer(status, job.written()),
            }
        }
    }

    /// Prepares the next part of a transfer. Returns `None` if its data is outside guest memory.
    fn part(&mut self, job: &Job) -> Option<Io> {
        let offset = job.range.start + job.done;
        let len = (job.range.end - offset).min(PART_BYTES) as usize;
        if let Some(part) = self.vectored(job, offset, len) {
            self.vectored_bytes += len;
            self.shared.lanes.vectored_bytes.fetch_add(len, Ordering::Relaxed);
            return Some(Io::Vectored(part));
        }
        let codec = self.shared.disk.codec();
        let mut part = Part { offset: codec.start() + offset, len, buffer: self.buffers.lend(len) };
        if let RequestKind::Read { .. } = job.request.kind {
            return Some(Io::Read(part));
        }
        let bytes = part.bytes_mut();
        if let RequestKind::Write { .. } = job.request.kind {
            let memory = &self.shared.memory;
            let copied = each_piece(&job.request.data, job.done, len, |place, address| {
                memory.read_slice(&mut bytes[place], address).is_ok()
            });
            if copied < len {
                self.buffers.take_back(part.buffer);
                return None;
            }
        } else {
            bytes.fill(0);
        }
        codec.encrypt(offset, bytes);
        Some(Io::Write(part))
    }

    /// Prepares a part without a copy, if possible. A page that is still being restored would block the submission after
    /// the gate has been checked.
    fn vectored(&self, job: &Job, offset: u64, len: usize) -> Option<Vectored> {
        let memory = self
            .vectored
            .as_ref()
            .filter(|it| !job.is_copied && bellwether_memory::is_whole(it))?;
        let is_write = match job.request.kind {
            RequestKind::Read { .. } => false,
            RequestKind::Write { .. } => true,
            _ => return None,
        };
        let mut part = Vectored::new(Arc::clone(memory), offset, is_write);
        each_piece(&job.request.data, job.done, len, |place, at| part.push(at, place.len()));
        (part.len == len).then_some(part)
    }

    /// Processes the result of a submission.
    pub fn done(
        &mut self,
        job: &mut Job,
        mut io: Io,
        outcome: io::Result<usize>,
    ) -> Result<(), Fault> {
        let offset = job.range.start + job.done;
        match (&io, self.shared.disk.mirror()) {
            (Io::Write(part), Some(it)) => it.mark(&(offset..offset + part.len as u64)),
            // Even a failed read may have changed any of its pages.
            (Io::Vectored(part), _) if !part.is_write => {
                each_piece(&job.request.data, job.done, part.len, |place, address| {
                    bellwether_memory::mark_dirty(&self.shared.memory, address, place.len());
                    true
                });
            }
            (Io::Vectored(part), Some(it)) => it.mark(&(offset..offset + part.len as u64)),
            (Io::Allocate { .. }, Some(it)) => it.mark(&job.range),
            _ => {}
        }
        let outcome = match outcome.and_then(|moved| self.take_in(job, &mut io, moved)) {
            // `fallocate` is unsupported, at least for this range. Fall back to writing zeroes, or ignore a discard.
            Err(error) if job.is_allocating() && cannot_allocate(&error) => {
                let is_advice = matches!(job.request.kind, RequestKind::Discard { .. });
                job.done = if is_advice { job.len() } else { 0 };
                job.step = Step::Transfer;
                Ok(())
            }
            // Retry the same step.
            Err(error) if error.kind() == ErrorKind::Interrupted => Ok(()),
            // The guest's buffers may be the cause, for example if they changed under a checksum.
            Err(error)
                if matches!(io, Io::Vectored(_))
                    && !DiskLock::is_shut_out(self.shared.disk.file(), &error) =>
            {
                self.warn(&format!("{}: {error}; retrying with a copy", job.describe(&io)));
                job.is_copied = true;
                Ok(())
            }
            Err(error) => Err(self.refused(&job.describe(&io), &error)),
            Ok(()) => Ok(()),
        };
        self.give_up(io);
        outcome
    }

    /// Returns a submission's buffer to the pool.
    pub fn give_up(&mut self, io: Io) {
        match io {
            Io::Read(part) | Io::Write(part) => self.buffers.take_back(part.buffer),
            Io::Vectored(part) => {
                self.vectored_bytes -= part.len;
                self.shared.lanes.vectored_bytes.fetch_sub(part.len, Ordering::Relaxed);
            }
            Io::Allocate { .. } => {}
        }
    }

    fn take_in(&mut self, job: &mut Job, io: &mut Io, moved: usize) -> io::Result<()> {
        // A short transfer is not an error. The next part continues at the last sector boundary.
        let moved = moved - moved % SECTOR_BYTES as usize;
        match io {
            Io::Read(_) if moved == 0 => {
                return Err(io::Error::other("the disk image is shorter than when it was opened"));
            }
            Io::Read(part) => {
                let codec = self.shared.disk.codec();
                codec.decrypt(job.range.start + job.done, &mut part.bytes_mut()[..moved]);
                let memory = &self.shared.memory;
                let copied = each_piece(&job.request.data, job.done, moved, |place, address| {
                    memory.write_slice(&part.bytes()[place], address).is_ok()
                });
                job.done += copied as u64;
                if copied < moved {
                    job.step = self.outside();
                }
            }
            Io::Write(_) if moved == 0 => return Err(ErrorKind::WriteZero.into()),
            Io::Vectored(_) if moved == 0 => job.is_copied = true,
            Io::Write(_) | Io::Vectored(_) => job.done += moved as u64,
            Io::Allocate { .. } => (job.done, job.step) = (job.len(), Step::Transfer),
        }
        Ok(())
    }

    /// Processes the result of a sync.
    pub fn synced(&mut self, job: &mut Job, outcome: &Result<(), SyncError>) -> Result<(), Fault> {
        job.step = match outcome {
            Ok(()) => Step::Answer(STATUS_OK),
            // Repairing the storage cannot recover lost writes, so the guest must see the error.
            Err(error @ SyncError::Lost) => self.invalid(&format!("flush: {error}")),
            // If this failure has lost cached writes, a retry of the flush would return an I/O error to the guest. So
            // in that case the flush is not retried automatically, but only when an operator resumes the VM.
            Err(SyncError::Failed(error)) => {
                let may_repeat = !self.shared.disk.has_lost();
                return Err(Fault { may_repeat, ..self.refused("a flush", error) });
            }
        };
        Ok(())
    }

    fn get_id(&self, data: &[Piece]) -> (u8, u64) {
        let id = self.shared.disk.id();
        let len = data.iter().map(|piece| piece.len as usize).sum::<usize>().min(id.len());
        let copied = each_piece(data, 0, len, |place, address| {
            self.shared.memory.write_slice(&id[place], address).is_ok()
        });
        (if copied == len { STATUS_OK } else { STATUS_IO_ERROR }, copied as u64)
    }

    fn refused(&self, what: &str, error: &io::Error) -> Fault {
        let why = format!("{what} of {}: {error}", self.shared.disk.path().display());
        if DiskLock::is_shut_out(self.shared.disk.file(), error) {
            self.shared.faults.shut_out(&why);
        }
        Fault { why, may_repeat: true }
    }

    fn outside(&mut self) -> Step {
        self.invalid("the data is not in guest memory")
    }

    fn invalid(&mut self, why: &str) -> Step {
        self.warn(why);
        Step::Answer(STATUS_IO_ERROR)
    }

    pub fn warn(&self, why: &str) {
        let disk = self.shared.disk.path().display();
        if self.warnings.may_warn() {
            tracing::warn!(%disk, why, "disk request failed")
        } else {
            tracing::debug!(%disk, why, "disk request failed")
        }
    }
}

impl Job {
    /// A dummy job for tests of the I/O backends, which never look inside it.
    #[cfg(test)]
    pub(super) fn placeholder() -> Self {
        let kind = RequestKind::Write { offset: 0 };
        let request = Request { kind, data: Vec::new(), is_durable: false };
        let origin = Origin::Inbox { tag: 0 };
        Self {
            origin,
            request,
            is_copied: true,
            range: 0..0,
            done: 0,
            is_durable: false,
            step: Step::Transfer,
        }
    }

    fn len(&self) -> u64 {
        self.range.end - self.range.start
    }

    fn is_allocating(&self) -> bool {
        matches!(self.step, Step::Allocate(_))
    }

    /// Number of data bytes written to guest memory.
    fn written(&self) -> u32 {
        match self.request.kind {
            RequestKind::Read { .. } | RequestKind::GetId => self.done as u32,
            _ => 0,
        }
    }

    /// Describes the failed operation for an error message.
    fn describe(&self, io: &Io) -> String {
        let what = match self.request.kind {
            RequestKind::Read { .. } => "a read",
            RequestKind::Discard { .. } => "a discard",
            RequestKind::WriteZeroes { .. } => "a write of zeroes",
            _ => "a write",
        };
        let (len, offset) = match io {
            Io::Read(part) | Io::Write(part) => (part.len as u64, self.range.start + self.done),
            Io::Vectored(part) => (part.len as u64, part.offset),
            Io::Allocate { .. } => (self.len(), self.range.start),
        };
        format!("{what} of {len} bytes at byte {offset}")
    }
}

/// Whether the error means that `fallocate` is unsupported. That includes EINVAL, which a device returns for unaligned
/// ranges if its sectors are larger than the guest's.
fn cannot_allocate(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::Unsupported | ErrorKind::InvalidInput)
}

/// Calls `copy` for each contiguous range in `len` bytes of the scatter list `pieces`, starting at byte `from`. `copy`
/// receives the range, relative to `from`, and the range's guest address. Returns the number of bytes copied before the
/// first failure.
fn each_piece(
    pieces: &[Piece],
    from: u64,
    len: usize,
    mut copy: impl FnMut(Range<usize>, GuestAddress) -> bool,
) -> usize {
    let (mut before, mut done) = (from, 0);
    for piece in pieces {
        let here = u64::from(piece.len).saturating_sub(before).min((len - done) as u64) as usize;
        let address = piece.address.0.checked_add(before).map(GuestAddress);
        before = before.saturating_sub(piece.len.into());
        if here == 0 {
            continue;
        }
        if !address.is_some_and(|address| copy(done..done + here, address)) {
            break;
        }
        done += here;
    }
    done
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scatter_gather_iteration_can_start_at_any_offset() {
        let piece = |address, len| Piece { address: GuestAddress(address), len };
        let pieces = [piece(100, 10), piece(50, 0), piece(u64::MAX - 1, 1), piece(200, 10)];
        for (from, len, expected) in [
            (0, 5, vec![(0..5, 100)]),
            (4, 8, vec![(0..6, 104), (6..7, u64::MAX - 1), (7..8, 200)]),
            (10, 11, vec![(0..1, u64::MAX - 1), (1..11, 200)]),
            (20, 1, vec![(0..1, 209)]),
            (21, 0, vec![]),
        ] {
            let mut seen = vec![];
            let copied = each_piece(&pieces, from, len, |place, address| {
                seen.push((place, address.0));
                true
            });
            assert_eq!((copied, seen), (len, expected), "{len} bytes from {from}");
        }
        assert_eq!(each_piece(&pieces, 0, 21, |_, address| address.0 != 200), 11);
    }
}
