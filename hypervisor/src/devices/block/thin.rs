//! Connects a disk to its thin checkpoints.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

use bellwether_tracking::thin::LockedDisk;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::time::Timespec;

use super::{Block, Disk, Shared};
use crate::base::gate::{Gate, Hold};
use crate::kvm::kick::borrow_event;

/// The pause in a guest's requests after which other writers are noticed. Each such pause costs two `stat` calls.
const QUIET_AFTER: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// A disk whose lock this VMM has taken.
pub struct Locked<'a> {
    disk: &'a Disk,
    gate: Option<&'a Gate>,
    /// A hold that the caller may write under, such as before the guest's start.
    ignored_hold: Option<Hold>,
}

impl<'a> Locked<'a> {
    /// For a caller that has checked the locks itself, while no guest runs.
    pub fn confirmed(disk: &'a Disk) -> Self {
        Self { disk, gate: None, ignored_hold: None }
    }
}

impl LockedDisk for Locked<'_> {
    fn file(&self) -> &File {
        self.disk.file()
    }

    fn is_owned(&self) -> bool {
        self.gate.is_none_or(|it| it.owns_disks() || it.may_submit(self.ignored_hold))
    }

    fn modified(&self) -> io::Result<(i64, u32)> {
        if !self.disk.may_be_cephfs() {
            return self.file().modified();
        }
        // Ceph keeps its clients' attributes current, so the MDS need not be asked.
        self.file().metadata().map(|it| (it.mtime(), it.mtime_nsec() as u32))
    }

    fn sync(&self) -> io::Result<()> {
        Ok(self.disk.sync_all()?)
    }
}

impl Shared {
    /// Returns when the idle lane's doorbell rings, or once the disk is watched for other writers.
    pub(super) fn watch_when_quiet(&self, lane: usize) {
        let mut doorbell =
            [PollFd::from_borrowed_fd(borrow_event(self.lanes.doorbell(lane)), PollFlags::IN)];
        while self.disk.thin().awaits_quiet() && poll(&mut doorbell, Some(&QUIET_AFTER)) == Ok(0) {
            self.disk.thin().note_quiet(&self.locked(None), || self.lanes.is_drained());
        }
    }

    pub(super) fn locked(&self, ignored_hold: Option<Hold>) -> Locked<'_> {
        Locked { disk: &self.disk, gate: Some(self.faults.gate()), ignored_hold }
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
