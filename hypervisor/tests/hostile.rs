//! A hostile driver that writes arbitrary descriptor chains, biased towards almost valid ones.
//!
//! Whatever the guest writes, the device neither panics nor accesses anything outside its disk and guest memory.
//! Each chain is completed, or the device reports a broken queue. After a reset the device works.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::attack::{
    DATA, Descriptor, INDIRECT, NEXT, RAM, TABLE, USED, WRITE, at, queue, used, write_queue,
    write_table,
};
use bellwether_memory::GuestRam;
use bellwether_test_support::wait::retry_every;
use bellwether_types::vm::{DiskOptions, DiskSpec};
use bellwether_types::{Discard, DiskLimits};
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::devices::block::{Block, Caching, Disk, DiskFaults, RequestKind, parse};
use bellwether_vmm::devices::virtio::{Link, Msix, VirtioDevice};
use bellwether_vmm::kvm::Vm;
use proptest::prelude::*;
use tempfile::NamedTempFile;
use virtio_queue::{Queue, QueueOwnedT};
use vm_memory::{Bytes, GuestAddress};

const SECTORS: u64 = 64;
const FEATURES: u64 = 1 << 32 | 1 << 9;

/// Everything that a driver writes for one chain.
#[derive(Clone, Debug)]
struct Attack {
    descriptors: Vec<Descriptor>,
    head: u16,
    kind: u32,
    sector: u64,
    available: u16,
}

fn address() -> impl Strategy<Value = u64> {
    prop_oneof![
        6 => (0u64..8).prop_map(|page| DATA + page * 0x1000),
        1 => Just(RAM - 1),
        1 => Just(RAM - 512),
        1 => Just(TABLE),
        1 => Just(USED),
        1 => any::<u64>(),
        1 => Just(u64::MAX),
    ]
}

fn len() -> impl Strategy<Value = u32> {
    prop_oneof![
        3 => Just(16u32), 3 => Just(1), 3 => Just(512), 2 => Just(4096), 1 => Just(0),
        1 => Just(u32::MAX), 2 => 0u32..2000, 1 => any::<u32>(),
    ]
}

fn descriptor() -> impl Strategy<Value = Descriptor> {
    let flags = prop_oneof![
        4 => Just(NEXT), 3 => Just(WRITE), 3 => Just(NEXT | WRITE), 1 => Just(0), 1 => Just(INDIRECT),
        1 => any::<u16>(),
    ];
    let next = prop_oneof![8 => 0u16..8, 1 => any::<u16>()];
    (address(), len(), flags, next).prop_map(|(address, len, flags, next)| Descriptor {
        address,
        len,
        flags,
        next,
    })
}

fn attack() -> impl Strategy<Value = Attack> {
    let kind = prop_oneof![3 => Just(0u32), 3 => Just(1), 1 => Just(4), 1 => Just(8), 2 => Just(11), 2 => Just(13), 1 => any::<u32>()];
    let sector =
        prop_oneof![4 => 0u64..SECTORS, 1 => Just(SECTORS), 1 => Just(u64::MAX), 1 => any::<u64>()];
    let head = prop_oneof![8 => Just(0u16), 1 => any::<u16>()];
    let available = prop_oneof![8 => Just(1u16), 1 => any::<u16>()];
    (proptest::collection::vec(descriptor(), 8), head, kind, sector, available).prop_map(
        |(descriptors, head, kind, sector, available)| Attack {
            descriptors,
            head,
            kind,
            sector,
            available,
        },
    )
}

/// A well-formed request: header, data, status.
fn valid(kind: u32, sector: u64, data_flags: u16) -> Attack {
    Attack {
        descriptors: vec![
            at(DATA, 16, NEXT, 1),
            at(DATA + 0x1000, 512, NEXT | data_flags, 2),
            at(DATA + 0x3000, 1, WRITE, 0),
        ],
        head: 0,
        kind,
        sector,
        available: 1,
    }
}

/// Writes the attack's queue and request header into guest memory. Returns the device's view of the queue.
fn lay_out(ram: &GuestRam, attack: &Attack) -> Queue {
    write_queue(ram, &attack.descriptors, &[attack.head], attack.available);
    // Start every data page with the attack's request type and sector. The device may read these bytes as a request
    // header or as an indirect table.
    for page in 0..8 {
        let start = DATA + page * 0x1000;
        ram.memory().write_obj(attack.kind, GuestAddress(start)).unwrap();
        ram.memory().write_obj(attack.sector, GuestAddress(start + 8)).unwrap();
    }
    queue()
}

struct Device {
    block: Block,
    link: Arc<Link>,
    ram: Arc<GuestRam>,
    file: NamedTempFile,
    gate: Arc<Gate>,
    _vm: Vm,
}

impl Device {
    fn new() -> Self {
        Self::with(DiskOptions::default())
    }

    fn with(options: DiskOptions) -> Self {
        let file = NamedTempFile::new().unwrap();
        file.as_file().set_len(SECTORS * 512).unwrap();
        let ram = Arc::new(GuestRam::new(RAM).unwrap());
        let vm = Vm::new(&ram).unwrap();
        let link = Link::new(Msix::new(Arc::clone(&vm.irq), 2).unwrap(), 1);
        let spec = DiskSpec { options, ..DiskSpec::raw(file.path()) };
        let disk = Disk::open(0, &spec, Caching::UntilFlush).unwrap();
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        let faults = DiskFaults::new(Arc::clone(&gate));
        let memory = ram.memory().clone();
        let block = Block::new(disk, &spec.options, memory, faults, Arc::clone(&link)).unwrap();
        Self { block, link, ram, file, gate, _vm: vm }
    }

    /// Runs an attack until the device completes it or reports a broken queue. Returns true if it was completed.
    fn face(&self, attack: &Attack) -> bool {
        self.work(lay_out(&self.ram, attack), attack.available)
    }

    fn work(&self, queue: Queue, available: u16) -> bool {
        self.block.activate(FEATURES, vec![Some(queue)]);
        self.block.queue_events()[0].write(1).unwrap();
        let timeout = Duration::from_secs(30);
        retry_every(Duration::ZERO, "neither an answer nor a broken queue", timeout, || {
            // Accept any non-zero used index, because a chain may make the device write its response over the used
            // ring.
            if used(&self.ram) != 0 {
                return Ok(Some(true));
            }
            Ok((self.link.needs_reset() || available == 0).then_some(false))
        })
        .unwrap()
    }

    /// Discards (11) or zeroes (13) a range, and returns the request's status.
    fn change(&self, kind: u32, sector: u64, count: u32, flags: u32) -> u8 {
        self.block.reset();
        let mut attack = valid(kind, 0, 0);
        attack.descriptors[1].len = 16;
        let queue = lay_out(&self.ram, &attack);
        let (at, memory) = (DATA + 0x1000, self.ram.memory());
        memory.write_obj(sector, GuestAddress(at)).unwrap();
        memory.write_obj(u64::from(count) | u64::from(flags) << 32, GuestAddress(at + 8)).unwrap();
        assert!(self.work(queue, 1));
        self.status()
    }

    fn status(&self) -> u8 {
        self.ram.memory().read_obj(GuestAddress(DATA + 0x3000)).unwrap()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn a_parsed_request_stays_within_the_disk(attack in attack()) {
        let ram = GuestRam::new(RAM).unwrap();
        let mut queue = lay_out(&ram, &attack);
        let Ok(mut chains) = queue.iter(ram.memory()) else { return Ok(()) };
        let Some(chain) = chains.next() else { return Ok(()) };
        let Ok((request, _)) = parse(chain, ram.memory(), SECTORS).request else { return Ok(()) };
        let bytes: u64 = request.data.iter().map(|piece| u64::from(piece.len)).sum();
        let (offset, bytes) = match request.kind {
            RequestKind::Read { offset } | RequestKind::Write { offset } => (offset, bytes),
            RequestKind::Discard { offset, len } => (offset, len),
            RequestKind::WriteZeroes { offset, len, .. } => (offset, len),
            _ => return Ok(()),
        };
        prop_assert_eq!(offset % 512, 0);
        prop_assert_eq!(bytes % 512, 0);
        prop_assert!(offset + bytes <= SECTORS * 512);
    }
}

#[test]
fn a_device_survives_every_attack_and_works_afterwards() {
    let device = Device::new();
    let marker = [0x5a; 512];
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig::with_cases(400));
    runner
        .run(&attack(), |attack| {
            device.face(&attack);
            // A reset waits until nothing is in flight. The transport then clears the needs-reset flag.
            device.block.reset();
            device.link.clear_needs_reset();
            prop_assert_eq!(device.file.as_file().metadata().unwrap().len(), SECTORS * 512);
            device.file.as_file().write_all_at(&marker, 7 * 512).unwrap();
            let answered = device.face(&valid(0, 7, WRITE));
            prop_assert!(answered && device.status() == 0);
            let mut read = [0; 512];
            device.ram.memory().read_slice(&mut read, GuestAddress(DATA + 0x1000)).unwrap();
            prop_assert_eq!(read, marker);
            device.block.reset();
            Ok(())
        })
        .unwrap();
}

#[test]
fn a_write_reaches_the_disk_and_errors_have_a_status() {
    let device = Device::new();
    let mut attack = valid(1, 3, 0);
    assert!(device.face(&attack));
    assert_eq!(device.status(), 0);
    let mut sector = [0; 512];
    File::open(device.file.path()).unwrap().read_exact_at(&mut sector, 3 * 512).unwrap();
    assert_eq!(sector[..4], 1u32.to_le_bytes());
    for (kind, sector, status) in [(1, SECTORS, 1), (0, u64::MAX, 1), (99, 0, 2)] {
        device.block.reset();
        attack = valid(kind, sector, if kind == 1 { 0 } else { WRITE });
        assert!(device.face(&attack));
        assert_eq!(device.status(), status, "type {kind} sector {sector}");
    }
}

#[test]
fn an_indirect_table_may_have_1024_descriptors() {
    const INDIRECT_TABLE: u64 = 0x10_0000;
    let device = Device::new();
    device.file.as_file().write_all_at(&[0x5a; SECTORS as usize * 512], 0).unwrap();
    for (count, is_accepted) in [(515u16, true), (1024, true), (1025, false)] {
        device.block.reset();
        // A read of the whole disk. Each buffer has 16 bytes, and the last has the rest.
        let (data, bytes) = (DATA + 0x1_0000, SECTORS as u32 * 512);
        let mut table = vec![at(DATA, 16, NEXT, 1)];
        for index in 0..count - 2 {
            let offset = u32::from(index) * 16;
            let len = if index == count - 3 { bytes - offset } else { 16 };
            table.push(at(data + u64::from(offset), len, NEXT | WRITE, index + 2));
        }
        table.push(at(DATA + 0x3000, 1, WRITE, 0));
        write_table(&device.ram, INDIRECT_TABLE, &table);
        let (memory, mut read) = (device.ram.memory(), vec![0; bytes as usize]);
        memory.write_slice(&read, GuestAddress(data)).unwrap();
        let descriptors = vec![at(INDIRECT_TABLE, u32::from(count) * 16, INDIRECT, 0)];
        assert_eq!(device.face(&Attack { descriptors, ..valid(0, 0, WRITE) }), is_accepted);
        memory.read_slice(&mut read, GuestAddress(data)).unwrap();
        assert_eq!(read.iter().all(|byte| *byte == 0x5a), is_accepted, "{count}");
    }
}

#[test]
fn discard_and_write_zeroes_affect_only_their_range() {
    let device = Device::new();
    let fill = || device.file.as_file().write_all_at(&[0x5a; SECTORS as usize * 512], 0).unwrap();
    let zeroes = || {
        let disk = std::fs::read(device.file.path()).unwrap();
        let is_zero = |sector: &[u8]| sector.iter().all(|byte| *byte == 0);
        let sectors = (0u64..).zip(disk.chunks(512)).filter(|(_, sector)| is_zero(sector));
        sectors.map(|(index, _)| index).collect::<Vec<_>>()
    };
    for (kind, sector, count, flags) in [(11, 8, 8, 0), (13, 3, 2, 0), (13, 5, 20, 1)] {
        fill();
        assert_eq!(device.change(kind, sector, count, flags), 0);
        assert_eq!(zeroes(), (sector..sector + u64::from(count)).collect::<Vec<_>>());
    }
    fill();
    for (kind, sector, count, flags, status) in [
        (11, SECTORS, 1, 0, 1),
        (11, u64::MAX, 1, 0, 1),
        (13, 0, u32::MAX, 0, 1),
        (11, 0, 8, 1, 2),
        (13, 0, 8, 2, 2),
    ] {
        assert_eq!(device.change(kind, sector, count, flags), status, "{kind} {sector} {count}");
    }
    assert_eq!(zeroes(), [0; 0]);
}

#[test]
fn a_disk_that_ignores_discards_keeps_its_space_allocated() {
    use std::os::unix::fs::MetadataExt;
    let options = DiskOptions { discard: Discard::Ignore, ..Default::default() };
    let device = Device::with(options);
    device.file.as_file().write_all_at(&[0x5a; SECTORS as usize * 512], 0).unwrap();
    device.file.as_file().sync_all().unwrap();
    let blocks = || device.file.as_file().metadata().unwrap().blocks();
    let before = blocks();
    assert_eq!(device.block.features() & (1 << 13 | 1 << 14), 1 << 14);
    assert_eq!((device.change(11, 0, 64, 0), device.change(13, 0, 64, 1)), (0, 0));
    device.file.as_file().sync_all().unwrap();
    assert_eq!(blocks(), before);
}

#[test]
fn requests_delayed_by_a_rate_limit_do_not_block_closing_the_vcpu_gate() {
    let limits = DiskLimits { iops: 100, burst_ms: 50, ..Default::default() };
    let device = Device::with(DiskOptions { limits, ..Default::default() });
    let begun = Instant::now();
    for _ in 0..25 {
        device.block.reset();
        assert!(device.face(&valid(0, 0, WRITE)));
        // After the vCPU gate closes, the disk must become idle without waiting for requests that the rate limit
        // delays.
        assert!(device.gate.wait_disks_idle(Duration::from_millis(200)));
    }
    // The limit allows a burst of five requests, and then one every 10 ms. So 25 requests take about 200 ms.
    assert!(begun.elapsed() >= Duration::from_millis(180), "{:?}", begun.elapsed());
}
