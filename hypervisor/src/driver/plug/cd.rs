//! Inserts and ejects the CD. The drive is always there, so the guest is not asked and cannot refuse.

use bellwether_types::DiskFormat;
use bellwether_types::vm::{DiskBus, DiskSpec};

use super::Change;
use crate::devices::block::Disk;
use crate::driver::VmmError;
use crate::machine::MachineError;
use crate::machine::slots::Devices;

impl Change<'_> {
    /// Empties one drive unless `wanted` has its CD. If `wanted` has another CD, that image is opened and locked first, so
    /// that a bad image leaves the drive unchanged. Returns the new CD, which the caller inserts once its disk slot is
    /// free.
    pub(super) fn eject_cd(
        &mut self,
        wanted: &Devices,
        is_second: bool,
    ) -> Result<Option<(Disk, DiskSpec)>, VmmError> {
        let plugs = &self.machine.plugs;
        let mut cds = wanted
            .disks
            .iter()
            .filter(|disk| disk.options.bus == DiskBus::Cdrom && disk.is_second_cd() == is_second);
        let cd = cds.next();
        if cd.is_some() && !self.machine.spec.options.hardware.is_pc() {
            return Err(VmmError::NoCdDrive);
        }
        if cd.is_some_and(|cd| !cd.read_only || cd.format != DiskFormat::Raw) {
            return Err(VmmError::CdFormat);
        }
        if cds.next().is_some() || cd.is_some() && is_second && !self.machine.spec.is_revised() {
            return Err(VmmError::SeveralCds);
        }
        let new = cd.filter(|cd| !plugs.devices().has_disk(&cd.path));
        let new = new.map(|cd| self.open_disk(cd).map(|disk| (disk, cd.clone()))).transpose()?;
        let old = plugs.disks().into_iter().find(|unit| {
            unit.bus() == DiskBus::Cdrom && unit.device.disk().is_second_cd() == is_second
        });
        if let Some(unit) = old.filter(|unit| wanted.disk(unit).is_none()) {
            let disk = unit.device.disk();
            plugs.detach_disk(&unit).map_err(MachineError::from)?;
            plugs.remove(unit.slot);
            self.machine.disk_faults.clear_fault(disk.index());
            self.locks.release_disk(disk.path());
            tracing::info!(image = %disk.path().display(), "CD ejected");
        }
        Ok(new)
    }

    pub(super) fn insert_cd(&mut self, disk: Disk, spec: &DiskSpec) -> Result<(), VmmError> {
        self.attach_disk(disk, spec)?;
        tracing::info!(image = %spec.path.display(), "CD inserted");
        Ok(())
    }
}
