//! The fields of a definition that a leader of release 0.3 would drop.

use std::mem;

use crate::v1;

/// The lists and maps among them, as `DefineVmRequest.clear` names them.
const NEWER_COLLECTIONS: [&str; 5] =
    ["boot_order", "oem_strings", "preferred_owners", "affinity", "values"];

/// The names of the fields that were set when they were reset.
#[derive(Default)]
struct Removed(Vec<&'static str>);

impl Removed {
    fn reset<T: Default + PartialEq>(&mut self, name: &'static str, field: &mut T) {
        if mem::take(field) != T::default() {
            self.0.push(name);
        }
    }
}

impl v1::VmDefinition {
    /// Resets the fields that need cluster version 4, and returns the names of those that were set.
    pub fn remove_version_4_fields(&mut self) -> Vec<&'static str> {
        let mut removed = Removed::default();
        removed.reset("settings", &mut self.settings);
        removed.reset("machine", &mut self.machine);
        removed.reset("machine_revision", &mut self.machine_revision);
        removed.reset("boot_order", &mut self.boot_order);
        removed.reset("oem_strings", &mut self.oem_strings);
        removed.reset("cdrom2", &mut self.cdrom2);
        removed.reset("preferred_owners", &mut self.preferred_owners);
        removed.reset("affinity", &mut self.affinity);
        removed.reset("monitor", &mut self.monitor);
        removed.reset("values", &mut self.values);
        for disk in &mut self.disks {
            removed.reset("disks.read_only", &mut disk.read_only);
            removed.reset("disks.serial", &mut disk.serial);
            removed.reset("disks.on_error", &mut disk.on_error);
            removed.reset("disks.discard", &mut disk.discard);
            removed.reset("disks.cache", &mut disk.cache);
            removed.reset("disks.burst_ms", &mut disk.burst_ms);
            removed.reset("disks.slot", &mut disk.slot);
            removed.reset("disks.sector_bytes", &mut disk.sector_bytes);
        }
        for nic in &mut self.nics {
            removed.reset("nics.isolated", &mut nic.isolated);
            removed.reset("nics.spoofing", &mut nic.spoofing);
            removed.reset("nics.slot", &mut nic.slot);
            removed.reset("nics.link", &mut nic.link);
            removed.reset("nics.trunk", &mut nic.trunk);
        }
        removed.0
    }
}

impl v1::DefineVmRequest {
    /// The first field that the request sets or clears, and that needs cluster version 4.
    pub fn version_4_field(&self) -> Option<&'static str> {
        let given = self.definition.clone().unwrap_or_default().remove_version_4_fields();
        let cleared =
            NEWER_COLLECTIONS.into_iter().find(|name| self.clear.iter().any(|it| it == name));
        given.first().copied().or(cleared)
    }
}
