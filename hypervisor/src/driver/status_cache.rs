//! The VMM's cached status, readable even while the driver is busy. The driver writes it and the API reads it.

use std::sync::Arc;

use bellwether_memory::LazyRestore;
use bellwether_types::{FencingMethod, Handover, PausePromise, VmId, VmmReason};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::base::exit;
use crate::base::gate::Hold;
use crate::devices::block::DiskFaults;
use crate::fencing::RunnerStatus;
use crate::fencing::claim_watch::claim_lost;
use crate::fencing::lease::LeaseGuard;
use crate::lifecycle::Phase;
use crate::machine::Machine;
use crate::migration::precopy::Watched;
use crate::migration::snapshot::Sealed;
use crate::protection::standby::{ProtectionStatus, Report, StandbyError};

/// A snapshot of the VMM's status.
pub struct View {
    /// `None` until a VM is created.
    pub vm_id: Option<VmId>,
    /// `None` until a Lock or Start has taken the locks.
    pub epoch: Option<u64>,
    pub phase: Phase,
    /// Why the guest has ended, or why restoring its memory has failed.
    pub reason: Option<String>,
    /// The problem with the claim or the locks that has paused the guest. Meaningful only while the guest is paused for
    /// that reason.
    pub claim_fault: Option<String>,
    /// A warning that names a deleted or replaced disk file and says how to rescue it.
    pub disk_warning: Option<String>,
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
        (phase, self.reason.clone().unwrap_or_default())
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
            self.reason.clone().unwrap_or_default()
        } else if held(Hold::Claim) {
            self.claim_fault.clone().unwrap_or_default()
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
            self.claim_fault.clone().unwrap_or_default()
        } else if held(Hold::Administrator) {
            VmmReason::Administrator.code().into()
        } else if let Some(warning) = &self.disk_warning {
            return ("running", VmmReason::DiskFile.with(warning));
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
            vm_id: None,
            epoch: None,
            phase: Phase::Empty,
            reason: None,
            claim_fault: None,
            disk_warning: None,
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
        self.0.lock()
    }

    /// Changes the cached status, and notifies waiters. Also updates the VM ID, epoch and state that the exit file will
    /// contain.
    pub fn update(&self, change: impl FnOnce(&mut View)) {
        let mut view = self.view();
        change(&mut view);
        exit::note(view.vm_id, view.epoch, view.shown().0);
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

impl RunnerStatus for StatusCache {
    fn lease(&self) -> Option<Arc<LeaseGuard>> {
        self.view().lease.clone()
    }

    fn disk_faults(&self) -> Option<Arc<DiskFaults>> {
        self.view().machine.as_ref().map(|machine| Arc::clone(&machine.disk_faults))
    }

    fn set_claim_fault(&self, reason: &str) {
        self.update(|view| view.claim_fault = Some(reason.to_owned()));
    }
}

impl ProtectionStatus for StatusCache {
    fn note_sync(&self, add: &mut dyn FnMut(&mut Report)) {
        add(&mut self.view().protection);
    }

    fn note_end(&self, error: &StandbyError) {
        self.update(|view| {
            view.protection.end_reason = Some(error.to_string());
            view.protection.is_suspended = matches!(error, StandbyError::Stopped);
        });
    }
}
