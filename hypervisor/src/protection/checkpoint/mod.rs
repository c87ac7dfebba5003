//! Checkpoints: point-in-time copies of a VM, to which it can be reverted any number of times (ADR 0023).
//!
//! ```text
//! <directory>/<vm>.<epoch>.<generation>.state   memory and devices, as in any saved state
//! <directory>/disk-<slot>.raw                   a sparse copy of each writable disk
//! <directory>/disk-<slot>.<key>.luks            the same for an encrypted disk
//! ```
//!
//! The copies of a thin checkpoint are in another directory, and stay incomplete ([`bellwether_tracking::thin`]).
//!
//! | | the driver | a background thread |
//! |---|---|---|
//! | take | pauses the guest, saves it, resumes it | copies the disks as of that instant ([`RunningCheckpoint`]) |
//! | revert | holds the locks, starts no guest | restores the content of the disks ([`RunningRevert`]) |
//!
//! Neither operation is valid until it is complete, and dropping either cancels it. A crash leaves an incomplete
//! directory, or disks that must be reverted again; the caller keeps track of that.

mod background;
mod revert;
mod take;

pub use background::Copied;
pub use revert::RunningRevert;
pub use take::{Copies, RunningCheckpoint, check_free_space};

use std::io;
use std::path::{Path, PathBuf};

use bellwether_types::encryption::checkpoint_name;

use crate::devices::block::Disk;

/// Adds the path to an I/O error's message.
fn about(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// The path of the checkpoint's copy of a disk.
fn disk_path(directory: &Path, disk: &Disk) -> PathBuf {
    directory.join(checkpoint_name(disk.index(), disk.codec().key_id()))
}

/// Where a thin checkpoint has its copies.
pub struct ThinPlace {
    pub directory: PathBuf,
    pub task: u64,
}

impl ThinPlace {
    fn path(&self, disk: &Disk) -> PathBuf {
        self.directory.join(bellwether_types::thin::name(
            self.task,
            disk.index(),
            disk.codec().key_id(),
        ))
    }
}
