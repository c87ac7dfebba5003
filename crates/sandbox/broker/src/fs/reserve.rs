//! Reserves free space for VM disks. Full storage pauses every guest that writes to an unallocated part of its
//! disk. So a save or a migration fails before its state file uses the last of the free space, and no guest is
//! affected.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

/// State files leave space free for disks: a tenth of the storage's size, but at most `RESERVE_BYTES_MAX`.
const RESERVE_DIVISOR: u64 = 10;
const RESERVE_BYTES_MAX: u64 = 1 << 30;
/// How often free space is checked: once for every `reserve / CHECKS_PER_RESERVE` bytes written.
const CHECKS_PER_RESERVE: u64 = 8;

/// Keeps the writes to one file from using the free space that is reserved for disks.
#[derive(Debug)]
pub struct SpaceReserve {
    /// The bytes of free space that this file must leave for VM disks, or 0 if the storage does not report its size.
    kept: u64,
    /// Bytes written since free space was last checked.
    unseen: AtomicU64,
}

impl SpaceReserve {
    /// The free space that is reserved for disks on the file system that holds this file.
    pub fn of(file: &File) -> Self {
        let size =
            rustix::fs::fstatvfs(file).map_or(0, |fs| fs.f_blocks.saturating_mul(fs.f_frsize));
        Self::of_size(size)
    }

    fn of_size(bytes: u64) -> Self {
        Self { kept: (bytes / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX), unseen: AtomicU64::new(0) }
    }

    /// Fails if writing `bytes` more bytes in this directory would use reserved space.
    pub fn check(directory: &Path, bytes: u64) -> io::Result<()> {
        let space = super::space(directory)?;
        Self::of_size(space.total_bytes).take_of(bytes, || Ok(space.available_bytes))
    }

    /// Fails if writing `bytes` more bytes to `file` would use reserved space.
    pub fn take(&self, file: &File, bytes: u64) -> io::Result<()> {
        self.take_of(bytes, || {
            let left = rustix::fs::fstatvfs(file)?;
            Ok(left.f_bavail.saturating_mul(left.f_frsize))
        })
    }

    fn take_of(&self, bytes: u64, left: impl FnOnce() -> io::Result<u64>) -> io::Result<()> {
        let unseen = self.unseen.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if self.kept == 0 || unseen < self.kept / CHECKS_PER_RESERVE {
            return Ok(());
        }
        self.unseen.store(0, Ordering::Relaxed);
        let left = left()?;
        if left < self.kept.saturating_add(bytes) {
            Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!(
                    "No space left: the last {} MiB are reserved for the disks of VMs; {} MiB are \
                     free, and up to {} MiB more are to be written",
                    self.kept >> 20,
                    left >> 20,
                    bytes.div_ceil(1 << 20)
                ),
            ))
        } else {
            Ok(())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_is_enforced_and_small_writes_are_checked_in_batches() {
        let file = tempfile::tempfile().unwrap();
        let room = |kept| SpaceReserve { kept, unseen: AtomicU64::new(0) };
        assert!(SpaceReserve::of(&file).take(&file, 4096).is_ok());
        let refused = room(u64::MAX).take(&file, u64::MAX / 2).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        let text = refused.to_string();
        assert!(text.starts_with("No space left: the last ") && text.contains("disks of VMs"));
        assert!(
            text.ends_with(&format!("up to {} MiB more are to be written", 1u64 << 43)),
            "{text}"
        );
        // Small writes add up. Free space is checked after each eighth of the reserve, and each write here is a 32nd of
        // it. So every fourth write triggers a check, which fails.
        let room = room(1 << 60);
        let steps = (0..64).filter(|_| room.take(&file, 1 << 55).is_err()).count();
        assert_eq!(steps, 64 / 4);
        assert!(
            SpaceReserve { kept: 0, unseen: AtomicU64::new(0) }.take(&file, u64::MAX / 2).is_ok()
        );
    }
}
