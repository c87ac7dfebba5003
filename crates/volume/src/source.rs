//! Reads the data of a file or block device, and skips its holes.

use std::fs::{self, File, Metadata};
use std::ops::Range;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use bellwether_claim::DiskLock;
use bellwether_claim::identity::refresh_name;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::error::{Context, Result, VolumeError};

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// An open file or block device. What is appended after the opening is not read.
pub struct Source {
    pub file: File,
    pub path: PathBuf,
    pub(crate) metadata: Metadata,
    pub bytes: u64,
}

impl Source {
    /// Takes no lock.
    pub fn open(path: &Path) -> Result<Self> {
        refresh_name(path);
        // Opening anything else, such as a FIFO, could block.
        let kind = fs::metadata(path).context("open", path)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            let path = path.display();
            return Err(VolumeError::Refused(format!("`{path}` is not a file or block device")));
        }
        let file = DiskLock::open(path, true, 0).context("open", path)?;
        let metadata = file.metadata().context("read the size of", path)?;
        let bytes = seek(&file, SeekFrom::End(0)).context("read the size of", path)?;
        Ok(Self { file, path: path.into(), metadata, bytes })
    }

    /// The first range of data at or after `offset`.
    pub(crate) fn next_extent(&self, offset: u64) -> Result<Option<Range<u64>>> {
        next_extent(&self.file, &self.path, offset..self.bytes)
    }

    /// Calls `visit` with each range of data in ascending order, in pieces of at most `bytes_max`.
    pub fn for_each_chunk(
        &self,
        bytes_max: u64,
        mut visit: impl FnMut(Range<u64>) -> Result<()>,
    ) -> Result<()> {
        let mut offset = 0;
        while let Some(extent) = self.next_extent(offset)? {
            offset = extent.start;
            while offset < extent.end {
                let end = offset.saturating_add(bytes_max).min(extent.end);
                visit(offset..end)?;
                offset = end;
            }
        }
        Ok(())
    }

    pub(crate) fn read(&self, range: Range<u64>) -> Result<Vec<u8>> {
        let mut data = vec![0; (range.end - range.start) as usize];
        self.read_into(range.start, &mut data)?;
        Ok(data)
    }

    pub fn read_into(&self, offset: u64, data: &mut [u8]) -> Result<()> {
        self.file.read_exact_at(data, offset).context("read", &self.path)
    }

    /// Whether only reading can find its holes: on a block device, or on NFS before version 4.2.
    pub(crate) fn hides_holes(&self) -> Result<bool> {
        Ok(self.allocated_bytes() < self.bytes && self.next_extent(0)? == Some(0..self.bytes))
    }

    /// The space that a copy takes. For a block device that is unknown, and counts as 0.
    pub(crate) fn needed_bytes(&self) -> Result<u64> {
        let mut data_bytes = 0;
        self.for_each_chunk(u64::MAX, |extent| {
            data_bytes += extent.end - extent.start;
            Ok(())
        })?;
        Ok(data_bytes.min(self.allocated_bytes()))
    }

    fn allocated_bytes(&self) -> u64 {
        self.metadata.blocks().saturating_mul(STAT_BLOCK_BYTES)
    }
}

/// The first range of data in `within`. The path is for messages only.
pub fn next_extent(file: &File, path: &Path, within: Range<u64>) -> Result<Option<Range<u64>>> {
    let extent = seek(file, SeekFrom::Data(within.start))
        .and_then(|start| Ok(start..seek(file, SeekFrom::Hole(start))?));
    let extent = match extent {
        Err(Errno::NXIO) => return Ok(None),
        // Block devices do not know their holes.
        Err(Errno::INVAL | Errno::OPNOTSUPP) => within.clone(),
        extent => extent.context("find the data in", path)?,
    };
    // A running VM can discard the data between the two seeks, which leaves the range empty.
    let end = extent.end.max(extent.start + 1).min(within.end);
    Ok((extent.start < end).then_some(extent.start..end))
}
