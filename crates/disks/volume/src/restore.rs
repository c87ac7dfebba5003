//! Writes a file from a backup, whose blocks come from several threads.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bellwether_tracking::restoring;
use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};

use crate::error::{Context, Result, VolumeError};
use crate::part::{Part, Resumed};
use crate::space::writing_to;
use crate::target::Target;
use crate::writer::UNFLUSHED_BYTES_MAX;

const WRITEBACK_BYTES: u64 = 4 << 20;

/// A new sparse file. It is renamed into place by [`Restored::commit`], and is removed if it is dropped before.
pub struct Restored {
    target: Target,
    part: Part,
    written_bytes: AtomicU64,
    /// The offset before which the file has no gaps.
    reached: AtomicU64,
    /// Held during a flush, so that the part's offset does not change while it is saved.
    flushing: Mutex<()>,
    /// Whether a write or a flush has failed. The kernel reports lost data only once, to any of the threads, so a later
    /// flush that succeeds proves nothing.
    has_failed: AtomicBool,
}

impl Restored {
    pub fn create(target: Target, bytes: u64) -> Result<Self> {
        writing_to(target.storage(), || Self::new(&target, Part::create(&target)?, bytes))
    }

    /// Like `create`, but keeps what an interrupted writer has flushed, so the path must never be used for any other
    /// contents. Returns `None` if the file is already complete. While this waits for the previous writer's lock, it
    /// calls `proceed`, which can cancel the wait by returning an error.
    pub fn resume(
        target: &Target,
        bytes: u64,
        proceed: impl Fn() -> Result<()>,
    ) -> Result<Option<Self>> {
        let choose = |stored: u64| Ok(if stored <= bytes { stored } else { 0 });
        writing_to(target.storage(), || match Part::resume(target, choose, &|_| proceed())? {
            Resumed::Part(part) => Self::new(target, part, bytes).map(Some),
            Resumed::Complete(found) if found == bytes => Ok(None),
            Resumed::Complete(found) => Err(VolumeError::Refused(format!(
                "`{}` already exists with {found} bytes instead of {bytes}; start the restore again",
                target.path().display()
            ))),
        })
    }

    fn new(target: &Target, part: Part, bytes: u64) -> Result<Self> {
        part.writer().set_len(bytes)?;
        Ok(Self {
            target: target.clone(),
            reached: AtomicU64::new(part.offset()),
            part,
            written_bytes: AtomicU64::new(0),
            flushing: Mutex::new(()),
            has_failed: AtomicBool::new(false),
        })
    }

    /// The offset at which the writer continues.
    pub fn offset(&self) -> u64 {
        self.reached.load(Ordering::SeqCst)
    }

    /// Notes that all bytes before `offset` are written.
    pub fn advance(&self, offset: u64) {
        self.reached.fetch_max(offset, Ordering::SeqCst);
    }

    /// Writes data at an offset. No range may be written twice. While a thread flushes, the others can write.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        let note_failure = |_: &VolumeError| self.has_failed.store(true, Ordering::SeqCst);
        writing_to(self.target.storage(), || {
            self.part.writer().write(offset, data).inspect_err(note_failure)?;
            let bytes = data.len() as u64;
            let before = self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
            if before % UNFLUSHED_BYTES_MAX + bytes >= UNFLUSHED_BYTES_MAX {
                let _flushing = self.flushing.lock();
                self.flush().inspect_err(note_failure)?;
            } else if before % WRITEBACK_BYTES + bytes >= WRITEBACK_BYTES {
                self.begin_writeback();
            }
            Ok(())
        })
    }

    /// Has the storage write the new data while more arrives. It also drops the written data from the cache, because a
    /// large disk would displace the host's whole page cache.
    fn begin_writeback(&self) {
        let _only_advice = fadvise(self.part.file(), 0, None, Advice::DontNeed);
    }

    fn flush(&self) -> Result<()> {
        self.part.file().sync_data().context("flush", self.target.path())?;
        self.begin_writeback();
        if self.has_failed.load(Ordering::SeqCst) {
            Ok(())
        } else {
            self.part.advance(self.offset())
        }
    }

    /// Stops writing. If the write is resumable and has not failed, keeps the partial file for the next writer.
    pub fn interrupt(mut self) {
        if !self.has_failed.load(Ordering::SeqCst) && self.part.advance(self.offset()).is_ok() {
            self.part.interrupt();
        }
    }

    /// Flushes the file and renames it into place. If `missing` is not empty, first writes the `.restoring` map, which
    /// lists those ranges as not yet restored.
    pub fn commit(self, missing: &[Range<u64>]) -> Result<()> {
        let Self { target, part, .. } = self;
        let path = target.path();
        writing_to(target.storage(), || {
            if missing.is_empty() {
                return part.commit(|| Ok(()));
            }
            let bytes = part.file().metadata().context("read the size of", path)?.len();
            part.rename(|| {
                restoring::create(path, bytes - target.start(), missing.iter().cloned())
                    .context("write", &restoring::map_path(path))
            })
        })
    }
}
