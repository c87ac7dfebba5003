//! Reads individual pages of a state file, grouped by their position in the file. Pages of later rounds can be
//! adjacent in the file although they are far apart in memory.

use bellwether_statefile::{AlignedBuf, PAGE_SIZE, StateFile, Stretch, chunk};

use crate::ram::GuestRam;
use crate::restore::LoadError;

const PAGE: usize = PAGE_SIZE as usize;

/// The data that one read request fetches.
pub(crate) enum Part<'a> {
    /// Pages of one chunk, as written in pre-copy round 0. Pages that a later round has overwritten are left out.
    Chunk {
        chunk: u64,
        pages: u64,
    },
    Stretch(Stretch<'a>),
}

/// Splits the given (chunk, page bitmap) pairs into read requests.
pub(crate) fn cut(file: &StateFile, chunks: impl Iterator<Item = (u64, u64)>) -> Vec<Part<'_>> {
    let (mut rewritten, mut parts) = (Vec::new(), Vec::new());
    for (chunk, wanted) in chunks.filter(|(_, wanted)| *wanted != 0) {
        let Some(pages) = file.layout().pages(chunk) else { continue };
        let mut fixed = wanted;
        for (bit, page) in pages.enumerate() {
            if fixed >> bit & 1 == 1 && file.newest(page).is_some() {
                rewritten.push(page);
                fixed &= !(1 << bit);
            }
        }
        if fixed != 0 {
            parts.push(Part::Chunk { chunk, pages: fixed });
        }
    }
    parts.extend(file.stretches(rewritten.into_iter()).into_iter().map(Part::Stretch));
    parts
}

impl Part<'_> {
    /// Reads and verifies the pages, and copies them into guest memory that the guest cannot access yet. `buffer`
    /// must hold [`STRETCH_MAX`](bellwether_statefile::STRETCH_MAX) bytes.
    pub(crate) fn load(
        &self,
        ram: &GuestRam,
        file: &StateFile,
        buffer: &mut AlignedBuf,
    ) -> Result<(), LoadError> {
        match self {
            Self::Stretch(stretch) => {
                let mut outcome = Ok(());
                let place = |page, bytes: &[u8]| {
                    let Some((region, offset)) = file.layout().page_place(page) else { return };
                    if let Err(source) = ram.copy_in(region, offset, bytes) {
                        let chunk = file.layout().chunk_of_page(page).unwrap_or(u64::MAX);
                        outcome = Err(LoadError::Fill { chunk, source });
                    }
                };
                file.read_stretch(stretch, buffer, place)?;
                outcome
            }
            Self::Chunk { chunk, pages } => {
                let chunk = *chunk;
                let Some(place) = file.layout().place(chunk) else { return Ok(()) };
                file.read_group(chunk, 1, buffer)?;
                for (first, count) in chunk::runs(pages & place.full_bitmap()) {
                    let (from, to) = (first * PAGE, (first + count) * PAGE);
                    let bytes = &buffer.as_slice()[from..to];
                    ram.copy_in(place.region, place.offset + from as u64, bytes)
                        .map_err(|source| LoadError::Fill { chunk, source })?;
                }
                Ok(())
            }
        }
    }
}
