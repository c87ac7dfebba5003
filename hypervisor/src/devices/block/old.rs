//! Copies a disk's content as of one instant into a file while the guest keeps writing (copy before write).
//!
//! ```text
//! the guest issues a block write --> copied already? -- yes ---------------> it is changed
//!                                         \-- no --> it is copied first ----^
//! meanwhile all blocks with data are copied, one after the other
//! ```
//!
//! A block is locked while it is copied, so that it cannot change midway. If copying a block fails, the whole file is
//! abandoned, and the guest's requests neither fail nor wait. A crash leaves an incomplete file, which is never
//! reported as complete.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bellwether_broker::fs::{DataMap, clone_file, may_be_cephfs};
use bellwether_statefile::{AlignedBuf, SpaceReserve};
use parking_lot::Mutex;

use super::is_zero;

/// The unit of copying. The guest's first write to a block waits until that block has been copied.
const BLOCK: u64 = 128 << 10;
/// The copy is synced after this many bytes, so that the final sync is short.
const SYNC_BYTES: u64 = 64 << 20;
/// Number of blocks that can be copied concurrently.
const TURNS: usize = 16;

/// A checkpoint's copy of one disk, with the content that the disk had at the checkpoint's instant.
pub struct OldContent {
    to: File,
    /// The disk's length at the checkpoint's instant.
    bytes: u64,
    room: SpaceReserve,
    written_bytes: AtomicU64,
    /// A bit for each block, set once the block has been copied.
    copied: Vec<AtomicU64>,
    /// Set if the file system cloned the whole disk (reflink).
    is_cloned: AtomicBool,
    /// Block n is copied under lock `n % TURNS`. Each lock holds the buffer for that copy.
    turns: [Mutex<AlignedBuf>; TURNS],
    failure: OnceLock<io::Error>,
}

impl OldContent {
    /// Prepares to copy a disk of `bytes` into the empty file `to`. Nothing is copied yet.
    pub fn new(to: File, bytes: u64) -> io::Result<Self> {
        bellwether_broker::fs::set_len(&to, bytes)?;
        let words = bytes.div_ceil(BLOCK).div_ceil(64);
        Ok(Self {
            room: SpaceReserve::of(&to),
            written_bytes: AtomicU64::new(0),
            to,
            bytes,
            copied: (0..words).map(|_| AtomicU64::new(0)).collect(),
            is_cloned: AtomicBool::new(false),
            turns: std::array::from_fn(|_| Mutex::new(AlignedBuf::new(BLOCK as usize))),
            failure: OnceLock::new(),
        })
    }

    /// Tries to clone the disk at the checkpoint's instant. If that succeeds, the copy is complete and no
    /// copy-before-write is needed.
    pub fn try_clone_now(&self, disk: &File) -> bool {
        let is_cloned = clone_file(disk, &self.to).is_ok();
        self.is_cloned.store(is_cloned, Ordering::SeqCst);
        is_cloned
    }

    /// Copies the blocks of `range` that have not been copied yet. Call it before the range is changed.
    pub fn save(&self, disk: &File, range: &Range<u64>) {
        let end = range.end.min(self.bytes).div_ceil(BLOCK);
        for block in range.start / BLOCK..end {
            if self.failure.get().is_some() {
                return;
            }
            if let Err(error) = self.copy(disk, block) {
                tracing::warn!(%error, "cannot copy disk data for the checkpoint; the guest keeps running");
                let _failed_before = self.failure.set(error);
            }
        }
    }

    /// Copies all remaining blocks and syncs the file. `may_continue` is called with each block's length, and cancels
    /// the copy by returning false. Returns the space that the file uses.
    pub fn complete(&self, disk: &File, may_continue: impl Fn(u64) -> bool) -> io::Result<u64> {
        let mut next = if self.is_cloned.load(Ordering::SeqCst) { None } else { Some(0) };
        let (map, mut unsynced) = (DataMap::of(disk, || may_continue(0)), 0);
        while let Some(block) = next.and_then(|next| self.next_data(&map, disk, next)) {
            if !may_continue(BLOCK) {
                return Err(io::Error::other("the copy was cancelled"));
            }
            self.check()?;
            self.copy(disk, block)?;
            unsynced += BLOCK;
            if unsynced >= SYNC_BYTES {
                self.to.sync_data()?;
                unsynced = 0;
            }
            next = Some(block + 1);
        }
        self.to.sync_all()?;
        self.check()?;
        // CephFS reports every file as fully allocated.
        if may_be_cephfs(&self.to) {
            return Ok(self.written_bytes.load(Ordering::Relaxed));
        }
        Ok(self.to.metadata()?.blocks() * 512)
    }

    /// Fails if the guest has changed a block whose old data could not be copied.
    fn check(&self) -> io::Result<()> {
        match self.failure.get() {
            Some(error) => Err(io::Error::new(error.kind(), error.to_string())),
            None => Ok(()),
        }
    }

    /// The next block that is not a hole. Skipping holes is safe: if the guest discarded a block after the checkpoint's
    /// instant, that block was copied first.
    fn next_data(&self, map: &DataMap, disk: &File, block: u64) -> Option<u64> {
        let data = data_from(map, disk, block * BLOCK).filter(|data| *data < self.bytes)?;
        Some(data / BLOCK)
    }

    fn is_copied(&self, block: u64) -> bool {
        self.copied[(block / 64) as usize].load(Ordering::Acquire) & 1 << (block % 64) != 0
    }

    fn copy(&self, disk: &File, block: u64) -> io::Result<()> {
        if self.is_copied(block) {
            return Ok(());
        }
        let turn = &self.turns[block as usize % TURNS];
        let mut buffer = turn.lock();
        if self.is_copied(block) {
            return Ok(());
        }
        let offset = block * BLOCK;
        let data = &mut buffer.as_mut_slice()[..BLOCK.min(self.bytes - offset) as usize];
        disk.read_exact_at(data, offset)?;
        if !is_zero(data) {
            self.room.take(&self.to, data.len() as u64)?;
            self.written_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
            self.to.write_all_at(data, offset)?;
        }
        self.copied[(block / 64) as usize].fetch_or(1 << (block % 64), Ordering::Release);
        Ok(())
    }
}

/// The offset of the first byte at or after `offset` that is not in a hole, if any.
pub fn data_from(map: &DataMap, file: &File, offset: u64) -> Option<u64> {
    match map.seek_data(file, offset) {
        Ok(data) => Some(data),
        Err(error) if error.raw_os_error() == Some(libc::ENXIO) => None,
        // A block device, or a file system without SEEK_DATA: assume that there is data.
        Err(_) => Some(offset),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LENGTH: u64 = 5 * BLOCK + 512;

    fn disk() -> File {
        let disk = tempfile::tempfile().unwrap();
        disk.set_len(LENGTH).unwrap();
        disk
    }

    fn content(file: &File) -> Vec<u8> {
        let mut bytes = vec![0; LENGTH as usize];
        file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    fn copy_of(bytes: u64) -> (File, OldContent) {
        let to = tempfile::tempfile().unwrap();
        (to.try_clone().unwrap(), OldContent::new(to, bytes).unwrap())
    }

    /// Writes to the disk as the block device does: it saves the old content first.
    fn change(disk: &File, old: &OldContent, offset: u64, data: &[u8]) {
        old.save(disk, &(offset..offset + data.len() as u64));
        disk.write_all_at(data, offset).unwrap();
    }

    #[test]
    fn copy_keeps_the_old_content_despite_concurrent_writes() {
        let disk = disk();
        for (block, byte) in [(0, 1), (2, 2), (5, 3)] {
            disk.write_all_at(&[byte; 512], block * BLOCK).unwrap();
        }
        let before = content(&disk);
        let (copy, old) = copy_of(LENGTH);
        // Write across two blocks, into a hole, and past the end as if the disk had grown.
        change(&disk, &old, BLOCK - 100, &[9; 200]);
        change(&disk, &old, 3 * BLOCK, &[9; 512]);
        change(&disk, &old, LENGTH - 512, &[9; 1024]);
        let asked = AtomicU64::new(0);
        old.complete(&disk, |bytes| asked.fetch_add(bytes, Ordering::Relaxed) < LENGTH).unwrap();
        change(&disk, &old, 2 * BLOCK, &[9; 512]);
        assert!(content(&copy) == before);
        assert!(content(&disk) != before);
        assert!(asked.into_inner() < LENGTH, "holes are not read");
    }

    #[test]
    fn failed_copy_does_not_block_guest_writes() {
        let disk = disk();
        disk.write_all_at(&[1; 512], 0).unwrap();
        let path = tempfile::NamedTempFile::new().unwrap();
        path.as_file().set_len(LENGTH).unwrap();
        let (_, mut old) = copy_of(LENGTH);
        old.to = File::open(path.path()).unwrap();
        change(&disk, &old, 0, &[9; 512]);
        change(&disk, &old, BLOCK, &[9; 512]);
        assert!(old.complete(&disk, |_| true).is_err());
        assert_eq!(content(&disk)[0], 9);
    }

    #[test]
    fn a_cancelled_copy_returns_an_error() {
        let disk = disk();
        disk.write_all_at(&[1; 512], 0).unwrap();
        assert!(copy_of(LENGTH).1.complete(&disk, |_| false).is_err());
    }
}
