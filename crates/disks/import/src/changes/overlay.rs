//! The changes that a qcow2 overlay holds.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;

use bellwether_image::{Qcow2, Stretch};

use super::Ranges;
use crate::extents::{PIECE_BYTES, nonzero_runs};
use crate::{Error, Job};

const STEP: &str = "reading the overlay";

/// A qcow2 image whose backing file the caller reads. The name in the image is not used.
pub struct Overlay {
    image: Qcow2,
    ranges: Ranges,
}

impl Overlay {
    /// Its writer must have closed the image, and it must have no subclusters.
    pub fn open(job: &Job, file: File) -> Result<Self, Error> {
        let image = Qcow2::open_layer(file).map_err(|error| {
            Error::invalid("the overlay", format!("cannot be used, because {error}"))
        })?;
        let ranges =
            Ranges::of_data(job, STEP, image.bytes(), |from| Ok(image.own_stretch(from)?))?;
        Ok(Self { image, ranges })
    }

    /// The ranges that were written to the overlay, with data or with zeros.
    pub const fn ranges(&self) -> &Ranges {
        &self.ranges
    }

    /// Visits the extents within [`Self::ranges`], as [`crate::for_each_extent`] does. Those can include parts of the
    /// backing file, which `read_base` reads from an offset.
    pub fn read(
        &self,
        job: &Job,
        read_base: impl Fn(u64, &mut [u8]) -> io::Result<()>,
        mut visit: impl FnMut(u64, &[u8]) -> ControlFlow<()>,
    ) -> Result<ControlFlow<()>, Error> {
        let mut buffer = vec![0; PIECE_BYTES];
        let (mut done, total) = (0, self.ranges.bytes());
        for range in self.ranges.all() {
            for offset in range.clone().step_by(PIECE_BYTES) {
                job.report(STEP, done, total)?;
                let piece = &mut buffer[..(range.end - offset).min(PIECE_BYTES as u64) as usize];
                self.read_at(offset, piece, &read_base).map_err(Error::during(STEP))?;
                for run in nonzero_runs(piece) {
                    if visit(offset + run.start as u64, &piece[run]).is_break() {
                        return Ok(ControlFlow::Break(()));
                    }
                }
                done += piece.len() as u64;
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    fn read_at(
        &self,
        mut offset: u64,
        mut into: &mut [u8],
        read_base: impl Fn(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        while !into.is_empty() {
            let Stretch { end, is_data } = self.image.own_stretch(offset)?;
            let bytes = (end - offset).min(into.len() as u64);
            let (here, rest) = into.split_at_mut(bytes as usize);
            if is_data {
                self.image.read_exact_at(here, offset)?;
            } else {
                read_base(offset, here)?;
            }
            into = rest;
            offset += bytes;
        }
        Ok(())
    }
}
