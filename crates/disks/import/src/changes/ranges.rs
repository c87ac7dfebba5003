//! The parts of a disk that may have changed.

use std::io;
use std::ops::Range;

use bellwether_image::Stretch;

use crate::{Error, Job};

/// Ranges begin and end at multiples of this, or at the end of the disk. It is the smallest hole of common file systems.
pub(super) const ALIGNMENT_BYTES: u64 = 4096;
/// The most ranges of one disk. They take 16 MiB.
pub(super) const RANGES_MAX: usize = 1 << 20;
const LOOKUPS_PER_REPORT: u64 = 4096;

/// Ascending ranges of a disk, with gaps between them. They may cover more than was added, but never less.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ranges {
    disk_bytes: u64,
    ranges: Vec<Range<u64>>,
}

impl Ranges {
    /// No range of a disk of this size.
    pub const fn new(disk_bytes: u64) -> Self {
        Self { disk_bytes, ranges: Vec::new() }
    }

    pub fn whole(disk_bytes: u64) -> Self {
        let mut whole = Self::new(disk_bytes);
        whole.push(0..disk_bytes);
        whole
    }

    /// The extents for which `stretch` sets `is_data`.
    pub(crate) fn of_data(
        job: &Job,
        step: &str,
        disk_bytes: u64,
        stretch: impl Fn(u64) -> io::Result<Stretch>,
    ) -> Result<Self, Error> {
        let mut ranges = Self::new(disk_bytes);
        let (mut from, mut lookups) = (0, 0_u64);
        while from < disk_bytes {
            if lookups.is_multiple_of(LOOKUPS_PER_REPORT) {
                job.report(step, from, disk_bytes)?;
            }
            let Stretch { end, is_data } = stretch(from).map_err(Error::during(step))?;
            if is_data {
                ranges.push(from..end);
            }
            from = end;
            lookups += 1;
        }
        Ok(ranges)
    }

    /// Adds what the disk has of a range. Add ranges in ascending order: an earlier one is joined with all after it.
    pub fn push(&mut self, range: Range<u64>) {
        let mut end = range.end.min(self.disk_bytes);
        if range.start >= end {
            return;
        }
        let mut start = range.start - range.start % ALIGNMENT_BYTES;
        end = end.checked_next_multiple_of(ALIGNMENT_BYTES).unwrap_or(end).min(self.disk_bytes);
        while let Some(last) = self.ranges.pop_if(|last| last.end >= start) {
            start = start.min(last.start);
            end = end.max(last.end);
        }
        self.ranges.push(start..end);
        if self.ranges.len() > RANGES_MAX {
            self.close_gaps(RANGES_MAX / 4);
        }
    }

    /// Joins the ranges around `count` of the smallest gaps.
    fn close_gaps(&mut self, mut count: usize) {
        let mut gaps = Vec::from_iter(self.ranges.windows(2).map(|it| it[1].start - it[0].end));
        let gap_max = *gaps.select_nth_unstable(count - 1).1;
        self.ranges.dedup_by(|next, kept| {
            let joins = count > 0 && next.start - kept.end <= gap_max;
            if joins {
                kept.end = next.end;
                count -= 1;
            }
            joins
        });
    }

    pub(crate) fn union(&self, other: &Self) -> Self {
        let mut both = [self.all(), other.all()].concat();
        both.sort_by_key(|range| range.start);
        let mut union = Self::new(self.disk_bytes);
        for range in both {
            union.push(range);
        }
        union
    }

    pub fn all(&self) -> &[Range<u64>] {
        &self.ranges
    }

    /// The size of the disk.
    pub const fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// The size of all ranges together.
    pub fn bytes(&self) -> u64 {
        self.ranges.iter().map(|range| range.end - range.start).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_aligned_joined_and_cut_at_the_end_of_the_disk() {
        let mut ranges = Ranges::new(41_472);
        for range in
            [1..2, 4096..4097, 20_000..20_000, 16_384..16_385, 41_000..50_000, 60_000..70_000]
        {
            ranges.push(range);
        }
        assert_eq!(ranges.all(), [0..8192, 16_384..20_480, 40_960..41_472]);
        ranges.push(12_288..12_289);
        assert_eq!(ranges.all(), [0..8192, 12_288..41_472]);
    }

    #[test]
    fn too_many_ranges_lose_their_smallest_gaps() {
        let start = |number: u64| (number / 2 * 10 + number % 2 * 2) * ALIGNMENT_BYTES;
        let count = RANGES_MAX as u64 * 3 / 2;
        let mut ranges = Ranges::new(1 << 40);
        for number in 0..count {
            ranges.push(start(number)..start(number) + 1);
        }
        assert!(ranges.all().len() <= RANGES_MAX);
        assert!(ranges.bytes() <= count / 2 * 3 * ALIGNMENT_BYTES);
        let mut rest = ranges.all();
        for number in 0..count {
            if rest[0].end <= start(number) {
                rest = &rest[1..];
            }
            assert!(rest[0].contains(&start(number)));
        }
    }
}
