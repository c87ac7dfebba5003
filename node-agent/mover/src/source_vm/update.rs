//! Brings a warm copy up to date, from its source or from a change set.
//!
//! Each range gets its final contents, whatever it held before. So a job can be repeated after it was killed anywhere.

use std::ops::{ControlFlow, Range};

use bellwether_broker::fs::{self, Open};
use bellwether_import::changes::{Ranges, StoredChanges};
use bellwether_import::source_vm::SourceDisks;
use bellwether_import::{Error, Job, Visit};
use bellwether_proto::v1;
use bellwether_volume::{self as volume, Context, Updated, VolumeError};
use tonic::Status;

use crate::failure::{Result, pass};
use crate::images::beside;
use crate::link::Link;
use crate::restore::target;

/// Writes the changes of the source's disks to the job's targets.
pub fn from_source(
    work: &Job,
    job: &v1::SourceVmJob,
    update: &v1::WarmUpdate,
    disks: &SourceDisks,
    link: &Link,
) -> Result<()> {
    let mut planned = Vec::new();
    for ((index, found), changes) in (0..).zip(disks.found()).zip(disks.changes(work, update)?) {
        let Some(file) = job.targets.get(&index) else { continue };
        let copy = Updated::open(target(Some(file))?)?;
        copy.check_size(found.bytes)?;
        let writer = match changes.ranges {
            Some(ranges) if copy.bytes() == found.bytes => Writer::new(copy, ranges, link),
            _ => Writer { compares: true, ..Writer::new(copy, Ranges::whole(found.bytes), link) },
        };
        planned.push((index as usize, writer));
    }
    for (index, writer) in &mut planned {
        writer.write(|ranges, visit| disks.read_ranges(work, *index, ranges, visit))?;
    }
    Ok(disks.check_unchanged()?)
}

pub fn apply(job: &v1::ApplyJob, link: &Link) -> Result<v1::BackupProgress> {
    let stored = target(job.changes.as_ref())?;
    beside(&target(job.disks.first())?, link, |work| {
        let file = fs::open(stored.path(), Open::read()).context("open", stored.path())?;
        let changes = StoredChanges::open(work, file)?;
        if changes.disks().len() != job.disks.len() {
            return Err(Status::invalid_argument(format!(
                "the changes are for {} disks, but the copy has {}; cancel the import, and import the VM again",
                changes.disks().len(),
                job.disks.len()
            ))
            .into());
        }
        let mut writers = Vec::new();
        for (file, ranges) in job.disks.iter().zip(changes.disks()) {
            let copy = Updated::open(target(Some(file))?)?;
            copy.check_size(ranges.disk_bytes())?;
            writers.push(Writer::new(copy, ranges.clone(), link));
        }
        for (index, writer) in writers.iter_mut().enumerate() {
            writer.write(|_, visit| changes.read(work, index, visit))?;
        }
        Ok(())
    })
}

/// Replaces some ranges of one disk.
struct Writer<'a> {
    copy: Updated,
    ranges: Ranges,
    /// Whether most of the data is expected to be there already.
    compares: bool,
    link: &'a Link,
}

impl<'a> Writer<'a> {
    const fn new(copy: Updated, ranges: Ranges, link: &'a Link) -> Self {
        Self { copy, ranges, compares: false, link }
    }

    /// Writes the extents that `read` visits in the ranges, zeroes the rest of the ranges, and flushes.
    fn write(
        &mut self,
        read: impl FnOnce(&Ranges, Visit<'_>) -> std::result::Result<ControlFlow<()>, Error>,
    ) -> Result<()> {
        let Self { copy, ranges, compares, link } = self;
        pass("mover-updating")?;
        link.check()?;
        copy.resize(ranges.disk_bytes())?;
        let mut reached = 0;
        let mut write_extent = |offset: u64, data: &[u8]| {
            zero_within(copy, ranges, reached..offset, link)?;
            reached = offset + data.len() as u64;
            if *compares { copy.write_differences(offset, data) } else { copy.write(offset, data) }
        };
        let mut written = Ok(());
        let _stopped_by_an_error = read(ranges, &mut |offset, data| {
            written = write_extent(offset, data);
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        written?;
        zero_within(copy, ranges, reached..ranges.disk_bytes(), link)?;
        copy.flush()?;
        pass("mover-updated")
    }
}

/// Zeroes the parts of `ranges` that lie in `gap`. Fails once the job is cancelled.
fn zero_within(
    copy: &mut Updated,
    ranges: &Ranges,
    gap: Range<u64>,
    link: &Link,
) -> volume::Result<()> {
    let proceed = || link.check().map_err(|_| VolumeError::Cancelled);
    let first = ranges.all().partition_point(|range| range.end <= gap.start);
    for range in ranges.all()[first..].iter().take_while(|range| range.start < gap.end) {
        proceed()?;
        copy.zero(range.start.max(gap.start)..range.end.min(gap.end), proceed)?;
    }
    proceed()
}
