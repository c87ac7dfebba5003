//! A disk that consists of ranges of raw files, such as a flat VMDK.

use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

use crate::Stretch;
use crate::import::raw_stretch;

/// Ranges of files, one after the other.
#[derive(Default)]
pub struct Joined {
    parts: Vec<Part>,
}

/// The disk's bytes from `start` to `end`, which are at `place` in the file.
struct Part {
    start: u64,
    end: u64,
    file: File,
    place: u64,
}

impl Joined {
    /// Appends `bytes` bytes of a file from the offset `place`. The caller has checked that the file holds them.
    pub fn push(&mut self, file: File, place: u64, bytes: u64) {
        let start = self.bytes();
        self.parts.push(Part { start, end: start.saturating_add(bytes), file, place });
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.parts.last().map_or(0, |part| part.end)
    }

    fn part_at(&self, offset: u64) -> io::Result<&Part> {
        let index = self.parts.partition_point(|part| part.end <= offset);
        self.parts.get(index).ok_or_else(|| ErrorKind::UnexpectedEof.into())
    }

    pub(crate) fn stretch(&self, from: u64) -> io::Result<Stretch> {
        let Part { start, end, file, place } = self.part_at(from)?;
        let found = raw_stretch(file, place + (from - start), place + (end - start))?;
        Ok(Stretch { end: start + (found.end - place), ..found })
    }

    pub(crate) fn read_exact_at(&self, mut into: &mut [u8], mut offset: u64) -> io::Result<()> {
        while !into.is_empty() {
            let part = self.part_at(offset)?;
            let bytes = (part.end - offset).min(into.len() as u64);
            let (here, rest) = into.split_at_mut(bytes as usize);
            part.file.read_exact_at(here, part.place + (offset - part.start))?;
            into = rest;
            offset += bytes;
        }
        Ok(())
    }
}
