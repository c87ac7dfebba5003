//! Brings the copy of an imported disk up to date, in place.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use bellwether_broker::fs::{self, DataMap, is_zero};
use bellwether_claim::DiskLock;
use bellwether_types::encryption::is_encrypted;
use rustix::fs::{Advice, FallocateFlags, fadvise};

use crate::disk::{open_locked, require_complete};
use crate::error::{Context, Result, VolumeError};
use crate::source::next_extent;
use crate::space::writing_to;
use crate::target::Target;
use crate::writer::UNFLUSHED_BYTES_MAX;

/// The unit in which data is compared, and written if it differs.
const BLOCK_BYTES: usize = 64 << 10;

/// An existing plain file, under the lock that VMMs take. No VM may have used it yet, because neither changed-block
/// tracking nor checkpoints learn of these writes.
pub struct Updated {
    target: Target,
    file: File,
    _lock: DiskLock,
    bytes: u64,
    unflushed_bytes: u64,
    buffer: Vec<u8>,
}

impl Updated {
    /// Fails with [`VolumeError::InUse`] if the lock is held. It never creates the file.
    pub fn open(target: Target) -> Result<Self> {
        let path = target.path();
        if is_encrypted(path) {
            let text = format!("`{}` is encrypted, and cannot be updated", path.display());
            return Err(VolumeError::Invalid(text));
        }
        let (file, lock) = open_locked(path)?;
        require_complete(path)?;
        fs::restore_len(&file).context("set the size of", path)?;
        let bytes = file.metadata().context("read the size of", path)?.len();
        Ok(Self { target, file, _lock: lock, bytes, unflushed_bytes: 0, buffer: Vec::new() })
    }

    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Checks that the storage allows [`Self::resize`].
    pub fn check_size(&self, bytes: u64) -> Result<()> {
        fs::check_len(&self.file, bytes).context("set the size of", self.target.path())
    }

    pub fn resize(&mut self, bytes: u64) -> Result<()> {
        if bytes != self.bytes {
            fs::set_len(&self.file, bytes).context("set the size of", self.target.path())?;
            self.bytes = bytes;
        }
        Ok(())
    }

    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        let written = self.file.write_all_at(data, offset).context("write", self.target.path());
        writing_to(self.target.storage(), || written)?;
        self.unflushed_bytes += data.len() as u64;
        if self.unflushed_bytes >= UNFLUSHED_BYTES_MAX {
            self.flush()?;
        }
        Ok(())
    }

    /// Like [`Self::write`], but leaves the blocks alone that already have this data.
    pub fn write_differences(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        self.read(offset, data.len())?;
        for (start, block) in (0..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES)) {
            if *block != self.buffer[start..start + block.len()] {
                self.write(offset + start as u64, block)?;
            }
        }
        Ok(())
    }

    /// Makes a range read as zeros, as a hole where the file system can punch one. Otherwise it writes zeros, and
    /// `proceed` can cancel that by returning an error.
    pub fn zero(&mut self, range: Range<u64>, proceed: impl Fn() -> Result<()>) -> Result<()> {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if range.is_empty()
            || fs::fallocate(&self.file, punch, range.start, range.end - range.start).is_ok()
        {
            return Ok(());
        }
        self.overwrite_with_zeros(range, proceed)
    }

    /// Skips the blocks that are zeros, so that holes stay holes, even where the file system hides them.
    fn overwrite_with_zeros(
        &mut self,
        mut range: Range<u64>,
        proceed: impl Fn() -> Result<()>,
    ) -> Result<()> {
        let (map, zeros) = (DataMap::default(), vec![0; BLOCK_BYTES]);
        while let Some(data) = next_extent(&map, &self.file, self.target.path(), range.clone())? {
            for offset in data.clone().step_by(BLOCK_BYTES) {
                proceed()?;
                let bytes = (data.end - offset).min(BLOCK_BYTES as u64) as usize;
                self.read(offset, bytes)?;
                if !is_zero(&self.buffer) {
                    self.write(offset, &zeros[..bytes])?;
                }
            }
            range.start = data.end;
        }
        Ok(())
    }

    /// Makes everything durable, including what a killed predecessor has left in the page cache.
    pub fn flush(&mut self) -> Result<()> {
        self.unflushed_bytes = 0;
        let flushed = fs::sync_all(&self.file).context("flush", self.target.path());
        if flushed.is_err() {
            // The cache holds data that the storage lacks, and the next comparison would trust it.
            let _only_advice = fadvise(&self.file, 0, None, Advice::DontNeed);
        }
        writing_to(self.target.storage(), || flushed)
    }

    fn read(&mut self, offset: u64, bytes: usize) -> Result<()> {
        self.buffer.resize(bytes, 0);
        self.file.read_exact_at(&mut self.buffer, offset).context("read", self.target.path())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn zeros_are_written_only_over_data_where_no_hole_can_be_punched() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("disk");
        let file = File::create(&path).unwrap();
        file.write_all_at(&[1; 8192], 0).unwrap();
        file.write_all_at(&[1; 8192], 8 << 20).unwrap();
        let mut disk = Updated::open(Target::new(None, &path).unwrap()).unwrap();
        disk.overwrite_with_zeros(512..(8 << 20) + 512, || Ok(())).unwrap();
        let expected = [vec![1; 512], vec![0; 8 << 20], vec![1; 7680]].concat();
        assert!(std::fs::read(&path).unwrap() == expected);
        assert!(file.metadata().unwrap().blocks() < 1024);
    }
}
