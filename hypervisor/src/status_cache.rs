//! The VMM's cached status, readable even while the driver is busy. The driver writes it and the API reads it.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bellwether_memory::LazyRestore;
use bellwether_statefile::{Identity, SealedFile};
use bellwether_types::{FencingMethod, Handover, PausePromise, StateFileRef, VmmReason};
use tokio::sync::Notify;

use crate::claim_watch::claim_lost;
use crate::exit;
use crate::gate::Hold;
use crate::lease::LeaseGuard;
use crate::lifecycle::Phase;
use crate::machine::Machine;
use crate::precopy::Watched;
use crate::snapshot::{SaveTimes, Saved};
use crate::standby::Report;

/// A sealed state file, as the API reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sealed {
    pub file: StateFileRef,
    pub times: SaveTimes,
    pub bytes_written: u64,
    pub generation: u64,
}

impl Sealed {
    pub fn of(saved: Saved, identity: Identity) -> Self {
        let SealedFile { path, hash, bytes_written, len: bytes } = saved.file;
        let file = StateFileRef { path, hash, epoch: identity.epoch, bytes };
        Self { file, times: saved.times, bytes_written, generation: identity.generation }
    }
}

/// A snapshot of the VMM's status.
pub struct View {
    pub vm_id: String,
    pub epoch: u64,
    pub phase: Phase,
    /// Why the guest has ended, or why restoring its memory has failed. Empty otherwise.
    pub reason: String,
    /// The problem with the claim or the locks that has paused the guest. Meaningful only while the guest is paused for
    /// that reason.
    pub claim_fault: String,
    /// A warning that names a deleted or replaced disk file and says how to rescue it; empty if there is no such file.
    pub disk_warning: String,
    pub locked: bool,
    pub sealed: Option<Sealed>,
    /// The handover record in the claim.
    pub handover: Option<Handover>,
    /// The pause promise that the previous runner left in the claim.
    pub predecessor: Option<PausePromise>,
    /// How the storage can shut out a runner. `None` until a claim is held.
    pub fencing: Option<FencingMethod>,
    pub machine: Option<Arc<Machine>>,
    pub lease: Option<Arc<LeaseGuard>>,
    /// The memory restore, until it is complete.
    pub memory: Option<Arc<LazyRestore>>,
    /// Bytes of memory that were prefetched.
    pub ahead_bytes: u64,
    /// The last pre-copy, which may still be running.
    pub pre_copy: Option<Arc<Watched>>,
    pub protection: Report,
}

impl View {
    /// The state and reason strings that the API reports.
    pub fn shown(&self) -> (&'static str, String) {
        let phase = match self.phase {
            Phase::Empty => "empty",
            Phase::Created => "created",
            Phase::Loaded => "loaded",
            Phase::Sealed => "sealed",
            Phase::Exited => "exited",
            Phase::Running => return self.shown_running(),
        };
        (phase, self.reason.clone())
    }

    fn shown_running(&self) -> (&'static str, String) {
        // After a freeze of the host, this can run before the lease thread has paused the guest.
        let _or_paused_now = self.lease.as_ref().map(|it| it.permits());
        let held =
            |reason| self.machine.as_ref().is_some_and(|machine| machine.gate.is_held(reason));
        let shut_out = self.machine.as_ref().and_then(|machine| machine.disk_faults.why_shut_out());
        let why = if let Some(why) = shut_out {
            claim_lost(&why, true)
        } else if held(Hold::IoError) {
            self.reason.clone()
        } else if held(Hold::Claim) {
            self.claim_fault.clone()
        } else if held(Hold::Superseded) {
            VmmReason::Superseded.code().into()
        } else if held(Hold::Lease) {
            VmmReason::Lease.code().into()
        } else if held(Hold::Promise) {
            VmmReason::StorageSilent
                .with("neither the controllers nor the shared storage are responding")
        } else if held(Hold::DiskError) {
            let why = self.machine.as_ref().map(|machine| machine.disk_faults.reason());
            VmmReason::DiskError.with(why.unwrap_or_default())
        } else if held(Hold::LunPaths) {
            VmmReason::LunPaths.with("draining disk requests before registering a LUN path")
        } else if held(Hold::Unlocked) {
            self.claim_fault.clone()
        } else if held(Hold::Administrator) {
            VmmReason::Administrator.code().into()
        } else if !self.disk_warning.is_empty() {
            return ("running", VmmReason::DiskFile.with(&self.disk_warning));
        } else {
            // A save in progress still shows as running. It either seals the VM or leaves it unchanged.
            return ("running", String::new());
        };
        ("paused", why)
    }
}

/// The shared [`View`], and a notification for its changes.
pub struct StatusCache(Mutex<View>, Notify);

impl Default for StatusCache {
    fn default() -> Self {
        let view = View {
            vm_id: String::new(),
            epoch: 0,
            phase: Phase::Empty,
            reason: String::new(),
            claim_fault: String::new(),
            disk_warning: String::new(),
            locked: false,
            sealed: None,
            handover: None,
            predecessor: None,
            fencing: None,
            machine: None,
            lease: None,
            memory: None,
            ahead_bytes: 0,
            pre_copy: None,
            protection: Report::default(),
        };
        Self(Mutex::new(view), Notify::new())
    }
}

impl StatusCache {
    pub fn view(&self) -> MutexGuard<'_, View> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the cached status, and notifies waiters. Also updates the VM ID, epoch and state that the exit file will
    /// contain.
    pub fn update(&self, change: impl FnOnce(&mut View)) {
        let mut view = self.view();
        change(&mut view);
        exit::note(&view.vm_id, view.epoch, view.shown().0);
        self.1.notify_waiters();
    }

    pub async fn wait_until(&self, is_reached: impl Fn(&View) -> bool) {
        loop {
            let changed = self.1.notified();
            if is_reached(&self.view()) {
                return;
            }
            changed.await;
        }
    }
}
