//! Handles disk requests that fail because the storage is full, has an I/O error or has revoked the lock.
//!
//! ```text
//! request --failed, policy stop---> requeued, and the guest is paused: disk-error
//!    ^  ^                                               |  |
//!    |  +------------------- resume --------------------+  |
//!    +-- retried every two seconds, the guest paused ------+   it succeeds: the guest resumes
//! ```
//!
//! A guest that sees such an error treats its file system as broken: it stops writing, or loses cached data. The
//! error is therefore hidden for as long as the request can be retried, and VMs resume by themselves once the
//! storage has free space. If a retry would have to report the error, as after a flush that lost data, the VM stays
//! paused until an operator resumes it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::base::gate::{Gate, Hold};

/// A storage error that has paused the guest.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fault {
    pub why: String,
    /// Whether the request may be retried automatically, without an operator's resume.
    pub may_repeat: bool,
}

/// A disk's slot, and the number of one of its workers. Each worker retries its own requests.
type Lane = (usize, usize);

/// The disks that have a storage error, each with the error's cause. The guest stays paused while any disk has one.
pub struct DiskFaults {
    gate: Arc<Gate>,
    faults: Mutex<BTreeMap<Lane, Fault>>,
    shut_out: OnceLock<String>,
}

impl DiskFaults {
    pub fn new(gate: Arc<Gate>) -> Arc<Self> {
        Arc::new(Self { gate, faults: Mutex::default(), shut_out: OnceLock::new() })
    }

    pub fn gate(&self) -> &Gate {
        &self.gate
    }

    /// Pauses the guest, until [`Self::retry`] or [`Self::clear_fault`].
    pub fn hold(&self, disk: usize, fault: Fault) {
        self.hold_in((disk, 0), fault);
    }

    pub(super) fn hold_in(&self, lane @ (disk, _): Lane, fault: Fault) {
        let mut faults = self.faults.lock();
        if faults.get(&lane) != Some(&fault) {
            let why = &fault.why;
            tracing::error!(disk, why, "guest paused: disk request failed");
        }
        faults.insert(lane, fault);
        // Close the gate while still holding the mutex of `faults`, so that the status never shows a paused guest
        // without a reason.
        self.gate.hold(Hold::DiskError);
    }

    /// Pauses the guest for a fault that no request caused, until [`Self::retry`] or [`Self::clear_fault`].
    pub fn hold_without_request(&self, slot: usize, why: String) {
        self.hold(slot, Fault { why, may_repeat: false });
    }

    /// Pauses the guest permanently, whatever the disk's error policy: the storage has shut this runner out.
    pub fn shut_out(&self, why: &str) {
        if self.shut_out.set(format!("this runner was shut out of the storage: {why}")).is_ok() {
            tracing::error!(why, "guest paused: the storage has shut this runner out");
        }
        self.gate.hold(Hold::ShutOut);
    }

    pub fn why_shut_out(&self) -> Option<&str> {
        self.shut_out.get().map(String::as_str)
    }

    /// Clears all faults, and releases their hold on the vCPU gate. Each disk then retries its failed requests.
    pub fn retry(&self) {
        let mut faults = self.faults.lock();
        faults.clear();
        self.gate.release(Hold::DiskError);
    }

    /// Whether this disk has a fault that may be retried automatically.
    pub fn may_repeat(&self, disk: usize) -> bool {
        self.may_repeat_in((disk, 0))
    }

    pub(super) fn may_repeat_in(&self, lane: Lane) -> bool {
        self.faults.lock().get(&lane).is_some_and(|fault| fault.may_repeat)
    }

    /// Clears a disk's fault. The hold on the vCPU gate is released unless another disk also has a fault.
    pub fn clear_fault(&self, disk: usize) {
        (0..super::QUEUES_MAX).for_each(|lane| self.clear_in((disk, lane)));
    }

    pub(super) fn clear_in(&self, lane @ (disk, _): Lane) {
        let mut faults = self.faults.lock();
        if faults.remove(&lane).is_some() {
            tracing::info!(disk, "disk error cleared");
        }
        if faults.is_empty() {
            self.gate.release(Hold::DiskError);
        }
    }

    /// The cause of a disk fault, or an empty string if there is none. If several disks have a fault, the one in the
    /// lowest slot is reported.
    pub fn reason(&self) -> String {
        self.faults.lock().values().next().map(|fault| fault.why.clone()).unwrap_or_default()
    }
}
