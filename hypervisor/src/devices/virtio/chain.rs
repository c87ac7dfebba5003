//! A descriptor chain, copied out of guest memory once and then validated.
//!
//! The guest controls all of it: a chain can be too long, loop, end early, mix directions or point anywhere. A
//! malformed chain marks the queue as broken. Buffer addresses are checked when they are used.

use std::ops::Deref;

use virtio_queue::DescriptorChain;
use vm_memory::GuestAddress;

use crate::GuestMemory;

/// The maximum number of descriptors per request. The specification limits a chain to the size of its queue, but the
/// virtio-win drivers of August 2020 to March 2022 put up to 515 descriptors into an indirect table.
const PIECES_MAX: u16 = 1024;

/// The buffer of one descriptor. Its address is not validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    pub address: GuestAddress,
    pub len: u32,
}

/// The buffers of one request, split into device-readable and device-writable ones.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// The head index, which identifies the chain in the used ring.
    pub head: u16,
    pub readable: Vec<Piece>,
    pub writable: Vec<Piece>,
}

/// A malformed descriptor chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChainError {
    #[error("a descriptor chain loops, is too long, or points outside its table or guest memory")]
    Broken,
    #[error("a readable descriptor follows a writable one")]
    Order,
}

impl Chain {
    /// Copies the chain out of guest memory, reading each descriptor only once, and validates it.
    pub fn read<M>(chain: DescriptorChain<M>) -> Result<Self, ChainError>
    where
        M: Deref<Target = GuestMemory>,
    {
        Self::read_for(chain, usize::MAX)
    }

    /// Like `read`, but stops once the writable buffers hold `writable_bytes`. The rest is not validated.
    pub fn read_for<M>(chain: DescriptorChain<M>, writable_bytes: usize) -> Result<Self, ChainError>
    where
        M: Deref<Target = GuestMemory>,
    {
        let mut missing_bytes = writable_bytes;
        let mut pieces = Self { head: chain.head_index(), ..Self::default() };
        let mut ended = false;
        // The iterator is bounded only by the queue's size, or by the size of one indirect table. The guest chooses the
        // size of that table, so limit the number of descriptors here too.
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
        // The iterator stops silently on a broken chain. The last descriptor then still has its NEXT flag.
        if ended { Ok(pieces) } else { Err(ChainError::Broken) }
    }
}
