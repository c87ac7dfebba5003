//! Connects a disk to its thin checkpoints.

use std::fs::File;
use std::io;

use bellwether_tracking::thin::LockedDisk;

use super::{Block, Disk, Shared};
use crate::gate::{Gate, Hold};

/// A disk whose lock this VMM has taken.
pub struct Locked<'a> {
    disk: &'a Disk,
    gate: Option<&'a Gate>,
    /// A hold that the caller may write under, such as before the guest's start.
    despite: Option<Hold>,
}

impl<'a> Locked<'a> {
    /// For a caller that has checked the locks itself, while no guest runs.
    pub fn confirmed(disk: &'a Disk) -> Self {
        Self { disk, gate: None, despite: None }
    }
}

impl LockedDisk for Locked<'_> {
    fn file(&self) -> &File {
        self.disk.file()
    }

    fn is_owned(&self) -> bool {
        self.gate.is_none_or(|it| it.owns_disks() || it.may_submit(self.despite))
    }

    fn sync(&self) -> io::Result<()> {
        Ok(self.disk.sync_all()?)
    }
}

impl Shared {
    pub(super) fn locked(&self, despite: Option<Hold>) -> Locked<'_> {
        Locked { disk: &self.disk, gate: Some(self.faults.gate()), despite }
    }
}

impl Block {
    pub fn locked(&self) -> Locked<'_> {
        self.shared.locked(None)
    }

    pub fn tend_checkpoints(&self) {
        let _repeated_next_time =
            self.disk().thin().tend(&self.locked(), || self.shared.lanes.is_drained());
    }

    /// Leaves the thin checkpoints to the disk's next writer. The disk must be drained and still locked.
    pub fn settle_checkpoints(&self) {
        if let Err(error) = self.disk().thin().settle(&Locked::confirmed(self.disk())) {
            tracing::warn!(%error, "the thin checkpoints are left as after a crash");
        }
    }
}
