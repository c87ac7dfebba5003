//! Reads the data of a file or block device, and skips its holes.

use std::fs::{File, Metadata};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bellwether_broker::fs::{self, DataMap, Kind};
use bellwether_claim::{DiskLock, may_be_cephfs};
use bellwether_luks::Codec;
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use crate::error::{Context, Result, VolumeError};

/// The unit of `st_blocks`.
const STAT_BLOCK_BYTES: u64 = 512;

/// An open file or block device. Data that is appended after it was opened is not read, nor are the zeros
/// that Ceph has added after a host's loss.
pub struct Source {
    pub file: File,
    pub path: PathBuf,
    pub(crate) metadata: Metadata,
    pub bytes: u64,
    pub(crate) codec: Codec,
    /// The most that a copy reads per second; `None` for no limit.
    pub(crate) bytes_per_s: Option<NonZeroU64>,
    /// The offset at which reading starts; earlier data is skipped.
    pub(crate) start: u64,
    /// Made at the first read, when the caller holds its locks.
    pub(crate) data: OnceLock<DataMap>,
}

impl Source {
    /// Opens a file or block device, without locking it. An encrypted file is read as its guest sees it.
    pub fn open(path: &Path) -> Result<Self> {
        let source = Self::open_verbatim(path)?;
        let codec = Codec::open(path, &source.file).context("open", path)?;
        Ok(Self { bytes: source.bytes.saturating_sub(codec.start()), codec, ..source })
    }

    /// Like [`Self::open`], but an encrypted file is read as it is stored, which needs no key.
    pub fn open_verbatim(path: &Path) -> Result<Self> {
        fs::refresh_name(path);
        // Opening anything else, such as a FIFO, could block.
        if !matches!(fs::stat(path).context("open", path)?.kind, Kind::File | Kind::BlockDevice) {
            let path = path.display();
            return Err(VolumeError::Refused(format!("`{path}` is not a file or block device")));
        }
        let file = DiskLock::open(path, true, 0).context("open", path)?;
        let metadata = file.metadata().context("read the size of", path)?;
        let bytes = seek(&file, SeekFrom::End(0)).context("read the size of", path)?;
        let bytes = fs::true_len(&file, bytes).context("read the size of", path)?;
        Ok(Self {
            file,
            path: path.into(),
            metadata,
            bytes,
            codec: Codec::default(),
            bytes_per_s: None,
            start: 0,
            data: OnceLock::new(),
        })
    }

    /// The first range of data at or after `offset`.
    pub(crate) fn next_extent(&self, offset: u64) -> Result<Option<Range<u64>>> {
        let data = self.data.get_or_init(|| DataMap::of(&self.file, || true));
        let within = self.codec.to_file(&(offset..self.bytes));
        Ok(next_extent(data, &self.file, &self.path, within)?.map(|it| self.codec.to_disk(&it)))
    }

    /// Calls `visit` with each range of data in ascending order, in chunks of at most `bytes_max`.
    pub fn for_each_chunk(
        &self,
        bytes_max: u64,
        mut visit: impl FnMut(Range<u64>) -> Result<()>,
    ) -> Result<()> {
        let mut offset = self.start;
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
        self.codec.content(&self.file).read_exact_at(data, offset).context("read", &self.path)
    }

    /// Whether the source's holes can be found only by reading it: on a block device, on CephFS, or on NFS before
    /// version 4.2.
    pub(crate) fn hides_holes(&self) -> Result<bool> {
        // On CephFS, even the extents of a `DataMap` can contain holes.
        let is_sparse = self.allocated_bytes() < self.bytes;
        Ok(may_be_cephfs(&self.file) || (is_sparse && self.next_extent(0)? == Some(0..self.bytes)))
    }

    /// The space that a copy of the source takes. For a block device the space is unknown, and 0 is returned.
    pub(crate) fn needed_bytes(&self) -> Result<u64> {
        let mut data_bytes = 0;
        self.for_each_chunk(u64::MAX, |extent| {
            data_bytes += extent.end - extent.start;
            Ok(())
        })?;
        Ok(data_bytes.min(self.allocated_bytes()))
    }

    pub(crate) fn allocated_bytes(&self) -> u64 {
        allocated_bytes(&self.metadata)
    }
}

pub(crate) fn allocated_bytes(metadata: &Metadata) -> u64 {
    metadata.blocks().saturating_mul(STAT_BLOCK_BYTES)
}

/// The first range of data in `within`. The path is for messages only.
pub fn next_extent(
    data: &DataMap,
    file: &File,
    path: &Path,
    within: Range<u64>,
) -> Result<Option<Range<u64>>> {
    let extent = data
        .seek_data(file, within.start)
        .and_then(|start| Ok(start..data.seek_hole(file, start)?));
    let extent = match extent.as_ref().err().and_then(Errno::from_io_error) {
        Some(Errno::NXIO) => return Ok(None),
        // Block devices do not report holes, so the whole range counts as data.
        Some(Errno::INVAL | Errno::OPNOTSUPP) => within.clone(),
        _ => extent.context("find the data in", path)?,
    };
    // A running VM can discard the data between `seek_data` and `seek_hole`, which would leave the range empty. So
    // include at least one byte.
    let end = extent.end.max(extent.start + 1).min(within.end);
    Ok((extent.start < end).then_some(extent.start..end))
}
