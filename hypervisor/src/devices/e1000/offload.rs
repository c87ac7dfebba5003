//! Checksum insertion and TCP segmentation (sections 3.5 and 3.6). All offsets come from the guest.

use super::saved::{ChecksumV1, ContextV1};

/// The maximum number of segments per packet: enough for 64 KiB in the smallest segments that Linux sends.
const SEGMENTS_MAX: usize = 2048;
const IPV6_HEADER_BYTES: usize = 40;
const TCP_FLAGS_AT: usize = 13;
const TCP_FIN_AND_PUSH: u8 = 0x09;

/// Computes and stores a checksum. The sum includes the checksum field, in which the driver has put the sum of the
/// pseudo-header. Does nothing if the offsets are outside the frame.
pub fn insert_checksum(frame: &mut [u8], ChecksumV1 { start, field, last }: ChecksumV1) {
    let end = if last == 0 { frame.len() } else { frame.len().min(usize::from(last) + 1) };
    let Some(summed) = frame.get(start.into()..end) else { return };
    // In UDP, a checksum of zero means "no checksum". Store all ones instead, which is the same number in one's
    // complement.
    let checksum = match !sum(summed) {
        0 => 0xffff,
        checksum => checksum,
    };
    if let Some(field) = field_at(frame, field.into()) {
        *field = checksum.to_be_bytes();
    }
}

/// The one's complement sum of RFC 1071.
pub fn sum(bytes: &[u8]) -> u16 {
    let (words, odd) = bytes.as_chunks::<2>();
    let even: u64 = words.iter().map(|word| u64::from(u16::from_be_bytes(*word))).sum();
    fold(even + odd.first().map_or(0, |byte| u64::from(*byte) << 8))
}

fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    sum as u16
}

/// Splits a packet into frames that are complete except for their checksums. Returns `None` if the offload context does
/// not match the packet.
pub fn segment(packet: &[u8], context: &ContextV1) -> Option<Vec<Vec<u8>>> {
    let (header, payload) = packet.split_at_checked(context.header_bytes.into())?;
    let size = usize::from(context.segment_bytes);
    if size == 0 || payload.len().div_ceil(size) > SEGMENTS_MAX {
        return None;
    }
    let count = payload.len().div_ceil(size).max(1);
    let frame = |index: usize| {
        let part = &payload[index * size..payload.len().min((index + 1) * size)];
        let mut frame = [header, part].concat();
        update_ip(&mut frame, context, index)?;
        update_transport(&mut frame, context, index * size, index + 1 == count)?;
        Some(frame)
    };
    (0..count).map(frame).collect()
}

fn update_ip(frame: &mut [u8], context: &ContextV1, index: usize) -> Option<()> {
    let header = frame.get_mut(context.ip.start.into()..)?;
    let bytes = header.len();
    if context.is_ipv4 {
        *field_at(header, 2)? = (bytes as u16).to_be_bytes();
        let id = field_at(header, 4)?;
        *id = u16::from_be_bytes(*id).wrapping_add(index as u16).to_be_bytes();
    } else {
        *field_at(header, 4)? = (bytes.checked_sub(IPV6_HEADER_BYTES)? as u16).to_be_bytes();
    }
    Some(())
}

fn update_transport(
    frame: &mut [u8],
    context: &ContextV1,
    sent_bytes: usize,
    is_last: bool,
) -> Option<()> {
    let header = frame.get_mut(context.transport.start.into()..)?;
    let bytes = header.len();
    if context.is_tcp {
        let sequence = field_at(header, 4)?;
        *sequence = u32::from_be_bytes(*sequence).wrapping_add(sent_bytes as u32).to_be_bytes();
        *header.get_mut(TCP_FLAGS_AT)? &= if is_last { !0 } else { !TCP_FIN_AND_PUSH };
    } else {
        *field_at(header, 4)? = (bytes as u16).to_be_bytes();
    }
    // The driver's sum of the pseudo-header does not include the length, so add it.
    let checksum = field_at(frame, context.transport.field.into())?;
    *checksum = fold(u64::from(u16::from_be_bytes(*checksum)) + bytes as u64).to_be_bytes();
    Some(())
}

fn field_at<const BYTES: usize>(bytes: &mut [u8], at: usize) -> Option<&mut [u8; BYTES]> {
    bytes.get_mut(at..)?.first_chunk_mut()
}
