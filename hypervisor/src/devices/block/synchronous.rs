//! Synchronous disk access for the VMM's own devices. It is admitted like a guest's request.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use bellwether_claim::DiskLock;

use super::admission::{Admission, DELAY_POLL_INTERVAL, Effect, RETRY_INTERVAL};
use super::fault::Fault;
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
    /// Executes one access. The caller must be inside the vCPU gate. If `ignored_hold` names a hold on the gate, that
    /// hold does not block the access.
    pub fn access(
        &self,
        access: &mut Access<'_>,
        ignored_hold: Option<Hold>,
    ) -> Result<(), Refusal> {
        // Hold this lock during the access, so that `drain`, which takes it too, waits until the access has ended.
        let _in_flight = self.shared.lanes.active(0);
        self.access_alone(access, ignored_hold)
    }

    /// Tests the storage without changing the disk: reads a range, writes it back if `is_write`, and flushes.
    pub fn probe(
        &self,
        offset: u64,
        buffer: &mut [u8],
        is_write: bool,
        ignored_hold: Option<Hold>,
    ) -> Result<(), Refusal> {
        // No other write may come between the read and the write.
        let _in_flight = self.shared.lanes.active(0);
        self.access_alone(&mut Access::Read(offset, buffer), ignored_hold)?;
        if is_write {
            self.access_alone(&mut Access::Write(offset, buffer), ignored_hold)?;
        }
        self.access_alone(&mut Access::Flush, ignored_hold)
    }

    fn access_alone(
        &self,
        access: &mut Access<'_>,
        ignored_hold: Option<Hold>,
    ) -> Result<(), Refusal> {
        let (disk, faults) = (self.disk(), &self.shared.faults);
        let (what, range) = match access {
            Access::Read(at, data) => ("a read", *at..*at + data.len() as u64),
            Access::Write(at, data) => ("a write", *at..*at + data.len() as u64),
            Access::Flush => ("a flush", 0..0),
        };
        let effect = match access {
            Access::Write(..) => Effect::Change,
            Access::Read(..) | Access::Flush => Effect::Unchanged,
        };
        self.await_admission(effect, &range, ignored_hold)?;
        let outcome = execute(disk, access);
        if effect == Effect::Change
            && let Some(mirror) = disk.mirror()
        {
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

    /// Returns when the access may be executed at once.
    fn await_admission(
        &self,
        effect: Effect,
        range: &Range<u64>,
        ignored_hold: Option<Hold>,
    ) -> Result<(), Refusal> {
        let shared = &self.shared;
        let check_gate =
            || shared.check_gate(ignored_hold).ok_or(Refusal::Wait(DELAY_POLL_INTERVAL));
        loop {
            match shared.admit(check_gate()?, effect, range) {
                Admission::Granted => break,
                Admission::Wait(delay) => return Err(Refusal::Wait(delay)),
                Admission::Preserve(in_file) => {
                    let locked = shared.locked(ignored_hold);
                    if self.disk().thin().preserve(&locked, &[in_file]).is_err() {
                        return Err(Refusal::Wait(RETRY_INTERVAL));
                    }
                }
            }
        }
        check_gate()?;
        Ok(())
    }
}

fn execute(disk: &Disk, access: &mut Access<'_>) -> io::Result<()> {
    match access {
        Access::Read(offset, data) => disk.content().read_exact_at(data, *offset),
        Access::Write(offset, data) => disk.content().write_all_at(data, *offset),
        Access::Flush => Ok(disk.synced(disk.file().sync_data())?),
    }
}
