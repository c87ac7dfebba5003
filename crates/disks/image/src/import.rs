//! Converts an image to a raw disk.
//!
//! ```text
//! refuse an existing target -> measure -> check free space -> copy data -> sync -> link final name -> sync
//! ```
//!
//! Until it is completely written, the disk is called `NAME.importing`. That file is removed if the import fails or
//! is cancelled. A disk under its final name is always complete.

use std::fs::File;
use std::io::{self, ErrorKind, Seek, SeekFrom};
use std::ops::ControlFlow;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bellwether_broker::fs::{Open, open, seek_data, seek_hole, space};
use bellwether_types::DiskFormat;
use rustix::io::Errno;

use crate::header::{ImageError, SECTOR_BYTES};
use crate::vhdx::Vhdx;
use crate::{Foreign, Joined, LAYOUT_BYTES, Qcow2, Stretch, Vmdk, described_bytes};

/// The size of one read.
const PIECE_BYTES: u64 = 1 << 20;
/// A block of zeroes, with the size of the smallest hole. Such blocks are not written.
static BLOCK: [u8; 64 << 10] = [0; 64 << 10];
/// The most data that is written between two syncs. This keeps the reported progress accurate, and keeps the host's
/// page cache from filling with data that nobody reads.
const UNSYNCED_BYTES_MAX: u64 = 256 << 20;

/// Why an import failed. A failed import leaves no file behind.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    #[error("`{}` already exists and is never overwritten; choose another name", path.display())]
    Exists { path: PathBuf },
    #[error(
        "`{}` exists: another import of this disk is running or was killed; if none is running, remove \
         the file",
        path.display()
    )]
    UnderWay { path: PathBuf },
    #[error(
        "the image's virtual size is {disk} bytes, more than the requested {asked}; a disk cannot be shrunk"
    )]
    Smaller { disk: u64, asked: u64 },
    #[error("{asked} bytes is not a multiple of the sector size (512 bytes)")]
    Odd { asked: u64 },
    #[error("the image needs at least {needed} MiB, but only {free} MiB are free for `{}`", path.display())]
    NoSpace { path: PathBuf, needed: u64, free: u64 },
    #[error("read the image: {0}")]
    Read(io::Error),
    #[error("{operation} `{}`: {source}", path.display())]
    Write { operation: &'static str, path: PathBuf, source: io::Error },
    #[error("import cancelled; the partial disk was removed")]
    Cancelled,
}

/// The result of an import.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Imported {
    /// The size of the disk.
    pub bytes: u64,
    /// The bytes that were written; the rest are holes.
    pub written_bytes: u64,
}

/// The image to import.
pub enum Source {
    Raw { file: File, bytes: u64 },
    Qcow2(Qcow2),
    Vhdx(Vhdx),
    Vmdk(Vmdk),
    Joined(Joined),
}

impl Source {
    /// Opens an image of this format, a file or a device.
    pub fn open(path: &Path, format: DiskFormat) -> Result<Self, ImageError> {
        let mut file = Self::open_file(path)?;
        if file.metadata()?.is_dir() {
            return Err(io::Error::from(ErrorKind::IsADirectory).into());
        }
        let bytes = file.seek(SeekFrom::End(0))?;
        match (format, identify(&file, bytes)?) {
            (DiskFormat::Qcow2, None | Some(Foreign::QCOW2)) => Ok(Self::Qcow2(Qcow2::open(file)?)),
            (given, Some(found)) => Err(ImageError::OtherFormat { given, found }),
            (DiskFormat::Raw, None) => check_complete(&file).and_then(|()| Self::raw(file)),
        }
    }

    /// Opens an image's file, unless it is a cluster's disk whose missing blocks would read as zeros.
    pub fn open_file(path: &Path) -> io::Result<File> {
        if path.canonicalize().is_ok_and(|it| it.with_added_extension("restoring").exists()) {
            return Err(io::Error::other(
                "it is still being filled from a backup or an image; let its VM run until that is done",
            ));
        }
        open(path, Open::read())
    }

    /// Treats a file as a raw disk, whatever its first bytes are.
    pub fn raw(mut file: File) -> Result<Self, ImageError> {
        match file.seek(SeekFrom::End(0))? {
            bytes if bytes == 0 || !bytes.is_multiple_of(SECTOR_BYTES) => {
                Err(ImageError::NotSectors(bytes))
            }
            bytes => Ok(Self::Raw { file, bytes }),
        }
    }

    /// The size of the disk.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Raw { bytes, .. } => *bytes,
            Self::Qcow2(image) => image.bytes(),
            Self::Vhdx(image) => image.bytes(),
            Self::Vmdk(image) => image.bytes(),
            Self::Joined(parts) => parts.bytes(),
        }
    }

    /// The extent of data or of zeroes that begins at `from`, which must be within the disk.
    pub fn stretch(&self, from: u64) -> io::Result<Stretch> {
        match self {
            Self::Raw { file, bytes } => raw_stretch(file, from, *bytes),
            Self::Qcow2(image) => Ok(image.stretch(from)?),
            Self::Vhdx(image) => image.stretch(from),
            Self::Vmdk(image) => image.stretch(from),
            Self::Joined(parts) => parts.stretch(from),
        }
    }

    /// Reads bytes of the disk.
    pub fn read_exact_at(&self, into: &mut [u8], offset: u64) -> io::Result<()> {
        match self {
            Self::Raw { file, .. } => file.read_exact_at(into, offset),
            Self::Qcow2(image) => image.read_exact_at(into, offset),
            Self::Vhdx(image) => image.read_exact_at(into, offset),
            Self::Vmdk(image) => image.read_exact_at(into, offset),
            Self::Joined(parts) => parts.read_exact_at(into, offset),
        }
    }
}

/// The extent of a file that begins at `from`, cut off at `end`.
pub(crate) fn raw_stretch(file: &File, from: u64, end: u64) -> io::Result<Stretch> {
    match seek_data(file, from) {
        Ok(start) if start > from => Ok(Stretch { end: start.min(end), is_data: false }),
        Ok(_) => Ok(Stretch { end: seek_hole(file, from)?.min(end), is_data: true }),
        Err(error) => match Errno::from_io_error(&error) {
            Some(Errno::NXIO) => Ok(Stretch { end, is_data: false }),
            // Block devices do not support seeking to holes.
            Some(Errno::INVAL) => Ok(Stretch { end, is_data: true }),
            _ => Err(error),
        },
    }
}

/// Identifies a file whose first or last sector shows that it is not a raw disk.
pub fn identify(file: &File, bytes: u64) -> io::Result<Option<Foreign>> {
    let mut sector = vec![0; bytes.min(SECTOR_BYTES) as usize];
    file.read_exact_at(&mut sector, 0)?;
    if let Some(found) = Foreign::of_start(&sector) {
        return Ok(Some(found));
    }
    file.read_exact_at(&mut sector, bytes.saturating_sub(SECTOR_BYTES))?;
    Ok(Foreign::of_end(&sector, bytes))
}

/// Refuses a raw file that is shorter than its partition table or its file system says. A block device is not checked,
/// because it may be one member of a RAID array.
pub fn check_complete(file: &File) -> Result<(), ImageError> {
    let metadata = file.metadata()?;
    let mut start = vec![0; metadata.len().min(LAYOUT_BYTES as u64) as usize];
    file.read_exact_at(&mut start, 0)?;
    match described_bytes(&start) {
        Some(described) if described > metadata.len() => {
            Err(ImageError::Incomplete { bytes: metadata.len(), described })
        }
        _ => Ok(()),
    }
}

/// The parameters of an import.
pub struct Import<'a> {
    pub source: &'a Source,
    /// The absolute path of the new raw disk, which must not exist yet.
    pub target: &'a Path,
    /// The size of the new disk; at least that of the image.
    pub bytes: u64,
}

impl Import<'_> {
    /// Creates the disk. `report` is called periodically with the bytes done and the total, and may cancel the
    /// import.
    pub fn run(
        &self,
        mut report: impl FnMut(u64, u64) -> ControlFlow<()>,
    ) -> Result<Imported, ImportError> {
        let (disk, asked) = (self.source.bytes(), self.bytes);
        if asked < disk {
            return Err(ImportError::Smaller { disk, asked });
        }
        if !asked.is_multiple_of(SECTOR_BYTES) {
            return Err(ImportError::Odd { asked });
        }
        let partial = Partial::create(self.target)?;
        partial.file.set_len(asked).map_err(partial.failed("set the size of"))?;
        let total = self.measure(&partial, &mut report)?;
        let written_bytes = self.copy(&partial, total, &mut report)?;
        partial.publish(self.target)?;
        Ok(Imported { bytes: asked, written_bytes })
    }

    /// Counts the bytes to copy, and checks the free space. A small image can claim more data than any storage holds.
    fn measure(
        &self,
        partial: &Partial,
        report: &mut impl FnMut(u64, u64) -> ControlFlow<()>,
    ) -> Result<u64, ImportError> {
        let free = free_bytes(&partial.path).map_err(partial.failed("check the free space for"))?;
        let (mut total, mut from) = (0, 0);
        while from < self.source.bytes() {
            let Stretch { end, is_data } = self.source.stretch(from).map_err(ImportError::Read)?;
            total += if is_data { end - from } else { 0 };
            from = end;
            if let Some(free) = free.filter(|free| total > *free) {
                let (path, needed) = (self.target.to_owned(), total.div_ceil(1 << 20));
                return Err(ImportError::NoSpace { path, needed, free: free >> 20 });
            }
            if report(0, 0).is_break() {
                return Err(ImportError::Cancelled);
            }
        }
        Ok(total)
    }

    /// Copies all data except zeroes, and returns the bytes written.
    fn copy(
        &self,
        partial: &Partial,
        total: u64,
        report: &mut impl FnMut(u64, u64) -> ControlFlow<()>,
    ) -> Result<u64, ImportError> {
        let mut buffer = vec![0; PIECE_BYTES as usize];
        let (mut from, mut done, mut written, mut synced) = (0, 0, 0, 0);
        while from < self.source.bytes() {
            let Stretch { mut end, is_data } =
                self.source.stretch(from).map_err(ImportError::Read)?;
            if is_data {
                end = end.min(from + PIECE_BYTES);
                let piece = &mut buffer[..(end - from) as usize];
                self.source.read_exact_at(piece, from).map_err(ImportError::Read)?;
                written += partial.write(piece, from)?;
                done += end - from;
            }
            from = end;
            if written - synced > UNSYNCED_BYTES_MAX {
                partial.file.sync_data().map_err(partial.failed("sync"))?;
                synced = written;
            }
            if report(done, total).is_break() {
                return Err(ImportError::Cancelled);
            }
        }
        Ok(written)
    }
}

/// The temporary file of an import, which is removed when this is dropped.
struct Partial {
    file: File,
    path: PathBuf,
}

impl Partial {
    fn create(target: &Path) -> Result<Self, ImportError> {
        if target.symlink_metadata().is_ok() {
            return Err(ImportError::Exists { path: target.to_owned() });
        }
        let mut name = target.to_owned().into_os_string();
        name.push(".importing");
        let path = PathBuf::from(name);
        // Only root and the creator may read a guest's disk.
        match open(&path, Open::write().create_new(0o600)) {
            Ok(file) => Ok(Self { file, path }),
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                Err(ImportError::UnderWay { path })
            }
            Err(source) => Err(ImportError::Write { operation: "create", path, source }),
        }
    }

    /// Writes the blocks that are not all zero, and returns the bytes written.
    fn write(&self, data: &[u8], offset: u64) -> Result<u64, ImportError> {
        let mut written = 0;
        for (place, block) in (offset..).step_by(BLOCK.len()).zip(data.chunks(BLOCK.len())) {
            if block != &BLOCK[..block.len()] {
                self.file.write_all_at(block, place).map_err(self.failed("write"))?;
                written += block.len() as u64;
            }
        }
        Ok(written)
    }

    /// Syncs the disk and gives it its final name, without replacing an existing file. It uses a hard link, which fails
    /// if the name exists. Not every storage supports `RENAME_NOREPLACE`.
    fn publish(self, target: &Path) -> Result<(), ImportError> {
        bellwether_broker::fs::sync_all(&self.file).map_err(self.failed("sync"))?;
        let failed = |operation| {
            move |source| ImportError::Write { operation, path: target.to_owned(), source }
        };
        std::fs::hard_link(&self.path, target).map_err(|source| match source.kind() {
            ErrorKind::AlreadyExists => ImportError::Exists { path: target.to_owned() },
            _ => failed("link")(source),
        })?;
        // Remove the temporary name before the directory is synced.
        drop(self);
        let synced = bellwether_broker::fs::sync_parent(target);
        synced.map_err(failed("sync the directory of")).inspect_err(|_| {
            let _removed = std::fs::remove_file(target);
        })
    }

    fn failed(&self, operation: &'static str) -> impl Fn(io::Error) -> ImportError {
        move |source| ImportError::Write { operation, path: self.path.clone(), source }
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        // If the removal fails, the next import of the same disk reports the file.
        let _removed = std::fs::remove_file(&self.path);
    }
}

/// The free space at `path`. `None` if the file system reports no size, as CephFS does before a manager has run.
fn free_bytes(path: &Path) -> io::Result<Option<u64>> {
    let storage = space(path)?;
    Ok((storage.total_bytes > 0).then_some(storage.available_bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_system_without_a_size_is_not_full() {
        assert_eq!(free_bytes(Path::new("/proc")).unwrap(), None);
        assert!(free_bytes(&std::env::temp_dir()).unwrap().is_some());
    }
}
