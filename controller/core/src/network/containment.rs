//! A VM's quarantine stays with its disks. Otherwise whoever may delete the VM, or detach its disk, could run the same
//! guest in another VM.
//!
//! ```text
//!   a quarantined VM stops writing a disk --> the disk is marked --> each VM that gets it is quarantined
//!                                                     ^                              |
//!                                                     \---- unmarked by its release -/
//! ```

use std::collections::BTreeSet;
use std::path::Path;

use bellwether_types::VmId;
use bellwether_types::vm::Spec;

use crate::apply::EventSubject;
use crate::command::Rejection;
use crate::state::{Level, State};
use crate::storage::catalog::VolumeKind;
use crate::version;
use crate::vm::profile::Quarantine;

/// The inputs that determine whether a VM is quarantined, and which of its disks are marked as quarantined too.
#[derive(Default)]
pub(crate) struct Containment {
    quarantine: Option<Quarantine>,
    /// The paths of the VM's managed disks. `written` is the subset that the VM may write to.
    disks: BTreeSet<String>,
    written: BTreeSet<String>,
}

impl State {
    /// The quarantine that a disk carries over from a quarantined VM that wrote to it.
    fn quarantine_of_disk(&self, path: &Path) -> Option<&Quarantine> {
        self.catalog.quarantined.get(path.to_str()?)
    }

    pub(crate) fn containment(&self, id: VmId) -> Containment {
        let Some(vm) = self.vms.get(&id) else { return Containment::default() };
        let mut found = Containment { quarantine: vm.profile.quarantine.clone(), ..<_>::default() };
        if found.quarantine.is_none() && self.catalog.quarantined.is_empty() {
            return found;
        }
        for disk in vm.all_disks() {
            if self.volume_at(&disk.path).is_some_and(|it| it.kind == VolumeKind::Disk) {
                let path = disk.path.display().to_string();
                if !disk.read_only {
                    found.written.insert(path.clone());
                }
                found.disks.insert(path);
            }
        }
        found
    }

    /// Updates the quarantine marks on a VM's disks after a command has changed the VM. A disk is marked when a
    /// quarantined VM stops writing it, and a VM that receives a marked disk is quarantined too.
    pub(crate) fn settle_containment(&mut self, at: u64, id: VmId, before: Containment) {
        if self.version < version::BY_ID {
            return;
        }
        let now = self.containment(id);
        let marks = &mut self.catalog.quarantined;
        match (before.quarantine, now.quarantine) {
            (Some(_), None) if self.vms.contains_key(&id) => {
                marks.retain(|path, _| !now.disks.contains(path));
            }
            (Some(quarantine), _) => {
                let left = before.written.difference(&now.written);
                marks.extend(left.map(|path| (path.clone(), quarantine.clone())));
            }
            (None, None) => {
                let mut new = now.disks.difference(&before.disks);
                if let Some(path) = new.find(|path| marks.contains_key(*path)) {
                    self.inherit_quarantine(at, id, Path::new(path));
                }
            }
            (None, Some(_)) => {}
        }
    }

    fn inherit_quarantine(&mut self, at: u64, id: VmId, disk: &Path) {
        let quarantine = self.quarantine_of_disk(disk).cloned();
        self.vms.entry(id).and_modify(|vm| vm.profile.quarantine = quarantine);
        let name = self.vm_name(id);
        let disk = self.volume_at(disk).map_or("", |it| &it.name);
        let text = format!(
            "VM {name} is quarantined, because its disk {disk} comes from a quarantined VM; release it with `bell \
             vm quarantine {name} --release`"
        );
        self.event(at, Level::Warn, EventSubject::vm(id), text);
    }

    /// Refuses a specification that has both a disk from a quarantined VM and a NIC on an existing tap device. The VM
    /// would inherit the quarantine, but such a NIC cannot be quarantined.
    pub(crate) fn check_containable(&self, spec: &Spec) -> Result<(), Rejection> {
        let marked = spec.disks.iter().find(|it| self.quarantine_of_disk(&it.path).is_some());
        if spec.has_existing_tap()
            && let Some(disk) = marked
        {
            return Err(Rejection::conflict(format!(
                "VM {}: the disk {} comes from a quarantined VM, and a NIC on an existing tap device cannot be \
                 quarantined; leave that NIC out until the VM is released",
                spec.name,
                disk.path.display()
            )));
        }
        Ok(())
    }
}
