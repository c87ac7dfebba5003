//! A descriptor chain, copied out of guest memory once and then validated.
//!
//! The guest controls all of it: a chain can be too long, loop, end early, mix directions or point anywhere. A
//! malformed chain marks the queue as broken. Buffer addresses are checked when they are used.

use std::ops::Deref;

use virtio_queue::DescriptorChain;
use vm_memory::GuestAddress;

use crate::GuestMemory;

/// No driver uses more for one request: it is the size of the largest queue, and what the block
/// device says of itself.
pub const PIECES_MAX: u16 = 256;

/// A piece of guest memory that a driver names; it may be anywhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    pub address: GuestAddress,
    pub len: u32,
}

/// What a driver gives for one request: what the device reads, and what it writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// Under which it is given back.
    pub head: u16,
    pub readable: Vec<Piece>,
    pub writable: Vec<Piece>,
}

/// These descriptors are no chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    #[error("a descriptor chain loops, is too long, or points outside its table or guest memory")]
    Broken,
    #[error("a readable descriptor follows a writable one")]
    Order,
}

impl Chain {
    /// Reads every descriptor once.
    pub fn read<M>(chain: DescriptorChain<M>) -> Result<Self, ChainError>
    where
        M: Deref<Target = GuestMemory>,
    {
        Self::read_for(chain, usize::MAX)
    }

    /// The same, but only until there is room for `writable_bytes`. The rest is not validated.
    pub fn read_for<M>(chain: DescriptorChain<M>, writable_bytes: usize) -> Result<Self, ChainError>
    where
        M: Deref<Target = GuestMemory>,
    {
        let mut missing_bytes = writable_bytes;
        let mut pieces = Self { head: chain.head_index(), ..Self::default() };
        let mut ended = false;
        // The iterator is bounded by the queue's size, or by the size of one indirect table.
        for (count, descriptor) in chain.enumerate() {
            if count >= usize::from(PIECES_MAX) {
                return Err(ChainError::Broken);
            }
            let piece = Piece { address: descriptor.addr(), len: descriptor.len() };
            if descriptor.is_write_only() {
                pieces.writable.push(piece);
                missing_bytes = missing_bytes.saturating_sub(piece.len as usize);
                if missing_bytes == 0 {
                    return Ok(pieces);
                }
            } else if pieces.writable.is_empty() {
                pieces.readable.push(piece);
            } else {
                return Err(ChainError::Order);
            }
            ended = !descriptor.has_next();
        }
        // It stops silently where the chain breaks: the last descriptor then promised another.
        if ended { Ok(pieces) } else { Err(ChainError::Broken) }
    }
}
