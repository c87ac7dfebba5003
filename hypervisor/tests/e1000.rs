//! An e1000 on a real bridge, with the test as its driver.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bellwether_memory::GuestRam;
use bellwether_test_support::own_network::in_a_network_of_its_own;
use bellwether_test_support::wait::eventually;
use bellwether_types::vm::NicSpec;
use bellwether_types::{LinkState, Mac};
use bellwether_vmm::base::gate::{Gate, Hold};
use bellwether_vmm::devices::e1000::E1000;
use bellwether_vmm::devices::line::Interrupts;
use bellwether_vmm::devices::net::Tap;
use bellwether_vmm::devices::pci::PciDevice;
use bellwether_vmm::devices::saved::SavedDevice;
use vm_memory::{Bytes, GuestAddress};

use crate::net::{next_mark, packet};

const LONG: Duration = Duration::from_secs(30);
const SOON: Duration = Duration::from_millis(20);
const GUEST: Mac = Mac([2, 0, 0, 0, 0, 9]);
const PEER: Mac = Mac([2, 0, 0, 0, 0, 1]);
const TAP_HEADER_BYTES: usize = 12;

const STATUS: u64 = 0x8;
const ICR: u64 = 0xc0;
const ITR: u64 = 0xc4;
const ICS: u64 = 0xc8;
const IMS: u64 = 0xd0;
const RCTL: u64 = 0x100;
const TCTL: u64 = 0x400;
/// The register offsets of the receive and transmit rings. The test also uses each as the ring's guest address.
const RECEIVE: u64 = 0x2800;
const TRANSMIT: u64 = 0x3800;
const HEAD: u64 = 0x10;
const TAIL: u64 = 0x18;
const RING_SIZE: u32 = 64;
const BUFFERS: u64 = 0x1_0000;

struct Driver {
    nic: E1000,
    ram: GuestRam,
    gate: Arc<Gate>,
    is_raised: Arc<AtomicBool>,
    peer: Tap,
}

impl Driver {
    /// Creates a NIC, and sets it up to receive only frames for its own address.
    fn new(spec: &str) -> Self {
        let (spec, ram) = (spec.parse::<NicSpec>().unwrap(), GuestRam::new(2 << 20).unwrap());
        let (gate, is_raised) = (Arc::new(Gate::new()), Arc::new(AtomicBool::new(false)));
        let level = Arc::clone(&is_raised);
        let line = Interrupts::new(move |_, high| level.store(high, Ordering::SeqCst)).isa(11);
        let (tap, memory) = (Tap::of(&spec, 1).unwrap().remove(0), ram.memory().clone());
        let nic = E1000::new(tap, GUEST, &spec.options, memory, Arc::clone(&gate), line).unwrap();
        let driver = Self { nic, ram, gate, is_raised, peer: Tap::plug("br0", None).unwrap() };
        driver.peer.set_up(true).unwrap();
        driver.nic.config_write(4, &[6]);
        for (ring, control) in [(RECEIVE, RCTL), (TRANSMIT, TCTL)] {
            driver.set(ring, ring as u32);
            driver.set(ring + 8, 16 * RING_SIZE);
            driver.set(control, 2);
        }
        driver.gate.release(Hold::NotStarted);
        driver.nic.connect();
        eventually("the bridge forwards", || {
            driver.send(&packet(GUEST, 1));
            next_mark(&driver.peer, Instant::now() + SOON) == Some(1)
        });
        driver
    }

    fn set(&self, register: u64, value: u32) {
        self.nic.bar_write(register, &value.to_le_bytes());
    }

    fn get(&self, register: u64) -> u32 {
        let mut bytes = [0; 4];
        self.nic.bar_read(register, &mut bytes);
        u32::from_le_bytes(bytes)
    }

    fn post(&self, ring: u64, words: [u64; 2]) {
        let tail = self.get(ring + TAIL);
        self.ram.memory().write_obj(words, GuestAddress(ring + 16 * u64::from(tail))).unwrap();
        self.set(ring + TAIL, (tail + 1) % RING_SIZE);
    }

    fn is_drained(&self, ring: u64) -> bool {
        self.get(ring + HEAD) == self.get(ring + TAIL)
    }

    fn offer(&self, packet: &[u8]) {
        let frame = &packet[TAP_HEADER_BYTES..];
        self.ram.memory().write_slice(frame, GuestAddress(BUFFERS)).unwrap();
        self.post(TRANSMIT, [BUFFERS, 1 << 24 | frame.len() as u64]);
    }

    fn send(&self, packet: &[u8]) {
        self.offer(packet);
        eventually("the frame is sent", || self.is_drained(TRANSMIT));
    }

    /// Provides one receive buffer. Returns the marker byte that identifies the test frame that arrives in it.
    fn receive(&self) -> u8 {
        self.post(RECEIVE, [2 * BUFFERS, 0]);
        eventually("a frame is received", || self.is_drained(RECEIVE));
        self.ram.memory().read_obj(GuestAddress(2 * BUFFERS + 14)).unwrap()
    }

    fn received_mark(&self) -> Option<u8> {
        let deadline = Instant::now() + LONG;
        std::iter::from_fn(|| next_mark(&self.peer, deadline)).find(|mark| *mark != 1)
    }

    fn is_raised(&self) -> bool {
        self.is_raised.load(Ordering::SeqCst)
    }
}

#[test]
fn an_e1000_exchanges_frames_but_does_not_spoof() {
    in_a_network_of_its_own("an_e1000_exchanges_frames_but_does_not_spoof", || {
        let driver = Driver::new("bridge=br0");
        driver.send(&packet(Mac([2; 6]), 2));
        driver.send(&packet(GUEST, 3));
        assert_eq!(driver.received_mark(), Some(3));
        for mark in [4, 5] {
            let mut packet = packet(PEER, mark);
            packet[TAP_HEADER_BYTES..][..6].copy_from_slice(&GUEST.0);
            driver.peer.send(&packet).unwrap();
        }
        driver.set(IMS, 0x80);
        assert_eq!([driver.receive(), driver.receive()], [4, 5], "frames wait for buffers");
        eventually("the interrupt", || driver.is_raised());
        driver.nic.config_write(5, &[4]);
        assert!(!driver.is_raised(), "INTx is disabled");
        driver.nic.config_write(5, &[0]);
        assert!(driver.is_raised() && driver.nic.is_active());
        driver.nic.retire();
        assert!(!driver.is_raised() && !driver.nic.is_active());
    });
}

#[test]
fn an_e1000_is_idle_while_the_vcpu_gate_is_closed_and_then_sends_a_rarp() {
    in_a_network_of_its_own(
        "an_e1000_is_idle_while_the_vcpu_gate_is_closed_and_then_sends_a_rarp",
        || {
            let driver = Driver::new("bridge=br0");
            driver.gate.hold(Hold::Save);
            assert!(driver.gate.wait_disks_idle(LONG));
            driver.offer(&packet(GUEST, 2));
            let saved = driver.nic.save();
            while next_mark(&driver.peer, Instant::now() + SOON).is_some() {}
            assert_eq!(driver.nic.save(), saved);
            driver.nic.restore(&saved).unwrap();
            driver.gate.release(Hold::Save);
            assert_eq!(driver.received_mark(), Some(2));
            driver.nic.connect();
            eventually("a RARP request", || {
                let mut packet = [0; 2048];
                driver.peer.receive(&mut packet).unwrap();
                packet[18..26] == [&GUEST.0[..], &[0x80, 0x35]].concat()
            });
            driver.set(IMS, 4);
            driver.nic.set_link(LinkState::Down);
            eventually("the link interrupt", || driver.is_raised());
            assert_eq!((driver.get(ICR) & 4, driver.get(STATUS) & 2), (4, 0));
        },
    );
}

#[test]
fn an_e1000_sends_only_the_frames_that_the_standby_has() {
    in_a_network_of_its_own("an_e1000_sends_only_the_frames_that_the_standby_has", || {
        let driver = Driver::new("bridge=br0");
        let (barrier, head) = (&driver.gate.barrier, driver.get(TRANSMIT + HEAD));
        // The worker looks at the transmit ring before it receives a frame.
        let sent = || {
            let mut packet = packet(PEER, 4);
            packet[TAP_HEADER_BYTES..][..6].copy_from_slice(&GUEST.0);
            for _ in 0..2 {
                driver.peer.send(&packet).unwrap();
                driver.receive();
            }
            (driver.get(TRANSMIT + HEAD) + RING_SIZE - head) % RING_SIZE
        };
        barrier.cut();
        barrier.acknowledge();
        driver.offer(&packet(GUEST, 2));
        barrier.cut();
        driver.offer(&packet(GUEST, 2));
        assert_eq!(sent(), 0);
        barrier.acknowledge();
        assert_eq!(sent(), 1);
        barrier.open();
        assert_eq!(sent(), 2);
    });
}

#[test]
fn an_e1000_keeps_its_rate_limit_and_its_interrupt_throttle() {
    in_a_network_of_its_own("an_e1000_keeps_its_rate_limit_and_its_interrupt_throttle", || {
        let driver = Driver::new("bridge=br0,mbit-s=1");
        let (begun, mut large) = (Instant::now(), packet(GUEST, 2));
        large.resize(1250, 2);
        (0..21).for_each(|_| driver.send(&large));
        assert!(begun.elapsed() >= Duration::from_millis(100), "200 ms, less the burst");
        driver.set(ITR, 40_000);
        driver.set(IMS, 1 << 16);
        let begun = Instant::now();
        for _ in 0..3 {
            driver.set(ICS, 1 << 16);
            eventually("the interrupt", || driver.is_raised());
            driver.get(ICR);
        }
        assert!(begun.elapsed() >= Duration::from_millis(20));
    });
}
