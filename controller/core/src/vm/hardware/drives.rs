//! The two disks of a `pc-1` machine that hold none of the guest's file systems: the CD and the NVRAM disk.
//!
//! A CD is a read-only file that many VMs may share, so a copy of a VM only refers to it. The NVRAM disk is a volume
//! that belongs to one VM. It is copied like any writable disk, and deleted when no VM or checkpoint has it.

use std::path::{Path, PathBuf};

use bellwether_types::DISKS_MAX;
use bellwether_types::vm::{DiskBus, DiskSpec, NVRAM_BYTES, SECOND_CD_SERIAL, Spec};

use super::{HardwareChange, changed, free_slot, named_disks, put_disk, remove_disk, slots_of};
use crate::command::Rejection;
use crate::state::{State, Vm};
use crate::storage::catalog::{Finished, VolumeKind, VolumeState};

/// A raw disk on this bus.
pub fn disk_on(bus: DiskBus, path: impl Into<PathBuf>) -> DiskSpec {
    let mut disk = DiskSpec { read_only: bus == DiskBus::Cdrom, ..DiskSpec::raw(path) };
    disk.options.bus = bus;
    disk
}

pub fn is_cd(disk: &DiskSpec) -> bool {
    disk.options.bus == DiskBus::Cdrom
}

/// Whether the machine has the first or the second CD drive.
pub fn has_drive_for(spec: &Spec, is_second: bool) -> bool {
    spec.options.hardware.is_pc() && (!is_second || spec.is_revised())
}

/// The CD in the first or the second drive, with its slot and serial number.
pub fn cd_in(spec: &Spec, is_second: bool) -> Option<DiskSpec> {
    named_disks(&spec.disks).into_iter().find(|it| is_cd(it) && it.is_second_cd() == is_second)
}

/// Whether the guest sees this disk as a hard disk.
pub fn is_hard_disk(disk: &DiskSpec) -> bool {
    disk.options.bus.is_hard_disk()
}

/// Appends a disk. If the disk does not specify a slot, it gets a free one.
pub fn append(spec: &mut Spec, disk: DiskSpec) {
    let mut disk = super::with_serial(disk, &spec.disks);
    let free = free_slot(disk.path.as_path(), [slots_of(&spec.disks), Vec::new()], DISKS_MAX);
    disk.options.slot = disk.options.slot.or(free);
    put_disk(&mut spec.disks, disk);
}

/// Removes the CD from a drive and returns it. The returned CD still has its slot and serial number, and the other disks
/// keep theirs.
pub fn take_cd(spec: &mut Spec, is_second: bool) -> Option<DiskSpec> {
    let cd = cd_in(spec, is_second)?;
    remove_disk(&mut spec.disks, &cd.path);
    Some(cd)
}

/// Whether the VM needs an NVRAM disk and has none.
pub fn lacks_nvram(spec: &Spec) -> bool {
    spec.options.hardware.needs_nvram() && spec.disk_on(DiskBus::Nvram).is_none()
}

pub(crate) fn check_nvram(spec: &Spec) -> Result<(), Rejection> {
    if lacks_nvram(spec) {
        Err(Rejection::conflict(format!(
            "VM {0} needs its NVRAM disk, which holds its UEFI variables and TPM state; to do without both, run \
             `bell vm set {0} --firmware bios --tpm off`",
            spec.name
        )))
    } else {
        Ok(())
    }
}

/// Refuses to turn a CD or an NVRAM disk into another kind of disk, or the reverse.
pub(super) fn check_same_kind(spec: &Spec, new: &DiskSpec) -> Result<(), Rejection> {
    let differs = |old: &&DiskSpec| {
        old.options.bus != new.options.bus && !(is_hard_disk(old) && is_hard_disk(new))
    };
    match spec.disks.iter().filter(|old| old.path == new.path).find(differs) {
        None => Ok(()),
        Some(old) => Err(Rejection::invalid(format!(
            "VM {}: the disk {} has bus={}; only the buses virtio and sata can be exchanged",
            spec.name,
            old.path.display(),
            old.options.bus
        ))),
    }
}

impl Vm {
    /// The changes that put this file into the first or the second CD drive, or empty it.
    pub fn cd_changes(&self, wanted: Option<&Path>, is_second: bool) -> Vec<HardwareChange> {
        let [known, next] =
            [&self.spec, &changed(self, &self.changes).spec].map(|it| cd_in(it, is_second));
        let inserted = next.as_ref().map(|cd| cd.path.as_path());
        if inserted == wanted {
            if self.place.runner().is_none() {
                return Vec::new();
            }
            // Repeat the pending CD changes, so that a failed hotplug is tried again.
            let is_about_cd = |change: &&HardwareChange| match change {
                HardwareChange::RemoveDisk(path) => {
                    known.as_ref().is_some_and(|cd| cd.path == *path)
                }
                other => other.disk().is_some_and(|it| is_cd(it) && it.is_second_cd() == is_second),
            };
            return self.changes.iter().filter(is_about_cd).cloned().collect();
        }
        // If the guest still has this CD, reuse its slot and serial number, so that the change only cancels the pending
        // removal.
        let insert = |path: &Path| {
            let mut new = disk_on(DiskBus::Cdrom, path);
            if is_second {
                new.options.serial.push_str(SECOND_CD_SERIAL);
            }
            known.filter(|cd| cd.path == path).unwrap_or(new)
        };
        let eject = inserted.map(|path| HardwareChange::RemoveDisk(path.into()));
        eject.into_iter().chain(wanted.map(insert).map(HardwareChange::AddDisk)).collect()
    }
}

impl State {
    /// The NVRAM volumes that were created for these changes. A volume is marked as complete in the same commit that
    /// attaches it, so that a refusal or a crash leaves no unused volume behind.
    pub(crate) fn new_nvram(&self, changes: &[HardwareChange]) -> Finished {
        let is_new = |disk: &&DiskSpec| {
            let volume = self.volume_at(&disk.path);
            volume
                .is_some_and(|it| (it.kind, it.state) == (VolumeKind::Nvram, VolumeState::Creating))
        };
        let disks = changes.iter().filter_map(HardwareChange::disk).filter(is_new);
        disks.map(|disk| (disk.path.display().to_string(), NVRAM_BYTES)).collect()
    }
}
