//! Pre-copy of memory that keeps changing: the restored memory equals the memory at the moment of the pause.

use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use bellwether_memory::*;
use bellwether_statefile::*;
use bellwether_types::{Epoch, VmId};
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use tempfile::TempDir;
use uuid::Uuid;
use vm_memory::{Bytes, GuestAddress};

use crate::no_guest::NoGuest;

const MIB: u64 = 1 << 20;
const PAGE: u64 = PAGE_SIZE;

fn identity() -> Identity {
    Identity { vm_id: VmId::from_uuid(Uuid::from_u128(1)), epoch: Epoch(3), generation: 1 }
}

/// Three regions, two of which end in a partial chunk.
fn ram() -> Arc<GuestRam> {
    let region = |start, length| MemoryRegion { start, length };
    let regions =
        [region(0, 6 * MIB), region(16 * MIB, 3 * PAGE), region(4096 * MIB, 4 * MIB + 5 * PAGE)];
    Arc::new(GuestRam::with_regions(&regions).unwrap())
}

fn addresses(ram: &GuestRam) -> Vec<u64> {
    let pages =
        |region: MemoryRegion| (region.start..region.start + region.length).step_by(PAGE as usize);
    ram.regions().into_iter().flat_map(pages).collect()
}

/// Writes random pages, parts of pages, and zeros.
fn scribble(ram: &GuestRam, random: &mut SmallRng, count: usize) {
    let addresses = addresses(ram);
    for _ in 0..count {
        let mut bytes = vec![0; PAGE as usize];
        let address = addresses[random.random_range(0..addresses.len())];
        match random.random_range(0..4u32) {
            0 => {}
            1 => bytes.truncate(random.random_range(1..64)),
            _ => random.fill_bytes(&mut bytes),
        }
        ram.memory().write_slice(&bytes, GuestAddress(address)).unwrap();
    }
}

fn content(ram: &GuestRam) -> Vec<u8> {
    let mut all = Vec::new();
    for address in addresses(ram) {
        let mut bytes = vec![0xaa; PAGE as usize];
        ram.memory().read_slice(&mut bytes, GuestAddress(address)).unwrap();
        all.extend(bytes);
    }
    all
}

static COUNT: AtomicU64 = AtomicU64::new(0);

fn key() -> StateKey {
    StateKey::new([3; 32])
}

/// A pre-copy that the test drives round by round.
struct Copying {
    _directory: TempDir,
    ram: Arc<GuestRam>,
    writer: StateFileWriter,
    set: PageSet,
    round: u32,
    stop: StopSignal,
    pieces: Mutex<Vec<Piece>>,
    buffers: Buffers,
    free: Option<FreePages>,
}

impl Copying {
    /// Alternates between encrypted files, as in a cluster, and unencrypted ones, as on a host without a key.
    fn new(ram: Arc<GuestRam>) -> Self {
        Self::as_file(ram, COUNT.fetch_add(1, Ordering::Relaxed).is_multiple_of(2))
    }

    fn as_file(ram: Arc<GuestRam>, is_encrypted: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let key = key();
        let form = Form { key: is_encrypted.then_some(&key), rounds: true, packed: false };
        let writer = StateFileWriter::create_as(form, directory.path(), identity(), &ram.regions());
        Self {
            writer: writer.unwrap(),
            _directory: directory,
            set: PageSet::empty(&ram),
            ram,
            round: 0,
            stop: StopSignal::default(),
            pieces: Mutex::default(),
            buffers: Buffers::default(),
            free: None,
        }
    }

    fn copy<T>(
        &mut self,
        work: impl FnOnce(&Copier<'_>, &StateFileWriter, &mut PageSet) -> T,
    ) -> T {
        let on_piece = |piece| self.pieces.lock().push(piece);
        let copier = Copier {
            ram: &self.ram,
            log: Some(&NoGuest),
            threads: 3,
            buffers: &self.buffers,
            pace: &|_| (),
            stop: &self.stop,
            on_piece: Some(&on_piece),
            free: self.free.as_ref(),
        };
        work(&copier, &self.writer, &mut self.set)
    }

    fn round_zero(&mut self) -> RoundStats {
        let stats = self.copy(|copier, writer, _| copier.round_zero(writer)).unwrap();
        self.writer.freeze_fixed().unwrap();
        stats
    }

    fn next_round(&mut self) -> RoundStats {
        self.round += 1;
        let round = self.round;
        collect_dirty(&self.ram, &NoGuest, &mut self.set).unwrap();
        self.copy(|copier, writer, set| copier.round(writer, round, set)).unwrap()
    }

    /// Creates a destination's memory, and opens the file for prefetch.
    fn ahead(&self) -> (Arc<GuestRam>, Ahead) {
        let target = Arc::new(GuestRam::with_regions(&self.ram.regions()).unwrap());
        let ahead = Ahead::open(Arc::clone(&target), self.writer.path(), &identity(), Some(&key()))
            .unwrap();
        (target, ahead)
    }

    /// The pieces announced since the last call.
    fn take_pieces(&self) -> Vec<Piece> {
        std::mem::take(&mut self.pieces.lock())
    }

    /// Seals the file, restores it into new memory, and returns that memory's contents.
    fn restored(self, lazy: LazyOptions) -> Vec<u8> {
        let target = Arc::new(GuestRam::with_regions(&self.ram.regions()).unwrap());
        self.restored_into(&Arc::clone(&target), Known::default(), |file| {
            LazyRestore::start(target, file, lazy)
        })
    }

    /// Like `restored`, but into prefetched memory.
    fn restored_after(self, target: &GuestRam, ahead: Ahead) -> Vec<u8> {
        self.restored_by(target, ahead, LazyOptions::default())
    }

    fn restored_by(self, target: &GuestRam, mut ahead: Ahead, lazy: LazyOptions) -> Vec<u8> {
        let known = ahead.take_index();
        self.restored_into(target, known, |file| LazyRestore::start_after(ahead, file, lazy))
    }

    fn restored_into(
        self,
        target: &GuestRam,
        known: Known,
        start: impl FnOnce(StateFile) -> Result<LazyRestore, RestoreError>,
    ) -> Vec<u8> {
        let Identity { vm_id, epoch, generation } = identity();
        let sealed = self.writer.seal().unwrap();
        let expect = Expect { vm_id, epoch, generation: Some(generation), hash: sealed.hash };
        let file = StateFile::open_knowing(&sealed.path, &expect, Some(&key()), known).unwrap();
        let restore = start(file).unwrap();
        let early = content(target);
        restore.wait_done().unwrap();
        let Progress { loaded_bytes, total_bytes, .. } = restore.progress();
        assert_eq!(loaded_bytes, total_bytes);
        assert!(early == content(target), "memory changed while it was loaded");
        early
    }
}

#[test]
fn restored_memory_equals_the_memory_at_the_pause() {
    for seed in 0..12 {
        let mut random = SmallRng::seed_from_u64(seed);
        let ram = ram();
        scribble(&ram, &mut random, 900);
        let mut copying = Copying::new(Arc::clone(&ram));
        assert!(copying.round_zero().is_whole);
        for _ in 0..random.random_range(0..5u32) {
            let count = random.random_range(0..600);
            scribble(&ram, &mut random, count);
            assert!(copying.next_round().is_whole);
        }
        let userfaultfd = match seed % 3 {
            0 => UserfaultSource::Never,
            _ => UserfaultSource::Open,
        };
        let lazy = LazyOptions { userfaultfd, ..LazyOptions::default() };
        assert!(copying.restored(lazy) == content(&ram), "seed {seed}");
    }
}

#[test]
fn writes_during_the_rounds_are_copied() {
    for seed in 100..104 {
        let ram = ram();
        scribble(&ram, &mut SmallRng::seed_from_u64(seed), 1500);
        let mut copying = Copying::new(Arc::clone(&ram));
        let (done, written) = (AtomicBool::new(false), AtomicU64::new(0));
        thread::scope(|scope| {
            for writer in 0..2 {
                let (ram, done, written) = (&ram, &done, &written);
                scope.spawn(move || {
                    let mut random = SmallRng::seed_from_u64(seed * 10 + writer);
                    while !done.load(Ordering::SeqCst) {
                        scribble(ram, &mut random, 20);
                        written.fetch_add(20, Ordering::SeqCst);
                    }
                });
            }
            copying.round_zero();
            for _ in 0..6 {
                // Wait for more writes, so that every round has dirty pages.
                let before = written.load(Ordering::SeqCst);
                while written.load(Ordering::SeqCst) < before + 100 {
                    thread::yield_now();
                }
                assert!(copying.next_round().pages > 0);
            }
            done.store(true, Ordering::SeqCst);
        });
        copying.next_round();
        assert!(copying.restored(LazyOptions::default()) == content(&ram), "seed {seed}");
    }
}

#[test]
fn stopped_round_keeps_unwritten_pages_in_the_dirty_set() {
    let ram = ram();
    scribble(&ram, &mut SmallRng::seed_from_u64(7), 900);
    let mut copying = Copying::new(Arc::clone(&ram));
    copying.round_zero();
    scribble(&ram, &mut SmallRng::seed_from_u64(8), 900);
    copying.stop.set();
    let stopped = copying.next_round();
    assert!(!stopped.is_whole && stopped.pages == 0);
    let left = copying.set.count();
    assert!(left > 300, "{left}");
    copying.stop = StopSignal::default();
    let whole = copying.next_round();
    assert_eq!((whole.pages, whole.is_whole, copying.set.count()), (left, true, 0));
    assert!(copying.restored(LazyOptions::default()) == content(&ram));
}

#[test]
fn free_pages_are_left_out_unless_they_are_written_again() {
    let ram = ram();
    let fill = |address: u64| {
        ram.memory().write_slice(&[7; PAGE as usize], GuestAddress(address)).unwrap();
    };
    addresses(&ram).into_iter().for_each(fill);
    let mut copying = Copying::new(Arc::clone(&ram));
    let free = FreePages::watch(&ram, &NoGuest).unwrap();
    let range = MIB / 2 + 3 * PAGE..3 * MIB + PAGE;
    // The guest reports a range as free, and then reuses three of its pages: one before the report arrives, one before
    // round 0, and one after round 0.
    let taken = [MIB, MIB + 9 * PAGE, 3 * MIB];
    fill(taken[0]);
    free.insert(&ram, range.start, range.end - range.start).unwrap();
    fill(taken[1]);
    copying.free = Some(free);
    let pages = addresses(&ram).len() as u64;
    assert_eq!(copying.round_zero().pages, pages - (range.end - range.start) / PAGE);
    fill(taken[2]);
    assert_eq!(copying.next_round().pages, 3);
    let mut expected = content(&ram);
    for page in range.step_by(PAGE as usize).filter(|page| !taken.contains(page)) {
        expected[page as usize..(page + PAGE) as usize].fill(0);
    }
    assert!(copying.restored(LazyOptions::default()) == expected);
}

#[test]
fn untouched_memory_stays_untouched() {
    let ram = Arc::new(GuestRam::new(256 * MIB).unwrap());
    ram.memory().write_obj(1u8, GuestAddress(200 * MIB)).unwrap();
    let mut copying = Copying::new(Arc::clone(&ram));
    let stats = copying.round_zero();
    assert_eq!((stats.pages, stats.bytes), (1, PAGE));
    assert_eq!(ram.resident_bytes().unwrap(), PAGE, "a copy must not allocate holes");
    assert_eq!(copying.pieces.lock().len(), 2, "one piece for the page, one for the last group");
    assert_eq!(copying.next_round().pages, 0);
}

#[test]
fn pre_copy_refuses_a_state_file_with_a_different_memory_layout() {
    let ram = ram();
    scribble(&ram, &mut SmallRng::seed_from_u64(9), 900);
    let other = GuestRam::new(4 * MIB).unwrap();
    let mut copying = Copying::new(Arc::new(other));
    copying.ram = ram;
    let refused = copying.copy(|copier, writer, _| copier.round_zero(writer)).unwrap_err();
    assert!(matches!(refused, PreCopyError::OtherMemory { .. }), "{refused}");
}

fn never() -> bool {
    false
}

/// Cycles through a host without userfaultfd, an old kernel and a current kernel.
fn source(seed: u64) -> UserfaultSource {
    match seed % 3 {
        0 => UserfaultSource::Never,
        1 => UserfaultSource::Given(Userfaultfd::open_plain().unwrap()),
        _ => UserfaultSource::Open,
    }
}

/// Chooses restore options by seed. Six consecutive seeds cover all combinations: three levels of userfaultfd support
/// (see `source`), each with the missing pages loaded before the start or on demand.
fn lazy_options(seed: u64) -> LazyOptions {
    let most = if seed.is_multiple_of(2) { 0 } else { u64::MAX };
    LazyOptions {
        userfaultfd: source(seed),
        at_once_bytes_max: most,
        at_once_instead_bytes_max: most,
        ..LazyOptions::default()
    }
}

#[test]
fn prefetched_memory_equals_the_memory_at_the_pause() {
    for seed in 200..218 {
        let mut random = SmallRng::seed_from_u64(seed);
        let ram = ram();
        scribble(&ram, &mut random, 900);
        let mut copying = Copying::new(Arc::clone(&ram));
        copying.round_zero();
        let (target, ahead) = copying.ahead();
        let mut backlog = Vec::new();
        for _ in 0..random.random_range(1..5u32) {
            let count = random.random_range(0..600);
            scribble(&ram, &mut random, count);
            copying.next_round();
            backlog.extend(copying.take_pieces());
            // Announce a random subset, with duplicates, and sometimes an old piece after a newer one.
            let subset: Vec<_> =
                backlog.iter().filter(|_| random.random_range(0..3u32) != 0).cloned().collect();
            let stats = ahead.load(&subset, &never);
            assert_eq!(stats.left_out, 0);
            backlog.retain(|_| random.random_range(0..4u32) == 0);
        }
        scribble(&ram, &mut random, 50);
        copying.next_round();
        assert!(
            copying.restored_by(&target, ahead, lazy_options(seed)) == content(&ram),
            "seed {seed}"
        );
    }
}

#[test]
fn prefetch_skips_wrongly_announced_pieces() {
    let ram = ram();
    scribble(&ram, &mut SmallRng::seed_from_u64(20), 900);
    let mut copying = Copying::new(Arc::clone(&ram));
    copying.round_zero();
    scribble(&ram, &mut SmallRng::seed_from_u64(21), 300);
    copying.next_round();
    let (target, ahead) = copying.ahead();
    let mut pieces = copying.take_pieces();
    for piece in &mut pieces {
        match piece {
            Piece::Chunks { entries, .. } => entries[0].checksum ^= 1,
            Piece::Segment(segment) => segment.checksum ^= 1,
        }
    }
    pieces.push(Piece::Chunks { first: u64::MAX, entries: vec![ChunkEntry::default(); 9] });
    pieces.push(Piece::Segment(SegmentRef { offset: 1 << 40, round: 7, pages: 9, checksum: 1 }));
    let stats = ahead.load(&pieces, &never);
    assert_eq!((stats.bytes, stats.left_out), (0, pieces.len() as u64));
    assert_eq!(target.resident_bytes().unwrap(), 0);
    assert!(copying.restored_after(&target, ahead) == content(&ram));
}

/// Most of this memory was never touched, so the piece that announces the end of round 0 has no pages. That piece may
/// arrive before the other pieces of the round.
#[test]
fn chunk_table_checksum_is_computed_once_round_zero_is_prefetched() {
    let ram = Arc::new(GuestRam::new(8 << 20).unwrap());
    for mib in [0, 1] {
        ram.memory().write_obj(1u8, GuestAddress(mib << 20)).unwrap();
    }
    let mut copying = Copying::new(ram);
    copying.round_zero();
    let (_target, mut ahead) = copying.ahead();
    let (end, others): (Vec<_>, Vec<_>) =
        copying.take_pieces().into_iter().partition(|piece| piece.bytes() == 0);
    for (pieces, is_summed_up) in [(&others[..1], false), (&end, true), (&others[1..], true)] {
        ahead.load(pieces, &never);
        assert_eq!(ahead.take_index().chunks.is_summed_up(), is_summed_up);
    }
}

/// The worst case: all announced pieces are well-formed, but belong to a different file than the sealed one.
#[test]
fn pages_prefetched_from_another_file_are_discarded() {
    for seed in 300..312 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (other, ram) = (ram(), ram());
        let mut wrong = Copying::new(Arc::clone(&other));
        let mut copying = Copying::new(Arc::clone(&ram));
        for (ram, copying) in [(&other, &mut wrong), (&ram, &mut copying)] {
            scribble(ram, &mut random, 900);
            copying.round_zero();
            for _ in 0..3 {
                scribble(ram, &mut random, 200);
                copying.next_round();
            }
        }
        let (target, ahead) = wrong.ahead();
        assert_eq!(ahead.load(&wrong.take_pieces(), &never).left_out, 0);
        assert!(
            copying.restored_by(&target, ahead, lazy_options(seed)) == content(&ram),
            "seed {seed}"
        );
    }
}

/// Covers both ways of loading the pages that a prefetch left missing or stale: before the guest runs, and on demand.
/// Runs with and without userfaultfd's support for minor faults.
#[test]
fn missing_and_stale_pages_are_loaded() {
    for (at_once_bytes_max, at_once_instead_bytes_max) in
        [(u64::MAX, 0), (0, u64::MAX), (0, 32 << 20), (0, 0)]
    {
        let userfaultfd = UserfaultSource::Given(Userfaultfd::open_plain().unwrap());
        let lazy = LazyOptions {
            at_once_bytes_max,
            at_once_instead_bytes_max,
            userfaultfd,
            ..LazyOptions::default()
        };
        let (copying, target, ahead) = half_stale();
        let ram = Arc::clone(&copying.ram);
        assert!(copying.restored_by(&target, ahead, lazy) == content(&ram));
    }
    let (copying, target, ahead) = half_stale();
    let ram = Arc::clone(&copying.ram);
    assert!(copying.restored_after(&target, ahead) == content(&ram));
}

/// If the host uses huge pages for shared memory, prefetching one page also allocates 511 zero pages.
#[test]
fn zeros_from_a_huge_page_do_not_hide_missing_pages() {
    let ram = ram();
    ram.memory().write_obj(7u8, GuestAddress(PAGE)).unwrap();
    let mut copying = Copying::new(Arc::clone(&ram));
    copying.round_zero();
    let (target, ahead) = copying.ahead();
    target.memory().write_obj(0u8, GuestAddress(PAGE)).unwrap();
    let lazy = LazyOptions {
        at_once_bytes_max: 0,
        at_once_instead_bytes_max: 0,
        userfaultfd: UserfaultSource::Given(Userfaultfd::open_plain().unwrap()),
        ..LazyOptions::default()
    };
    assert!(copying.restored_by(&target, ahead, lazy) == content(&ram));
}

/// The KiB of a region that this process has mapped in huge pages.
fn huge_kib(ram: &GuestRam, region: usize) -> u64 {
    let all = std::fs::read_to_string("/proc/self/smaps").unwrap();
    let (_, behind) =
        all.split_once(&format!("\n{:x}-", ram.host_address(region).unwrap())).unwrap();
    let kib = behind.lines().find_map(|line| line.strip_prefix("ShmemPmdMapped:")).unwrap();
    kib.trim_end_matches("kB").trim().parse().unwrap()
}

/// Whether guest memory gets huge pages exactly where it requests them. That needs Linux 6.1 or newer, with transparent
/// huge pages enabled but not given to shared memory automatically.
fn host_gives_huge_pages() -> bool {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let release = read("/proc/sys/kernel/osrelease");
    let version: Vec<u32> = release.split('.').map_while(|part| part.parse().ok()).collect();
    let policy = read("/sys/kernel/mm/transparent_hugepage/enabled");
    let shared = read("/sys/kernel/mm/transparent_hugepage/shmem_enabled");
    version >= vec![6, 1] && !policy.contains("[never]") && shared.contains("[never]")
}

/// Prefetches 8 MiB of memory. The first 4 MiB are full of data, and the other 4 MiB have one non-zero page per MiB.
fn dense_and_sparse() -> (Copying, Arc<GuestRam>, Ahead) {
    let ram = Arc::new(GuestRam::new(8 * MIB).unwrap());
    ram.memory().write_slice(&vec![7; 4 * MIB as usize], GuestAddress(0)).unwrap();
    (4..8).for_each(|at| ram.memory().write_obj(7u8, GuestAddress(at * MIB)).unwrap());
    let mut copying = Copying::new(ram);
    copying.round_zero();
    let (target, ahead) = copying.ahead();
    assert_eq!(ahead.load(&copying.take_pieces(), &never).left_out, 0);
    (copying, target, ahead)
}

#[test]
fn only_dense_memory_gets_huge_pages() {
    let (copying, target, ahead) = dense_and_sparse();
    if host_gives_huge_pages() {
        assert_eq!(huge_kib(&target, 0), 4 << 10);
        assert_eq!(target.resident_bytes().unwrap(), 4 * MIB + 4 * PAGE);
    }
    let ram = Arc::clone(&copying.ram);
    assert!(copying.restored_after(&target, ahead) == content(&ram));
}

/// The three regions of a VM with more than 3 GiB: low RAM, the firmware's ROM, and high RAM.
#[test]
fn ram_above_the_firmware_gets_huge_pages_too() {
    let regions = [(0, 2 * MIB), (0xfffc_0000, MIB / 4), (4096 * MIB, 4 * MIB)];
    let regions = regions.map(|(start, length)| MemoryRegion { start, length });
    let ram = Arc::new(GuestRam::with_regions(&regions).unwrap());
    for (byte, region) in (1..).zip(regions) {
        let bytes = vec![byte; region.length as usize];
        ram.memory().write_slice(&bytes, GuestAddress(region.start)).unwrap();
    }
    let mut copying = Copying::new(Arc::clone(&ram));
    copying.round_zero();
    let (target, ahead) = copying.ahead();
    assert_eq!(ahead.load(&copying.take_pieces(), &never).left_out, 0);
    if host_gives_huge_pages() {
        assert_eq!([0, 2].map(|region| huge_kib(&target, region)), [2 << 10, 4 << 10]);
    }
    assert!(copying.restored_after(&target, ahead) == content(&ram));
}

/// Punching a hole in a huge page that is pinned (here by `vmsplice`) only zeroes the range. The guest would then read
/// zeros instead of faulting, so the restore must not rely on a fault to load the stale page.
#[test]
fn stale_page_in_a_pinned_huge_page_is_not_restored_as_zeros() {
    let (mut copying, target, ahead) = dense_and_sparse();
    let (_reader, pipe) = std::io::pipe().unwrap();
    let start = std::ptr::with_exposed_provenance_mut(target.host_address(0).unwrap());
    let page = libc::iovec { iov_base: start, iov_len: PAGE as usize };
    // SAFETY: the page is mapped, and is only read.
    assert_eq!(unsafe { libc::vmsplice(pipe.as_raw_fd(), &page, 1, 0) }, PAGE as isize);
    let ram = Arc::clone(&copying.ram);
    ram.memory().write_obj(8u8, GuestAddress(9 * PAGE)).unwrap();
    copying.next_round();
    let as_an_old_kernel = LazyOptions { userfaultfd: source(1), ..lazy_options(0) };
    assert!(copying.restored_by(&target, ahead, as_an_old_kernel) == content(&ram));
}

/// The guest starts immediately, and writes while the rest is being loaded. None of its writes may be lost, and
/// none of its reads may return stale data.
#[test]
fn guest_writes_during_the_remaining_load_are_kept() {
    let (copying, target, mut ahead) = half_stale();
    let ram = Arc::clone(&copying.ram);
    let known = ahead.take_index();
    let Identity { vm_id, epoch, .. } = identity();
    let sealed = copying.writer.seal().unwrap();
    let expect = Expect { vm_id, epoch, generation: None, hash: sealed.hash };
    let file = StateFile::open_knowing(&sealed.path, &expect, Some(&key()), known).unwrap();
    let slow = LazyOptions { fill_bytes_per_s_max: Some(100 * MIB), ..LazyOptions::default() };
    let restore = LazyRestore::start_after(ahead, file, slow).unwrap();
    assert_eq!(restore.mode(), &RestoreMode::OnDemand);
    thread::scope(|scope| {
        for writer in 0..3u64 {
            let (ram, target) = (&ram, &target);
            scope.spawn(move || {
                let mut random = SmallRng::seed_from_u64(writer);
                for _ in 0..3000 {
                    // Each thread writes separate pages, so both memories end up equal regardless of timing.
                    let page = random.random_range(0..96 * MIB / PAGE / 3) * 3 + writer;
                    let at = GuestAddress(page * PAGE + random.random_range(0..PAGE / 8) * 8);
                    let expected: u64 = ram.memory().read_obj(at).unwrap();
                    assert_eq!(target.memory().read_obj::<u64>(at).unwrap(), expected);
                    let value: u64 = random.random();
                    ram.memory().write_obj(value, at).unwrap();
                    target.memory().write_obj(value, at).unwrap();
                }
            });
        }
    });
    restore.wait_done().unwrap();
    assert!(content(&target) == content(&ram));
}

#[test]
fn most_recently_written_pages_are_loaded_first() {
    let ram = Arc::new(GuestRam::new(8 * MIB).unwrap());
    let write = |mib| ram.memory().write_obj(7u8, GuestAddress(mib * MIB)).unwrap();
    (0..8).for_each(write);
    let mut copying = Copying::new(Arc::clone(&ram));
    copying.round_zero();
    for mib in [7, 2, 5] {
        write(mib);
        copying.next_round();
    }
    let target = Arc::new(GuestRam::new(8 * MIB).unwrap());
    copying.restored_into(&target, Known::default(), |file| {
        // At this rate, the background thread loads the first group of chunks immediately, and the next group after an
        // hour.
        let slow =
            LazyOptions { fill_bytes_per_s_max: Some(1), fill_threads: 1, ..Default::default() };
        let restore = LazyRestore::start(Arc::clone(&target), file, slow)?;
        if restore.mode() == &RestoreMode::OnDemand {
            while restore.progress().loaded_bytes == 0 {
                thread::yield_now();
            }
            restore.wait_page(5 * MIB)?;
            assert_eq!(restore.progress().loaded_bytes, PAGE, "another page came first");
        }
        restore.hurry();
        restore.wait_done()?;
        Ok(restore)
    });
}

/// A destination that has prefetched all memory, half of which is now stale.
fn half_stale() -> (Copying, Arc<GuestRam>, Ahead) {
    let ram = Arc::new(GuestRam::new(96 * MIB).unwrap());
    let mut random = SmallRng::seed_from_u64(30);
    let mut block = vec![0; MIB as usize];
    let mut fill = |from: u64, to: u64| {
        for at in from..to {
            random.fill_bytes(&mut block);
            ram.memory().write_slice(&block, GuestAddress(at * MIB)).unwrap();
        }
    };
    fill(0, 96);
    let mut copying = Copying::new(Arc::clone(&ram));
    copying.round_zero();
    let (target, ahead) = copying.ahead();
    ahead.load(&copying.take_pieces(), &never);
    // Make half of the prefetched memory stale, and turn some of those pages into zeros.
    fill(20, 68);
    for at in 60..64 {
        ram.memory().write_slice(&vec![0; MIB as usize], GuestAddress(at * MIB)).unwrap();
    }
    copying.next_round();
    (copying, target, ahead)
}

#[test]
fn discarded_prefetch_leaves_memory_empty_and_reusable() {
    let ram = ram();
    scribble(&ram, &mut SmallRng::seed_from_u64(40), 900);
    let mut copying = Copying::new(Arc::clone(&ram));
    copying.round_zero();
    let (target, ahead) = copying.ahead();
    assert!(ahead.load(&copying.take_pieces(), &never).bytes > MIB);
    let twice = Ahead::open(Arc::clone(&target), copying.writer.path(), &identity(), Some(&key()));
    assert!(matches!(twice.err(), Some(AheadError::NotFresh)));
    ahead.discard().unwrap();
    assert_eq!(target.resident_bytes().unwrap(), 0);
    let ahead =
        Ahead::open(Arc::clone(&target), copying.writer.path(), &identity(), Some(&key())).unwrap();
    assert!(copying.restored_after(&target, ahead) == content(&ram));
}

/// Measures how long a guest waits for its memory when all but 8 MiB is prefetched, and the cost of encryption. It
/// reports the fastest of several runs, because other load on the machine can only slow a run down.
/// `cargo nextest run -p bellwether-memory --run-ignored only --no-capture measure_remaining_dirty_memory`
#[test]
#[ignore = "a measurement"]
fn measure_remaining_dirty_memory() {
    let ram = Arc::new(GuestRam::new(256 * MIB).unwrap());
    let mut block = vec![0; MIB as usize];
    SmallRng::seed_from_u64(1).fill_bytes(&mut block);
    let fill = |from: u64, to: u64, first: u8| {
        for at in from..to {
            let bytes: Vec<u8> = block.iter().map(|byte| byte.wrapping_add(first)).collect();
            ram.memory().write_slice(&bytes, GuestAddress(at * MIB)).unwrap();
        }
    };
    fill(0, 256, 0);
    let mut least = std::collections::HashMap::new();
    let mut note = |what, begun: std::time::Instant| {
        let ms = begun.elapsed().as_secs_f64() * 1e3;
        let least = least.entry(what).or_insert(ms);
        *least = least.min(ms);
    };
    for attempt in 0..24u8 {
        let (is_encrypted, is_plain) = (attempt % 2 == 0, attempt % 4 < 2);
        let mut copying = Copying::as_file(Arc::clone(&ram), is_encrypted);
        let begun = std::time::Instant::now();
        copying.round_zero();
        note(("write 256 MiB", is_encrypted), begun);
        let (target, mut ahead) = copying.ahead();
        let begun = std::time::Instant::now();
        ahead.load(&copying.take_pieces(), &never);
        note(("read 256 MiB", is_encrypted), begun);
        fill(100, 108, attempt);
        copying.next_round();
        let known = ahead.take_index();
        let Identity { vm_id, epoch, .. } = identity();
        let sealed = copying.writer.seal().unwrap();
        let expect = Expect { vm_id, epoch, generation: None, hash: sealed.hash };
        let userfaultfd = if is_plain { Userfaultfd::open_plain() } else { Userfaultfd::open() };
        let userfaultfd = UserfaultSource::Given(userfaultfd.unwrap());
        let lazy = LazyOptions { userfaultfd, ..LazyOptions::default() };
        let begun = std::time::Instant::now();
        let file = StateFile::open_knowing(&sealed.path, &expect, Some(&key()), known).unwrap();
        let restore = LazyRestore::start_after(ahead, file, lazy).unwrap();
        let what = if is_plain { "load, reads the rest first" } else { "load, rest on demand" };
        note((what, is_encrypted), begun);
        restore.wait_done().unwrap();
        drop(target);
    }
    let mut lines: Vec<_> = least.into_iter().collect();
    lines.sort_by(|one, other| one.0.cmp(&other.0));
    for ((what, is_encrypted), ms) in lines {
        println!("{what}, encrypted {is_encrypted}: {ms:.1} ms");
    }
}
