//! A storage that is full holds every guest that writes into a hole of its disk. So no state file takes
//! the last of the room: a save or a move fails before that, and no guest notices.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

/// The part of a storage that state files leave to the disks, and the most that they leave.
const PART: u64 = 10;
const MOST: u64 = 1 << 30;
/// How much of what is kept may be written between two looks at the room that is left.
const LOOKS: u64 = 8;

/// What one file may still take.
#[derive(Debug)]
pub struct Room {
    /// Bytes that are not for state files; none where the storage does not tell its size.
    kept: u64,
    /// Bytes written since the last look.
    unseen: AtomicU64,
}

impl Room {
    /// Of the storage on which a file or a directory lies.
    pub fn of(file: &File) -> Self {
        let size =
            rustix::fs::fstatvfs(file).map_or(0, |fs| fs.f_blocks.saturating_mul(fs.f_frsize));
        Self { kept: (size / PART).min(MOST), unseen: AtomicU64::new(0) }
    }

    /// Fails if `bytes` more would take what is kept.
    pub fn take(&self, file: &File, bytes: u64) -> io::Result<()> {
        let unseen = self.unseen.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if self.kept == 0 || unseen < self.kept / LOOKS {
            return Ok(());
        }
        self.unseen.store(0, Ordering::Relaxed);
        let left = rustix::fs::fstatvfs(file)?;
        let left = left.f_bavail.saturating_mul(left.f_frsize);
        match left < self.kept.saturating_add(bytes) {
            false => Ok(()),
            true => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!(
                    "No space left: the last {} MiB are kept for the disks of VMs; {} MiB are \
                     free, and up to {} are to be written",
                    self.kept >> 20,
                    left >> 20,
                    bytes.div_ceil(1 << 20)
                ),
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_of_the_room_is_refused_and_less_is_not_looked_at() {
        let file = tempfile::tempfile().unwrap();
        let room = |kept| Room { kept, unseen: AtomicU64::new(0) };
        assert!(Room::of(&file).take(&file, 4096).is_ok());
        let refused = room(u64::MAX).take(&file, u64::MAX / 2).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::StorageFull);
        let text = refused.to_string();
        assert!(text.starts_with("No space left: the last ") && text.contains("disks of VMs"));
        assert!(text.ends_with(&format!("up to {} are to be written", 1u64 << 43)), "{text}");
        // Small steps add up.
        let room = room(1 << 60);
        let steps = (0..64).filter(|_| room.take(&file, 1 << 55).is_err()).count();
        assert_eq!(steps, 64 / 4);
        assert!(Room { kept: 0, unseen: AtomicU64::new(0) }.take(&file, u64::MAX / 2).is_ok());
    }
}
