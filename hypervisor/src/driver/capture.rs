//! The driver's part in backups. It creates points, aborts those that another command would invalidate, and tells each
//! disk's changed-block tracker who holds the claim.

use std::sync::Arc;

use bellwether_tracking::{Doubt, Owner, SAVE_PERIOD};

use super::{Driver, VmmError};
use crate::base::periodic::Periodic;
use crate::devices::block::PointError;
use crate::fencing::locks::Locks;
use crate::lifecycle::Phase;
use crate::machine::Machine;
use crate::protection::recovery_point::{Pause, Point, PointOptions};

impl Driver {
    pub(crate) fn cut(&mut self, options: PointOptions) -> Result<(Point, Pause), PointError> {
        let is_running = |it: &&Arc<Machine>| self.phase == Phase::Running && it.gate.owns_disks();
        let running = self.machine.as_ref().filter(is_running).zip(self.claimant.as_ref());
        let (machine, claimant) =
            running.ok_or(PointError::Aborted("the VM is not running on this node"))?;
        let (point, pause) = Point::cut(machine, claimant.vm_id, options)?;
        self.points.retain(|it| it.strong_count() > 0);
        self.points.push(Arc::downgrade(&point.budget));
        Ok((point, pause))
    }

    /// Aborts any checkpoint, disk move and points that are reading the disks. `why` completes the error message, after
    /// "the point was interrupted".
    pub(super) fn end_copies(&mut self, why: &'static str) {
        self.taking = None;
        self.interrupt_move(why);
        for point in self.points.iter().filter_map(std::sync::Weak::upgrade) {
            point.fail(PointError::Aborted(why));
        }
    }

    /// Tells each disk's changed-block tracker who holds the claim. Call this once the locks are held, and whenever the
    /// epoch or the set of disks has changed.
    pub(super) fn own_disks(&self) {
        let claim = self.claimant.as_ref().and_then(|it| it.claim_path.clone());
        let (Some(claim), Some(locks), Some(machine)) = (claim, &self.locks, &self.machine) else {
            return;
        };
        let owner = Owner { claim, epoch: locks.epoch(), previous_epoch: locks.previous_epoch() };
        for unit in machine.writable_disks() {
            unit.device.disk().tracker().set_owner(owner.clone());
            self.thin_directory()
                .into_iter()
                .for_each(|it| unit.device.disk().thin().set_directory(it));
        }
    }

    /// The directory of the VM's thin copies, on the storage of its claim.
    pub(super) fn thin_directory(&self) -> Option<std::path::PathBuf> {
        let claimant = self.claimant.as_ref()?;
        Some(bellwether_types::thin::directory(
            claimant.claim_path.as_ref()?.parent()?.parent()?,
            claimant.vm_id,
        ))
    }

    /// For disks under an instant restore, reloads the maps of restored blocks that the previous runner has left.
    pub(super) fn reload_restore_maps(&self) -> Result<(), VmmError> {
        for unit in self.machine()?.writable_disks() {
            let disk = unit.device.disk();
            let failed = |source| VmmError::Host { what: "read a disk's restore map", source };
            let renew = || self.locks.as_ref().map_or(Ok(()), Locks::renew);
            let confirm = || renew().map_err(std::io::Error::other);
            disk.filling().reload(disk.path(), confirm).map_err(failed)?;
        }
        Ok(())
    }
}

/// Starts a thread that periodically saves the changed-block tracking of all writable disks.
pub(super) fn keep_tracking(machine: &Arc<Machine>) -> std::io::Result<Periodic> {
    let machine = Arc::downgrade(machine);
    Periodic::start("tracking", SAVE_PERIOD, move || {
        let Some(machine) = machine.upgrade() else { return };
        for unit in machine.writable_disks() {
            let disk = unit.device.disk();
            disk.tracker().save(disk.file(), || machine.gate.owns_disks());
            unit.device.tend_checkpoints();
        }
    })
}

/// Saves each disk's exact set of changed blocks for the next runner. The disks must be drained, flushed and still
/// locked.
pub(super) fn settle_tracking(machine: &Machine, is_stopping: bool) {
    for unit in machine.writable_disks() {
        let disk = unit.device.disk();
        unit.device.settle_checkpoints();
        if is_stopping && disk.is_device() {
            disk.tracker().forget(Doubt::Device)
        } else {
            disk.tracker().settle(disk.file())
        }
    }
}
