//! Guest memory as a stream of batches, for a migration over the network.
//!
//! A batch covers an aligned MiB of one region. Its head contains two page bitmaps, `data` and `zero`. The contents of
//! the pages that are set in `data` follow the head, in ascending order. The head is:
//!
//! ```text
//! u64 region, u64 offset in the region, 4 x u64 data, 4 x u64 zero      little-endian; one bit for each page
//! ```
//!
//! The pages that are set in `zero` have become zero since an earlier batch. A later batch overwrites an earlier one.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Instant;

use bellwether_statefile::{
    AlignedBuf, CHUNK_SIZE, GROUP_CHUNKS, PAGE_SIZE, SEGMENT_PAGES_MAX, chunk,
};

use crate::dirty::PageSet;
use crate::huge::HugePages;
use crate::precopy::{Copier, PreCopyError, RoundStats};
use crate::ram::{Content, GuestRam, RamError};
use crate::rate_limit::StopSignal;

const PAGE: usize = PAGE_SIZE as usize;
const WORDS: usize = GROUP_CHUNKS as usize;
const BATCH_BYTES: u64 = GROUP_CHUNKS * CHUNK_SIZE;
const HEAD_BYTES: usize = 16 + 2 * 8 * WORDS;

type Words = [u64; WORDS];

/// The destination for batches of guest pages, such as a network connection.
pub trait BatchSink {
    fn send_batch(&mut self, head: &[u8], pages: &[u8]) -> io::Result<()>;
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Head {
    region: usize,
    offset: u64,
    data: Words,
    zero: Words,
}

impl Head {
    fn encode(&self) -> Vec<u8> {
        let numbers = [self.region as u64, self.offset].into_iter();
        numbers.chain(self.data).chain(self.zero).flat_map(u64::to_le_bytes).collect()
    }

    /// Returns `None` unless the batch is aligned and all of its pages are within `ram`.
    fn decode(bytes: &[u8; HEAD_BYTES], ram: &GuestRam) -> Option<Self> {
        let number = |at: usize| u64::from_le_bytes(bytes.as_chunks().0[at]);
        let head = Self {
            region: usize::try_from(number(0)).ok()?,
            offset: number(1),
            data: std::array::from_fn(|word| number(2 + word)),
            zero: std::array::from_fn(|word| number(2 + WORDS + word)),
        };
        let all = all_pages(ram.mapped().get(head.region)?.guest.length.checked_sub(head.offset)?);
        let is_inside = (0..WORDS).all(|at| (head.data[at] | head.zero[at]) & !all[at] == 0);
        (is_inside && head.offset.is_multiple_of(BATCH_BYTES)).then_some(head)
    }
}

/// The bitmap of the pages that a batch can contain, if the memory region ends `bytes` after the batch's start. Pages
/// beyond that end are left out.
fn all_pages(bytes: u64) -> Words {
    std::array::from_fn(|word| match bytes.saturating_sub(word as u64 * CHUNK_SIZE) / PAGE_SIZE {
        pages @ ..64 => (1 << pages) - 1,
        _ => u64::MAX,
    })
}

/// Converts a batch's page bitmap into runs of consecutive pages. Each run is (offset in the batch, length), in bytes.
fn runs(words: Words) -> impl Iterator<Item = (u64, usize)> {
    (0..).step_by(CHUNK_SIZE as usize).zip(words).flat_map(|(chunk, word)| {
        chunk::runs(word).map(move |(first, count)| (chunk + (first * PAGE) as u64, count * PAGE))
    })
}

fn count(words: Words) -> usize {
    words.iter().map(|word| word.count_ones() as usize).sum()
}

/// Sends the guest's memory in batches from the source of a migration. Like [`Copier`], it clears a page in the dirty
/// log before it copies the page.
pub struct BatchSender<S> {
    pub sink: S,
    buffer: AlignedBuf,
}

impl<S: BatchSink> BatchSender<S> {
    pub fn new(sink: S) -> Self {
        Self { sink, buffer: AlignedBuf::for_bulk(BATCH_BYTES as usize) }
    }

    /// Sends all memory to a destination whose memory is zero.
    pub fn round_zero(&mut self, copier: &Copier<'_>) -> Result<RoundStats, PreCopyError> {
        copier.begin_round_zero()?;
        let mut stats = RoundStats::default();
        for (region, place) in copier.ram.mapped().iter().enumerate() {
            for offset in (0..place.guest.length).step_by(BATCH_BYTES as usize) {
                if copier.stop.is_set() {
                    return Ok(stats);
                }
                let length = BATCH_BYTES.min(place.guest.length - offset);
                let Some(in_use) = copier.reset_dirty_log(region, offset, length)? else {
                    continue;
                };
                let mut pages = all_pages(length);
                pages.iter_mut().zip(in_use).for_each(|(word, in_use)| *word &= in_use);
                self.send(copier, (region, offset), pages, true, &mut stats)?;
            }
        }
        Ok(RoundStats { is_whole: true, ..stats })
    }

    /// Sends the pages of `set`, and removes the sent ones from `set`.
    pub fn round(
        &mut self,
        copier: &Copier<'_>,
        set: &mut PageSet,
    ) -> Result<RoundStats, PreCopyError> {
        let pages: Vec<u64> = set.pages().collect();
        let (mut stats, mut done) = (RoundStats::default(), 0);
        for part in pages.chunks(SEGMENT_PAGES_MAX).take_while(|_| !copier.stop.is_set()) {
            done += part.len();
            let part = PageSet::of(copier.ram, part);
            if let Some(log) = copier.log {
                part.clear_in(log, &StopSignal::default()).map_err(PreCopyError::Log)?;
            }
            let mut batches = BTreeMap::<_, Words>::new();
            for (region, number, word) in part.words() {
                let offset = (number / WORDS) as u64 * BATCH_BYTES;
                batches.entry((region, offset)).or_default()[number % WORDS] = word;
            }
            for (place, pages) in batches {
                self.send(copier, place, pages, false, &mut stats)?;
            }
        }
        *set = PageSet::of(copier.ram, &pages[done..]);
        Ok(RoundStats { is_whole: done == pages.len(), ..stats })
    }

    fn send(
        &mut self,
        copier: &Copier<'_>,
        (region, offset): (usize, u64),
        pages: Words,
        is_first: bool,
        stats: &mut RoundStats,
    ) -> Result<(), PreCopyError> {
        let (begun, buffer) = (Instant::now(), self.buffer.as_mut_slice());
        let (mut head, mut kept) = (Head { region, offset, ..Head::default() }, 0);
        for (start, length) in runs(pages) {
            let read_to = kept;
            copier.ram.copy_out(region, offset + start, &mut buffer[read_to..][..length])?;
            for (page, at) in
                (start as usize / PAGE..).zip((read_to..).step_by(PAGE)).take(length / PAGE)
            {
                if chunk::is_zero(&buffer[at..][..PAGE]) {
                    head.zero[page / 64] |= u64::from(!is_first) << (page % 64);
                    continue;
                }
                head.data[page / 64] |= 1 << (page % 64);
                if at != kept {
                    buffer.copy_within(at..at + PAGE, kept);
                }
                kept += PAGE;
            }
        }
        let sent = (count(head.data) + count(head.zero)) as u64;
        if sent > 0 {
            self.sink.send_batch(&head.encode(), &buffer[..kept]).map_err(PreCopyError::Send)?;
        }
        stats.pages += sent;
        stats.bytes += sent * PAGE_SIZE;
        stats.busy += begun.elapsed();
        (copier.pace)(sent * PAGE_SIZE);
        Ok(())
    }
}

/// A batch cannot be received.
#[derive(Debug, thiserror::Error)]
pub enum BatchError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("the source has sent pages outside of the VM's memory")]
    Outside,
    #[error("guest memory has already been loaded")]
    NotFresh,
    #[error(transparent)]
    Ram(#[from] RamError),
}

/// Receives batches of memory pages on the destination of a migration. Nothing else may use the guest's memory until
/// [`Self::finish`].
pub struct BatchReceiver {
    ram: Arc<GuestRam>,
    huge: HugePages,
    buffer: AlignedBuf,
}

impl BatchReceiver {
    pub fn new(ram: Arc<GuestRam>) -> Result<Self, BatchError> {
        if !ram.begin_loading() {
            return Err(BatchError::NotFresh);
        }
        let (huge, buffer) = (HugePages::of(&ram), AlignedBuf::for_bulk(CHUNK_SIZE as usize));
        Ok(Self { ram, huge, buffer })
    }

    /// Reads one batch into memory, and returns the size of its page data.
    pub fn receive(&mut self, from: &mut impl Read) -> Result<u64, BatchError> {
        let mut bytes = [0; HEAD_BYTES];
        from.read_exact(&mut bytes)?;
        let Head { region, offset, data, zero } =
            Head::decode(&bytes, &self.ram).ok_or(BatchError::Outside)?;
        self.huge.ensure(&self.ram, (region, offset), count(data) as u64);
        for (start, length) in runs(data) {
            let pages = &mut self.buffer.as_mut_slice()[..length];
            from.read_exact(pages)?;
            self.ram.copy_in(region, offset + start, pages)?;
        }
        // Write zeros over pages that have become zero, because punching a hole would split their huge page.
        for (start, length) in runs(zero) {
            if !self.ram.is_hole(region, offset + start, length as u64)? {
                let zeros = &mut self.buffer.as_mut_slice()[..length];
                zeros.fill(0);
                self.ram.copy_in(region, offset + start, zeros)?;
            }
        }
        Ok((count(data) * PAGE) as u64)
    }

    /// Marks the memory as complete. Call it after the last batch.
    pub fn finish(&self) {
        self.ram.set_content(Content::Whole);
    }

    /// Frees the received pages, which leaves the memory empty.
    pub fn discard(self) -> Result<(), RamError> {
        self.ram.clear()
    }
}

#[cfg(test)]
mod tests {
    use bellwether_statefile::MemoryRegion;
    use proptest::prelude::*;

    use super::*;
    use crate::precopy::Buffers;

    /// Neither region's size is a multiple of the batch or chunk size.
    const PAGES: [u64; 2] = [300, 70];

    impl BatchSink for Vec<u8> {
        fn send_batch(&mut self, head: &[u8], pages: &[u8]) -> io::Result<()> {
            self.extend([head, pages].concat());
            Ok(())
        }
    }

    fn ram() -> Arc<GuestRam> {
        let region = |start, pages| MemoryRegion { start, length: pages * PAGE_SIZE };
        Arc::new(GuestRam::with_regions(&[region(0, PAGES[0]), region(1 << 32, PAGES[1])]).unwrap())
    }

    fn fill(ram: &GuestRam, page: u64, byte: u8) {
        let (region, page) = page.checked_sub(PAGES[0]).map_or((0, page), |page| (1, page));
        ram.copy_in(region, page * PAGE_SIZE, &[byte; PAGE]).unwrap();
    }

    fn contents(ram: &GuestRam) -> [Vec<u8>; 2] {
        [0, 1].map(|region| {
            let mut bytes = vec![0; PAGES[region] as usize * PAGE];
            ram.copy_out(region, 0, &mut bytes).unwrap();
            bytes
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn received_memory_equals_the_source_memory(
            rounds in prop::collection::vec(prop::collection::vec((0..370u64, 0..3u8), 0..400), 1..4),
        ) {
            let (source, destination) = (ram(), ram());
            let (buffers, stop) = (Buffers::default(), StopSignal::default());
            let copier = Copier::of_still(&source, &buffers, &stop);
            let mut sender = BatchSender::new(Vec::new());
            for (number, writes) in rounds.iter().enumerate() {
                writes.iter().for_each(|(page, byte)| fill(&source, *page, *byte));
                let pages: Vec<u64> = writes.iter().map(|write| write.0).collect();
                let stats = match number {
                    0 => sender.round_zero(&copier),
                    _ => sender.round(&copier, &mut PageSet::of(&source, &pages)),
                };
                prop_assert!(stats.unwrap().is_whole);
            }
            let mut receiver = BatchReceiver::new(Arc::clone(&destination)).unwrap();
            let mut stream = sender.sink.as_slice();
            while !stream.is_empty() {
                receiver.receive(&mut stream).unwrap();
            }
            prop_assert!(contents(&source) == contents(&destination));
        }
    }

    #[test]
    fn pages_outside_of_the_memory_are_refused() {
        let mut receiver = BatchReceiver::new(ram()).unwrap();
        let last = Head { region: 1, zero: [0, 1 << 5, 0, 0], ..Head::default() };
        receiver.receive(&mut last.encode().as_slice()).unwrap();
        for head in [
            Head { zero: [0, 1 << 6, 0, 0], ..last },
            Head { data: [0, 0, 1, 0], ..last },
            Head { region: 2, ..last },
            Head { offset: BATCH_BYTES, ..last },
            Head { region: 0, offset: PAGE_SIZE, ..last },
            Head { offset: u64::MAX, ..last },
        ] {
            let outcome = receiver.receive(&mut head.encode().as_slice());
            assert!(matches!(outcome, Err(BatchError::Outside)), "{head:?}");
        }
    }
}
