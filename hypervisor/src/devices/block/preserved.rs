//! Implements a *point* for a backup or replication: keeps a disk's content from one instant readable while the guest
//! keeps writing. Before a block changes, it is copied to a scratch file if the reader still needs it.
//!
//! Unlike a checkpoint's copy ([`super::old`]), a point copies no other blocks, and frees a block's scratch space once
//! the block has been read. A reader does not hold the lock while it reads, so a slow one does not delay the guest. If a
//! copy fails or the scratch space is used up, the point fails and the guest keeps running.
//!
//! The guest's write is submitted once the old data is in memory. That goes to the scratch file while the write is in
//! flight, or else before anything uses the file or the buffer.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bellwether_broker::fs::fallocate;
use bellwether_luks::Codec;
use bellwether_statefile::{AlignedBuf, SpaceReserve};
use bellwether_tracking::{BLOCK_BYTES, Bitmap};
use parking_lot::Mutex;
use rustix::fs::FallocateFlags;

use super::is_zero;
use crate::devices::block::Budget;

/// The usual unit of copying. A large disk uses a larger unit, so that its bitmaps have at most `BITS_MAX` bits.
const PAGE_BYTES: u64 = 4096;
const BITS_MAX: u64 = 1 << 24;

pub struct Preserved {
    /// The disk's size at the preserved instant.
    bytes: u64,
    /// The scratch file. It holds each copied block at the same offset as the disk does, and does not decrypt it.
    scratch: File,
    codec: Codec,
    room: SpaceReserve,
    budget: Arc<Budget>,
    blocks: Mutex<Blocks>,
}

struct Blocks {
    /// The blocks that the reader still needs. `None` means all of them.
    needed: Option<Bitmap>,
    /// The blocks that the guest has written since the preserved instant.
    changed: Bitmap,
    /// The changed blocks whose old contents are in the scratch file.
    copied: Bitmap,
    buffer: AlignedBuf,
    /// The changed blocks whose old contents are only in `buffer`.
    buffered: Option<Range<u64>>,
}

impl Preserved {
    pub fn new(bytes: u64, scratch: File, budget: Arc<Budget>) -> io::Result<Self> {
        bellwether_broker::fs::set_len(&scratch, bytes)?;
        let unit = (bytes / BITS_MAX).next_power_of_two().clamp(PAGE_BYTES, BLOCK_BYTES);
        let blocks = Blocks {
            needed: None,
            changed: Bitmap::new(unit),
            copied: Bitmap::new(unit),
            buffer: AlignedBuf::new(BLOCK_BYTES as usize),
            buffered: None,
        };
        Ok(Self {
            bytes,
            room: SpaceReserve::of(&scratch),
            scratch,
            codec: Codec::default(),
            budget,
            blocks: Mutex::new(blocks),
        })
    }

    pub fn with_codec(self, codec: Codec) -> Self {
        Self { codec, ..self }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Preserves the old data of `range`. Call it before the range changes.
    pub fn save(&self, disk: &File, range: &Range<u64>) {
        let mut blocks = self.blocks.lock();
        for block in self.blocks_in(range) {
            if self.budget.has_failed() {
                return;
            }
            let is_needed = blocks.needed.as_ref().is_none_or(|needed| needed.any(&block));
            let unit = blocks.changed.block_bytes();
            let part = block.start.max(range.start - range.start % unit)
                ..block.end.min(range.end.next_multiple_of(unit));
            let runs = if is_needed { runs(&blocks.changed, &part, false) } else { Vec::new() };
            blocks.changed.set(&part);
            if let Err(error) = runs.iter().try_for_each(|run| self.copy(disk, &mut blocks, run)) {
                self.budget.fail_copy(&error);
            }
        }
    }

    fn copy(&self, disk: &File, blocks: &mut Blocks, run: &Range<u64>) -> io::Result<()> {
        self.write_buffer(blocks);
        let bytes = run.end - run.start;
        let data = &mut blocks.buffer.as_mut_slice()[..bytes as usize];
        disk.read_exact_at(data, self.codec.start() + run.start)?;
        self.budget.take(bytes)?;
        if is_zero(data) {
            blocks.copied.set(run);
        } else {
            self.room.take(&self.scratch, bytes)?;
            blocks.buffered = Some(run.clone());
        }
        Ok(())
    }

    /// Does the part of [`Self::save`] that the change need not wait for. Call it once the change is submitted.
    pub fn finish_saving(&self) {
        // Another queue may be copying. It empties the buffer too, and this queue's reads must not wait for it.
        if let Some(mut blocks) = self.blocks.try_lock() {
            self.write_buffer(&mut blocks);
        }
    }

    fn write_buffer(&self, blocks: &mut Blocks) {
        let Some(run) = blocks.buffered.take() else { return };
        let data = &blocks.buffer.as_slice()[..(run.end - run.start) as usize];
        if let Err(error) = self.scratch.write_all_at(data, run.start) {
            return self.budget.fail_copy(&error);
        }
        blocks.copied.set(&run);
    }

    /// The blocks that the guest has written since the preserved instant.
    pub fn changed(&self) -> Bitmap {
        self.blocks.lock().changed.clone()
    }

    /// Stops preserving the blocks that are not in `wanted`.
    pub fn need_only(&self, wanted: &Bitmap) {
        let needed = wanted.in_blocks_of(BLOCK_BYTES);
        self.blocks.lock().needed = Some(needed);
    }

    /// Reads whole blocks as they were at the preserved instant. `into` must be aligned for direct I/O.
    pub fn read(&self, disk: &File, offset: u64, into: &mut [u8]) -> io::Result<()> {
        disk.read_exact_at(into, self.codec.start() + offset)?;
        // Look for changed blocks only after the read. A block is marked as changed before the guest's write to it
        // begins. So if the read saw any new data, that block is marked by now.
        let changed: Vec<_> = {
            let mut blocks = self.blocks.lock();
            self.write_buffer(&mut blocks);
            let in_range = self.blocks_in(&(offset..offset + into.len() as u64));
            in_range
                .flat_map(|block| runs(&blocks.changed, &block, true))
                .map(|it| (blocks.copied.all(&it), it))
                .collect()
        };
        for (is_copied, block) in changed {
            let place = (block.start - offset) as usize..(block.end - offset) as usize;
            self.scratch.read_exact_at(&mut into[place], block.start)?;
            if !is_copied {
                return Err(io::Error::other(
                    "the guest has changed a block that was not preserved",
                ));
            }
        }
        self.codec.decrypt(offset, into);
        Ok(())
    }

    /// Stops preserving the blocks that lie wholly in the range. It must not run concurrently with a read.
    pub fn release(&self, range: &Range<u64>) {
        let is_whole = |block: &Range<u64>| range.start <= block.start && block.end <= range.end;
        for block in self.blocks_in(range).filter(is_whole) {
            let mut blocks = self.blocks.lock();
            self.write_buffer(&mut blocks);
            blocks.needed.iter_mut().for_each(|needed| needed.clear(&block));
            let copied = runs(&blocks.copied, &block, true);
            if !copied.is_empty() {
                blocks.copied.clear(&block);
                drop(blocks);
                let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                if fallocate(&self.scratch, hole, block.start, BLOCK_BYTES).is_ok() {
                    self.budget.refund(copied.iter().map(|run| run.end - run.start).sum());
                }
            }
        }
    }

    fn blocks_in(&self, range: &Range<u64>) -> impl Iterator<Item = Range<u64>> + use<> {
        let bytes = self.bytes;
        let end = if range.is_empty() { 0 } else { range.end.min(bytes).div_ceil(BLOCK_BYTES) };
        (range.start / BLOCK_BYTES..end)
            .map(move |block| block * BLOCK_BYTES..((block + 1) * BLOCK_BYTES).min(bytes))
    }
}

/// Returns the blocks within `range` that are in `set`, with adjacent blocks merged into runs. If `is_in` is false,
/// returns the blocks that are not in `set`. The range must be aligned to blocks.
fn runs(set: &Bitmap, range: &Range<u64>, is_in: bool) -> Vec<Range<u64>> {
    let (unit, mut runs) = (set.block_bytes(), Vec::<Range<u64>>::new());
    for start in range.clone().step_by(unit as usize) {
        let piece = start..(start + unit).min(range.end);
        match runs.last_mut() {
            _ if set.any(&piece) != is_in => {}
            Some(run) if run.end == start => run.end = piece.end,
            _ => runs.push(piece),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    const BLOCK: usize = BLOCK_BYTES as usize;
    const LENGTH: usize = 3 * BLOCK + 512;

    fn preserved(scratch_pages: u64) -> (File, Preserved) {
        let disk = tempfile::tempfile().unwrap();
        disk.write_all_at(&[1; LENGTH], 0).unwrap();
        let budget = Arc::new(Budget::new(scratch_pages * PAGE_BYTES));
        (disk, Preserved::new(LENGTH as u64, tempfile::tempfile().unwrap(), budget).unwrap())
    }

    fn change(disk: &File, preserved: &Preserved, offset: usize) {
        preserved.save(disk, &(offset as u64..offset as u64 + 1024));
        disk.write_all_at(&[9; 1024], offset as u64).unwrap();
    }

    #[test]
    fn a_preserved_block_keeps_its_old_content_until_it_is_released() {
        let (disk, preserved) = preserved(7);
        for offset in [BLOCK - 512, BLOCK - 512, BLOCK + 4000, BLOCK + 20_000, 100, 3 * BLOCK] {
            change(&disk, &preserved, offset);
        }
        let mut read = vec![0; LENGTH];
        preserved.read(&disk, 0, &mut read).unwrap();
        assert!(read == [1; LENGTH]);
        preserved.release(&(0..BLOCK_BYTES + 1));
        assert!(preserved.read(&disk, 0, &mut read[..BLOCK]).is_err());
        preserved.read(&disk, BLOCK_BYTES, &mut read[..BLOCK]).unwrap();
        assert!(read == [1; LENGTH]);
    }

    #[test]
    fn old_data_that_is_still_in_memory_is_read_and_released() {
        let (disk, preserved) = preserved(1);
        change(&disk, &preserved, 0);
        let mut read = vec![0; BLOCK];
        preserved.scratch.read_exact_at(&mut read, 0).unwrap();
        assert!(is_zero(&read), "the change has waited for the scratch file");
        preserved.release(&(0..BLOCK_BYTES));
        // The budget has one page, so this needs the one that was released.
        change(&disk, &preserved, BLOCK);
        preserved.read(&disk, BLOCK_BYTES, &mut read).unwrap();
        assert!(read == [1; BLOCK] && !preserved.budget.has_failed());
    }

    #[test]
    fn a_late_failure_of_the_scratch_file_fails_the_point() {
        let (disk, mut preserved) = preserved(1);
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(LENGTH as u64).unwrap();
        preserved.scratch = File::open(file.path()).unwrap();
        change(&disk, &preserved, 0);
        preserved.finish_saving();
        assert!(preserved.budget.has_failed());
        assert!(preserved.read(&disk, 0, &mut vec![0; BLOCK]).is_err());
    }

    #[test]
    fn only_needed_blocks_are_preserved_and_exceeding_the_budget_fails_the_point() {
        let (disk, preserved) = preserved(1);
        let mut wanted = Bitmap::new(BLOCK_BYTES);
        wanted.set(&(BLOCK_BYTES..3 * BLOCK_BYTES));
        preserved.need_only(&wanted);
        change(&disk, &preserved, 0);
        change(&disk, &preserved, BLOCK);
        assert!(!preserved.budget.has_failed());
        change(&disk, &preserved, 2 * BLOCK);
        assert!(preserved.budget.has_failed());
    }
}
