//! Registers the paths of reserved LUNs that come up while the guest runs.
//!
//! A path that was down when its LUN was reserved is not registered, and the LUN refuses writes on it. Registering the
//! path lets this host write, even if a successor has preempted this host's reservation meanwhile. So disk I/O is
//! stopped first, and resumes only when the LUN has confirmed that the reservation is still ours:
//!
//! ```text
//! a path comes up, or a disk request is refused
//!   --> pause the guest, drain its disks --> register --> ours ---------------> resume
//!                     ^                                   not ours, unknown --+
//!                     +-------------------------------------------------------+
//! ```

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use bellwether_claim::DiskLock;

use crate::base::gate::{Gate, Hold};
use crate::devices::block::DiskFaults;
use crate::fencing::RunnerStatus;

/// How often to check for new paths to a LUN. By default, multipathd takes up to 5 s to notice that a failed path is
/// back. Polling much faster registers most paths before multipathd sends I/O over them.
const POLL_PERIOD: Duration = Duration::from_millis(500);
/// While a disk error lasts, the LUNs' paths are registered again only once per this many polls, because the error may
/// have another cause than an unregistered path.
const POLLS_PER_RETRY: u32 = 20;
/// The timeout for draining the disk requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// A dummy disk slot, used to report an unconfirmed reservation as a disk fault. It sorts after all real slots.
const FAULT_SLOT: usize = usize::MAX;

/// The thread that watches the reserved LUNs, until this is dropped.
pub struct LunWatch(Option<(Sender<()>, JoinHandle<()>)>);

impl LunWatch {
    /// Starts the watch if the VM has a reserved LUN.
    pub fn start_if_needed(status: &dyn RunnerStatus) -> io::Result<Option<Self>> {
        if DiskLock::reserved_luns().is_empty() {
            return Ok(None);
        }
        let Some(faults) = status.disk_faults() else { return Ok(None) };
        let mut watcher = Watcher::new(faults, Reserved);
        let (sender, ended) = channel();
        let thread = thread::Builder::new().name("luns".into()).spawn(move || {
            while ended.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout) {
                watcher.poll();
            }
            // This thread ends when the VMM releases its claim. By then another hold keeps the vCPU gate closed, so
            // this call only removes the watcher's own hold and does not resume the guest.
            watcher.resume();
        })?;
        Ok(Some(Self(Some((sender, thread)))))
    }
}

impl Drop for LunWatch {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.0.take() {
            drop(sender);
            let _panicked = thread.join();
        }
    }
}

/// The LUNs of a VM.
trait Luns {
    fn has_new_path(&self) -> bool;
    /// Registers the reservation key on every working path to the LUNs. Returns false if another host has reserved one
    /// of the LUNs.
    fn register_paths(&self) -> io::Result<bool>;
}

/// The LUNs that this process has reserved.
struct Reserved;

impl Luns for Reserved {
    fn has_new_path(&self) -> bool {
        DiskLock::reserved_luns().iter().any(|lun| lun.has_new_path())
    }

    fn register_paths(&self) -> io::Result<bool> {
        let luns = DiskLock::reserved_luns();
        luns.iter().try_fold(true, |are_ours, lun| Ok(are_ours && lun.register_paths()?))
    }
}

struct Watcher<L> {
    faults: Arc<DiskFaults>,
    luns: L,
    /// The number of consecutive polls that have seen a disk error.
    error_polls: u32,
}

impl<L: Luns> Watcher<L> {
    fn new(faults: Arc<DiskFaults>, luns: L) -> Self {
        Self { faults, luns, error_polls: 0 }
    }

    fn gate(&self) -> &Gate {
        self.faults.gate()
    }

    fn poll(&mut self) {
        if !self.is_due() {
            return;
        }
        self.gate().hold(Hold::LunPaths);
        if !self.gate().wait_disks_idle(DRAIN_TIMEOUT) {
            return;
        }
        let why = match self.luns.register_paths() {
            Ok(true) => {
                tracing::info!("registered all available paths of the VM's LUNs");
                return self.resume();
            }
            Ok(false) => "a later runner or another system has reserved a LUN of this VM".into(),
            Err(error) => format!("cannot confirm the reservation of a LUN: {error}"),
        };
        self.faults.hold_without_request(FAULT_SLOT, why);
    }

    fn resume(&self) {
        self.faults.clear_fault(FAULT_SLOT);
        self.gate().release(Hold::LunPaths);
    }

    fn is_due(&mut self) -> bool {
        let has_error = self.gate().is_held(Hold::DiskError);
        self.error_polls = if has_error { self.error_polls.wrapping_add(1) } else { 0 };
        // Do not register a LUN's multipath paths before the guest has started. Registering requires that nothing
        // writes to the disks, but a revert to a checkpoint may be writing at that time, and closing the vCPU gate
        // would not stop it.
        let has_guest = !self.gate().is_held(Hold::NotStarted);
        has_guest
            && (self.gate().is_held(Hold::LunPaths)
                || self.error_polls % POLLS_PER_RETRY == 1
                || self.luns.has_new_path())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    struct FakeLun {
        gate: Arc<Gate>,
        has_new_path: Cell<bool>,
        /// `None` simulates a LUN that does not respond.
        is_ours: Cell<Option<bool>>,
        registrations: Cell<u32>,
    }

    impl Luns for &FakeLun {
        fn has_new_path(&self) -> bool {
            self.has_new_path.get()
        }

        fn register_paths(&self) -> io::Result<bool> {
            assert!(self.gate.is_still(), "a request is in flight");
            assert!(!self.gate.may_submit(Some(Hold::DiskError)), "a request could be submitted");
            self.has_new_path.set(false);
            self.registrations.set(self.registrations.get() + 1);
            self.is_ours.get().ok_or_else(|| io::ErrorKind::TimedOut.into())
        }
    }

    /// The LUN of a running guest.
    fn lun() -> FakeLun {
        let gate = Arc::new(Gate::new());
        gate.release(Hold::NotStarted);
        let is_ours = Cell::new(Some(true));
        FakeLun { gate, has_new_path: Cell::new(false), is_ours, registrations: Cell::new(0) }
    }

    fn watcher(lun: &FakeLun) -> Watcher<&FakeLun> {
        Watcher::new(DiskFaults::new(Arc::clone(&lun.gate)), lun)
    }

    #[test]
    fn a_new_path_is_registered_only_without_requests_in_flight() {
        let lun = lun();
        let mut watcher = watcher(&lun);
        watcher.poll();
        lun.has_new_path.set(true);
        let request = lun.gate.try_enter(None).unwrap();
        watcher.poll();
        assert_eq!(lun.registrations.get(), 0);
        drop(request);
        watcher.poll();
        assert_eq!((lun.registrations.get(), lun.gate.is_open()), (1, true));
    }

    #[test]
    fn nothing_is_written_until_the_reservation_is_confirmed() {
        let lun = lun();
        let mut watcher = watcher(&lun);
        lun.has_new_path.set(true);
        for answer in [None, Some(false), Some(true)] {
            lun.is_ours.set(answer);
            watcher.poll();
            assert_eq!(lun.gate.may_submit(Some(Hold::DiskError)), answer == Some(true));
            assert_eq!(watcher.faults.reason().is_empty(), answer == Some(true));
        }
    }

    #[test]
    fn a_reservation_conflict_triggers_registration_at_once_and_then_at_intervals() {
        let lun = lun();
        let mut watcher = watcher(&lun);
        watcher.faults.hold_without_request(0, "reservation conflict".into());
        for _ in 0..POLLS_PER_RETRY {
            watcher.poll();
            assert_eq!(lun.registrations.get(), 1);
        }
        watcher.poll();
        assert_eq!(lun.registrations.get(), 2);
    }
}
