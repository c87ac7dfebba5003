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
use std::io::{self, BufRead};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use bellwether_statefile::{AlignedBuf, CHUNK_SIZE, GROUP_CHUNKS, PAGE_SIZE, chunk};
use parking_lot::Mutex;

use crate::dirty::PageSet;
use crate::huge::{HUGE_PAGE, HugePages};
use crate::precopy::{Copier, PreCopyError, RoundStats};
use crate::ram::{Content, GuestRam, RamError};
use crate::rate_limit::StopSignal;
use crate::workers::{self, Caller};

const PAGE: usize = PAGE_SIZE as usize;
const WORDS: usize = GROUP_CHUNKS as usize;
const BATCH_BYTES: u64 = GROUP_CHUNKS * CHUNK_SIZE;
const HEAD_BYTES: usize = 16 + 2 * 8 * WORDS;

/// The pages of a later round that a stream takes at a time. A smaller round needs no further thread.
const PART_PAGES: usize = 512;

type Words = [u64; WORDS];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Round {
    /// The destination's memory is still zero.
    First,
    Later,
}

/// The pages to send of the batch that starts at `offset` in `region`.
struct Batch {
    region: usize,
    offset: u64,
    pages: Words,
}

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

impl<S: BatchSink + Send> BatchSender<S> {
    pub fn new(sink: S) -> Self {
        Self { sink, buffer: AlignedBuf::for_bulk(BATCH_BYTES as usize) }
    }

    /// Sends all memory to a destination whose memory is zero. Each huge page goes through one stream.
    pub fn round_zero(
        streams: &mut [Self],
        copier: &Copier<'_>,
    ) -> Result<RoundStats, PreCopyError> {
        copier.begin_round_zero()?;
        let regions = copier.ram.mapped().iter().map(|it| it.guest.length).enumerate();
        let parts = Vec::from_iter(regions.flat_map(|(region, end)| {
            (0..end)
                .step_by(HUGE_PAGE as usize)
                .map(move |at| (region, at..end.min(at + HUGE_PAGE)))
        }));
        let sent =
            Self::share(streams, copier, &parts, Round::First, |this, (region, range), tally| {
                for offset in range.clone().step_by(BATCH_BYTES as usize) {
                    let length = BATCH_BYTES.min(range.end - offset);
                    let Some(in_use) = copier.reset_dirty_log(*region, offset, length)? else {
                        continue;
                    };
                    let mut pages = all_pages(length);
                    pages.iter_mut().zip(in_use).for_each(|(word, in_use)| *word &= in_use);
                    this.send(
                        copier,
                        Batch { region: *region, offset, pages },
                        Round::First,
                        tally,
                    )?;
                }
                Ok(())
            });
        sent.map(|(stats, _)| stats)
    }

    /// Sends the pages of `set`, and removes the sent ones from `set`.
    pub fn round(
        streams: &mut [Self],
        copier: &Copier<'_>,
        set: &mut PageSet,
    ) -> Result<RoundStats, PreCopyError> {
        let pages: Vec<u64> = set.pages().collect();
        let parts = Vec::from_iter(pages.chunks(PART_PAGES));
        let (stats, done) =
            Self::share(streams, copier, &parts, Round::Later, |this, part, tally| {
                let part = PageSet::of(copier.ram, part);
                if let Some(log) = copier.log {
                    part.clear_in(log, &StopSignal::default()).map_err(PreCopyError::Log)?;
                }
                let mut batches = BTreeMap::<_, Words>::new();
                for (region, number, word) in part.words() {
                    let offset = (number / WORDS) as u64 * BATCH_BYTES;
                    batches.entry((region, offset)).or_default()[number % WORDS] = word;
                }
                for ((region, offset), pages) in batches {
                    this.send(copier, Batch { region, offset, pages }, Round::Later, tally)?;
                }
                Ok(())
            })?;
        *set = PageSet::of(copier.ram, &parts[done..].concat());
        Ok(stats)
    }

    /// Has a thread for each stream take the parts in order. Also returns how many were sent before a stop.
    fn share<T: Sync>(
        streams: &mut [Self],
        copier: &Copier<'_>,
        parts: &[T],
        round: Round,
        send: impl Fn(&mut Self, &T, &Tally) -> Result<(), PreCopyError> + Sync,
    ) -> Result<(RoundStats, usize), PreCopyError> {
        let threads = parts.len().clamp(1, streams.len());
        let tally = Tally::default();
        let (free, next) = (Mutex::new(streams.iter_mut().enumerate()), AtomicUsize::new(0));
        workers::run("send", threads, Caller::Works, || {
            let Some((index, this)) = free.lock().next() else {
                return Ok(());
            };
            // The first round is long, so its further streams yield the CPU to the vCPUs. Between two parts they
            // hold no work, so waiting there delays no page.
            let gives_way = round == Round::First && index > 0;
            while !copier.stop.is_set()
                && let Some(part) = parts.get(next.fetch_add(1, Ordering::Relaxed))
            {
                send(this, part, &tally)
                    .inspect_err(|_| next.store(parts.len(), Ordering::Relaxed))?;
                if gives_way && next.load(Ordering::Relaxed) < parts.len() {
                    std::thread::yield_now();
                }
            }
            Ok::<_, PreCopyError>(())
        })?;
        let done = next.into_inner().min(parts.len());
        let (stats, ..) = tally.0.into_inner();
        let stats = RoundStats { is_whole: done == parts.len(), ..stats };
        Ok((stats, done))
    }

    fn send(
        &mut self,
        copier: &Copier<'_>,
        batch: Batch,
        round: Round,
        tally: &Tally,
    ) -> Result<(), PreCopyError> {
        let Batch { region, offset, pages } = batch;
        tally.count(1, 0);
        let buffer = self.buffer.as_mut_slice();
        let (mut head, mut kept) = (Head { region, offset, ..Head::default() }, 0);
        for (start, length) in runs(pages) {
            let read_to = kept;
            copier.ram.copy_out(region, offset + start, &mut buffer[read_to..][..length])?;
            for (page, at) in
                (start as usize / PAGE..).zip((read_to..).step_by(PAGE)).take(length / PAGE)
            {
                if chunk::is_zero(&buffer[at..][..PAGE]) {
                    head.zero[page / 64] |= u64::from(round == Round::Later) << (page % 64);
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
        tally.count(-1, sent);
        (copier.pace)(sent * PAGE_SIZE);
        Ok(())
    }
}

/// A round's figures, how many streams are sending, and since when. Time is busy while any stream sends.
#[derive(Default)]
struct Tally(Mutex<(RoundStats, i32, Option<Instant>)>);

impl Tally {
    fn count(&self, streams: i32, pages: u64) {
        let (stats, sending, since) = &mut *self.0.lock();
        stats.pages += pages;
        stats.bytes += pages * PAGE_SIZE;
        stats.busy += since.map(|at| at.elapsed()).unwrap_or_default();
        *sending += streams;
        *since = if *sending > 0 { Some(Instant::now()) } else { None };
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
}

impl BatchReceiver {
    pub fn new(ram: Arc<GuestRam>) -> Result<Self, BatchError> {
        if !ram.begin_loading() {
            return Err(BatchError::NotFresh);
        }
        Ok(Self { huge: HugePages::of(&ram), ram })
    }

    /// Reads one batch into memory, and returns the size of its page data.
    pub fn receive(&self, from: &mut impl BufRead) -> Result<u64, BatchError> {
        let mut bytes = [0; HEAD_BYTES];
        from.read_exact(&mut bytes)?;
        let Head { region, offset, data, zero } =
            Head::decode(&bytes, &self.ram).ok_or(BatchError::Outside)?;
        let is_huge = self.huge.ensure(&self.ram, region, offset, count(data) as u64);
        for (start, length) in runs(data) {
            let mut done = 0;
            while done < length {
                let (arrived, at) = (from.fill_buf()?, offset + start + done as u64);
                let part = &arrived[..arrived.len().min(length - done)];
                let bytes = part.len();
                if bytes == 0 {
                    return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
                } else if is_huge {
                    self.ram.copy_in_mapped(region, at, part);
                } else {
                    self.ram.copy_in(region, at, part)?;
                }
                from.consume(bytes);
                done += bytes;
            }
        }
        // Write zeros over pages that have become zero, because punching a hole would split their huge page.
        for (start, length) in runs(zero) {
            if !self.ram.is_hole(region, offset + start, length as u64)? {
                self.ram.copy_in(region, offset + start, &vec![0; length])?;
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
    const PAGES: [u64; 2] = [1300, 70];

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
            rounds in prop::collection::vec(prop::collection::vec((0..1370u64, 0..3u8), 0..3000), 1..4),
        ) {
            let (source, destination) = (ram(), ram());
            let (buffers, stop) = (Buffers::default(), StopSignal::default());
            let copier = Copier::of_still(&source, &buffers, &stop);
            let mut streams = [(); 4].map(|()| BatchSender::new(Vec::new()));
            let receiver = BatchReceiver::new(Arc::clone(&destination)).unwrap();
            for (number, writes) in rounds.iter().enumerate() {
                writes.iter().for_each(|(page, byte)| fill(&source, *page, *byte));
                let pages: Vec<u64> = writes.iter().map(|write| write.0).collect();
                let stats = match number {
                    0 => BatchSender::round_zero(&mut streams, &copier),
                    _ => BatchSender::round(&mut streams, &copier, &mut PageSet::of(&source, &pages)),
                };
                prop_assert!(stats.unwrap().is_whole);
                for sent in streams.iter_mut().rev().map(|it| std::mem::take(&mut it.sink)) {
                    let mut stream = sent.as_slice();
                    while !stream.is_empty() {
                        receiver.receive(&mut stream).unwrap();
                    }
                }
            }
            prop_assert!(contents(&source) == contents(&destination));
        }
    }

    #[test]
    fn pages_outside_of_the_memory_are_refused() {
        let receiver = BatchReceiver::new(ram()).unwrap();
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
