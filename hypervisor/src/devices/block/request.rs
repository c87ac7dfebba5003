//! Parses a descriptor chain into a disk request.
//!
//! All input is controlled by the guest. An invalid request that can still be completed fails with an error status.
//! A chain without space for the status byte marks the queue as broken.

use std::ops::{Deref, Range};

use virtio_queue::DescriptorChain;
use vm_memory::{Bytes, GuestAddress};

use super::SECTOR_BYTES;
use crate::GuestMemory;
use crate::devices::counters::{DISK_READS, DISK_WRITES};
use crate::devices::virtio::{Chain, ChainError, Piece};

const HEADER_BYTES: usize = 16;
/// The maximum data size of a request, which is more than any driver uses.
pub const DATA_BYTES_MAX: u64 = 64 << 20;

const TYPE_IN: u32 = 0;
const TYPE_OUT: u32 = 1;
const TYPE_FLUSH: u32 = 4;
const TYPE_GET_ID: u32 = 8;
const TYPE_DISCARD: u32 = 11;
const TYPE_WRITE_ZEROES: u32 = 13;

/// The maximum length of a discard or write-zeroes range. It is bounded because a save waits for the request.
pub const RANGE_BYTES_MAX: u64 = 64 << 20;
/// The write-zeroes flag that allows the range to be deallocated.
const FLAG_UNMAP: u32 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// Reads from this byte offset of the disk into the data buffers.
    Read {
        offset: u64,
    },
    /// Writes the data buffers at this byte offset of the disk.
    Write {
        offset: u64,
    },
    /// The guest does not need these bytes of the disk any more.
    Discard {
        offset: u64,
        len: u64,
    },
    WriteZeroes {
        offset: u64,
        len: u64,
        may_unmap: bool,
    },
    Flush,
    GetId,
    /// A request type that this device does not support.
    Unsupported,
    /// An invalid request that can still be completed with an error status.
    Invalid(&'static str),
}

impl RequestKind {
    /// Whether the request changes the disk.
    pub fn is_change(self) -> bool {
        matches!(self, Self::Write { .. } | Self::Discard { .. } | Self::WriteZeroes { .. })
    }
}

/// A parsed disk request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub kind: RequestKind,
    pub data: Vec<Piece>,
    /// Whether the change must be durable before the request completes, as with ATA's FUA.
    pub is_durable: bool,
}

impl Request {
    /// The request's byte range on the disk.
    pub fn range(&self) -> Range<u64> {
        let data = || self.data.iter().map(|piece| u64::from(piece.len)).sum::<u64>();
        match self.kind {
            RequestKind::Read { offset } | RequestKind::Write { offset } => offset..offset + data(),
            RequestKind::Discard { offset, len } | RequestKind::WriteZeroes { offset, len, .. } => {
                offset..offset + len
            }
            _ => 0..0,
        }
    }

    /// Adds a completed read or write to the VM's counters.
    pub fn count(&self) {
        let traffic = match self.kind {
            RequestKind::Read { .. } => &DISK_READS,
            RequestKind::Write { .. } => &DISK_WRITES,
            _ => return,
        };
        let Range { start, end } = self.range();
        traffic.add(end - start);
    }
}

/// The result of parsing a descriptor chain. Includes the chain's head index, which the used ring needs.
pub struct Parsed {
    pub head: u16,
    /// The request and the address of its status byte.
    pub request: Result<(Request, GuestAddress), RequestError>,
}

/// The chain is so malformed that it cannot be completed, even with an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    Chain(#[from] ChainError),
    #[error("there is no writable byte for the status")]
    NoStatus,
}

/// Reads the descriptor chain once and parses it into a request. `sectors` is the size of the disk.
pub fn parse<M>(chain: DescriptorChain<M>, memory: &GuestMemory, sectors: u64) -> Parsed
where
    M: Deref<Target = GuestMemory>,
{
    let head = chain.head_index();
    let chain = Chain::read(chain).map_err(RequestError::from);
    Parsed { head, request: chain.and_then(|chain| to_request(chain, memory, sectors)) }
}

fn to_request(
    mut chain: Chain,
    memory: &GuestMemory,
    sectors: u64,
) -> Result<(Request, GuestAddress), RequestError> {
    let status = take_last_byte(&mut chain.writable).ok_or(RequestError::NoStatus)?;
    let (kind, data) = match read_header(&mut chain.readable, memory) {
        Some((TYPE_IN, sector)) => {
            (transfer(&chain.writable, sector, sectors, false), chain.writable)
        }
        Some((TYPE_OUT, sector)) => {
            (transfer(&chain.readable, sector, sectors, true), chain.readable)
        }
        Some((TYPE_FLUSH, _)) => (RequestKind::Flush, vec![]),
        Some((TYPE_GET_ID, _)) => (RequestKind::GetId, chain.writable),
        Some((kind @ (TYPE_DISCARD | TYPE_WRITE_ZEROES), _)) => {
            (range(kind, &mut chain.readable, memory, sectors), vec![])
        }
        Some(_) => (RequestKind::Unsupported, vec![]),
        None => (RequestKind::Invalid("the header cannot be read"), vec![]),
    };
    Ok((Request { kind, data, is_durable: false }, status))
}

/// Reads and checks the one range of a discard or a write of zeroes: its sector, its length in
/// sectors, and flags.
fn range(kind: u32, pieces: &mut Vec<Piece>, memory: &GuestMemory, sectors: u64) -> RequestKind {
    let (Some(range), true) = (take_front::<16>(pieces, memory), pieces.is_empty()) else {
        return RequestKind::Invalid(
            "a discard or write-zeroes request must have exactly one range",
        );
    };
    let [s0, s1, s2, s3, s4, s5, s6, s7, c0, c1, c2, c3, f0, f1, f2, f3] = range;
    let sector = u64::from_le_bytes([s0, s1, s2, s3, s4, s5, s6, s7]);
    let count = u64::from(u32::from_le_bytes([c0, c1, c2, c3]));
    let flags = u32::from_le_bytes([f0, f1, f2, f3]);
    let flags_max = if kind == TYPE_WRITE_ZEROES { FLAG_UNMAP } else { 0 };
    if flags > flags_max {
        return RequestKind::Unsupported;
    }
    if count > RANGE_BYTES_MAX / SECTOR_BYTES {
        return RequestKind::Invalid("the range is too long");
    }
    if sector.checked_add(count).is_none_or(|end| end > sectors) {
        return RequestKind::Invalid("the range lies beyond the disk's end");
    }
    let (offset, len) = (sector * SECTOR_BYTES, count * SECTOR_BYTES);
    match kind {
        TYPE_DISCARD => RequestKind::Discard { offset, len },
        _ => RequestKind::WriteZeroes { offset, len, may_unmap: flags & FLAG_UNMAP != 0 },
    }
}

/// Checks a transfer against the disk's size.
fn transfer(pieces: &[Piece], sector: u64, sectors: u64, is_write: bool) -> RequestKind {
    let bytes: u64 = pieces.iter().map(|piece| u64::from(piece.len)).sum();
    if !bytes.is_multiple_of(SECTOR_BYTES) {
        return RequestKind::Invalid("the data length is not a multiple of the sector size");
    }
    if bytes > DATA_BYTES_MAX {
        return RequestKind::Invalid("the data is too large");
    }
    let end = sector.checked_add(bytes / SECTOR_BYTES);
    if end.is_none_or(|end| end > sectors) {
        return RequestKind::Invalid("the data lies beyond the disk's end");
    }
    let offset = sector * SECTOR_BYTES;
    if is_write { RequestKind::Write { offset } } else { RequestKind::Read { offset } }
}

/// Reads the request's type and start sector from its header.
fn read_header(pieces: &mut Vec<Piece>, memory: &GuestMemory) -> Option<(u32, u64)> {
    let [t0, t1, t2, t3, _, _, _, _, sector @ ..] = take_front::<HEADER_BYTES>(pieces, memory)?;
    Some((u32::from_le_bytes([t0, t1, t2, t3]), u64::from_le_bytes(sector)))
}

/// Consumes `N` bytes from the front of the readable buffers. The bytes may span several buffers.
fn take_front<const N: usize>(pieces: &mut Vec<Piece>, memory: &GuestMemory) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    let mut filled = 0;
    while filled < N {
        let piece = pieces.first_mut()?;
        let len = (piece.len as usize).min(N - filled);
        memory.read_slice(&mut bytes[filled..filled + len], piece.address).ok()?;
        filled += len;
        piece.address = GuestAddress(piece.address.0.checked_add(len as u64)?);
        piece.len -= len as u32;
        if piece.len == 0 {
            pieces.remove(0);
        }
    }
    Some(bytes)
}

/// Removes the last writable byte, the status byte, from `pieces` and returns its address.
fn take_last_byte(pieces: &mut Vec<Piece>) -> Option<GuestAddress> {
    while pieces.last().is_some_and(|piece| piece.len == 0) {
        pieces.pop();
    }
    let last = pieces.last_mut()?;
    last.len -= 1;
    let address = last.address.0.checked_add(u64::from(last.len)).map(GuestAddress)?;
    if last.len == 0 {
        pieces.pop();
    }
    Some(address)
}
