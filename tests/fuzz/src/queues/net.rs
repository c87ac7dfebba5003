//! Fuzzes a NIC with two queue pairs, on a bridge that has one other port. No frame with a forged source address may
//! reach that port.

use bellwether_test_support::own_network::is_in_a_network_of_its_own;
use bellwether_types::Mac;
use bellwether_types::vm::NicSpec;
use bellwether_vmm::base::gate::Hold;
use bellwether_vmm::devices::net::{Net, Tap};
use bellwether_vmm::machine::slots::{Host, Unit};

use super::Subject;
use crate::input::Seed;

const GUEST: [u8; 6] = [2, 0, 0x5e, 0x10, 0, 1];
const PEER: [u8; 6] = [2, 0, 0x5e, 0x10, 0, 2];
/// The MAC address of the taps and their bridge. The host's kernel also sends frames from this address.
const HOST: [u8; 6] = [0xfe, 0xff, 0xff, 0xff, 0xff, 0xff];
const HEADER_BYTES: usize = 12;

pub struct Nic {
    units: [Unit<Net>; 1],
    peer: Tap,
}

impl Nic {
    pub fn new(host: &Host) -> Self {
        assert!(is_in_a_network_of_its_own(), "these frames must not reach a real network");
        let unit = host.nic(0, &NicSpec { mac: Some(Mac(GUEST)), ..NicSpec::on("br0") }).unwrap();
        host.gate.release(Hold::NotStarted);
        unit.device.connect();
        host.gate.hold(Hold::NotStarted);
        let peer = Tap::plug("br0", None).unwrap();
        peer.set_up(true).unwrap();
        Self { units: [unit], peer }
    }
}

/// Builds a virtio header, followed by a broadcast frame with the experimental EtherType.
fn frame(source: [u8; 6], payload_bytes: usize) -> Vec<u8> {
    [&[0; HEADER_BYTES][..], &[0xff; 6], &source, &[0x88, 0xb5], &vec![7; payload_bytes]].concat()
}

impl Subject for Nic {
    type Device = Net;
    const PROMPT: &[usize] = &[1, 3];
    const DOORBELLS: &[usize] = &[0, 2];

    fn units(&self) -> &[Unit<Net>] {
        &self.units
    }

    fn seeds(&self) -> Vec<Seed> {
        let two_pairs = Seed::default().offer(4, &[4, 0, 2, 0], 1).offer(4, &[3, 0], 1).run();
        vec![
            Seed::default().offer(1, &frame(GUEST, 46), 0).offer(1, &frame(PEER, 46), 0),
            Seed::default().offer(0, &[], 1526).offer(0, &[], 80).host(100, &[]).host(200, &[]),
            two_pairs.offer(2, &[], 1526).offer(3, &frame(GUEST, 46), 0).host(46, &[]),
        ]
    }

    fn act(&self, action: u64, _: &[u8]) {
        self.peer.send(&frame(PEER, action as usize % 1500)).unwrap();
    }

    fn finish(&self) {
        let mut packet = [0; 2048];
        while self.peer.receive(&mut packet).unwrap().is_some() {
            let source = &packet[HEADER_BYTES + 6..][..6];
            assert!(source == GUEST || source == HOST, "a frame from {source:x?} has passed");
        }
    }
}
