//! A hostile driver against the devices that share the virtio engine: the entropy device and both queues of a NIC.
//!
//! Whatever the queue contains, the device completes the request or reports that it needs a reset. It writes only
//! to the used ring and the buffers that it was given. After a reset it works.

use std::net::UdpSocket;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

use crate::attack::{
    AVAILABLE, DATA, Descriptor, INDIRECT, NEXT, QUEUE_SIZE, RAM, TABLE, USED, WRITE, at, queue,
    used, write_queue, write_table,
};
use bellwether_memory::GuestRam;
use bellwether_test_support::own_network::in_a_network_of_its_own;
use bellwether_test_support::wait::retry_every;
use bellwether_types::Mac;
use bellwether_types::vm::NicOptions;
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::devices::balloon::{Balloon, QUEUES};
use bellwether_vmm::devices::net::{Net, Tap, queues_of};
use bellwether_vmm::devices::ports::Ports;
use bellwether_vmm::devices::rng::Rng;
use bellwether_vmm::devices::virtio::engine::{self, Backend, Engine, Queues};
use bellwether_vmm::devices::virtio::{Link, Msix, VirtioDevice};
use bellwether_vmm::devices::vsock::{self, Vsock};
use bellwether_vmm::kvm::Vm;
use proptest::prelude::*;
use vm_memory::{Bytes, GuestAddress};

const LONG: Duration = Duration::from_secs(30);
const FEATURES: u64 = 1 << 32;
/// The address of indirect tables.
const TABLES: u64 = 0x4_0000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Answered,
    Broken,
}
use End::{Answered, Broken};

/// Everything that a driver writes before it notifies the device.
#[derive(Clone, Debug)]
struct Attack {
    descriptors: Vec<Descriptor>,
    indirect: Vec<Descriptor>,
    heads: Vec<u16>,
    available: u16,
}

fn attack(descriptors: &[Descriptor]) -> Attack {
    Attack { descriptors: descriptors.to_vec(), indirect: vec![], heads: vec![0], available: 1 }
}

/// Builds an attack with one descriptor that points to an indirect table of `len` bytes with this content.
fn indirect(len: u32, table: &[Descriptor]) -> Attack {
    Attack { indirect: table.to_vec(), ..attack(&[at(TABLES, len, INDIRECT, 0)]) }
}

/// One queue of a device, and a way to make the device process it.
struct Rig {
    device: Arc<dyn VirtioDevice>,
    queue: usize,
    /// The descriptor flag for this queue's buffers: `WRITE` if the device writes to them, and 0 if it reads them.
    direction: u16,
    poke: Box<dyn Fn()>,
    link: Arc<Link>,
    ram: Arc<GuestRam>,
    _vm: Vm,
}

/// The parts from which a device is built.
struct Parts {
    link: Arc<Link>,
    ram: Arc<GuestRam>,
    gate: Arc<Gate>,
    vm: Vm,
}

impl Parts {
    fn new(queues: usize) -> Self {
        let ram = Arc::new(GuestRam::new(RAM).unwrap());
        let vm = Vm::new(&ram).unwrap();
        let link = Link::new(Msix::new(Arc::clone(&vm.irq), queues + 1).unwrap(), queues);
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        Self { link, ram, gate, vm }
    }

    fn rig(self, device: Arc<dyn VirtioDevice>, queue: usize, direction: u16) -> Rig {
        let Self { link, ram, vm, .. } = self;
        Rig { device, queue, direction, poke: Box::new(|| ()), link, ram, _vm: vm }
    }
}

fn rng() -> Rig {
    let parts = Parts::new(1);
    let memory = parts.ram.memory().clone();
    let rng = Rng::new(memory, Arc::clone(&parts.gate), Arc::clone(&parts.link)).unwrap();
    parts.rig(Arc::new(rng), 0, WRITE)
}

/// The balloon's inflate queue.
fn balloon() -> Rig {
    let parts = Parts::new(QUEUES);
    let (gate, link) = (Arc::clone(&parts.gate), Arc::clone(&parts.link));
    let balloon = Balloon::new(Arc::clone(&parts.ram), gate, link).unwrap();
    parts.rig(Arc::new(balloon), 0, 0)
}

/// The vsock transmit queue.
fn vsock() -> Rig {
    let parts = Parts::new(vsock::QUEUES);
    let memory = parts.ram.memory().clone();
    let (gate, link) = (Arc::clone(&parts.gate), Arc::clone(&parts.link));
    let vsock = Vsock::new(None, memory, gate, link).unwrap();
    parts.rig(Arc::new(vsock), 1, 0)
}

/// A data queue of the guest agent's port, with a host that reads everything and always has more to send.
fn ports(queue: usize, direction: u16) -> Rig {
    let parts = Parts::new(6);
    let memory = parts.ram.memory().clone();
    let ports = Ports::new(memory, Arc::clone(&parts.gate), Arc::clone(&parts.link)).unwrap();
    let pipe = Arc::clone(ports.agent());
    let mut rig = parts.rig(Arc::new(ports), queue, direction);
    rig.poke = Box::new(move || {
        pipe.send(&[7; 100_000]);
        pipe.discard();
    });
    rig
}

/// One queue of a NIC on the bridge br0.
fn net(queue: usize, direction: u16) -> Rig {
    let parts = Parts::new(queues_of(1));
    let tap = Tap::plug("br0", None).unwrap();
    let mac: Mac = "02:00:5e:10:00:01".parse().unwrap();
    let memory = parts.ram.memory().clone();
    let (gate, link) = (Arc::clone(&parts.gate), Arc::clone(&parts.link));
    let net = Net::new(vec![tap], mac, &NicOptions::default(), memory, gate, link).unwrap();
    net.connect();
    parts.rig(Arc::new(net), queue, direction)
}

impl Rig {
    /// Runs an attack until the device has completed every chain or reports a broken queue.
    fn face(&self, attack: &Attack) -> End {
        write_queue(&self.ram, &attack.descriptors, &attack.heads, attack.available);
        write_table(&self.ram, TABLES, &attack.indirect);
        self.ring()
    }

    fn ring(&self) -> End {
        let wanted: u16 = self.ram.memory().read_obj(GuestAddress(AVAILABLE + 2)).unwrap();
        let mut queues: Vec<_> = self.device.queue_sizes().iter().map(|_| None).collect();
        queues[self.queue] = Some(queue());
        self.device.activate(FEATURES, queues);
        self.device.queue_events()[self.queue].write(1).unwrap();
        retry_every(Duration::ZERO, "neither an answer nor a broken queue", LONG, || {
            (self.poke)();
            if self.link.needs_reset() {
                return Ok(Some(Broken));
            }
            Ok((used(&self.ram) == wanted).then_some(Answered))
        })
        .unwrap()
    }

    fn reset(&self) {
        self.device.reset();
        self.link.clear_needs_reset();
    }

    fn assert_works(&self, after: &str) {
        self.reset();
        let valid = attack(&[at(DATA, 2048, self.direction, 0)]);
        assert_eq!(self.face(&valid), Answered, "a valid request after {after}");
        self.reset();
    }

    fn face_all(&self) {
        self.face_all_ignoring(&[]);
    }

    /// Runs all attacks. For those named in `unseen`, the device is expected to complete the request normally, because
    /// it never reads as far as the invalid descriptor.
    fn face_all_ignoring(&self, unseen: &[&str]) {
        for (name, attack, end) in attacks(self.direction) {
            let end = if unseen.contains(&name) { Answered } else { end };
            assert_eq!(self.face(&attack), end, "{name}");
            self.assert_works(name);
        }
    }
}

/// Returns each kind of malformed queue, with its expected outcome.
fn attacks(direction: u16) -> Vec<(&'static str, Attack, End)> {
    let (d, other) = (direction, direction ^ WRITE);
    let one = |address, len| attack(&[at(address, len, d, 0)]);
    let fine = at(DATA, 64, d, 0);
    let avail =
        |heads: &[u16], available| Attack { heads: heads.to_vec(), available, ..attack(&[fine]) };
    let long: Vec<_> = (1..=u16::MAX).map(|next| at(DATA, 1, d | NEXT, next)).collect();
    let mut cases = vec![
        ("a descriptor that is its own next", attack(&[at(DATA, 16, d | NEXT, 0)]), Broken),
        ("a loop of two", attack(&[at(DATA, 16, d | NEXT, 1), at(DATA, 16, d | NEXT, 0)]), Broken),
        ("a next outside the table", attack(&[at(DATA, 16, d | NEXT, 500)]), Broken),
        ("a head outside the table", avail(&[QUEUE_SIZE], 1), Broken),
        ("the last head that there can be", avail(&[u16::MAX], 1), Broken),
        ("one head twice", avail(&[0, 0], 2), Answered),
        ("an index one too far ahead", avail(&[0; 16], QUEUE_SIZE + 1), Broken),
        ("an index that goes back", avail(&[0; 16], u16::MAX), Broken),
        ("a buffer behind the end of memory", one(RAM, 64), Broken),
        ("a buffer over the end of memory", one(RAM - 8, 64), Broken),
        ("a buffer over the end of the address space", one(u64::MAX - 8, 64), Broken),
        ("a buffer at the top of the address space", one(u64::MAX, 1), Broken),
        ("a buffer of nearly 4 GiB", one(DATA, u32::MAX), Answered),
        (
            "more than 4 GiB in all",
            attack(&[at(DATA, u32::MAX, d | NEXT, 1), at(DATA, u32::MAX, d, 0)]),
            Broken,
        ),
        ("no bytes", one(DATA, 0), Answered),
        ("no bytes anywhere", one(u64::MAX, 0), Answered),
        ("the wrong direction", attack(&[at(DATA, 64, other, 0)]), Answered),
        (
            "a readable descriptor behind a writable one",
            attack(&[at(DATA, 64, WRITE | NEXT, 1), at(DATA, 64, 0, 0)]),
            Broken,
        ),
    ];
    cases.extend([
        ("a table of one", indirect(16, &[fine]), Answered),
        ("a table outside memory", attack(&[at(RAM, 16, INDIRECT, 0)]), Broken),
        ("a table at the top", attack(&[at(u64::MAX - 7, 16, INDIRECT, 0)]), Broken),
        ("a table of half a descriptor", indirect(8, &[fine]), Broken),
        ("a table of one and a half", indirect(24, &[fine]), Broken),
        ("an empty table", indirect(0, &[fine]), Broken),
        ("a table that is too large", indirect(u32::MAX - 15, &[fine]), Broken),
        ("a table in a table", indirect(16, &[at(TABLES, 16, INDIRECT, 0)]), Broken),
        ("a loop in a table", indirect(16, &[at(DATA, 1, d | NEXT, 0)]), Broken),
        ("the longest table", indirect(u32::from(u16::MAX) * 16, &long), Broken),
        // The device reads the descriptors before it writes anything.
        ("a table that is its own buffer", indirect(16, &[at(TABLES, 64, d, 0)]), Answered),
        ("the ring's table as a buffer", one(TABLE, 4096), Answered),
    ]);
    cases
}

#[test]
fn the_entropy_device_survives_every_attack() {
    rng().face_all();
}

#[test]
fn a_balloon_survives_every_attack() {
    balloon().face_all();
}

#[test]
fn the_vsock_device_survives_every_attack() {
    vsock().face_all();
}

#[test]
fn the_agent_port_survives_every_attack() {
    ports(5, 0).face_all();
    ports(4, WRITE).face_all();
}

#[test]
fn a_nic_survives_every_attack() {
    const TEST: &str = "a_nic_survives_every_attack";
    in_a_network_of_its_own(TEST, || {
        net(1, 0).face_all();
        let sender = UdpSocket::bind("10.9.0.1:0").unwrap();
        sender.set_broadcast(true).unwrap();
        let mut receiving = net(0, WRITE);
        // A bridge forwards a broadcast to every port.
        receiving.poke = Box::new(move || drop(sender.send_to(&[7; 100], "10.9.0.255:9")));
        // The test packet is short, and the NIC stops reading a descriptor chain once it has enough buffer space. So it
        // never notices that the chain of more than 4 GiB is too long.
        receiving.face_all_ignoring(&["more than 4 GiB in all"]);
    });
}

/// A backend that stays in the middle of its work until a reset begins.
struct Interrupted {
    has_begun: SyncSender<()>,
    reset_begins: Receiver<()>,
}

impl Backend for Interrupted {
    fn host(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn serve(&mut self, queues: &mut Queues<'_>) -> Result<bool, engine::Broken> {
        let Some(first) = queues.pop(0)? else { return Ok(false) };
        self.has_begun.send(()).unwrap();
        self.reset_begins.recv().unwrap();
        let mut next = Some(first);
        while let Some(chain) = next {
            // Yield, so that a faulty reset that does not wait for this work has time to return.
            std::thread::yield_now();
            let written = chain.scatter(queues.memory, &[7; 4096])?;
            queues.push(0, chain.head, written)?;
            next = queues.pop(0)?;
        }
        Ok(false)
    }
}

#[test]
fn memory_is_not_touched_after_a_reset_that_interrupts_work() {
    let Parts { link, ram, gate, vm: _vm } = Parts::new(1);
    let (has_begun, begun) = sync_channel(0);
    let (reset, reset_begins) = sync_channel(0);
    let device = Interrupted { has_begun, reset_begins };
    let memory = ram.memory().clone();
    let engine = Engine::start("interrupted", 1, memory, Arc::clone(&gate), link, device).unwrap();
    let chains: Vec<_> = (0..16).map(|page| at(DATA + page * 4096, 4096, WRITE, 0)).collect();
    let heads: Vec<u16> = (0..QUEUE_SIZE).collect();
    for round in 0..100 {
        ram.memory().write_slice(&[0; 16 * 4096], GuestAddress(DATA)).unwrap();
        write_queue(&ram, &chains, &heads, QUEUE_SIZE);
        engine.activate(FEATURES, vec![Some(queue())]);
        begun.recv_timeout(LONG).unwrap();
        reset.send(()).unwrap();
        engine.reset();
        let after_reset = whole(&ram);
        // Check that the device has no work in progress: close the vCPU gate, and wait until it reports all I/O as
        // idle.
        gate.hold(Hold::Save);
        assert!(gate.wait_disks_idle(LONG));
        assert!(whole(&ram) == after_reset, "round {round}");
        gate.release(Hold::Save);
    }
    engine.end();
}

fn whole(ram: &GuestRam) -> Vec<u8> {
    let mut bytes = vec![0; RAM as usize];
    ram.memory().read_slice(&mut bytes, GuestAddress(0)).unwrap();
    bytes
}

/// The addresses of bytes that differ.
fn changed(before: &[u8], after: &[u8]) -> impl Iterator<Item = u64> {
    let pages = (0..).step_by(4096).zip(before.chunks(4096).zip(after.chunks(4096)));
    let pages = pages.filter(|(_, (before, after))| before != after);
    pages.flat_map(|(start, (before, after))| {
        let bytes = (start..).zip(before.iter().zip(after));
        bytes.filter(|(_, (before, after))| before != after).map(|(address, _)| address)
    })
}

fn descriptor() -> impl Strategy<Value = Descriptor> {
    let address = prop_oneof![
        8 => (0u64..16).prop_map(|page| DATA + page * 0x800),
        2 => Just(TABLES), 1 => Just(TABLE), 1 => Just(RAM - 100), 1 => any::<u64>(),
    ];
    let len = prop_oneof![
        4 => 0u32..5000, 2 => (1u32..8).prop_map(|count| count * 16), 1 => any::<u32>(),
    ];
    let flags = prop_oneof![
        4 => Just(WRITE), 4 => Just(WRITE | NEXT), 2 => Just(NEXT), 1 => Just(0),
        2 => Just(INDIRECT), 1 => any::<u16>(),
    ];
    let next = prop_oneof![8 => 0u16..8, 1 => any::<u16>()];
    (address, len, flags, next)
        .prop_map(|(address, len, flags, next)| at(address, len, flags, next))
}

fn any_attack() -> impl Strategy<Value = Attack> {
    let descriptors = || proptest::collection::vec(descriptor(), 8);
    let head = prop_oneof![8 => 0u16..8, 1 => any::<u16>()];
    (descriptors(), descriptors(), head).prop_map(|(descriptors, indirect, head)| Attack {
        descriptors,
        indirect,
        heads: vec![head],
        available: 1,
    })
}

/// Returns (address, length) of every buffer that the chain at `head` may let the device write to. The list may contain
/// extra buffers.
fn writable(ram: &GuestRam, table: u64, head: u16, size: u32, depth: u32) -> Vec<(u64, u64)> {
    let (mut found, mut index) = (vec![], head);
    for _ in 0..size.min(1000) {
        let place = table.saturating_add(u64::from(index) * 16);
        let Some(descriptor) = Descriptor::read(ram, place) else { break };
        let Descriptor { address, len, flags, next } = descriptor;
        if flags & INDIRECT != 0 && depth == 0 {
            found.extend(writable(ram, address, 0, len / 16, 1));
        }
        if flags & WRITE != 0 {
            found.push((address, address.saturating_add(len.into())));
        }
        if flags & NEXT == 0 {
            break;
        }
        index = next;
    }
    found
}

#[test]
fn only_the_used_ring_and_the_buffers_that_were_given_are_written() {
    let rig = rng();
    let used_ring = (USED, USED + 6 + 8 * u64::from(QUEUE_SIZE));
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig::with_cases(300));
    let outcome = runner.run(&any_attack(), |attack| {
        write_queue(&rig.ram, &attack.descriptors, &attack.heads, attack.available);
        write_table(&rig.ram, TABLES, &attack.indirect);
        let mut allowed = writable(&rig.ram, TABLE, attack.heads[0], 1000, 0);
        allowed.push(used_ring);
        let before = whole(&rig.ram);
        rig.ring();
        rig.reset();
        let after = whole(&rig.ram);
        let strayed = changed(&before, &after)
            .find(|address| !allowed.iter().any(|(from, to)| (*from..*to).contains(address)));
        prop_assert!(strayed.is_none(), "written: {strayed:x?}, allowed: {allowed:x?}");
        Ok(())
    });
    outcome.unwrap();
    rig.assert_works("all attacks");
}
