//! Hotplug of disks and NICs (ADR 0020).
//!
//! ```text
//!          open, lock            attach, notify the guest
//! absent ---------> locked ------------------------------------------> attached
//!     ^                                                                 | removal is requested
//!     +-- drained, flushed, unlocked <-- released <-- requested <-------+
//!                                                         \-- cancelled: attached
//! ```
//!
//! The driver owns the attached devices. A request names the complete desired set, and repeating it continues where
//! the last one stopped. A crash stops the guest and releases the locks.

mod cd;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_tracking::Doubt;
use bellwether_types::Mac;
use bellwether_types::vm::{DiskBus, DiskSpec, NicSpec};

use super::{Driver, VmmError};
use crate::base::gate::Hold;
use crate::devices::block::{Disk, SyncError};
use crate::devices::virtio::VirtioDevice;
use crate::fencing::locks::Locks;
use crate::lifecycle::Verb;
use crate::machine::slots::{Devices, DiskUnit, NicUnit, Unit};
use crate::machine::{Machine, MachineError};

/// The result of a hotplug request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plugged {
    pub disks: Vec<PathBuf>,
    pub nics: Vec<Mac>,
    /// The guest has been asked to release a device and has not done so yet.
    pub waits: bool,
    /// One error message for each device that could not be added or removed.
    pub problems: Vec<String>,
}

impl Driver {
    /// Adds and removes devices to match `wanted`, as far as that is possible without waiting for the guest. `None`
    /// cancels the removal requests that the guest has not completed.
    pub(crate) fn plug(&mut self, wanted: Option<Devices>) -> Result<Plugged, VmmError> {
        self.next(Verb::Plug)?;
        let machine = Arc::clone(self.machine()?);
        let mut plugged = Plugged::default();
        match wanted {
            Some(wanted) => {
                self.unprotect()?;
                self.end_copies("the VM's devices were changed");
                let vm_id = self.claimant.as_ref().ok_or(VmmError::NoMachine)?.vm_id;
                let thin_directory = self.thin_directory();
                let locks = self.locks.as_mut().ok_or(VmmError::Unlocked)?;
                Change { machine: &machine, locks, plugged: &mut plugged, thin_directory }
                    .make(&wanted.named(vm_id));
                self.own_disks();
            }
            None => machine.plugs.ports.withdraw(),
        }
        let devices = machine.plugs.devices();
        plugged.disks = devices.disks.into_iter().map(|disk| disk.path).collect();
        plugged.nics = devices.nics.into_iter().filter_map(|nic| nic.mac).collect();
        Ok(plugged)
    }

    /// Grows a disk and notifies the guest. The VMM must hold the locks.
    pub(crate) fn resize(&mut self, path: &Path, bytes: u64) -> Result<(), VmmError> {
        self.next(Verb::Resize)?;
        self.unprotect()?;
        self.interrupt_move("a disk was resized");
        let machine = self.owned()?;
        if self.locks.is_none() || machine.gate.is_held(Hold::Lease) {
            return Err(VmmError::Unlocked);
        }
        Ok(machine.resize_disk(path, bytes).map_err(MachineError::from)?)
    }
}

struct Change<'a> {
    machine: &'a Machine,
    locks: &'a mut Locks,
    plugged: &'a mut Plugged,
    thin_directory: Option<PathBuf>,
}

impl Change<'_> {
    /// Applies the change. Removals come first, so that their slots are free for additions.
    fn make(&mut self, wanted: &Devices) {
        let plugs = &self.machine.plugs;
        let cds = [false, true].map(|is_second| self.eject_cd(wanted, is_second));
        let leaves =
            |unit: &&Arc<DiskUnit>| unit.bus() != DiskBus::Cdrom && wanted.disk(unit).is_none();
        for unit in plugs.disks().iter().filter(leaves) {
            let removed = self.remove_disk(unit);
            self.note(removed);
        }
        for unit in plugs.nics().iter().filter(|unit| wanted.nic(unit).is_none()) {
            let removed = self.remove_nic(unit);
            self.note(removed);
        }
        for cd in cds {
            let inserted =
                cd.and_then(|cd| cd.map_or(Ok(()), |(disk, spec)| self.insert_cd(disk, &spec)));
            self.note(inserted);
        }
        let has = plugs.devices();
        let comes =
            |disk: &&DiskSpec| disk.options.bus != DiskBus::Cdrom && !has.has_disk(&disk.path);
        for disk in wanted.disks.iter().filter(comes) {
            let added = self.add_disk(disk);
            self.note(added);
        }
        for nic in wanted.nics.iter().filter(|nic| !has.has_nic(nic.mac)) {
            let added = self.add_nic(nic);
            self.note(added);
        }
    }

    fn note(&mut self, outcome: Result<(), VmmError>) {
        if let Err(error) = outcome {
            tracing::warn!(%error, "hotplug failed");
            self.plugged.problems.push(error.to_string());
        }
    }

    /// Adds a disk. It is locked before the guest can write to it, and stays attached only if every step succeeds.
    fn add_disk(&mut self, spec: &DiskSpec) -> Result<(), VmmError> {
        if spec.options.bus != DiskBus::Virtio {
            return Err(VmmError::FixedBus { path: spec.path.clone(), bus: spec.options.bus });
        }
        self.check_listener()?;
        let disk = self.open_disk(spec)?;
        self.thin_directory.iter().for_each(|it| disk.thin().set_directory(it.clone()));
        let unit = self.attach_disk(disk, spec)?;
        self.machine.plugs.ports.announce(unit.slot);
        tracing::info!(disk = %spec.path.display(), "disk added");
        Ok(())
    }

    /// Opens, checks and locks a disk.
    fn open_disk(&mut self, spec: &DiskSpec) -> Result<Disk, VmmError> {
        let disk =
            self.machine.plugs.open(spec).and_then(|disk| disk.check_format().map(|()| disk));
        let disk = disk.map_err(MachineError::from)?;
        self.locks.add(&disk)?;
        Ok(disk)
    }

    /// Attaches a locked disk. On failure, releases its lock.
    fn attach_disk(&mut self, disk: Disk, spec: &DiskSpec) -> Result<Arc<DiskUnit>, VmmError> {
        let added = self.machine.plugs.add_disk(disk, spec.clone());
        Ok(added.inspect_err(|_| self.locks.release_disk(&spec.path))?)
    }

    fn add_nic(&mut self, spec: &NicSpec) -> Result<(), VmmError> {
        let plugs = &self.machine.plugs;
        self.check_listener()?;
        let unit = plugs.add_nic(spec.clone())?;
        unit.device.connect();
        plugs.ports.announce(unit.slot);
        tracing::info!(mac = %unit.device.mac(), "NIC added");
        Ok(())
    }

    fn check_listener(&self) -> Result<(), VmmError> {
        if self.machine.plugs.ports.has_listener() { Ok(()) } else { Err(VmmError::NoListener) }
    }

    /// Removes a disk, and releases its lock after it is drained and flushed. A failed flush cannot be recovered,
    /// so the disk is removed anyway and the error is returned.
    fn remove_disk(&mut self, unit: &DiskUnit) -> Result<(), VmmError> {
        let disk = unit.device.disk();
        let Some(virtio) = &unit.virtio else {
            return Err(VmmError::FixedBus { path: disk.path().to_owned(), bus: unit.bus() });
        };
        if self.machine.boots_from(unit)? {
            return Err(VmmError::BootDisk { path: disk.path().to_owned() });
        }
        let removed =
            self.remove(virtio, || if disk.is_read_only() { Ok(()) } else { disk.sync() });
        if !self.machine.plugs.devices().has_disk(disk.path()) {
            disk.tracker().forget(Doubt::NotTracked);
            unit.device.settle_checkpoints();
            self.locks.release_disk(disk.path());
        }
        removed
    }

    fn remove_nic(&mut self, unit: &NicUnit) -> Result<(), VmmError> {
        let plugs = &self.machine.plugs;
        if self.is_released(unit.slot, || unit.device.is_active())? {
            plugs.detach_nic(unit).map_err(MachineError::from)?;
            plugs.remove(unit.slot);
            tracing::info!(mac = %unit.device.mac(), "NIC removed");
        }
        Ok(())
    }

    /// Whether the guest has ejected a device, and the guest's driver has stopped using it. If not, asks the guest to
    /// release the device.
    fn is_released(
        &mut self,
        slot: usize,
        is_active: impl FnOnce() -> bool,
    ) -> Result<bool, VmmError> {
        let ports = &self.machine.plugs.ports;
        self.check_listener()?;
        let is_released = ports.is_ejected_by_guest(slot) && !is_active();
        if !is_released {
            ports.ask(slot);
            self.plugged.waits = true;
        }
        Ok(is_released)
    }

    /// Detaches a device that the guest has released. Otherwise asks the guest to release it.
    fn remove<D: VirtioDevice>(
        &mut self,
        unit: &Unit<D>,
        flush: impl FnOnce() -> Result<(), SyncError>,
    ) -> Result<(), VmmError> {
        let plugs = &self.machine.plugs;
        if !self.is_released(unit.slot, || unit.transport.is_active())? {
            return Ok(());
        }
        plugs.detach(unit).map_err(MachineError::from)?;
        let flushed = flush();
        plugs.remove(unit.slot);
        tracing::info!(slot = unit.slot, "device removed");
        flushed.map_err(|error| VmmError::Host {
            what: "flush a disk that was removed",
            source: error.into(),
        })
    }
}
