//! Finds the parts of a raw disk that are not zeros.

use std::ops::{ControlFlow, Range};

use bellwether_image::{Source, Stretch};

use crate::{Error, Job};

/// The size of one read, which is also the maximum size of an extent.
pub(crate) const PIECE_BYTES: usize = 1 << 20;
/// The smallest run of zeros that is skipped.
static ZEROS: [u8; 64 << 10] = [0; 64 << 10];

/// Takes the offset and the data of an extent.
pub type Visit<'a> = &'a mut dyn FnMut(u64, &[u8]) -> ControlFlow<()>;

/// Calls `visit` with the offset and data of each extent, in ascending order, until `visit` returns `Break`. An extent
/// has at most 1 MiB. Everything between the extents is zeros.
pub fn for_each_extent(
    job: &Job,
    step: &str,
    disk: &Source,
    visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, Error> {
    for_each_extent_in(job, step, disk, std::slice::from_ref(&(0..disk.bytes())), visit)
}

/// Like [`for_each_extent`], but only within these ascending ranges of the disk.
pub fn for_each_extent_in(
    job: &Job,
    step: &str,
    disk: &Source,
    ranges: &[Range<u64>],
    mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, Error> {
    let all_allocated = || ranges.iter().flat_map(|range| allocated(disk, range.clone()));
    let mut total = 0;
    for range in all_allocated() {
        total += range.map(|range| range.end - range.start).map_err(Error::during(step))?;
    }
    let (mut buffer, mut done) = (vec![0; PIECE_BYTES], 0);
    job.report(step, done, total)?;
    for range in all_allocated() {
        let range = range.map_err(Error::during(step))?;
        for offset in range.clone().step_by(PIECE_BYTES) {
            let piece = &mut buffer[..(range.end - offset).min(PIECE_BYTES as u64) as usize];
            disk.read_exact_at(piece, offset).map_err(Error::during(step))?;
            for run in nonzero_runs(piece) {
                if visit(offset + run.start as u64, &piece[run]).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            done += piece.len() as u64;
            job.report(step, done, total)?;
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// The parts of `within` that are not holes. The caller stops at the first error.
fn allocated(
    disk: &Source,
    within: Range<u64>,
) -> impl Iterator<Item = std::io::Result<Range<u64>>> {
    let mut from = within.start;
    std::iter::from_fn(move || {
        // Join adjacent extents, which in an image can be as small as a sector.
        let mut start = from;
        while from < within.end && from - start < PIECE_BYTES as u64 {
            let Stretch { end, is_data } = match disk.stretch(from) {
                Ok(stretch) => stretch,
                Err(error) => return Some(Err(error)),
            };
            let end = end.min(within.end);
            let reached = std::mem::replace(&mut from, end);
            if !is_data {
                if start < reached {
                    return Some(Ok(start..reached));
                }
                start = end;
            }
        }
        (start < from).then_some(Ok(start..from))
    })
}

/// The ranges of `data` that remain when blocks of zeros are left out.
pub(crate) fn nonzero_runs(data: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (start, block) in (0..).step_by(ZEROS.len()).zip(data.chunks(ZEROS.len())) {
        if block == &ZEROS[..block.len()] {
            continue;
        }
        match runs.last_mut() {
            Some(run) if run.end == start => run.end += block.len(),
            _ => runs.push(start..start + block.len()),
        }
    }
    runs
}
