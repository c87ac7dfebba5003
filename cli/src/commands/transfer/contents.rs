//! The data of an upload: one file, or the disks of another product's VM one after the other.

use std::ops::ControlFlow;

use bellwether_import::source_vm::SourceDisks;
use bellwether_import::{Error, Job, Source, for_each_extent};
use bellwether_proto::v1;
use parking_lot::Mutex;

const SECTOR_BYTES: u64 = 512;

pub enum Contents {
    File(Box<Source>),
    /// The lock lets each attempt read the disks from a thread of its own.
    Disks(Mutex<SourceDisks>),
}

impl From<Source> for Contents {
    fn from(file: Source) -> Self {
        Self::File(Box::new(file))
    }
}

impl From<SourceDisks> for Contents {
    fn from(disks: SourceDisks) -> Self {
        Self::Disks(Mutex::new(disks))
    }
}

/// The space that a disk takes in an upload.
pub fn uploaded_bytes(disk: &v1::FoundDisk) -> u64 {
    disk.bytes.div_ceil(SECTOR_BYTES).saturating_mul(SECTOR_BYTES)
}

impl Contents {
    /// The progress to show at first when an upload resumes at `offset`. Disks count theirs one by one.
    pub const fn progress_at(&self, offset: u64) -> u64 {
        match self {
            Self::File(_) => offset,
            Self::Disks(_) => 0,
        }
    }

    /// Like [`for_each_extent`], but it may leave out extents that end before `offset`.
    pub fn read(
        &self,
        job: &Job,
        step: &str,
        offset: u64,
        mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        let disks = match self {
            Self::File(file) => return for_each_extent(job, step, file, visit),
            Self::Disks(disks) => disks.lock(),
        };
        let mut start: u64 = 0;
        for (index, disk) in disks.found().iter().enumerate() {
            let end = start.saturating_add(uploaded_bytes(disk));
            // Skip a disk only if later data has arrived: its reading ends with the check that it is unchanged.
            if end >= offset
                && disks.read(job, index, |at, data| visit(start + at, data))?.is_break()
            {
                return Ok(ControlFlow::Break(()));
            }
            start = end;
        }
        Ok(ControlFlow::Continue(()))
    }
}
