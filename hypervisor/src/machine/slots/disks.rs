//! The disks of a machine, on any bus.
//!
//! Every disk has a [`Block`] with its worker, and reserves the PCI slot that corresponds to its disk slot. Only a
//! virtio disk is on the PCI bus. The others are handed to the [`DiskController`] of their bus.

use std::sync::Arc;

use bellwether_types::DISKS_MAX;
use bellwether_types::vm::{DiskBus, DiskSpec};

use super::{Devices, Host, Plugs, Unit};
use crate::devices::block::{Backend, Block, Disk, DiskController};
use crate::kvm::KvmError;
use crate::machine::{MachineError, host};

/// One disk of a machine.
pub struct DiskUnit {
    pub device: Arc<Block>,
    /// The disk's PCI slot, which is reserved even if the disk is not a virtio device.
    pub slot: usize,
    /// The disk's `Block` together with its PCI transport. `None` unless the disk's bus is virtio.
    pub virtio: Option<Unit<Block>>,
}

impl DiskUnit {
    pub fn bus(&self) -> DiskBus {
        self.device.disk().bus()
    }
}

impl Host {
    fn disk_unit(&self, backend: Backend, spec: &DiskSpec) -> Result<DiskUnit, MachineError> {
        let slot = self.first_disk_slot() + backend.disk().index();
        if backend.disk().bus() == DiskBus::Virtio {
            let unit = self.block(backend, spec)?;
            return Ok(DiskUnit { device: Arc::clone(&unit.device), slot, virtio: Some(unit) });
        }
        let (memory, faults) = (self.ram.memory().clone(), Arc::clone(&self.disk_faults));
        let block = Block::with_inbox(backend, &spec.options, memory, faults);
        let device = Arc::new(block.map_err(host("start a disk's worker"))?);
        Ok(DiskUnit { device, slot, virtio: None })
    }
}

impl Plugs {
    /// Attaches the current disks of `bus` to `controller`. The controller is also told of all later changes to those
    /// disks.
    pub fn connect(&self, bus: DiskBus, controller: Arc<dyn DiskController>) {
        for unit in self.disks().iter().filter(|unit| unit.bus() == bus) {
            controller.attach(&unit.device);
        }
        self.plugged.lock().controllers.push((bus, controller));
    }

    fn controllers_of(&self, unit: &DiskUnit) -> Vec<Arc<dyn DiskController>> {
        let plugged = self.plugged.lock();
        let controllers = plugged.controllers.iter().filter(|(bus, _)| *bus == unit.bus());
        controllers.map(|(_, controller)| Arc::clone(controller)).collect()
    }

    /// Attaches a disk to its bus, in its power-on state.
    pub fn add_disk(&self, disk: Disk, spec: DiskSpec) -> Result<Arc<DiskUnit>, MachineError> {
        self.check_free(self.host.first_disk_slot(), disk.index(), DISKS_MAX)?;
        let unit = self.insert_disk(Backend::new(disk, spec.options.cache), spec)?;
        self.controllers_of(&unit).iter().for_each(|controller| controller.attach(&unit.device));
        Ok(unit)
    }

    fn insert_disk(&self, backend: Backend, spec: DiskSpec) -> Result<Arc<DiskUnit>, MachineError> {
        let unit = Arc::new(self.host.disk_unit(backend, &spec)?);
        if let Some(virtio) = &unit.virtio {
            self.pci.set(unit.slot, Some(Arc::clone(&virtio.transport) as _));
        }
        let mut plugged = self.plugged.lock();
        plugged.devices.disks.push(spec);
        plugged.disks.push(Arc::clone(&unit));
        Ok(unit)
    }

    /// Replaces a disk, keeping the order of the disks. The guest must be paused, and the disk drained.
    pub fn replace_disk(
        &self,
        old: &DiskUnit,
        backend: Backend,
        spec: DiskSpec,
    ) -> Result<Arc<DiskUnit>, MachineError> {
        let position = self.plugged.lock().disks.iter().position(|unit| unit.slot == old.slot);
        if old.virtio.is_some() {
            self.detach_disk(old)?;
        }
        self.remove(old.slot);
        let unit = self.insert_disk(backend, spec)?;
        if let Some(position) = position {
            let mut plugged = self.plugged.lock();
            plugged.disks[position..].rotate_right(1);
            plugged.devices.disks[position..].rotate_right(1);
        }
        self.controllers_of(&unit).iter().for_each(|controller| controller.replace(&unit.device));
        Ok(unit)
    }

    /// Removes a disk from its bus. Afterwards the disk accesses neither guest memory nor its file.
    pub fn detach_disk(&self, unit: &DiskUnit) -> Result<(), KvmError> {
        self.controllers_of(unit).iter().for_each(|controller| controller.detach(&unit.device));
        let Some(virtio) = &unit.virtio else { return Ok(()) };
        self.pci.set(unit.slot, None);
        virtio.transport.retire()
    }

    /// Removes each disk that is not in `known`, the devices that a saved guest expects, with the same slot and bus.
    /// Returns true if any disk was removed.
    pub(super) fn clear_out_disks(&self, known: &Devices) -> Result<bool, KvmError> {
        let mut has_changed = false;
        for unit in self.disks() {
            let place = known.disk(&unit).map(|spec| (spec.slot_at(0), spec.options.bus));
            if place != Some((unit.device.disk().index(), unit.bus())) {
                self.detach_disk(&unit)?;
                self.remove(unit.slot);
                has_changed = true;
            }
        }
        Ok(has_changed)
    }
}
