//! Sets aside the disks that may belong to a replica whose record is unreadable.
//!
//! When a VM moves to another site, its disks become the replica where they are, and only the record says so. Without
//! it, any disk may be a replica, unless a VM runs on it or the state knows its replication.

use std::collections::BTreeSet;

use bellwether_types::VmId;

use super::adopt::Adoption;
use super::contents::{Contents, PATHS_SHOWN_MAX};
use crate::apply::EventSubject;
use crate::command::Outcome;
use crate::state::{Desired, Level, Place, State, Vm};
use crate::storage::catalog::VolumeKind;

/// Fills in [`Adoption::doubtful_disks`]. The rest of the comparison with the storages must be done.
pub(super) fn doubt_disks(state: &State, contents: &Contents, adoption: &mut Adoption) {
    let unreadable = &contents.unreadable_replicas;
    if unreadable.is_empty() {
        return;
    }
    adoption.note("the records of these replicas are unreadable", unreadable);
    let mut volumes = Vec::from_iter(&adoption.volumes);
    let mut paths = BTreeSet::new();
    // The state knows the VMs of a recorded replication, and lacks only their newer disks.
    if unreadable.iter().any(|id| !state.dr.replications.contains_key(id)) {
        volumes.extend(state.catalog.volumes.iter());
        for disk in state.vms.values().flat_map(|vm| &vm.spec.disks) {
            if !disk.read_only {
                paths.insert(disk.path.display().to_string());
            }
        }
    }
    for (path, volume) in volumes {
        if matches!(volume.kind, VolumeKind::Disk | VolumeKind::Nvram) {
            paths.insert(path.clone());
        }
    }
    paths.retain(|path| !adoption.missing.contains(path) && !contents.replica_files.contains(path));
    adoption.doubtful_disks = paths;
}

impl State {
    /// Halts the VMs of these disks, and returns the disks without a VM, which must not be volumes.
    pub(super) fn set_doubtful_disks_aside(
        &mut self,
        at: u64,
        paths: BTreeSet<String>,
    ) -> BTreeSet<String> {
        let (mut unused, mut vms) = (BTreeSet::new(), BTreeSet::<VmId>::new());
        for path in paths {
            let is_explained = self.replica_with(|file| file.path == path).is_some()
                || self.users_of(&path).any(|vm| {
                    matches!(vm.place, Place::Runner(_)) || self.replication_of(vm.id).is_some()
                });
            if is_explained {
                continue;
            }
            let users = Vec::from_iter(self.users_of(&path).map(|vm| vm.id));
            if users.is_empty() {
                unused.insert(path);
            }
            vms.extend(users);
        }
        for id in vms {
            self.change_and_settle(at, Some(id), |state| {
                state.vms.entry(id).and_modify(halt_in_doubt);
                Ok(Outcome::Done)
            });
        }
        for path in &unused {
            // Only a volume can stay quarantined.
            if !self.catalog.quarantined.contains_key(path) {
                self.forget_volume_at(path);
            }
        }
        // Nothing else lists these files, so the events name them all.
        for some in Vec::from_iter(unused.iter().map(String::as_str)).chunks(PATHS_SHOWN_MAX) {
            let text = format!(
                "recovery: these disks are doubtful and left alone, because they may belong to a replica whose record \
                 is unreadable; attach one by its path only if no other site has its VM: {}",
                some.join(", ")
            );
            self.event(at, Level::Error, EventSubject::default(), text);
        }
        unused
    }
}

/// Most of these VMs have never left this site, so an operator's start is not refused.
fn halt_in_doubt(vm: &mut Vm) {
    vm.halted = Some(format!(
        "the disks of VM {0} are doubtful, because they may belong to a replica whose record is unreadable; run `bell \
         vm start {0}` only if the VM has not moved to another site",
        vm.spec.name
    ));
    if vm.place == Place::Stopped {
        vm.desired = Desired::Stopped;
    }
}
