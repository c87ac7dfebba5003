//! Aligned buffers for direct I/O.

use memmap2::{Advice, MmapMut};

/// The alignment that O_DIRECT requires of addresses, offsets and lengths, on every file system that we know.
pub(crate) const ALIGNMENT: usize = 4096;
/// A transparent huge page of x86-64.
const HUGE_PAGE: usize = 2 << 20;

/// A buffer whose bytes start at a page boundary, as O_DIRECT needs it.
#[derive(Debug)]
pub struct AlignedBuf {
    backing: Backing,
    start: usize,
    length: usize,
}

#[derive(Debug)]
enum Backing {
    Heap(Vec<u8>),
    Mapping(MmapMut),
}

impl AlignedBuf {
    /// A buffer of this length, filled with zeros.
    pub fn new(length: usize) -> Self {
        let bytes = vec![0; length + ALIGNMENT];
        let start = bytes.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        Self { backing: Backing::Heap(bytes), start, length }
    }

    /// Like `new`, but backed by huge pages if the host has them. Use it for buffers that serve many large requests.
    ///
    /// A direct I/O request needs one scatter-gather segment per contiguous range of physical memory. A MiB of small
    /// pages needs up to 256 segments, and a MiB of a huge page only one (ADR 0034). The first access zeroes 2 MiB, so
    /// huge pages are not worthwhile for a buffer that is used once.
    pub fn for_bulk(length: usize) -> Self {
        let pages = length.next_multiple_of(HUGE_PAGE);
        let Ok(mapping) = MmapMut::map_anon(pages + HUGE_PAGE) else { return Self::new(length) };
        let _small_pages_do_too = mapping.advise(Advice::HugePage);
        let start = mapping.as_ptr().addr().wrapping_neg() % HUGE_PAGE;
        Self { backing: Backing::Mapping(mapping), start, length }
    }

    pub fn as_slice(&self) -> &[u8] {
        let backing: &[u8] = match &self.backing {
            Backing::Heap(bytes) => bytes,
            Backing::Mapping(mapping) => mapping,
        };
        &backing[self.start..self.start + self.length]
    }

    pub fn as_mut_slice(&mut self) -> &mut [u8] {
        let backing: &mut [u8] = match &mut self.backing {
            Backing::Heap(bytes) => bytes,
            Backing::Mapping(mapping) => mapping,
        };
        &mut backing[self.start..self.start + self.length]
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn buffers_are_aligned() {
        for length in [0, 1, 4096, 1 << 20, HUGE_PAGE + 1] {
            let (small, bulk) = (AlignedBuf::new(length), AlignedBuf::for_bulk(length));
            for (mut buffer, alignment) in [(small, ALIGNMENT), (bulk, HUGE_PAGE)] {
                assert_eq!(buffer.as_slice().as_ptr().addr() % alignment, 0);
                assert_eq!(buffer.as_mut_slice().len(), length);
            }
        }
    }

    #[test]
    fn bulk_buffer_requests_huge_pages() {
        let _buffer = AlignedBuf::for_bulk(1 << 20);
        let mappings = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let is_asked = mappings.lines().any(|it| it.starts_with("VmFlags") && it.contains(" hg"));
        assert_eq!(is_asked, Path::new("/sys/kernel/mm/transparent_hugepage").exists());
    }
}
