//! Synchronous disk access for the VMM's own devices. An access goes through the same steps as a guest request does in
//! the disk's worker.

use std::io;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use bellwether_claim::DiskLock;

use super::fault::Fault;
use super::worker::{DELAY_POLL_INTERVAL, RETRY_INTERVAL};
use super::{Block, Disk};
use crate::base::gate::Hold;

/// One operation, with its offset. The buffer and the offset must be aligned for direct I/O.
pub enum Access<'a> {
    Read(u64, &'a mut [u8]),
    Write(u64, &'a [u8]),
    Flush,
}

/// Why an access was not completed. It can be repeated.
pub enum Refusal {
    /// Retry after this delay. Either the vCPU gate has closed, the disk is being moved or restored, or changed-block
    /// tracking cannot record the change yet.
    Wait(Duration),
    Storage(Fault),
}

impl Block {
    /// Executes one access. The caller must be inside the vCPU gate. If `despite` names a hold on the gate, that hold
    /// does not block the access.
    pub fn access(&self, access: &mut Access<'_>, despite: Option<Hold>) -> Result<(), Refusal> {
        // Hold this lock during the access, so that `drain`, which takes it too, waits until the access has ended.
        let _in_flight = self.shared.lanes.active(0);
        self.access_alone(access, despite)
    }

    /// Tests the storage without changing the disk: reads a range, writes it back if `is_write`, and flushes.
    pub fn probe(
        &self,
        offset: u64,
        buffer: &mut [u8],
        is_write: bool,
        despite: Option<Hold>,
    ) -> Result<(), Refusal> {
        // No other write may come between the read and the write.
        let _in_flight = self.shared.lanes.active(0);
        self.access_alone(&mut Access::Read(offset, buffer), despite)?;
        if is_write {
            self.access_alone(&mut Access::Write(offset, buffer), despite)?;
        }
        self.access_alone(&mut Access::Flush, despite)
    }

    fn access_alone(&self, access: &mut Access<'_>, despite: Option<Hold>) -> Result<(), Refusal> {
        let (disk, faults) = (self.disk(), &self.shared.faults);
        let (what, range) = match access {
            Access::Read(at, data) => ("a read", *at..*at + data.len() as u64),
            Access::Write(at, data) => ("a write", *at..*at + data.len() as u64),
            Access::Flush => ("a flush", 0..0),
        };
        let is_change = matches!(access, Access::Write(..));
        let may_submit = || faults.gate().may_submit(despite);
        let is_held = disk.mirror().is_some_and(|mirror| mirror.delays(is_change));
        if !may_submit() || is_held || !disk.filling().has_or_awaits(&range) {
            return Err(Refusal::Wait(DELAY_POLL_INTERVAL));
        }
        if is_change {
            let preserve = || {
                disk.thin().preserve_all(
                    &self.shared.locked(despite),
                    &[disk.codec().to_file(&range)],
                    &|_| Ok(()),
                )
            };
            if !disk.track(&range) || preserve().is_err() {
                return Err(Refusal::Wait(RETRY_INTERVAL));
            }
            disk.is_to_change(&range);
        }
        // Check the gate again, because recording the change and preserving the old content may have taken a long time.
        if !may_submit() {
            return Err(Refusal::Wait(DELAY_POLL_INTERVAL));
        }
        let outcome = execute(disk, access);
        if let Some(mirror) = disk.mirror().filter(|_| is_change) {
            mirror.mark(&range);
        }
        outcome.map_err(|error| {
            let why = format!("{what} of {}: {error}", disk.path().display());
            if DiskLock::is_shut_out(disk.file(), &error) {
                faults.shut_out(&why);
            }
            Refusal::Storage(Fault { why, may_repeat: !disk.has_lost() })
        })
    }
}

fn execute(disk: &Disk, access: &mut Access<'_>) -> io::Result<()> {
    match access {
        Access::Read(offset, data) => disk.content().read_exact_at(data, *offset),
        Access::Write(offset, data) => disk.content().write_all_at(data, *offset),
        Access::Flush => Ok(disk.synced(disk.file().sync_data())?),
    }
}
