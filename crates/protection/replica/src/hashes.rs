//! Hashes the blocks that an incoming point may change. Each block is hashed as it is in the replica, with any staged
//! pages applied.

use std::ops::Range;
use std::sync::Arc;

use bellwether_proto::v1;

use crate::begin::Expected;
use crate::disk::Disk;
use crate::error::Result;
use crate::staging::Staging;
use crate::wire::{HASHED_BLOCKS_MAX, hash_block, is_zero};

/// The limits of one message of hashes. They are below the protocol's limits, so that the sender gets its first hashes
/// soon, and a cancellation is noticed quickly.
const BLOCKS_READ_MAX: usize = HASHED_BLOCKS_MAX / 4;
const ZERO_BLOCKS_MAX: u64 = 1 << 20;

/// Hashes the replica's blocks for an incoming point, on a separate thread. Meanwhile the receiver accepts new data for
/// the blocks that are already hashed. The replica's files stay locked while the hasher exists.
pub struct Hasher {
    pub(crate) files: Arc<[Expected]>,
    pub(crate) staging: Arc<Staging>,
}

impl Hasher {
    /// Calls `send` with the hash messages of all files in order, until `send` returns false.
    pub fn run(self, mut send: impl FnMut(v1::PageHashes) -> bool) -> Result<()> {
        for file in self.files.iter() {
            let is_wanted = match &file.disk {
                Some(disk) => self.hash(file, disk, &mut send)?,
                None => send(v1::PageHashes { has_file: true, ..empty(file) }),
            };
            if !is_wanted {
                break;
            }
        }
        Ok(())
    }

    fn hash(
        &self,
        file: &Expected,
        disk: &Disk,
        send: &mut impl FnMut(v1::PageHashes) -> bool,
    ) -> Result<bool> {
        let (mut message, mut blocks_read, mut data) = (empty(file), 0, 0..0);
        for block in file.candidates.blocks_from(0) {
            let block = block.start..block.end.min(file.bytes);
            if data.end <= block.start {
                data = self.next_data(file, disk, block.start)?;
            }
            let mut contents = Vec::new();
            if data.start < block.end {
                contents = disk.read(&block)?;
                self.staging.overlay(&file.path, block.start, &mut contents)?;
                disk.codec()?.decrypt(block.start, &mut contents);
                blocks_read += 1;
            }
            let is_empty = is_zero(&contents);
            let is_full = blocks_read > BLOCKS_READ_MAX || message.zero_blocks >= ZERO_BLOCKS_MAX;
            if is_full || (is_empty && !message.hashes.is_empty()) {
                blocks_read = 0;
                if !send(std::mem::replace(&mut message, empty(file))) {
                    return Ok(false);
                }
            }
            if is_empty {
                message.zero_blocks += 1
            } else {
                hash_block(&contents, &mut message.hashes)
            }
        }
        Ok(message == empty(file) || send(message))
    }

    /// The next range at or after `offset` that may hold data, in the disk or in the staging log. Only zeros lie
    /// between `offset` and that range.
    fn next_data(&self, file: &Expected, disk: &Disk, offset: u64) -> Result<Range<u64>> {
        let stored = disk.next_data(offset..file.bytes)?.unwrap_or(file.bytes..file.bytes);
        let staged = self.staging.runs(&file.path, offset..stored.start).next();
        Ok(staged.map_or(stored, |(range, _)| range))
    }
}

fn empty(file: &Expected) -> v1::PageHashes {
    v1::PageHashes { vm_id: file.vm_id.clone(), name: file.name.clone(), ..<_>::default() }
}
