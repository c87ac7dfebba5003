//! The VMs that backup policies and notification filters select.
//!
//! From cluster version 3 on, policies and filters store VM IDs. They store a name only below that version, or if no VM
//! has had that name yet. The name is replaced with the ID of the first VM that gets it.
//!
//! When a VM is deleted, its ID stays in the policies and filters. A policy then reports the VM as missing, and a
//! filter does not become empty and so start to match other VMs. If the VM is restored under its old name, the restored
//! VM's ID replaces the old ID.

use std::collections::BTreeSet;

use bellwether_types::VmId;

use super::{DELETED_VMS_MAX, DeletedVm};
use crate::state::{State, Vm};
use crate::version::{BY_ID, DELETED_VM_SETTINGS};
use crate::vm::profile::Quarantine;

impl State {
    /// A VM's name. For a deleted VM that had backups or was selected by a backup policy or notification filter, this
    /// is the name that it had when it was deleted. For a replica, it is the name at the other site.
    pub fn last_name(&self, id: VmId) -> Option<&str> {
        let deleted = || Some(&self.deleted_vm(id)?.name);
        let name = self.vms.get(&id).map(|vm| &vm.spec.name).or_else(deleted);
        name.map(String::as_str).or_else(|| self.replicated_name(id))
    }

    /// A VM's quarantine, or the one that it had when it was deleted.
    pub fn last_quarantine(&self, id: VmId) -> Option<&Quarantine> {
        match self.vms.get(&id) {
            Some(vm) => vm.profile.quarantine.as_ref(),
            None => self.deleted_vm(id)?.quarantine.as_ref(),
        }
    }

    /// The VM that was restored in place of a deleted one.
    pub fn heir_of(&self, id: VmId) -> Option<&Vm> {
        self.vms.get(&self.deleted_vm(id)?.heir?)
    }

    /// Whether a VM, or the one that was restored in its place, has an encrypted disk or had one when it was deleted.
    pub fn was_last_encrypted(&self, id: VmId) -> bool {
        let is_encrypted = |id: VmId| match self.vms.get(&id) {
            Some(vm) => vm.has_encrypted_disk(),
            None => self.deleted_vm(id).is_some_and(|it| it.is_encrypted),
        };
        is_encrypted(id) || self.deleted_vm(id).and_then(|it| it.heir).is_some_and(is_encrypted)
    }

    /// The pool to which a deleted VM returns when it is restored. If it was restored and deleted again, the later
    /// deletion counts.
    pub fn pool_of_deleted(&self, id: VmId) -> Option<&str> {
        let deleted = self.deleted_vm(id)?;
        let heir = deleted.heir.and_then(|heir| self.deleted_vm(heir));
        heir.unwrap_or(deleted).pool.as_deref()
    }

    fn deleted_vm(&self, id: VmId) -> Option<&DeletedVm> {
        self.backups.deleted_vms.iter().find(|it| it.id == id)
    }

    /// The label for a VM in a policy or filter: its last known name, or its ID if another VM has that name now.
    pub fn vm_label(&self, id: VmId) -> String {
        let is_its_own = |name: &&str| self.index.named(name).is_none_or(|holder| holder == id);
        self.last_name(id).filter(is_its_own).map_or_else(|| id.to_string(), str::to_owned)
    }

    /// Resolves the VM names or IDs that an operator typed for a backup policy or notification filter. Returns the IDs,
    /// and the typed words that match no VM. `selected` holds the VMs that the policy or filter already lists; these
    /// match even if they have been deleted.
    pub fn resolve_vms(
        &self,
        typed: Vec<String>,
        selected: &BTreeSet<VmId>,
    ) -> (BTreeSet<VmId>, Vec<String>) {
        let mut ids = BTreeSet::new();
        if self.version < BY_ID {
            return (ids, typed);
        }
        let mut names = typed;
        names.retain(|word| {
            let is_it = |id: &VmId| self.last_name(*id) == Some(word) || id.to_string() == *word;
            let deleted = || selected.iter().copied().find(is_it);
            let replica = || Some(self.find_replicated_vm(word).ok()?.1);
            let id = self.find_vm(word).map(|vm| vm.id).or_else(deleted).or_else(replica);
            ids.extend(id);
            id.is_none()
        });
        (ids, names)
    }

    /// Replaces stored names by IDs, when the cluster version rises to 3.
    pub(crate) fn migrate_vm_references(&mut self) {
        // Add VM IDs to the existing events, so that filters still match those that have not been delivered yet.
        for event in &mut self.events {
            event.vm_id = event.vm.as_deref().and_then(|name| self.index.named(name));
        }
        self.bind_vm_names();
    }

    /// In backup policies and notification filters, replaces each name of an existing VM with that VM's ID.
    pub(crate) fn bind_vm_names(&mut self) {
        if self.version < BY_ID {
            return;
        }
        let stays = |name: &String, ids: &mut BTreeSet<VmId>| {
            let id = self.index.named(name);
            ids.extend(id);
            id.is_none()
        };
        for it in self.backups.policies.values_mut().map(|policy| &mut policy.settings) {
            it.vms.retain(|name| stays(name, &mut it.vm_ids));
        }
        for it in self.notifications.targets.values_mut().map(|it| &mut it.settings.filter) {
            it.vms.retain(|name| stays(name, &mut it.vm_ids));
        }
    }

    fn selections(&mut self) -> impl Iterator<Item = &mut BTreeSet<VmId>> {
        let policies = self.backups.policies.values_mut().map(|it| &mut it.settings.vm_ids);
        let targets = self.notifications.targets.values_mut();
        policies.chain(targets.map(|it| &mut it.settings.filter.vm_ids))
    }

    /// Remembers what a restore needs of a VM that is being deleted, if anything refers to its ID.
    pub(crate) fn remember_deleted(&mut self, vm: &Vm) {
        let has_backups = !vm.profile.last_backups.is_empty();
        if self.version < BY_ID || !(has_backups || self.selections().any(|it| it.contains(&vm.id)))
        {
            return;
        }
        let deleted = &mut self.backups.deleted_vms;
        deleted.retain(|it| it.id != vm.id);
        if deleted.len() >= DELETED_VMS_MAX {
            deleted.pop_front();
        }
        let name = vm.spec.name.clone();
        let quarantine = vm.profile.quarantine.clone();
        let mut new =
            DeletedVm { id: vm.id, name, quarantine, heir: None, pool: None, is_encrypted: false };
        if self.version >= DELETED_VM_SETTINGS {
            new.pool = Some(vm.profile.pool.clone()).filter(|pool| !pool.is_empty());
            new.is_encrypted = vm.has_encrypted_disk();
        }
        deleted.push_back(new);
    }

    /// Makes every policy and filter that selects the deleted VM select `heir`.
    pub(crate) fn pass_references(&mut self, deleted: VmId, heir: VmId) {
        for it in &mut self.backups.deleted_vms {
            if it.id == deleted || it.heir == Some(deleted) {
                it.heir = Some(heir);
            }
        }
        for ids in self.selections() {
            if ids.remove(&deleted) {
                ids.insert(heir);
            }
        }
    }
}
