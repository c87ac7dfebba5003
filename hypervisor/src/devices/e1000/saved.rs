//! The saved state of an e1000. A received frame that waits for buffers is not saved, because networks tolerate
//! packet loss.

use std::collections::BTreeMap;

use bellwether_types::Mac;
use serde::{Deserialize, Serialize};

use crate::devices::saved::SavedForm;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct E1000V1 {
    pub config: Vec<u8>,
    pub chip: ChipV1,
}

/// The controller without its PCI function. The running device uses the same type as its saved state.
pub type Chip = ChipV1;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChipV1 {
    /// The MAC address in the EEPROM.
    pub(super) mac: Mac,
    /// The link state that the guest sees.
    pub(super) has_link: bool,
    /// The registers that are not zero, by offset.
    pub(super) registers: BTreeMap<u32, u32>,
    /// The register that the I/O BAR's data port accesses.
    pub(super) io_address: u32,
    pub(super) eeprom: EepromV1,
    pub(super) phy: PhyV1,
    /// The offload contexts for single frames, and for segmentation.
    pub(super) contexts: [ContextV1; 2],
    /// The packet whose last descriptor has not been read yet.
    pub(super) packet: Option<PacketV1>,
    /// Set after a DMA fault. The chip then does no DMA until it is reset.
    pub(super) is_broken: bool,
}

/// The serial interface of the EEPROM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EepromV1 {
    pub pins: u8,
    /// The bits of the command (start bit, opcode and address) that have been shifted in so far.
    pub command: u16,
    /// The number of rising clock edges since the start bit, including the start bit's own.
    pub clocks: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PhyV1 {
    pub registers: [u16; 32],
    /// Auto-negotiation was restarted, and no interrupt has reported its end yet.
    pub has_negotiated: bool,
}

/// Where a checksum begins, is stored and ends, as offsets in the frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChecksumV1 {
    pub start: u8,
    pub field: u8,
    /// The offset of the last byte that the checksum covers, or 0 for the end of the frame.
    pub last: u16,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContextV1 {
    pub ip: ChecksumV1,
    pub transport: ChecksumV1,
    pub is_ipv4: bool,
    pub is_tcp: bool,
    pub header_bytes: u8,
    pub segment_bytes: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PacketV1 {
    pub bytes: Vec<u8>,
    pub is_too_long: bool,
    pub wants_segments: bool,
    pub wants_ip_checksum: bool,
    pub wants_transport_checksum: bool,
    pub vlan_tag: Option<u16>,
}

impl SavedForm for E1000V1 {
    const KIND: &'static str = "e1000";
    const VERSION: u32 = 1;
}
