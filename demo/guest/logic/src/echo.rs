//! The frames with which a host times the guest's replies, and checks that the guest never forgets one.

use crate::bench::NET_HEADER_BYTES;

/// The size of the shortest Ethernet frame, with its virtio header.
pub const PACKET_BYTES: usize = NET_HEADER_BYTES + 60;
/// IEEE 802's EtherType for local experiments.
const ETHER_TYPE: [u8; 2] = [0x88, 0xb5];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Echo {
    pub to: [u8; 6],
    pub from: [u8; 6],
    /// The request's number, which its reply repeats.
    pub number: u64,
    /// In a reply, the number of the request that the guest answered before this one, or 0.
    pub previous: u64,
}

impl Echo {
    pub fn encode(&self) -> [u8; PACKET_BYTES] {
        let mut packet = [0; PACKET_BYTES];
        let frame = &mut packet[NET_HEADER_BYTES..];
        frame[..6].copy_from_slice(&self.to);
        frame[6..12].copy_from_slice(&self.from);
        frame[12..14].copy_from_slice(&ETHER_TYPE);
        frame[14..22].copy_from_slice(&self.number.to_le_bytes());
        frame[22..30].copy_from_slice(&self.previous.to_le_bytes());
        packet
    }

    /// Returns `None` for any other kind of packet.
    pub fn decode(packet: &[u8]) -> Option<Self> {
        let frame = packet.get(NET_HEADER_BYTES..PACKET_BYTES)?;
        (frame[12..14] == ETHER_TYPE).then_some(Self {
            to: *frame.first_chunk()?,
            from: *frame[6..].first_chunk()?,
            number: u64::from_le_bytes(*frame[14..].first_chunk()?),
            previous: u64::from_le_bytes(*frame[22..].first_chunk()?),
        })
    }
}
