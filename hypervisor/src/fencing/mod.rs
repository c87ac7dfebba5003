//! Keeps this VMM the VM's only runner.
//!
//! [`locks`] takes the claim and the disks' locks. [`lease`] and [`claim_watch`] close the gate as soon as another
//! runner could take them over.

pub mod claim_watch;
pub mod lease;
pub mod locks;
pub mod storage_timeout;

use std::sync::Arc;

use crate::devices::block::DiskFaults;
use lease::LeaseGuard;

/// The part of the VMM's status that fencing reads and writes.
pub trait RunnerStatus: Send + Sync {
    /// `None` for a VM that runs without a lease.
    fn lease(&self) -> Option<Arc<LeaseGuard>>;
    /// `None` until the machine is built.
    fn disk_faults(&self) -> Option<Arc<DiskFaults>>;
    /// Records the problem with the claim that is about to pause the guest.
    fn set_claim_fault(&self, reason: &str);
}
