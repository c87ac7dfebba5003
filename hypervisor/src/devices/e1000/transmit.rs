//! Assembles outgoing packets from the three kinds of transmit descriptor: legacy, context and data (section 3.3 of
//! Intel's manual).

use super::offload;
use super::receive::{ADDRESSES_BYTES, LONG_WIRE_BYTES_MAX};
use super::registers::*;
use super::ring::{self, Descriptor, Fault};
use super::saved::{ChecksumV1, Chip, ContextV1, PacketV1};
use super::statistics::{self, CRC_BYTES};
use crate::GuestMemory;
use crate::devices::net::FRAME_BYTES_MIN;

/// The maximum size of a packet: twice the largest that drivers submit for segmentation.
pub const PACKET_BYTES_MAX: usize = 128 << 10;

const END_OF_PACKET: u8 = 1 << 0;
/// A command bit of legacy descriptors.
const INSERT_CHECKSUM: u8 = 1 << 2;
/// Requests TCP segmentation, in context and data descriptors. Legacy descriptors use this bit for `INSERT_CHECKSUM`.
const SEGMENT: u8 = 1 << 2;
const REPORT_STATUS: u8 = 3 << 3;
const EXTENDED: u8 = 1 << 5;
const INSERT_VLAN: u8 = 1 << 6;
const CONTEXT_TCP: u8 = 1 << 0;
const CONTEXT_IPV4: u8 = 1 << 1;

const TYPE_CONTEXT: u8 = 0;
const OPTION_IP_CHECKSUM: u8 = 1 << 0;
const OPTION_TRANSPORT_CHECKSUM: u8 = 1 << 1;
const STATUS_AT: u64 = 4;
const STATUS_DONE: u8 = 1;

impl Chip {
    pub fn can_transmit(&self) -> bool {
        !self.is_broken && self.has(TCTL, TCTL_EN) && self.owned(TDBAL) > 0
    }

    /// Processes one descriptor, if there is one. If that descriptor completes a packet, returns the frames to send.
    pub fn transmit(&mut self, memory: &GuestMemory) -> Result<Vec<Vec<u8>>, Fault> {
        if !self.can_transmit() {
            return Ok(Vec::new());
        }
        let processed = self.pop(TDBAL, memory).and_then(|it| self.process(&it, memory));
        let mut frames = self.note(processed)?;
        if self.phy.is_looped_back() {
            frames.drain(..).try_for_each(|frame| self.receive(memory, &frame).map(drop))?;
        }
        Ok(frames)
    }

    fn process(
        &mut self,
        descriptor: &Descriptor,
        memory: &GuestMemory,
    ) -> Result<Vec<Vec<u8>>, Fault> {
        let [_, _, kind, command, ..] = descriptor.words[1].to_le_bytes();
        let mut frames = Vec::new();
        if command & EXTENDED != 0 && kind >> 4 == TYPE_CONTEXT {
            self.contexts[usize::from(command & SEGMENT != 0)] = context(descriptor.words);
        } else {
            let packet = self.gather(descriptor.words, memory)?;
            match command & END_OF_PACKET {
                0 => self.packet = Some(packet),
                _ => frames = self.finish(packet),
            }
        }
        if command & REPORT_STATUS != 0 {
            descriptor.write_back(memory, STATUS_AT, &[STATUS_DONE])?;
            self.raise(ICR_TXDW);
        }
        if self.owned(TDBAL) == 0 {
            self.raise(ICR_TXQE);
        }
        Ok(frames)
    }

    /// Appends the data of a legacy or data descriptor to the packet that is being assembled, and returns that packet.
    fn gather(
        &mut self,
        [buffer, word]: [u64; 2],
        memory: &GuestMemory,
    ) -> Result<PacketV1, Fault> {
        let [_, _, checksum_field, command, _, options, ..] = word.to_le_bytes();
        let (is_legacy, is_last) = (command & EXTENDED == 0, command & END_OF_PACKET != 0);
        let mut packet = self.packet.take().unwrap_or_else(|| PacketV1 {
            wants_segments: !is_legacy && command & SEGMENT != 0,
            wants_ip_checksum: !is_legacy && options & OPTION_IP_CHECKSUM != 0,
            wants_transport_checksum: !is_legacy && options & OPTION_TRANSPORT_CHECKSUM != 0,
            ..PacketV1::default()
        });
        let start = packet.bytes.len();
        let end = start + (word & if is_legacy { 0xffff } else { 0xf_ffff }) as usize;
        packet.is_too_long |= end > PACKET_BYTES_MAX;
        if !packet.is_too_long && buffer != 0 && end > start {
            packet.bytes.resize(end, 0);
            ring::read(memory, buffer, &mut packet.bytes[start..])?;
        }
        if command & INSERT_VLAN != 0 && (is_last || packet.wants_segments) {
            packet.vlan_tag = Some((word >> 48) as u16);
        }
        if is_legacy && is_last && command & INSERT_CHECKSUM != 0 {
            // In a legacy descriptor, the options byte holds the offset at which the checksum starts.
            let checksum = ChecksumV1 { start: options, field: checksum_field, last: 0 };
            offload::insert_checksum(&mut packet.bytes, checksum);
        }
        Ok(packet)
    }

    /// Turns a complete packet into frames. A packet that is empty, too long or inconsistent with its context yields
    /// none.
    fn finish(&mut self, packet: PacketV1) -> Vec<Vec<u8>> {
        let context = self.contexts[usize::from(packet.wants_segments)];
        let mut frames = if packet.is_too_long || packet.bytes.is_empty() {
            Vec::new()
        } else if packet.wants_segments {
            let segments = offload::segment(&packet.bytes, &context);
            self.count(match segments {
                Some(_) => statistics::SEGMENTED,
                None => statistics::SEGMENTATION_FAILED,
            });
            segments.unwrap_or_default()
        } else {
            vec![packet.bytes]
        };
        frames.retain(|frame| frame.len() + CRC_BYTES <= LONG_WIRE_BYTES_MAX);
        let tag = if self.has(CTRL, CTRL_VME) { packet.vlan_tag } else { None };
        for frame in &mut frames {
            if packet.wants_transport_checksum {
                offload::insert_checksum(frame, context.transport);
            }
            if packet.wants_ip_checksum {
                offload::insert_checksum(frame, context.ip);
            }
            if let Some(tag) = tag
                && frame.len() >= ADDRESSES_BYTES
            {
                let header = self.get(VET) << 16 | u32::from(tag);
                frame.splice(ADDRESSES_BYTES..ADDRESSES_BYTES, header.to_be_bytes());
            }
            if self.has(TCTL, TCTL_PSP) {
                frame.resize(frame.len().max(FRAME_BYTES_MIN), 0);
            }
            self.count_frame(&statistics::SENT, frame, frame.len() + CRC_BYTES);
        }
        frames
    }
}

fn context([checksums, word]: [u64; 2]) -> ContextV1 {
    let checksum = |bits: u64| ChecksumV1 {
        start: bits as u8,
        field: (bits >> 8) as u8,
        last: (bits >> 16) as u16,
    };
    let [_, _, _, command, _, header_bytes, ..] = word.to_le_bytes();
    ContextV1 {
        ip: checksum(checksums),
        transport: checksum(checksums >> 32),
        is_ipv4: command & CONTEXT_IPV4 != 0,
        is_tcp: command & CONTEXT_TCP != 0,
        header_bytes,
        segment_bytes: (word >> 48) as u16,
    }
}
