//! Property tests of the prefetch. Whichever pieces are announced, and in whichever order, the incremental comparison
//! with the sealed file must agree with a full one, and memory must end up equal to that file.

use std::collections::BTreeMap;

use bellwether_statefile::{
    Expect, Form, MemoryRegion, SealedFile, SegmentBuffer, StateFileWriter,
};
use bellwether_types::{Epoch, VmId};
use proptest::prelude::*;
use tempfile::TempDir;
use uuid::Uuid;
use vm_memory::{Bytes, GuestAddress};

use super::*;

/// Maps each page of a round to the byte that fills it.
type Round = BTreeMap<u64, u8>;

/// The number of pages in each memory region. Both regions end with a partial chunk.
const REGION_PAGES: [u64; 2] = [70, 131];
const PAGES: u64 = REGION_PAGES[0] + REGION_PAGES[1];

/// The memory that a pre-copy writes. `first` holds the fill byte of every page in the first round. The later `rounds`
/// are written in segments of at most `segment_pages` pages.
#[derive(Clone, Debug)]
struct Save {
    first: Vec<u8>,
    rounds: Vec<Round>,
    segment_pages: usize,
}

/// One prefetch of a piece, read either from the file that gets sealed or from a different file.
#[derive(Clone, Debug)]
struct Placing {
    is_foreign: bool,
    piece: prop::sample::Index,
    /// Only part of the piece is copied into memory.
    is_torn: bool,
}

/// A piece that has been read from a file but not yet copied into memory.
enum Read {
    Chunk(u64, ChunkEntry, Vec<u8>),
    Segment(Segment, Vec<u8>),
}

fn identity() -> Identity {
    Identity { vm_id: VmId::from_uuid(Uuid::from_u128(1)), epoch: Epoch(3), generation: 1 }
}

fn regions() -> Vec<MemoryRegion> {
    let starts = (0..).step_by(1 << 32);
    let region = |(start, pages)| MemoryRegion { start, length: pages * PAGE_SIZE };
    starts.zip(REGION_PAGES).map(region).collect()
}

impl Save {
    fn write(&self, directory: &Path) -> (StateFileWriter, Vec<Piece>) {
        let form = Form { rounds: true, ..Form::default() };
        let mut writer =
            StateFileWriter::create_as(form, directory, identity(), &regions()).unwrap();
        let mut pieces = Vec::new();
        for chunk in 0..writer.layout().chunk_count() {
            let seeds = writer.layout().pages(chunk).unwrap().map(|page| self.first[page as usize]);
            let bytes: Vec<u8> = seeds.flat_map(|seed| [seed; PAGE]).collect();
            writer.memory().write_group(chunk, &bytes).unwrap();
            let entries = vec![writer.chunk_entry(chunk).unwrap()];
            pieces.push(Piece::Chunks { first: chunk, entries });
        }
        writer.freeze_fixed().unwrap();
        let mut buffer = SegmentBuffer::new();
        for (number, round) in (1..).zip(&self.rounds) {
            let pages: Vec<(&u64, &u8)> = round.iter().collect();
            for part in pages.chunks(self.segment_pages) {
                buffer.clear();
                part.iter().for_each(|(page, seed)| buffer.push(**page, |to| to.fill(**seed)));
                let segment = writer.memory().append(number, &mut buffer).unwrap();
                pieces.push(Piece::Segment(segment));
            }
        }
        (writer, pieces)
    }

    fn memory(&self) -> Vec<u8> {
        let mut memory = self.first.clone();
        for (page, seed) in self.rounds.iter().flatten() {
            memory[*page as usize] = *seed;
        }
        memory
    }
}

fn read(file: &TailFile, piece: &Piece) -> Read {
    match piece {
        Piece::Chunks { first, entries } => {
            let mut buffer = AlignedBuf::new(CHUNK_SIZE as usize);
            file.read_chunks(*first, entries, &mut buffer).unwrap();
            Read::Chunk(*first, entries[0], buffer.as_slice().to_vec())
        }
        Piece::Segment(at) => {
            let mut buffer = AlignedBuf::new(bellwether_statefile::STRETCH_MAX);
            let (segment, data) = file.read_segment(at, &mut buffer).unwrap();
            Read::Segment(segment, data.to_vec())
        }
    }
}

/// Copies a piece into memory. With `is_torn`, a segment's last page is recorded as loaded but is not copied.
fn place(ahead: &Ahead, read: Read, is_torn: bool) {
    let placed = &mut *ahead.placed.lock();
    match read {
        Read::Chunk(chunk, entry, bytes) => {
            ahead.place_chunk(placed, chunk, &entry, &bytes).unwrap();
        }
        Read::Segment(segment, data) if !is_torn => {
            ahead.place_segment(placed, segment, &data).unwrap();
        }
        Read::Segment(mut segment, data) => {
            let (at, last) = (segment.at, segment.pages.pop().unwrap());
            let before = (placed.segments.clone(), placed.index.clone());
            ahead.place_segment(placed, segment, &data).unwrap();
            (placed.segments, placed.index) = before;
            if placed.rounds.get(last.page) < at.round {
                placed.rounds.set(last.page, at.round);
                placed.judge(ahead.file.layout(), last.page, Some(&last), &HashSet::new());
            }
            placed.torn.insert(at.round);
        }
    }
}

/// The byte that fills each page of memory.
fn content(ram: &GuestRam) -> Vec<u8> {
    let mut bytes = vec![0; PAGE];
    let mut seed = |address| {
        ram.memory().read_slice(&mut bytes, GuestAddress(address)).unwrap();
        assert!(bytes.iter().all(|byte| *byte == bytes[0]), "half a page at {address:#x}");
        bytes[0]
    };
    let pages = |region: MemoryRegion| (region.start..region.start + region.length).step_by(PAGE);
    ram.regions().into_iter().flat_map(pages).map(&mut seed).collect()
}

/// Prefetches the pieces, and compares the prefetched memory with the sealed file, both incrementally and in full.
/// Checks that the two results agree, loads the missing pages, and returns the resulting memory.
fn check(
    sealed: &SealedFile,
    pieces: [&[Piece]; 2],
    foreign: &TailFile,
    placings: &[Placing],
) -> Vec<u8> {
    let ram = Arc::new(GuestRam::with_regions(&regions()).unwrap());
    let mut ahead = Ahead::open(Arc::clone(&ram), &sealed.path, &identity(), None).unwrap();
    for Placing { is_foreign, piece, is_torn } in placings {
        let file = if *is_foreign { foreign } else { &ahead.file };
        place(&ahead, read(file, piece.get(pieces[usize::from(*is_foreign)])), *is_torn);
    }
    let Identity { vm_id, epoch, .. } = identity();
    let expect = Expect { vm_id, epoch, generation: None, hash: sealed.hash };
    let sealed = &StateFile::open_knowing(&sealed.path, &expect, None, ahead.take_index()).unwrap();
    let mut compared = ahead.compare(sealed);
    let placed = &mut compared.placed;
    let quick = placed.states.clone();
    let spoiled = placed.spoiled(&placed.segments.differences(sealed.segments()).foreign);
    let chunks = 0..sealed.layout().chunk_count();
    chunks.for_each(|chunk| placed.compare_chunk(sealed, chunk, &spoiled));
    assert_eq!(quick, placed.states);
    assert_eq!(quick.wanted_bytes(), Wanted::all_of(sealed).total_bytes);
    compared.clear_zero(&ram, sealed).unwrap();
    compared.load_missing(&ram, sealed).unwrap();
    content(&ram)
}

fn seed() -> impl Strategy<Value = u8> {
    prop_oneof![2 => Just(0u8), 3 => 1u8..]
}

/// Generates a round, biased so that a few pages occur in many rounds and many pages in none.
fn round() -> impl Strategy<Value = Round> {
    let page = prop_oneof![(0..12u64), (60..76u64), (0..PAGES)];
    proptest::collection::btree_map(page, seed(), 1..20)
}

fn save() -> impl Strategy<Value = Save> {
    let first = (
        proptest::collection::vec(seed(), PAGES as usize),
        proptest::collection::vec(any::<bool>(), PAGES.div_ceil(CHUNK_PAGES) as usize),
    );
    // Include all-zero chunks, which the source never announces for prefetching.
    let first = first.prop_map(|(seeds, in_use): (Vec<u8>, Vec<bool>)| {
        let seed = |(page, seed)| if in_use[page / CHUNK_PAGES as usize] { seed } else { 0 };
        seeds.into_iter().enumerate().map(seed).collect()
    });
    (first, proptest::collection::vec(round(), 0..5), 1usize..12)
        .prop_map(|(first, rounds, segment_pages)| Save { first, rounds, segment_pages })
}

/// Generates a sequence of pieces to prefetch. Most are valid, because a single bad piece can force all chunks to be
/// compared with the sealed file, which would leave the incremental comparison untested.
fn placings() -> impl Strategy<Value = Vec<Placing>> {
    let placing = |rarely: u32| {
        let wrong = move || prop_oneof![40 => Just(false), rarely => Just(true)];
        let placing = (wrong(), any::<prop::sample::Index>(), wrong());
        let placing =
            placing.prop_map(|(is_foreign, piece, is_torn)| Placing { is_foreign, piece, is_torn });
        proptest::collection::vec(placing, 0..60)
    };
    prop_oneof![placing(0), placing(1), placing(10)]
}

proptest! {
    // Writing a file is slow, so use few files and load each one many times.
    #![proptest_config(ProptestConfig { cases: 24, ..ProptestConfig::default() })]

    #[test]
    fn incremental_comparison_of_prefetched_memory_matches_the_full_comparison(
        save in save(), other in save(), all in proptest::collection::vec(placings(), 24),
    ) {
        let directories: [TempDir; 2] = std::array::from_fn(|_| tempfile::tempdir().unwrap());
        let (writer, pieces) = save.write(directories[0].path());
        let (foreign, foreign_pieces) = other.write(directories[1].path());
        let foreign = TailFile::open(foreign.path(), &identity(), None).unwrap();
        let sealed = writer.seal().unwrap();
        for placings in &all {
            let found = check(&sealed, [&pieces, &foreign_pieces], &foreign, placings);
            prop_assert_eq!(found, save.memory());
        }
    }
}
