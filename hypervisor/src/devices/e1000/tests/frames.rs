use super::super::offload::sum;
use super::*;

const SEGMENT: u64 = 1 << 26;
const VLAN: u64 = 1 << 30;
const BOTH_CHECKSUMS: u64 = 3 << 40;
/// The offload context for IPv4 and TCP: the offsets at which each checksum starts and is stored.
const IPV4_TCP: u64 = 14 | 24 << 8 | 33 << 16 | 34 << 32 | 50 << 40;
const HEADER_BYTES: usize = 54;

fn pseudo_header(packet: &[u8], tcp_bytes: usize) -> Vec<u8> {
    [&packet[26..34], &[0, 6], &(tcp_bytes as u16).to_be_bytes()].concat()
}

/// A TCP packet with FIN and PSH. Its checksum field holds the sum of a pseudo-header whose length field is
/// `summed_length`.
fn tcp(payload_bytes: usize, summed_length: usize) -> Vec<u8> {
    let mut packet = frame([4; 6], HEADER_BYTES + payload_bytes);
    packet[12..26].copy_from_slice(&[8, 0, 0x45, 0, 0, 0, 0xff, 0xff, 0x40, 0, 64, 6, 0, 0]);
    packet[38..42].copy_from_slice(&[0xff; 4]);
    packet[46..48].copy_from_slice(&[0x50, 0x19]);
    let partial = sum(&pseudo_header(&packet, summed_length));
    packet[50..52].copy_from_slice(&partial.to_be_bytes());
    packet
}

fn has_valid_tcp_checksum(frame: &[u8]) -> bool {
    sum(&[&pseudo_header(frame, frame.len() - 34), &frame[34..]].concat()) == 0xffff
}

fn segmentation(segment_bytes: u64) -> [u64; 2] {
    [IPV4_TCP, CONTEXT | SEGMENT | 3 << 24 | (HEADER_BYTES as u64) << 40 | segment_bytes << 48]
}

#[test]
fn the_checksum_matches_rfc_1071() {
    assert_eq!(sum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]), 0xddf2);
    assert_eq!(sum(&[0xff, 0xff, 0x01]), 0x0100);
}

#[test]
fn legacy_descriptors_are_gathered_padded_and_counted() {
    let (mut driver, packet) = (Driver::new(), frame([0xff; 6], 42));
    for _wraps_around in 0..RING_SIZE {
        assert!(driver.send(&packet[..20], 0).is_empty());
        assert_eq!(driver.send(&packet[20..], END | REPORT), [[&packet[..], &[0; 18]].concat()]);
    }
    assert_eq!([12, 28].map(|at| driver.peek(TRANSMIT_RING + at, 1)[0]), [0, 1]);
    assert_eq!(driver.get(ICR), ICR_TXDW | ICR_TXQE);
    let counters = [0x4080, 0x40f4, 0x40d8, 0x4090, 0x4094];
    assert_eq!(counters.map(|counter| driver.get(counter)), [8, 8, 8, 8 * 64, 0]);
    assert_eq!(counters.map(|counter| driver.get(counter)), [0; 5]);
}

#[test]
fn checksums_are_inserted_for_both_kinds_of_descriptor() {
    let (mut driver, packet) = (Driver::new(), tcp(101, 121));
    let legacy = driver.send(&packet, END | 1 << 26 | 50 << 16 | 34 << 40);
    assert!(has_valid_tcp_checksum(&legacy[0]));
    driver.post([IPV4_TCP, CONTEXT]).unwrap();
    driver.post([0, CONTEXT | SEGMENT]).unwrap();
    let frames = driver.send(&packet, DATA | END | BOTH_CHECKSUMS);
    assert!(has_valid_tcp_checksum(&frames[0]), "segmentation has a context of its own");
    assert_eq!(sum(&frames[0][14..34]), 0xffff);
}

#[test]
fn a_large_packet_is_segmented() {
    let (mut driver, packet) = (Driver::new(), tcp(2501, 0));
    driver.post(segmentation(1000)).unwrap();
    driver.send(&packet[..40], DATA | SEGMENT | BOTH_CHECKSUMS);
    let frames = driver.send(&packet[40..], DATA | SEGMENT | END);
    let fields = |frame: &Vec<u8>| {
        assert!(has_valid_tcp_checksum(frame) && sum(&frame[14..34]) == 0xffff);
        let word = |at: usize| u16::from_be_bytes([frame[at], frame[at + 1]]);
        [word(16), word(18), word(40), frame[47].into()]
    };
    assert_eq!(
        frames.iter().map(fields).collect::<Vec<_>>(),
        [[1040, 0xffff, 0xffff, 0x10], [1040, 0, 999, 0x10], [541, 1, 1999, 0x19]]
    );
    let payload: Vec<_> = frames.iter().map(|frame| &frame[HEADER_BYTES..]).collect();
    assert_eq!(payload.concat(), packet[HEADER_BYTES..]);
}

#[test]
fn an_impossible_packet_is_dropped_and_the_next_is_sent() {
    let (mut driver, packet) = (Driver::new(), tcp(5000, 0));
    for context in [segmentation(0), segmentation(1), [!0, segmentation(100)[1]]] {
        driver.post(context).unwrap();
        assert!(driver.send(&packet, DATA | SEGMENT | END).is_empty());
    }
    assert_eq!(driver.get(0x40fc), 3);
    assert_eq!(driver.post([BUFFERS, DATA | END | 0xf_ffff]), Ok(vec![]));
    assert_eq!(driver.send(&packet, END), [packet]);
}

#[test]
fn an_address_outside_memory_stops_the_chip_until_a_reset() {
    let mut driver = Driver::new();
    assert!(driver.post([u64::MAX, END | 60]).is_err());
    assert!(driver.send(&frame(MAC.0, 60), END).is_empty());
    assert_eq!(driver.offer(&frame(MAC.0, 60)), Reception::Dropped);
    driver.set(&[(CTRL, CTRL_RST), (TDBAL, TRANSMIT_RING as u32), (TDLEN, 128), (TCTL, TCTL_EN)]);
    assert_eq!(driver.send(&frame(MAC.0, 60), END).len(), 1);
}

#[test]
fn vlan_tags_are_inserted_filtered_and_stripped() {
    let (mut driver, packet) = (Driver::new(), frame(MAC.0, 80));
    driver.set(&[(CTRL, CTRL_VME), (RCTL, RCTL_EN | RCTL_SECRC | RCTL_VFE)]);
    let tagged = driver.send(&packet, END | VLAN | 0x6021 << 48).remove(0);
    assert_eq!(tagged, [&packet[..12], &[0x81, 0, 0x60, 0x21], &packet[12..]].concat());
    assert_eq!(driver.offer(&tagged), Reception::Dropped);
    driver.set(&[(VFTA + 4, 2)]);
    driver.offer(&tagged);
    driver.set(&[(CTRL, 0)]);
    driver.offer(&tagged);
    assert_eq!([0, 1].map(|it| driver.received(it)), [(packet, 0xf, 0x6021), (tagged, 7, 0)]);
}

#[test]
fn addresses_are_filtered() {
    let addresses = [MAC.0, [4; 6], [0xff; 6], [1, 0, 0x5e, 0, 0x12, 0x34]];
    let accepted = |control: u32, writes: &[(u32, u32)]| {
        let mut driver = Driver::new();
        driver.set(&[(RCTL, RCTL_EN | control)]);
        driver.set(writes);
        addresses.map(|to| u8::from(driver.offer(&frame(to, 60)) == Reception::Delivered))
    };
    assert_eq!(accepted(0, &[]), [1, 0, 0, 0]);
    assert_eq!(accepted(RCTL_BAM | RCTL_UPE, &[]), [1, 1, 1, 0]);
    assert_eq!(accepted(RCTL_MPE, &[(RA.start + 4, 0x100)]), [0, 0, 1, 1]);
    assert_eq!(accepted(0, &[(RA.end - 8, 0x0404_0404), (RA.end - 4, 0x8000_0404)]), [1, 1, 0, 0]);
    assert_eq!(accepted(0, &[(MTA + 0x341 / 32 * 4, 2)]), [1, 0, 0, 1]);
    assert_eq!(accepted(3 << 12, &[(MTA + 0x412 / 32 * 4, 1 << 0x12)]), [1, 0, 0, 1]);
}

#[test]
fn a_jumbo_frame_waits_for_enough_receive_buffers() {
    let (mut driver, jumbo) = (Driver::new(), frame(MAC.0, 4094));
    assert_eq!(driver.offer(&jumbo), Reception::Dropped);
    driver.set(&[(RCTL, RCTL_EN | RCTL_LPE), (RDT, 2)]);
    assert_eq!((driver.offer(&jumbo), driver.get(ICR)), (Reception::NoBuffers, 0));
    driver.set(&[(RDT, 3)]);
    assert_eq!(driver.offer(&jumbo), Reception::Delivered);
    let parts = [0, 1, 2].map(|index| driver.received(index));
    assert_eq!(parts.each_ref().map(|part| part.1), [5, 5, 7]);
    assert_eq!(parts.map(|part| part.0).concat(), [&jumbo[..], &[0; 4]].concat(), "with a CRC");
    assert_eq!([ICR, RDH, 0x4074].map(|it| driver.get(it)), [ICR_RXT0 | ICR_RXDMT0, 3, 1]);
}

#[test]
fn a_phy_in_loopback_returns_frames() {
    let (mut driver, packet) = (Driver::new(), frame(MAC.0, 64));
    driver.set(&[(MDIC, 1 << 26 | 1 << 21 | 0x4140)]);
    assert!(driver.send(&packet, END).is_empty());
    assert_eq!(driver.received(0).0, packet);
}
