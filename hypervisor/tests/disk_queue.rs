//! Many concurrent requests to one disk, with direct I/O and through the host's page cache.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::driver::{DISCARD, Device, Driver, FLUSH, LONG, READ, WRITE, WRITE_ZEROES};
use bellwether_memory::{
    GuestRam, LazyOptions, LazyRestore, RestoreMode, SaveOptions, save_memory,
};
use bellwether_statefile::{Expect, Identity, StateFile, StateFileWriter};
use bellwether_test_support::wait::eventually;
use bellwether_types::vm::DiskSpec;
use bellwether_types::{Epoch, VmId};
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::devices::block::{Block, Caching, Disk, DiskFaults};
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::saved::SavedDevice;
use bellwether_vmm::devices::virtio::{Link, Msix, VirtioDevice, VirtioPci};
use bellwether_vmm::kvm::Vm;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::OFlags;
use tempfile::NamedTempFile;
use uuid::Uuid;
use vm_memory::{Bytes, GuestAddress};

const SECTOR: u64 = 512;
const MIB: u64 = 1 << 20;
/// The two cache modes: direct I/O and the host's page cache.
const WAYS: [&str; 2] = [",cache=none", ",cache=host"];

/// Creates an image in the build directory, because a temporary directory may lack direct I/O.
fn image(bytes: u64) -> NamedTempFile {
    let file = NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    file.as_file().set_len(bytes).unwrap();
    file
}

/// Fills the first `sectors` sectors of a slot's buffer with `value`.
fn fill(driver: &Driver, slot: u16, sectors: u64, value: u64) {
    let words = value.to_le_bytes().repeat((sectors * SECTOR / 8) as usize);
    driver.ram.memory().write_slice(&words, driver.data(slot)).unwrap();
}

fn word(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(bytes[..8].try_into().unwrap())
}

/// Returns the first or last word of a sector. They differ if the sector was read while it was being overwritten.
fn value_of(sector: &[u8], from_end: bool) -> u64 {
    word(if from_end { &sector[sector.len() - 8..] } else { sector })
}

#[test]
fn a_disk_uses_direct_io_unless_cache_is_host() {
    for (words, is_direct) in [("", true), (WAYS[0], true), (WAYS[1], false)] {
        let image = image(MIB);
        let device = Device::new(image.path(), words, &Driver::new(1, 4096).ram);
        let flags = rustix::fs::fcntl_getfl(device.block.disk().file()).unwrap();
        assert_eq!(flags.contains(OFlags::DIRECT), is_direct, "{words}");
    }
}

/// One write to a sector, with the times of its submission and its completion.
#[derive(Clone, Copy, Debug)]
struct Write {
    value: u64,
    asked: u64,
    answered: u64,
}

/// A model of what each sector may contain. Concurrent writes may take effect in any order.
struct Model {
    now: u64,
    sectors: Vec<Vec<Write>>,
}

impl Model {
    fn new(sectors: u64) -> Self {
        let zero = Write { value: 0, asked: 0, answered: 0 };
        Self { now: 1, sectors: vec![vec![zero]; sectors as usize] }
    }

    fn asked(&mut self, request: &Asked) {
        if let Some(value) = request.value {
            let write = Write { value, asked: request.at, answered: u64::MAX };
            self.of(request).for_each(|writes| writes.push(write));
        }
    }

    fn answered(&mut self, request: &Asked) {
        let (now, asked) = (self.now, request.at);
        for writes in self.of(request) {
            for write in writes.iter_mut().filter(|write| write.asked == asked) {
                write.answered = now;
            }
        }
    }

    fn of(&mut self, request: &Asked) -> impl Iterator<Item = &mut Vec<Write>> {
        self.sectors.iter_mut().skip(request.sector as usize).take(request.sectors as usize)
    }

    /// Whether a read that was submitted at time `asked` may return `value` for this sector.
    fn allows(&self, sector: u64, value: u64, asked: u64) -> bool {
        let writes = &self.sectors[sector as usize];
        let is_gone = |write: &Write| {
            writes.iter().any(|next| write.answered < next.asked && next.answered < asked)
        };
        writes.iter().any(|write| write.value == value && !is_gone(write))
    }
}

/// A submitted request.
struct Asked {
    at: u64,
    kind: u32,
    sector: u64,
    sectors: u64,
    /// The value that the request leaves in its sectors, if it changes them.
    value: Option<u64>,
}

struct Chaos {
    random: SmallRng,
    driver: Driver,
    model: Model,
    slots: Vec<Option<Asked>>,
}

impl Chaos {
    const SECTORS: u64 = 96;
    const LONGEST: u64 = 24;
    const SLOTS: u16 = 40;

    fn new(seed: u64) -> Self {
        Self {
            random: SmallRng::seed_from_u64(seed),
            driver: Driver::new(Self::SLOTS, Self::LONGEST * SECTOR),
            model: Model::new(Self::SECTORS),
            slots: (0..Self::SLOTS).map(|_| None).collect(),
        }
    }

    fn below(&mut self, end: u64) -> u64 {
        self.random.random_range(0..end)
    }

    fn ask(&mut self, slot: u16) {
        let sectors = 1 + self.below(Self::LONGEST);
        let sector = self.below(Self::SECTORS - sectors + 1);
        let kinds = [READ, READ, READ, WRITE, WRITE, WRITE, DISCARD, WRITE_ZEROES, FLUSH];
        let kind = kinds[self.below(kinds.len() as u64) as usize];
        self.model.now += 1;
        let at = self.model.now;
        let value = match kind {
            WRITE => Some(at),
            DISCARD | WRITE_ZEROES => Some(0),
            _ => None,
        };
        let asked = Asked { at, kind, sector, sectors, value };
        self.model.asked(&asked);
        self.slots[usize::from(slot)] = Some(asked);
        match kind {
            WRITE => fill(&self.driver, slot, sectors, at),
            // Poison the buffer, so that its old content cannot pass as the result.
            READ => fill(&self.driver, slot, sectors, u64::MAX),
            _ => {}
        }
        match kind {
            DISCARD | WRITE_ZEROES => {
                self.driver.put_range(slot, kind, sector, sectors as u32);
            }
            FLUSH => self.driver.put(slot, kind, 0, 0),
            _ => self.driver.put(slot, kind, sector, (sectors * SECTOR) as u32),
        }
    }

    /// Waits for a completion, and checks the data of a read.
    fn hear(&mut self) {
        let (slot, status) = self.driver.wait();
        let asked = self.slots[usize::from(slot)].take().expect("a request completes once");
        assert_eq!(status, 0, "type {} at sector {}", asked.kind, asked.sector);
        self.model.now += 1;
        self.model.answered(&asked);
        if asked.kind == READ {
            let mut bytes = vec![0; (asked.sectors * SECTOR) as usize];
            self.driver.ram.memory().read_slice(&mut bytes, self.driver.data(slot)).unwrap();
            self.check(&bytes, asked.sector, asked.at);
        }
    }

    fn check(&self, bytes: &[u8], first: u64, asked: u64) {
        for (sector, bytes) in (first..).zip(bytes.chunks(SECTOR as usize)) {
            for from_end in [false, true] {
                let value = value_of(bytes, from_end);
                assert!(
                    self.model.allows(sector, value, asked),
                    "sector {sector} read as {value} at {asked}: {:?}",
                    self.model.sectors[sector as usize]
                );
            }
        }
    }
}

#[test]
fn random_concurrent_requests_match_the_model() {
    for (seed, words) in (0..6).flat_map(|seed| WAYS.map(|words| (seed, words))) {
        let image = image(Chaos::SECTORS * SECTOR);
        let mut chaos = Chaos::new(seed);
        let device = Device::new(image.path(), words, &chaos.driver.ram);
        device.start(&chaos.driver);
        for _ in 0..1500 {
            match chaos.slots.iter().position(Option::is_none) {
                Some(slot) if chaos.below(3) > 0 => {
                    chaos.ask(slot as u16);
                    device.ring();
                }
                _ if chaos.driver.under_way() > 0 => chaos.hear(),
                _ => {}
            }
        }
        while chaos.slots.iter().any(Option::is_some) {
            chaos.hear();
        }
        let bytes = std::fs::read(image.path()).unwrap();
        chaos.model.now += 1;
        chaos.check(&bytes, 0, chaos.model.now);
    }
}

/// Waits for `count` requests, and asserts that each completes once and without an error.
fn hear_all(driver: &mut Driver, count: u16) {
    let mut is_completed = vec![false; usize::from(count)];
    for _ in 0..count {
        let (slot, status) = driver.wait();
        assert_eq!(status, 0, "slot {slot}");
        assert!(
            !std::mem::replace(&mut is_completed[usize::from(slot)], true),
            "slot {slot} completed twice"
        );
    }
    assert_eq!(driver.under_way(), 0);
}

/// Asserts that the writes of the driver's first `count` request slots have reached the disk. Each slot has its own
/// area of `bytes` bytes, which must begin and end with that slot's value for this round.
fn assert_written(image: &Path, count: u16, bytes: u64, round: u64) {
    let file = File::open(image).unwrap();
    for slot in 0..u64::from(count) {
        let mut first = [0; 8];
        for at in [0, bytes - 8] {
            file.read_exact_at(&mut first, slot * bytes + at).unwrap();
            assert_eq!(u64::from_le_bytes(first), round << 8 | slot, "slot {slot}, byte {at}");
        }
    }
}

#[test]
fn requests_interrupted_by_a_stop_continue_on_another_device() {
    // Each request is so large that the device splits it into several I/Os. So a stop interrupts some requests halfway.
    const SLOTS: u16 = 6;
    const BYTES: u64 = 5 * MIB / 2;
    for words in WAYS {
        let image = image(u64::from(SLOTS) * BYTES);
        let mut driver = Driver::new(SLOTS, BYTES);
        let mut device = Device::new(image.path(), words, &driver.ram);
        device.start(&driver);
        let mut stopped = 0;
        for round in 1..30 {
            for slot in 0..SLOTS {
                fill(&driver, slot, BYTES / SECTOR, round << 8 | u64::from(slot));
                driver.put(slot, WRITE, u64::from(slot) * BYTES / SECTOR, BYTES as u32);
            }
            device.ring();
            let before = SLOTS - (round % u64::from(SLOTS)) as u16;
            eventually("nothing is answered", || driver.under_way() <= before);
            device.stop();
            stopped += driver.under_way();
            let next = Device::new(image.path(), words, &driver.ram);
            next.take_over(&device.block.save());
            hear_all(&mut driver, SLOTS);
            assert_written(image.path(), SLOTS, BYTES, round);
            device = next;
        }
        assert!(stopped > 0, "{words}: no request was ever interrupted");
    }
}

#[test]
fn failed_requests_wait_and_the_others_complete() {
    for words in WAYS {
        let image = image(MIB);
        let mut driver = Driver::new(8, 4096);
        let device = Device::new(image.path(), words, &driver.ram);
        image.as_file().set_len(MIB / 2).unwrap();
        device.start(&driver);
        for slot in 0..8u16 {
            // Slots 2 and 5 lie beyond the truncated end.
            let half = if slot % 3 == 2 { MIB / 2 } else { 0 };
            driver.put(slot, READ, (half + u64::from(slot) * 4096) / SECTOR, 4096);
        }
        device.ring();
        eventually("the guest is not held", || device.gate.is_held(Hold::DiskError));
        assert!(device.faults.reason().contains("shorter"), "{}", device.faults.reason());
        device.stop();
        let refused = driver.under_way();
        assert!((2..=6).contains(&refused), "{words}: {refused}");
        image.as_file().set_len(MIB).unwrap();
        let next = Device::new(image.path(), words, &driver.ram);
        next.take_over(&device.block.save());
        hear_all(&mut driver, 8);
    }
}

#[test]
fn no_disk_io_is_submitted_once_the_vcpu_gate_denies_permission() {
    const SLOTS: u16 = 64;
    // With this request size, all slots together hold at least twice the data that the device allows in flight at once.
    const BYTES: u64 = 512 << 10;
    for words in WAYS {
        let image = image(u64::from(SLOTS) * BYTES);
        let mut driver = Driver::new(SLOTS, BYTES);
        let device = Device::new(image.path(), words, &driver.ram);
        // The device asks for permission before it submits I/O. This is the number of times that it will still get it.
        let leave = Arc::new(AtomicU64::new(u64::MAX));
        let (lease, gate) = (Arc::clone(&leave), Arc::clone(&device.gate));
        device.gate.set_permit(Box::new(move || {
            let take = |left: u64| left.checked_sub(1);
            let may = lease.try_update(Ordering::SeqCst, Ordering::SeqCst, take).is_ok();
            if !may {
                // When the permission is refused, pause the guest, as an expired lease does.
                gate.hold(Hold::Lease);
            }
            may
        }));
        device.start(&driver);
        for round in 1..30 {
            // Allow only `30 + round` more I/O submissions. Each request needs at least one, so the allowance runs out
            // before all requests are done: while the first batch is being submitted, or while part of that batch is in
            // flight.
            leave.store(30 + round, Ordering::SeqCst);
            for slot in 0..SLOTS {
                fill(&driver, slot, BYTES / SECTOR, round << 8 | u64::from(slot));
                driver.put(slot, WRITE, u64::from(slot) * BYTES / SECTOR, BYTES as u32);
            }
            device.ring();
            eventually("the disk is not held", || device.gate.is_held(Hold::Lease));
            assert!(device.gate.wait_disks_idle(LONG));
            let left = driver.under_way();
            assert!(left > 0, "{words}: all was written with only {} permits", 30 + round);
            let on_disk = std::fs::read(image.path()).unwrap();
            assert!(std::fs::read(image.path()).unwrap() == on_disk && driver.under_way() == left);
            leave.store(u64::MAX, Ordering::SeqCst);
            device.gate.release(Hold::Lease);
            hear_all(&mut driver, SLOTS);
            assert_written(image.path(), SLOTS, BYTES, round);
        }
    }
}

fn whole(ram: &GuestRam) -> Vec<u8> {
    let mut bytes = vec![0; ram.size() as usize];
    ram.memory().read_slice(&mut bytes, GuestAddress(0)).unwrap();
    bytes
}

#[test]
fn a_reset_waits_for_requests_in_flight() {
    // Use more requests than a disk keeps in flight, so that some are not yet submitted when the reset comes.
    const SLOTS: u16 = 80;
    const BYTES: u64 = 16 << 10;
    for words in WAYS {
        let image = image(u64::from(SLOTS) * BYTES);
        let mut driver = Driver::new(SLOTS, BYTES);
        let device = Device::new(image.path(), words, &driver.ram);
        let mut early = 0;
        for round in 0..200 {
            for slot in 0..SLOTS {
                fill(&driver, slot, BYTES / SECTOR, 7);
                driver.put(slot, READ, u64::from(slot) * BYTES / SECTOR, BYTES as u32);
            }
            device.start(&driver);
            // In odd rounds, reset at once. In even rounds, first wait until a request has completed.
            eventually("nothing is answered", || round % 2 == 1 || driver.under_way() < SLOTS);
            device.block.reset();
            early += u32::from(driver.under_way() > 0);
            let after_reset = whole(&driver.ram);
            device.stop();
            assert!(whole(&driver.ram) == after_reset, "{words}, round {round}");
            device.gate.release(Hold::Save);
            driver.restart();
        }
        assert!(early > 0, "{words}: no reset came early");
    }
}

#[test]
fn disk_io_works_while_guest_memory_is_still_being_restored() {
    const SLOTS: u16 = 64;
    const BYTES: u64 = 256 << 10;
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let vm_id = VmId::from_uuid(Uuid::from_u128(1));
    for (generation, words) in (1..).zip(WAYS) {
        let image = image(u64::from(SLOTS) * BYTES);
        image.as_file().write_all_at(&vec![3; (SLOTS as u64 * BYTES) as usize], 0).unwrap();
        let mut driver = Driver::new(SLOTS, BYTES);
        for slot in 0..SLOTS {
            fill(&driver, slot, BYTES / SECTOR, 1 << 8 | u64::from(slot));
            let kind = if slot % 2 == 0 { WRITE } else { READ };
            driver.put(slot, kind, u64::from(slot) * BYTES / SECTOR, BYTES as u32);
        }
        let identity = Identity { vm_id, epoch: Epoch(1), generation };
        let regions = driver.ram.regions();
        let mut writer = StateFileWriter::create(directory.path(), identity, &regions).unwrap();
        save_memory(&driver.ram, &mut writer, &SaveOptions::default()).unwrap();
        let sealed = writer.seal().unwrap();
        let expect =
            Expect { vm_id, epoch: Epoch(1), generation: Some(generation), hash: sealed.hash };
        let file = StateFile::open(&sealed.path, &expect).unwrap();
        let ram = Arc::new(GuestRam::with_regions(&regions).unwrap());
        let device = Device::new(image.path(), words, &ram);
        // Load memory in the background with a single slow thread, so that disk I/O is the first to touch most pages.
        let options = LazyOptions {
            fill_threads: 1,
            fill_bytes_per_s_max: Some(8 * MIB),
            ..LazyOptions::default()
        };
        let restore = LazyRestore::start(Arc::clone(&ram), file, options).unwrap();
        assert_eq!(restore.mode(), &RestoreMode::OnDemand);
        let mut driver = driver.in_memory(ram);
        device.start(&driver);
        hear_all(&mut driver, SLOTS);
        assert!(restore.progress().faults_loaded > 0);
        restore.wait_done().unwrap();
        for slot in (1..SLOTS).step_by(2) {
            let mut bytes = vec![0; BYTES as usize];
            driver.ram.memory().read_slice(&mut bytes, driver.data(slot)).unwrap();
            assert!(bytes.iter().all(|byte| *byte == 3), "{words}: slot {slot}");
        }
        let on_disk = std::fs::read(image.path()).unwrap();
        for slot in (0..u64::from(SLOTS)).step_by(2) {
            assert_eq!(word(&on_disk[(slot * BYTES) as usize..]), 1 << 8 | slot);
        }
    }
}

/// Makes a system call fail with `EINVAL` in this thread and in the threads that it starts.
pub fn refuse(call: libc::c_long) {
    const ALLOW: u32 = libc::SECCOMP_RET_ALLOW;
    const REFUSE: u32 = libc::SECCOMP_RET_ERRNO | libc::EINVAL as u32;
    let step = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut steps = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, call as u32),
        step(libc::BPF_RET | libc::BPF_K, 0, REFUSE),
        step(libc::BPF_RET | libc::BPF_K, 0, ALLOW),
    ];
    let filter = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
    // SAFETY: the kernel reads the filter and its instructions only during the call, and both outlive it.
    let set = unsafe {
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
            | libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const filter)
    };
    assert_eq!(set, 0, "{}", std::io::Error::last_os_error());
}

#[test]
fn without_io_uring_threads_give_the_same_guarantees() {
    refuse(libc::SYS_io_uring_setup);
    a_disk_uses_direct_io_unless_cache_is_host();
    random_concurrent_requests_match_the_model();
    requests_interrupted_by_a_stop_continue_on_another_device();
    failed_requests_wait_and_the_others_complete();
    no_disk_io_is_submitted_once_the_vcpu_gate_denies_permission();
    a_reset_waits_for_requests_in_flight();
}

#[test]
fn without_io_uring_queued_requests_run_at_once() {
    refuse(libc::SYS_io_uring_setup);
    let (image, mut driver) = (image(MIB), Driver::new(32, 4096));
    let device = Device::new(image.path(), "", &driver.ram);
    (0..32).for_each(|slot| driver.put(slot, WRITE, u64::from(slot) * 8, 4096));
    device.start(&driver);
    hear_all(&mut driver, 32);
    // A thread is started only if all others are busy.
    assert!(threads_named("disk-io\n") >= 16);
}

fn threads_named(wanted: &str) -> usize {
    let tasks = std::fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("comm")).ok());
    names.filter(|name| name == wanted).count()
}

/// A device with 4096-byte sectors returns `EINVAL` for a range that is not aligned to them.
#[test]
fn write_zeroes_falls_back_to_plain_writes_on_einval() {
    let image = image(MIB);
    image.as_file().write_all_at(&[7; 4096], 0).unwrap();
    let mut driver = Driver::new(2, 4096);
    refuse(libc::SYS_fallocate);
    let device = Device::new(image.path(), WAYS[1], &driver.ram);
    driver.put_range(0, WRITE_ZEROES, 1, 2);
    driver.put_range(1, DISCARD, 5, 2);
    device.start(&driver);
    hear_all(&mut driver, 2);
    let expected = [[7; 512], [0; 512], [0; 512], [7; 512], [7; 512], [7; 512], [7; 512], [7; 512]];
    assert!(std::fs::read(image.path()).unwrap()[..4096] == *expected.as_flattened());
}

/// Writes eight different blocks with concurrent requests, one in each of the driver's request slots, and reads them
/// all back.
fn write_and_read(driver: &mut Driver, device: &Device, first: u64, value: u64) {
    const SLOTS: u16 = 8;
    let sector = |slot| first + 8 * u64::from(slot);
    for kind in [WRITE, READ] {
        for slot in 0..SLOTS {
            fill(driver, slot, 8, if kind == WRITE { value + u64::from(slot) } else { 0 });
            driver.put(slot, kind, sector(slot), 4096);
        }
        device.ring();
        (0..SLOTS).for_each(|_| assert_eq!(driver.wait().1, 0));
    }
    for slot in 0..SLOTS {
        let read: u64 = driver.ram.memory().read_obj(driver.data(slot)).unwrap();
        assert_eq!(read, value + u64::from(slot), "slot {slot} of {first}");
    }
}

#[test]
fn each_queue_gets_its_own_completions_also_after_a_restore() {
    const QUEUES: u64 = 4;
    for words in WAYS {
        let image = image(MIB);
        let mut drivers = Driver::several(QUEUES, 8, 4096);
        let ram = Arc::clone(&drivers[0].ram);
        let first = Device::with_queues(QUEUES as usize, image.path(), words, &ram);
        let second = Device::with_queues(QUEUES as usize, image.path(), words, &ram);
        first.start_all(&drivers);
        for device in [&first, &second] {
            std::thread::scope(|scope| {
                for (queue, driver) in (0..).zip(&mut drivers) {
                    scope.spawn(move || {
                        let values = (1..30).map(|round| (queue * 100 + round) << 8);
                        values.for_each(|it| write_and_read(driver, device, queue * 64, it));
                    });
                }
            });
            device.stop();
            let state = device.block.save();
            assert_eq!(state.queues.iter().flatten().count() as u64, QUEUES);
            if std::ptr::eq(device, &first) {
                second.take_over(&state);
            }
        }
    }
}

#[test]
fn the_workers_of_four_queues_share_flushes_and_one_error_holds_the_guest_until_it_is_repaired() {
    let (image, mut drivers) = (image(MIB), Driver::several(4, 8, 4096));
    let device = &Device::with_queues(4, image.path(), "", &drivers[0].ram);
    device.start_all(&drivers);
    std::thread::scope(|scope| {
        for (driver, doorbell) in drivers.iter_mut().zip(device.block.queue_events()) {
            scope.spawn(move || {
                for _ in 0..100 {
                    driver.put(0, WRITE, 0, 4096);
                    driver.put(1, FLUSH, 0, 0);
                    doorbell.write(1).unwrap();
                    hear_all(driver, 2);
                }
            });
        }
    });
    assert!(threads_named("disk0\n") >= 4);
    image.as_file().set_len(MIB / 2).unwrap();
    drivers[2].put(0, READ, MIB / 2 / SECTOR, 4096);
    device.ring();
    eventually("the guest is not held", || device.gate.is_held(Hold::DiskError));
    drivers[1].put(0, READ, 0, 4096);
    device.ring();
    assert!(
        !device.gate.wait_open_within(std::time::Duration::from_secs(3)),
        "another worker cleared the error"
    );
    image.as_file().set_len(MIB).unwrap();
    drivers[1..3].iter_mut().for_each(|it| hear_all(it, 1));
}

/// A driver that has discovered one queue could not cope with a device that suddenly has several.
#[test]
fn a_restored_disk_keeps_the_queue_count_that_its_driver_saw() {
    let image = image(MIB);
    let ram = Driver::new(1, 4096).ram;
    let vm = Arc::new(Vm::new(&ram).unwrap());
    let transport = |queues: usize, slot| {
        let link = Link::new(Msix::new(Arc::clone(&vm.irq), queues + 1).unwrap(), queues);
        let spec: DiskSpec = format!("path={},format=raw", image.path().display()).parse().unwrap();
        let disk = Disk::open(0, &spec, Caching::UntilFlush).unwrap();
        let (memory, faults) = (ram.memory().clone(), DiskFaults::new(Arc::new(Gate::new())));
        let block = Block::new(disk, &spec.options, memory, faults, Arc::clone(&link)).unwrap();
        let (vm, memory) = (Arc::clone(&vm), ram.memory().clone());
        VirtioPci::new(Arc::new(block), link, vm, memory, slot).unwrap()
    };
    let queues_of = |device: &VirtioPci| {
        let (mut common, mut config) = ([0; 2], [0; 2]);
        device.bar_read(0x12, &mut common);
        device.bar_read(0x2000 + 34, &mut config);
        [common, config].map(u16::from_le_bytes)
    };
    let (old, new) = (transport(1, 1), transport(4, 2));
    assert_eq!((queues_of(&old), queues_of(&new)), ([1, 1], [4, 4]));
    let state = old.save();
    assert!(
        new.restore(&state).unwrap_err().to_string().contains("1 queues, but the device has 4")
    );
    old.unmap().unwrap();
    new.make_way(&state).unwrap();
    new.restore(&state).unwrap();
    assert_eq!(queues_of(&new), [1, 1]);
    assert_eq!(new.save(), state);
}

#[test]
fn a_write_waits_for_the_sync_that_covers_it_and_a_read_does_not() {
    let (image, mut driver) = (image(MIB), Driver::new(3, 4096));
    let device = Device::new(image.path(), "", &driver.ram);
    device.start(&driver);
    let cut = || {
        let _frozen = device.gate.freeze(|| false);
        device.gate.barrier.cut();
    };
    let assert_waits = |driver: &Driver| {
        device.ring();
        device.gate.barrier.wait_wanted(LONG);
        assert!(device.gate.wait_disks_idle(LONG) && !driver.has_answers());
    };
    cut();
    driver.put(0, READ, 0, 4096);
    device.ring();
    assert_eq!(driver.wait(), (0, 0));
    driver.put(1, WRITE, 0, 4096);
    device.gate.barrier.acknowledge();
    assert_waits(&driver);
    cut();
    driver.put(2, WRITE, 8, 4096);
    device.gate.barrier.acknowledge();
    assert_eq!(driver.wait(), (1, 0));
    assert_waits(&driver);
    assert_eq!(device.block.save().queues[0].unwrap().next_avail, 2, "a standby repeats it");
    device.gate.barrier.open();
    assert_eq!(driver.wait(), (2, 0));
}
