//! Writes a file from a backup, whose blocks come from several threads.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use bellwether_tracking::restoring;
use rustix::fs::{Advice, fadvise};

use crate::error::{Context, Result};
use crate::part::Part;
use crate::space::writing_to;
use crate::target::Target;
use crate::writer::UNFLUSHED_BYTES_MAX;

/// A new sparse file. It is renamed into place by [`Restored::commit`], and is removed if it is dropped before.
pub struct Restored {
    target: Target,
    part: Part,
    written_bytes: AtomicU64,
}

impl Restored {
    pub fn create(target: Target, bytes: u64) -> Result<Self> {
        let part = writing_to(target.storage(), || {
            let part = Part::create(&target)?;
            part.writer().set_len(bytes).map(|()| part)
        })?;
        Ok(Self { target, part, written_bytes: AtomicU64::new(0) })
    }

    /// Writes data at an offset. No range may be written twice. A thread that flushes does not hold up the others.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        writing_to(self.target.storage(), || {
            self.part.writer().write(offset, data)?;
            let bytes = data.len() as u64;
            let before = self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
            if before % UNFLUSHED_BYTES_MAX + bytes >= UNFLUSHED_BYTES_MAX {
                self.part.file().sync_data().context("flush", self.target.path())?;
                // Drop the flushed data from the cache, because a large disk would displace the host's whole page
                // cache.
                let _only_advice = fadvise(self.part.file(), 0, None, Advice::DontNeed);
            }
            Ok(())
        })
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
                restoring::create(path, bytes, missing.iter().cloned())
                    .context("write", &restoring::map_path(path))
            })
        })
    }
}
