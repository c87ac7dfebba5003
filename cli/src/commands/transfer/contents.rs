//! The data of an upload.

use std::ops::ControlFlow;
use std::sync::Arc;

use bellwether_import::{Error, Job, Source, Visit, for_each_extent};

/// Each attempt of an upload reads its contents from a thread of its own.
pub trait Contents: Send + Sync + 'static {
    /// The progress to show at first when an upload resumes at `offset`.
    fn progress_at(&self, _offset: u64) -> u64 {
        0
    }

    /// Like [`for_each_extent`], but it may leave out extents that end before `offset`. The upload is completed only if
    /// this returns `Continue`.
    fn read(
        &self,
        job: &Job,
        step: &str,
        offset: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error>;
}

impl<T: Contents> Contents for Arc<T> {
    fn progress_at(&self, offset: u64) -> u64 {
        T::progress_at(self, offset)
    }

    fn read(
        &self,
        job: &Job,
        step: &str,
        offset: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        T::read(self, job, step, offset, visit)
    }
}

impl Contents for Source {
    fn progress_at(&self, offset: u64) -> u64 {
        offset
    }

    fn read(
        &self,
        job: &Job,
        step: &str,
        _offset: u64,
        visit: Visit<'_>,
    ) -> Result<ControlFlow<()>, Error> {
        for_each_extent(job, step, self, visit)
    }
}

/// Reads disks of these sizes as if they followed each other, but none that ends before `offset`. `read_disk` takes a
/// disk's index, and the part of `offset` that lies within it.
pub fn read_in_turn(
    sizes: &[u64],
    offset: u64,
    visit: Visit<'_>,
    read_disk: impl Fn(usize, u64, Visit<'_>) -> Result<ControlFlow<()>, Error>,
) -> Result<ControlFlow<()>, Error> {
    let mut start: u64 = 0;
    for (index, bytes) in sizes.iter().enumerate() {
        let end = start.saturating_add(*bytes);
        let from = offset.saturating_sub(start);
        if end > offset
            && read_disk(index, from, &mut |at, data| visit(start + at, data))?.is_break()
        {
            return Ok(ControlFlow::Break(()));
        }
        start = end;
    }
    Ok(ControlFlow::Continue(()))
}

/// Cuts off the part of `data` that lies before `offset`. `at` is the position of `data`. Returns the rest with its
/// position.
pub fn trim(at: u64, data: &[u8], offset: u64) -> Option<(u64, &[u8])> {
    let rest = data.get(usize::try_from(offset.saturating_sub(at)).ok()?..)?;
    if rest.is_empty() { None } else { Some((at.max(offset), rest)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_below_the_offset_are_skipped_or_trimmed() {
        assert_eq!(trim(10, b"abcd", 0), Some((10, &b"abcd"[..])));
        assert_eq!(trim(10, b"abcd", 13), Some((13, &b"d"[..])));
        assert_eq!(trim(10, b"abcd", 14), None);
        assert_eq!(trim(10, b"abcd", u64::MAX), None);
    }
}
