//! Commits a restore whose files are written, and reports what has become of the previous disks.

use std::collections::BTreeMap;
use std::path::Path;

use bellwether_core::backup::{BackupChange, LastBackup, Predecessors, Replacement};
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{VolumeKind, VolumeState};
use bellwether_core::{State, Vm, version};
use bellwether_proto::v1;
use bellwether_types::vm::{DiskBus, DiskSpec, Spec, VmSpec};
use prost::Message;

use super::settings::Settings;
use super::target::predecessors;
use super::{RESTORED_STEP, Restore, nics};
use crate::backup::mover::Access;
use crate::backup::restore::settings::changed_addresses;
use crate::backup::{record, repository};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Scope;
use crate::scope::lookup::find_vm;
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::{Step, Task};
use crate::vms::lifecycle::inspect;
use crate::vms::provision::commit_provision;
use crate::vms::sharing::check_unshared;

const INHERITED_STEP: &str = "inherit";
const SETTLED_STEP: &str = "settle";

fn restored(restore: &Restore) -> Step {
    Step::new(RESTORED_STEP, &restore.result()).cannot_be_undone()
}

/// Commits the restore. Settings that depend on the cluster's state are decided only now, because that state may
/// have changed during the copy.
pub(super) async fn complete_restore(
    controller: &Controller,
    scope: &Scope,
    restore: &mut Restore,
    record: &v1::BackedUpVm,
    new: &mut NewVolumes,
    task: &Task,
) -> Result<(), Error> {
    let Restore { request, vm, is_replacing, settings, notes, .. } = restore;
    let is_copy = !*is_replacing && !request.name.is_empty();
    notes.extend(settings.renew_seed(controller, vm, is_copy, new).await?);
    notes.extend(settings.quarantine(controller, vm, &task.by).await?);
    commit_restore(controller, scope, restore, record, new).await?;
    let Restore { request, backup, vm, is_replacing, settings, notes, .. } = restore;
    if !*is_replacing {
        notes.extend(inherit(controller, request, backup, record, vm, task).await);
    }
    notes.extend(settings.forward_ports(controller, scope, vm.id).await);
    notes.extend(changed_addresses(controller, vm));
    announce_restored(vm, backup, task).await;
    Ok(())
}

/// Runs the remaining steps of a restore that the previous leader committed but did not finish. A failed step only
/// adds a note to the result.
pub(super) async fn settle_after_last_leader(
    controller: &Controller,
    scope: &Scope,
    access: &Access,
    request: &v1::RestoreBackupRequest,
    mut done: v1::BackupProgress,
    task: &Task,
) -> v1::BackupProgress {
    let vm = done.vm_id.parse().ok().and_then(|id| controller.state().vms.get(&id).cloned());
    let Some(vm) = vm else { return done };
    if task.recall::<()>(SETTLED_STEP).is_some() {
        return done;
    }
    let settled = async {
        let choice = request.choice.clone().unwrap_or_default();
        let (_, opened) = repository::open(controller, access, choice, false).await?;
        let record =
            v1::BackedUpVm::decode(opened.specification.as_slice()).map_err(record::unreadable)?;
        let backup = opened.backup.unwrap_or_default();
        let mut notes = Vec::new();
        if vm.id == task.new_vm_id(0) {
            notes.extend(inherit(controller, request, &backup, &record, &vm, task).await);
            let (_, forwards, _) = record::revive(
                &controller.state(),
                &record,
                vm.id,
                &vm.spec.name,
                nics(request, false),
                super::purpose(request),
            )?;
            let settings = Settings::new(&backup, &record, None, forwards);
            notes.extend(settings.forward_ports(controller, scope, vm.id).await);
        }
        announce_restored(&vm, &backup, task).await;
        Ok::<_, Error>(notes)
    };
    match settled.await {
        Ok(notes) => done.notes.extend(notes),
        Err(error) => done.notes.push(format!(
            "the VM may lack its port forwards and backup policies: {}",
            error.message()
        )),
    }
    done
}

/// Raises the event for a completed restore. For an instant restore, the job that fills the disks raises the event
/// instead.
async fn announce_restored(vm: &Vm, backup: &v1::Backup, task: &Task) {
    let step = Step::new(SETTLED_STEP, &());
    let ended = BackupChange::EndRestore { vm: vm.id, backup: backup.id.clone() };
    let _only_an_event = match vm.profile.restoring {
        None => task.commit(step, Change::Backup(ended)).await.map(drop),
        Some(_) => task.note(step).await,
    };
}

async fn commit_restore(
    controller: &Controller,
    scope: &Scope,
    restore: &mut Restore,
    record: &v1::BackedUpVm,
    new: &NewVolumes,
) -> Result<(), Error> {
    let mut vm = restore.vm.clone();
    let source = last_backups_of(controller, restore);
    if !restore.is_replacing {
        vm.profile.last_backups = source;
        return commit_provision(controller, vm, new, None, restored(restore)).await;
    }
    let old = find_vm(controller, scope, &vm.id.to_string())?;
    inspect(controller, &vm.spec, Some(&old.spec)).await?;
    let _requested = check_unshared(controller, vm.id, &vm.spec).await?;
    let names = predecessors(&controller.state(), record, Some(&old), &vm.spec.disks);
    restore.notes.extend(detached(&controller.state(), &old, &vm.spec, &names));
    let VmSpec { disks, kernel, initrd, cmdline, options, .. } = vm.spec.base.clone();
    let hardware = options.hardware;
    let (volumes, restoring) = (new.finished.clone(), vm.profile.restoring.clone());
    let replacement = Replacement {
        disks,
        kernel,
        initrd,
        cmdline,
        hardware,
        ext: vm.spec.ext.clone(),
        volumes,
        restoring,
        source,
        predecessors: names.clone(),
    };
    new.commit(
        restored(restore),
        Change::Backup(BackupChange::ReplaceDisks { vm: vm.id, replacement }),
    )
    .await?;
    restore.notes.extend(renamed(&controller.state(), &names));
    Ok(())
}

/// When a deleted VM is restored, gives the new VM the backup policies and the disk names of the deleted one.
/// Returns notes for the operator.
async fn inherit(
    controller: &Controller,
    request: &v1::RestoreBackupRequest,
    backup: &v1::Backup,
    record: &v1::BackedUpVm,
    vm: &Vm,
    task: &Task,
) -> Vec<String> {
    let is_by_id = controller.state().version >= version::BY_ID;
    let is_heir = is_by_id && request.name.is_empty() && !backup.vm_exists;
    if !is_heir || task.recall::<()>(INHERITED_STEP).is_some() {
        return Vec::new();
    }
    let Ok(deleted) = backup.vm_id.parse() else { return Vec::new() };
    let names = predecessors(&controller.state(), record, None, &vm.spec.disks);
    let change = BackupChange::Inherit { vm: vm.id, deleted, predecessors: names.clone() };
    match task.commit(Step::new(INHERITED_STEP, &()), Change::Backup(change)).await {
        Ok(_) => renamed(&controller.state(), &names),
        Err(error) => vec![format!(
            "the VM may lack the backup policies and the disk names of the deleted one ({}); see `bell backup \
             status` and `bell disk list`",
            error.message()
        )],
    }
}

/// The restored VM's last good backups, by repository name: the backup that was restored, unless it is damaged or
/// being deleted.
fn last_backups_of(
    controller: &Controller,
    Restore { access, backup, .. }: &Restore,
) -> BTreeMap<String, LastBackup> {
    let state = controller.state();
    let mut last_backups = BTreeMap::new();
    if let Some(known) = state.backups.repositories.get(&access.name)
        && !known.damaged.contains(&backup.id)
        && !known.deleting.contains(&backup.id)
    {
        last_backups.insert(access.name.clone(), repository::last_backup(state.version, backup));
    }
    last_backups
}

/// Returns a note for each previous disk that is kept under a new name, because a restored disk took its old name.
fn renamed(state: &State, names: &Predecessors) -> Vec<String> {
    let mut notes = Vec::new();
    for (new_path, old_path) in names {
        if let Some(old) = state.catalog.volumes.get(old_path)
            && old.state == VolumeState::Ready
            && let Some(new) = state.catalog.volumes.get(new_path)
        {
            let remedy = disposal(state, old_path, &old.name);
            notes.push(format!(
                "the previous disk {} was detached and kept as {}; {remedy}",
                new.name, old.name
            ));
        }
    }
    notes
}

/// Tells the operator how to delete a disk that was detached from its VM.
fn disposal(state: &State, path: &str, name: &str) -> String {
    let command = format!("delete it with `bell disk delete {name}`");
    if state.users_of(path).any(|vm| vm.checkpointed_files().any(|it| it == Path::new(path))) {
        format!("once no checkpoint has it, {command}")
    } else {
        command
    }
}

/// Returns a note for each disk that the restore detaches from the VM, except the disks that [`renamed`] reports.
fn detached(state: &State, old: &Vm, new: &Spec, names: &Predecessors) -> Vec<String> {
    let mut notes = Vec::new();
    for disk in &old.spec.disks {
        if new.disks.iter().any(|it| it.path == disk.path) {
            continue;
        }
        let Some(volume) = state.volume_at(&disk.path) else {
            if disk.options.bus != DiskBus::Cdrom {
                notes.push(format!(
                    "the previous disk {} was detached and kept",
                    disk.path.display()
                ));
            }
            continue;
        };
        let name = &volume.name;
        let is_renamed = names.values().any(|it| disk.path == Path::new(it));
        if is_incomplete(old, disk) {
            notes.push(format!(
                "the previous disk {name} was deleted, because its restore was not complete"
            ));
        } else if !is_renamed && volume.kind == VolumeKind::Disk {
            let remedy = disposal(state, &disk.path.display().to_string(), name);
            notes.push(format!("the previous disk {name} was detached and kept; {remedy}"));
        } else if !is_renamed && volume.kind == VolumeKind::Nvram {
            notes.push("the previous UEFI variables and TPM state were discarded".to_owned());
        }
    }
    notes
}

/// Whether an earlier instant restore has not finished filling the disk.
fn is_incomplete(vm: &Vm, disk: &DiskSpec) -> bool {
    let Some(restoring) = &vm.profile.restoring else { return false };
    restoring.files.keys().any(|path| disk.path == Path::new(path))
}
