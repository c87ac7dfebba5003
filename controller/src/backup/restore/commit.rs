//! Commits a restore whose files are written, and reports what has become of the previous disks.

use std::collections::BTreeMap;
use std::path::Path;

use bellwether_core::backup::{BackupChange, LastBackup, Predecessors, Replacement};
use bellwether_core::storage::catalog::{VolumeKind, VolumeState};
use bellwether_core::{State, Vm, version};
use bellwether_proto::v1;
use bellwether_types::vm::{DiskBus, DiskSpec, VmSpec};
use tonic::Status;

use super::Restore;
use super::target::predecessors;
use crate::backup::{self, repository};
use crate::scope::handler::AdminApi;
use crate::storage::new_volumes::NewVolumes;

impl AdminApi {
    /// Commits the restore, with the settings that depend on the cluster as it is after the copy.
    pub(super) async fn complete_restore(
        &self,
        restore: &mut Restore,
        record: &v1::BackedUpVm,
        new: &mut NewVolumes,
        by: &str,
    ) -> Result<(), Status> {
        let Restore { request, vm, is_replacing, settings, notes, .. } = restore;
        let is_copy = !*is_replacing && !request.name.is_empty();
        notes.extend(settings.renew_seed(self, (vm, is_copy), new).await?);
        notes.extend(settings.quarantine(self, vm, by).await?);
        self.commit_restore(restore, record, new).await?;
        let Restore { vm, settings, notes, .. } = restore;
        notes.extend(settings.forward_ports(self, vm.id).await);
        notes.extend(self.changed_addresses(vm));
        Ok(())
    }

    async fn commit_restore(
        &self,
        restore: &mut Restore,
        record: &v1::BackedUpVm,
        new: &NewVolumes,
    ) -> Result<(), Status> {
        let (mut vm, source) = (restore.vm.clone(), self.source(restore));
        if !restore.is_replacing {
            vm.profile.last_backups = source;
            self.commit_provision(vm, new, None).await?;
            self.inherit(restore, record).await;
            return Ok(());
        }
        let old = self.find_vm(&vm.id.to_string())?;
        self.inspect(&vm.spec, Some(&old.spec)).await?;
        let _requested = self.check_unshared(vm.id, &vm.spec).await?;
        let names = predecessors(&self.controller.state(), record, Some(&old), &vm.spec.disks);
        restore.notes.extend(detached(&self.controller.state(), &old, &vm.spec, &names));
        let VmSpec { disks, kernel, initrd, cmdline, options, .. } = vm.spec.clone();
        let hardware = options.hardware;
        let (volumes, restoring) = (new.finished.clone(), vm.profile.restoring.clone());
        let replacement = Replacement {
            disks,
            kernel,
            initrd,
            cmdline,
            hardware,
            volumes,
            restoring,
            source,
            predecessors: names.clone(),
        };
        backup::change(&self.controller, BackupChange::ReplaceDisks { vm: vm.id, replacement })
            .await?;
        restore.notes.extend(renamed(&self.controller.state(), &names));
        Ok(())
    }

    /// Lets a VM that was restored in place of a deleted one take over its policies, and the names of its disks.
    async fn inherit(&self, restore: &mut Restore, record: &v1::BackedUpVm) {
        let Restore { request, backup, vm, notes, .. } = restore;
        let is_by_id = self.controller.state().version >= version::BY_ID;
        let is_heir = is_by_id && request.name.is_empty() && !backup.vm_exists;
        let Some(deleted) = backup.vm_id.parse().ok().filter(|_| is_heir) else { return };
        let names = predecessors(&self.controller.state(), record, None, &vm.spec.disks);
        let change = BackupChange::Inherit { vm: vm.id, deleted, predecessors: names.clone() };
        match backup::change(&self.controller, change).await {
            Ok(_) => notes.extend(renamed(&self.controller.state(), &names)),
            Err(status) => notes.push(format!(
                "the VM may lack the backup policies and the disk names of the deleted one ({}); see `bell backup \
                 status` and `bell disk list`",
                status.message()
            )),
        }
    }

    /// The backup by the name of its repository, if it can count as the restored VM's last good one.
    fn source(&self, Restore { access, backup, .. }: &Restore) -> BTreeMap<String, LastBackup> {
        let (state, id) = (self.controller.state(), &backup.id);
        let known = state.backups.repositories.get(&access.name);
        let good = known.filter(|it| !it.damaged.contains(id) && !it.deleting.contains(id));
        BTreeMap::from_iter(good.map(|_| (access.name.clone(), repository::last_backup(backup))))
    }
}

/// A note for each disk that has given its name to a restored one, and is kept.
fn renamed(state: &State, names: &Predecessors) -> Vec<String> {
    let note = |(new, old): (&String, &String)| {
        let kept =
            &state.catalog.volumes.get(old).filter(|it| it.state == VolumeState::Ready)?.name;
        let (name, remedy) = (&state.catalog.volumes.get(new)?.name, disposal(state, old, kept));
        Some(format!("the previous disk {name} was detached and kept as {kept}; {remedy}"))
    };
    names.iter().filter_map(note).collect()
}

/// How to delete a disk that its VM has lost.
fn disposal(state: &State, path: &str, name: &str) -> String {
    let command = format!("delete it with `bell disk delete {name}`");
    match state.users_of(path).any(|vm| vm.checkpointed_files().any(|it| it == Path::new(path))) {
        true => format!("once no checkpoint has it, {command}"),
        false => command,
    }
}

/// A note for each disk that a VM loses, except those that [`renamed`] reports.
fn detached(state: &State, old: &Vm, new: &VmSpec, names: &Predecessors) -> Vec<String> {
    let lost = old.spec.disks.iter().filter(|disk| new.disks.iter().all(|it| it.path != disk.path));
    let is_incomplete = |disk: &DiskSpec| {
        old.profile
            .restoring
            .iter()
            .flat_map(|it| it.files.keys())
            .any(|it| disk.path == Path::new(it))
    };
    let note = |disk: &DiskSpec| match state.volume_at(&disk.path) {
        Some(volume) if is_incomplete(disk) => Some(format!(
            "the previous disk {} was deleted, because its restore was not complete",
            volume.name
        )),
        Some(_) if names.values().any(|it| disk.path == Path::new(it)) => None,
        Some(volume) if volume.kind == VolumeKind::Disk => Some(format!(
            "the previous disk {} was detached and kept; {}",
            volume.name,
            disposal(state, &disk.path.display().to_string(), &volume.name)
        )),
        Some(volume) if volume.kind == VolumeKind::Nvram => {
            Some("the previous UEFI variables and TPM state were discarded".to_owned())
        }
        Some(_) => None,
        None if disk.options.bus == DiskBus::Cdrom => None,
        None => Some(format!("the previous disk {} was detached and kept", disk.path.display())),
    };
    lost.filter_map(note).collect()
}
