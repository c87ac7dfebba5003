//! An open file or block device, which reads as zeros beyond its end.
//!
//! In an encrypted file, offsets count from the end of the header, and all data is ciphertext. So the staging log and the
//! journal hold ciphertext too, and a failover needs no key.

use std::fs::File;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bellwether_broker::fs::DataMap;
use bellwether_broker::fs::{self, Open};
use bellwether_claim::DiskLock;
use bellwether_luks::Codec;
use bellwether_proto::v1;
use bellwether_types::encryption::header_bytes;
use bellwether_volume::{
    Context, Source, Target, if_found, lock_until, marker, next_extent, sync_parent,
};
use rustix::fs::{Advice, FallocateFlags, SeekFrom, fadvise, seek};

use crate::error::{Error, Result};
use crate::wire::{Changes, DATA_BYTES_MAX};

/// The most that is read or written at once.
pub const PIECE_BYTES: u64 = DATA_BYTES_MAX as u64;
/// The most written data that may stay unflushed in the page cache. This keeps the flush of a commit short.
const UNFLUSHED_BYTES_MAX: u64 = 64 << 20;

pub struct Disk {
    pub file: File,
    pub path: PathBuf,
    pub is_device: bool,
    header_bytes: u64,
    unflushed_bytes: AtomicU64,
    _lock: Option<DiskLock>,
}

/// Checks a file's path, and that its storage is mounted. The default storage has no marker file to check here; the
/// agent has already checked that storage.
pub fn target(file: Option<&v1::FileRef>) -> Result<Target> {
    let file = file.ok_or_else(|| Error::Invalid("a file of the replica has no path".into()))?;
    let storage = file.storage.as_ref();
    let target = Target::new(storage.map(|it| Path::new(&it.path)), Path::new(&file.path))?;
    if let Some(storage) = storage.filter(|it| !it.marker.is_empty()) {
        marker::require_any_cluster(target.storage(), &storage.marker)?;
    }
    Ok(target)
}

/// Splits a range into pieces of at most [`PIECE_BYTES`].
pub fn pieces(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let end = range.end;
    range.step_by(PIECE_BYTES as usize).map(move |start| start..end.min(start + PIECE_BYTES))
}

/// Removes a file. A missing file is not an error.
pub fn unlink(path: &Path) -> Result<()> {
    if_found(fs::remove_file(path).context("remove", path))?;
    Ok(())
}

impl Disk {
    pub fn new(file: File, path: &Path) -> Result<Self> {
        let is_device = !file.metadata().context("look up", path)?.is_file();
        Ok(Self {
            file,
            path: path.into(),
            is_device,
            header_bytes: header_bytes(path),
            unflushed_bytes: AtomicU64::new(0),
            _lock: None,
        })
    }

    /// Opens a file for reading, without a lock. `None` if it does not exist.
    pub fn peek(path: &Path) -> Result<Option<Self>> {
        if_found(Source::open_verbatim(path))?
            .map(|source| Self::new(source.file, path))
            .transpose()
    }

    /// Opens or creates a file, with the write lock that a VMM takes.
    pub fn lock(target: &Target, until: Instant) -> Result<Self> {
        Self::lock_as(target, false, until)
    }

    pub fn lock_as(target: &Target, is_shared: bool, until: Instant) -> Result<Self> {
        let path = target.path();
        let is_new = Self::peek(path)?.is_none();
        if is_new {
            target.create_directories()?;
        }
        let how = match (is_new, is_shared) {
            (true, _) => Open::read_write().create(0o600),
            (false, true) => Open::read(),
            (false, false) => Open::read_write(),
        };
        let file = fs::open(path, how).context("open", path)?;
        if is_new {
            sync_parent(path)?;
        }
        let lock = lock_until(&file, path, is_shared, until)?;
        Ok(Self { _lock: Some(lock), ..Self::new(file, path)? })
    }

    pub fn bytes(&self) -> Result<u64> {
        let end = seek(&self.file, SeekFrom::End(0)).context("read the size of", &self.path)?;
        Ok(end.saturating_sub(self.header_bytes))
    }

    pub fn codec(&self) -> Result<Codec> {
        Ok(Codec::of(&self.path).context("open", &self.path)?)
    }

    /// Copies the header of a file with the same key.
    pub fn copy_header(&self, from: &Self) -> Result<()> {
        let mut header = vec![0; self.header_bytes as usize];
        from.file.read_exact_at(&mut header, 0).context("read", &from.path)?;
        Ok(self.file.write_all_at(&header, 0).context("write", &self.path)?)
    }

    /// Checks that [`Self::resize`] can succeed.
    pub fn require_capacity(&self, bytes: u64) -> Result<()> {
        if self.is_device && self.bytes()? < bytes {
            return Err(Error::Refused(format!(
                "the device `{}` is smaller than the disk at the other site; enlarge it to {bytes} bytes",
                self.path.display()
            )));
        }
        Ok(fs::check_len(&self.file, self.header_bytes + bytes)
            .context("set the size of", &self.path)?)
    }

    /// Sets the file's size. Does nothing for a block device. Also does nothing if the size is already right, so that
    /// the modification time is kept.
    pub fn resize(&self, bytes: u64) -> Result<()> {
        if self.is_device || self.bytes()? == bytes {
            return self.require_capacity(bytes);
        }
        Ok(fs::set_len(&self.file, self.header_bytes + bytes)
            .context("set the size of", &self.path)?)
    }

    pub fn next_data(&self, within: Range<u64>) -> Result<Option<Range<u64>>> {
        let shift = self.header_bytes;
        let within = within.start + shift..within.end.saturating_add(shift);
        let found = next_extent(&DataMap::default(), &self.file, &self.path, within)?;
        Ok(found.map(|it| it.start - shift..it.end - shift))
    }

    /// The ranges of data in `within`, in order.
    pub fn data(&self, mut within: Range<u64>) -> impl Iterator<Item = Result<Range<u64>>> {
        std::iter::from_fn(move || {
            let found = self.next_data(within.clone()).transpose()?;
            within.start = found.as_ref().map_or(within.end, |range| range.end);
            Some(found)
        })
    }

    pub fn read(&self, range: &Range<u64>) -> Result<Vec<u8>> {
        let (mut data, mut done) = (vec![0; (range.end - range.start) as usize], 0);
        while done < data.len() {
            match self
                .file
                .read_at(&mut data[done..], self.header_bytes + range.start + done as u64)
            {
                Ok(0) => break,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                read => done += read.context("read", &self.path)?,
            }
        }
        Ok(data)
    }

    pub fn write(&self, offset: u64, data: &[u8]) -> Result<()> {
        self.file.write_all_at(data, self.header_bytes + offset).context("write", &self.path)?;
        let before = self.unflushed_bytes.fetch_add(data.len() as u64, Ordering::Relaxed);
        if before >= UNFLUSHED_BYTES_MAX {
            self.sync()?;
            self.drop_cache();
        }
        Ok(())
    }

    /// Zeroes a range, by punching a hole if possible.
    pub fn zero(&self, range: Range<u64>) -> Result<()> {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        if range.is_empty()
            || fs::fallocate(
                &self.file,
                punch,
                self.header_bytes + range.start,
                range.end - range.start,
            )
            .is_ok()
        {
            return Ok(());
        }
        for data in self.data(range) {
            for piece in pieces(data?) {
                self.write(piece.start, &vec![0; (piece.end - piece.start) as usize])?;
            }
        }
        Ok(())
    }

    /// Writes the part of the changes that lies below `end`.
    pub fn change(&self, changes: &Changes, end: u64) -> Result<()> {
        for (offset, data) in changes.extents().filter(|(offset, _)| *offset < end) {
            self.write(offset, &data[..(end - offset).min(data.len() as u64) as usize])?;
        }
        changes.zeros.iter().try_for_each(|range| self.zero(range.start..range.end.min(end)))
    }

    /// Flushes the file's data and metadata. The modification time must be durable, because the replica records it to
    /// detect changes by other programs.
    pub fn sync(&self) -> Result<()> {
        self.flushed(fs::sync_all(&self.file))
    }

    pub fn sync_data(&self) -> Result<()> {
        self.flushed(self.file.sync_data())
    }

    fn flushed(&self, result: std::io::Result<()>) -> Result<()> {
        self.unflushed_bytes.store(0, Ordering::Relaxed);
        // If the flush failed, drop the file's page cache. The cache holds data that the storage lacks, and the next
        // job would trust that data.
        Ok(result.inspect_err(|_| self.drop_cache()).context("flush", &self.path)?)
    }

    fn drop_cache(&self) {
        let _only_advice = fadvise(&self.file, 0, None, Advice::DontNeed);
    }
}
