//! The data of an upload.

use std::ops::ControlFlow;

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
