//! The NVRAM disk, which holds a VM's UEFI variables and TPM state.
//!
//! An access must pass the vCPU gate like a guest's disk request. But a vCPU is blocked until the access ends, and a
//! blocked vCPU would hold up a save. So an access never waits for a closed gate:
//!
//! ```text
//! the disk is being moved or restored --> the call waits, for as long as the gate is open
//! the gate is closed ------------------+
//! storage error --> the guest pauses --+--> WouldBlock, and no vCPU executes another instruction
//! ```
//!
//! After [`io::ErrorKind::WouldBlock`] the device keeps the unwritten data, and includes it in its saved state. It
//! repeats the call when the gate next opens (`Board::on_wake`). That happens before the guest continues, so the guest
//! sees a write complete only once the data is on the disk.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Instant;

use bellwether_statefile::AlignedBuf;
use bellwether_types::vm::NVRAM_BYTES;
use parking_lot::Mutex;

use crate::base::barrier::{Outlet, Ticket};
use crate::base::gate::Hold;
use crate::devices::block::{
    Access, Block, DELAY_POLL_INTERVAL, DiskFaults, RETRY_INTERVAL, Refusal, wait,
};

/// The offset and length of each access to the NVRAM disk must be multiples of this.
pub const BLOCK_BYTES: usize = 4096;
/// The size of each half of the NVRAM disk: one for the UEFI variables, and one for the TPM's state.
pub const AREA_BYTES: u64 = NVRAM_BYTES / 2;

/// One half of the NVRAM disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    Uefi = 0,
    Tpm = 1,
}

/// Returns the current NVRAM disk. A disk move or a reopen can replace that disk while the vCPU gate is closed.
type Finder = dyn Fn() -> Option<Arc<Block>> + Send + Sync;

/// A handle to the NVRAM disk.
#[derive(Clone)]
pub struct Nvram {
    find: Arc<Finder>,
    faults: Arc<DiskFaults>,
    /// Whether a thread is waiting for the storage to recover.
    is_probing: Arc<AtomicBool>,
    held: Arc<HeldWrite>,
}

/// A vCPU's write that waits for the standby. A waiting vCPU would hold up the sync, so the guest is paused instead.
struct HeldWrite {
    faults: Arc<DiskFaults>,
    ticket: Mutex<Option<Ticket>>,
}

impl Outlet for HeldWrite {
    fn release(&self, _: bool) {
        let gate = self.faults.gate();
        if self.ticket.lock().is_some_and(|it| gate.barrier.admits(it)) {
            gate.release(Hold::Standby);
        }
    }
}

impl Nvram {
    pub fn new(
        find: impl Fn() -> Option<Arc<Block>> + Send + Sync + 'static,
        faults: Arc<DiskFaults>,
    ) -> Self {
        let held = Arc::new(HeldWrite { faults: Arc::clone(&faults), ticket: Mutex::default() });
        faults.gate().barrier.register(&held);
        Self { find: Arc::new(find), faults, is_probing: Arc::default(), held }
    }

    /// Fails with `WouldBlock`, and pauses the guest, until any standby has the data that a vCPU is about to write.
    pub fn await_standby(&self) -> io::Result<()> {
        let (gate, mut ticket) = (self.faults.gate(), self.held.ticket.lock());
        if ticket.take().is_some_and(|it| gate.barrier.admits(it)) {
            return Ok(());
        }
        let new = gate.barrier.ticket();
        if gate.barrier.admits(new) {
            return Ok(());
        }
        *ticket = Some(new);
        gate.hold(Hold::Standby);
        Err(io::Error::new(ErrorKind::WouldBlock, "the write waits for the standby"))
    }

    /// The disk's path, for messages.
    pub fn name(&self) -> String {
        (self.find)().map(|block| block.disk().path().display().to_string()).unwrap_or_default()
    }

    /// Refuses a disk of the wrong size.
    pub fn check(&self) -> io::Result<()> {
        match (self.find)().ok_or_else(absent)?.disk().bytes() {
            NVRAM_BYTES => Ok(()),
            bytes => Err(io::Error::new(
                ErrorKind::InvalidData,
                format!(
                    "NVRAM disk {} has {bytes} bytes instead of {NVRAM_BYTES}; restore it from a \
                     backup, or replace it with 4 MiB of zeros, which resets the UEFI variables \
                     and the TPM",
                    self.name()
                ),
            )),
        }
    }

    /// Reads from the UEFI or TPM area of the NVRAM disk. Before the guest's first start, this fails with `WouldBlock`
    /// if the range has not been restored from a backup yet.
    pub fn read(&self, area: Area, offset: u64, data: &mut [u8]) -> io::Result<()> {
        let at = place(area, offset, data.len())?;
        let mut buffer = AlignedBuf::new(data.len());
        self.run(&mut Access::Read(at, buffer.as_mut_slice()))?;
        data.copy_from_slice(buffer.as_slice());
        Ok(())
    }

    /// Writes to the UEFI or TPM area of the NVRAM disk. The data is durable only after [`Self::flush`].
    pub fn write(&self, area: Area, offset: u64, data: &[u8]) -> io::Result<()> {
        let at = place(area, offset, data.len())?;
        let mut buffer = AlignedBuf::new(data.len());
        buffer.as_mut_slice().copy_from_slice(data);
        self.run(&mut Access::Write(at, buffer.as_slice()))
    }

    pub fn flush(&self) -> io::Result<()> {
        self.run(&mut Access::Flush)
    }

    /// Pauses the guest with a disk error, until an operator resumes it.
    pub fn pause(&self, why: String) {
        if let Some(block) = (self.find)() {
            self.faults.hold_without_request(block.disk().index(), why);
        }
    }

    fn run(&self, access: &mut Access<'_>) -> io::Result<()> {
        let gate = self.faults.gate();
        // Before the guest's first start, only the VMM's driver calls this, and the driver holds the disk locks. The
        // access is therefore safe, although the `NotStarted` hold still keeps the gate closed.
        let ignored_hold = (!gate.has_opened()).then_some(Hold::NotStarted);
        while let Some(pass) = gate.try_enter(ignored_hold) {
            let block = (self.find)().ok_or_else(absent)?;
            let delay = match block.access(access, ignored_hold) {
                Ok(()) => return Ok(()),
                Err(Refusal::Wait(delay)) => delay,
                Err(Refusal::Storage(fault)) if ignored_hold.is_some() => {
                    return Err(io::Error::other(fault.why));
                }
                Err(Refusal::Storage(fault)) => {
                    self.faults.hold(block.disk().index(), fault);
                    self.start_probing(access);
                    break;
                }
            };
            drop(pass);
            let begun = Instant::now();
            while gate.is_open() && begun.elapsed() < delay {
                wait(DELAY_POLL_INTERVAL);
            }
            if ignored_hold.is_some() {
                break;
            }
        }
        // The thread that closed the gate may not have kicked the vCPUs yet.
        gate.kick_vcpus();
        Err(io::Error::new(ErrorKind::WouldBlock, "the NVRAM disk cannot be accessed now"))
    }

    /// Starts a thread that keeps testing the storage with an access like `access`, and resumes the guest once that
    /// succeeds.
    fn start_probing(&self, access: &Access<'_>) {
        if self.is_probing.swap(true, Ordering::SeqCst) {
            return;
        }
        let (offset, bytes) = match access {
            Access::Read(offset, data) => (*offset, data.len()),
            Access::Write(offset, data) => (*offset, data.len()),
            Access::Flush => (0, 0),
        };
        let (this, is_write) = (self.clone(), matches!(access, Access::Write(..)));
        let probing = move || {
            while !this.faults.gate().wait_open_within(RETRY_INTERVAL) {
                if this.probe(offset, bytes, is_write) {
                    break;
                }
            }
            this.is_probing.store(false, Ordering::SeqCst);
            // `is_probing` must be cleared before the guest resumes. The retried access may fail again, and must then
            // be able to start a new thread that tests the storage.
            if let Some(block) = (this.find)().filter(|it| this.may_repeat(it)) {
                this.faults.clear_fault(block.disk().index());
            }
        };
        if let Err(error) = thread::Builder::new().name("nvram".into()).spawn(probing) {
            self.is_probing.store(false, Ordering::SeqCst);
            tracing::warn!(%error, "cannot retry the NVRAM disk; resume the VM when it works again");
        }
    }

    fn may_repeat(&self, block: &Block) -> bool {
        self.faults.may_repeat(block.disk().index())
    }

    /// Tests the storage: reads a range, writes it back if `is_write` is set, and flushes. Returns whether all steps
    /// succeeded.
    fn probe(&self, offset: u64, bytes: usize, is_write: bool) -> bool {
        const IGNORED_HOLD: Option<Hold> = Some(Hold::DiskError);
        let Some(_pass) = self.faults.gate().try_enter(IGNORED_HOLD) else { return false };
        let Some(block) = (self.find)().filter(|it| self.may_repeat(it)) else { return false };
        block.probe(offset, AlignedBuf::new(bytes).as_mut_slice(), is_write, IGNORED_HOLD).is_ok()
    }
}

fn absent() -> io::Error {
    io::Error::new(ErrorKind::NotFound, "the VM has no NVRAM disk any more; restart it")
}

/// Validates an access to one half of the NVRAM disk, and returns the access's offset from the start of the disk.
fn place(area: Area, offset: u64, bytes: usize) -> io::Result<u64> {
    let is_aligned = (offset | bytes as u64).is_multiple_of(BLOCK_BYTES as u64);
    if is_aligned && offset.saturating_add(bytes as u64) <= AREA_BYTES {
        Ok(area as u64 * AREA_BYTES + offset)
    } else {
        Err(io::Error::new(
            ErrorKind::InvalidInput,
            format!("{bytes} bytes at {offset} are not whole blocks of an NVRAM area"),
        ))
    }
}
