//! Writes a new sparse file, and flushes as it goes.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use bellwether_broker::fs;
use bellwether_luks::Codec;
use bellwether_types::size::SECTOR_BYTES;

use crate::error::{Context, Result, VolumeError};
use crate::source::{Source, allocated_bytes};

/// The most written data that may stay unflushed in the page cache. This keeps the final flush short, and the reported
/// progress accurate.
pub(crate) const UNFLUSHED_BYTES_MAX: u64 = 64 << 20;
/// The smallest hole that common file systems have.
const BLOCK_BYTES: usize = 4096;
static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// The ranges of `data` that remain when blocks of zeros are left out.
pub(crate) fn nonzero_runs(data: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    for (index, block) in data.chunks(BLOCK_BYTES).enumerate() {
        if block == &ZEROS[..block.len()] {
            continue;
        }
        let start = index * BLOCK_BYTES;
        match runs.last_mut() {
            Some(run) if run.end == start => run.end += block.len(),
            _ => runs.push(start..start + block.len()),
        }
    }
    runs
}

/// Writes into ranges of a file that hold no data yet. No range may be written twice, because zeros are skipped.
pub(crate) struct Writer<'a> {
    file: &'a File,
    path: &'a Path,
    pub(crate) codec: &'a Codec,
    unflushed_bytes: u64,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(file: &'a File, path: &'a Path, codec: &'a Codec) -> Self {
        Self { file, path, codec, unflushed_bytes: 0 }
    }

    pub(crate) fn set_len(&self, bytes: u64) -> Result<()> {
        if self.codec.key_id().is_some() && !bytes.is_multiple_of(SECTOR_BYTES) {
            return Err(VolumeError::Invalid(format!(
                "an encrypted disk cannot have {bytes} bytes; pad the file to a multiple of {SECTOR_BYTES}"
            )));
        }
        fs::set_len(self.file, self.codec.file_bytes(bytes)).context("set the size of", self.path)
    }

    pub(crate) fn allocated_bytes(&self) -> Result<u64> {
        Ok(allocated_bytes(&self.file.metadata().context("read the size of", self.path)?))
    }

    pub(crate) fn write(&mut self, offset: u64, data: &[u8]) -> Result<()> {
        for run in nonzero_runs(data) {
            let (at, run) = (offset + run.start as u64, &data[run]);
            self.codec.content(self.file).write_all_at(run, at).context("write", self.path)?;
            self.wrote(run.len() as u64)?;
        }
        Ok(())
    }

    /// Makes the file a reflink of the whole source. If the storage does not support that, returns false and leaves the
    /// file empty.
    pub(crate) fn reflink(&self, source: &Source) -> Result<bool> {
        match fs::clone_file(&source.file, self.file) {
            Ok(()) => Ok(true),
            Err(_) => self.set_len(0).map(|()| false),
        }
    }

    /// Has the kernel or the NFS server copy a range, and returns the offset that it reached.
    ///
    /// File systems decline this with many different errors. They are ignored, because the fallback to reading and
    /// writing reports any real error.
    pub(crate) fn offload(&mut self, source: &Source, range: Range<u64>) -> Result<u64> {
        let mut offset = range.start;
        while offset < range.end {
            match fs::copy_range(&source.file, offset, self.file, offset, range.end - offset) {
                Ok(0) | Err(_) => break,
                Ok(copied) => offset += copied,
            }
        }
        self.wrote(offset - range.start)?;
        Ok(offset)
    }

    fn wrote(&mut self, bytes: u64) -> Result<()> {
        self.unflushed_bytes += bytes;
        if self.unflushed_bytes >= UNFLUSHED_BYTES_MAX {
            self.unflushed_bytes = 0;
            self.file.sync_data().context("flush", self.path)?;
        }
        Ok(())
    }
}
