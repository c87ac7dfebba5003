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
    notes.extend(settings.renew_seed(controller, (vm, is_copy), new).await?);
    notes.extend(settings.quarantine(controller, vm, &task.by).await?);
    commit_restore(controller, scope, restore, record, new).await?;
    let Restore { request, backup, vm, is_replacing, settings, notes, .. } = restore;
    if !*is_replacing {
        notes.extend(inherit(controller, (request, backup, record), vm, task).await);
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
    (access, request): (&Access, &v1::RestoreBackupRequest),
    mut done: v1::BackupProgress,
    task: &Task,
) -> v1::BackupProgress {
    let vm = done.vm_id.parse().ok().and_then(|id| controller.state().vms.get(&id).cloned());
    let Some(vm) = vm.filter(|_| task.recall::<()>(SETTLED_STEP).is_none()) else {
        return done;
    };
    let settled = async {
        let choice = request.choice.clone().unwrap_or_default();
        let (_, opened) = repository::open(controller, access, choice, false).await?;
        let record =
            v1::BackedUpVm::decode(opened.specification.as_slice()).map_err(record::unreadable)?;
        let (backup, mut notes) = (opened.backup.unwrap_or_default(), Vec::new());
        if vm.id == task.new_vm_id(0) {
            notes.extend(inherit(controller, (request, &backup, &record), &vm, task).await);
            let (_, forwards, _) = record::revive(
                &controller.state(),
                &record,
                (vm.id, &vm.spec.name),
                nics(request, false),
            )?;
            notes.extend(
                Settings::new(&backup, &record, None, forwards)
                    .forward_ports(controller, scope, vm.id)
                    .await,
            );
        }
        announce_restored(&vm, &backup, task).await;
        Ok::<_, Error>(notes)
    };
    let settled = settled.await;
    done.notes.extend(settled.unwrap_or_else(|status| {
        vec![format!("the VM may lack its port forwards and backup policies: {}", status.message())]
    }));
    done
}

/// Raises the event for a completed restore. For an instant restore, the job that fills the disks raises the event
/// instead.
async fn announce_restored(vm: &Vm, backup: &v1::Backup, task: &Task) {
    let (step, ended) = (
        Step::new(SETTLED_STEP, &()),
        BackupChange::EndRestore { vm: vm.id, backup: backup.id.clone() },
    );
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
    let (mut vm, source) = (restore.vm.clone(), last_backups_of(controller, restore));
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
    (request, backup, record): (&v1::RestoreBackupRequest, &v1::Backup, &v1::BackedUpVm),
    vm: &Vm,
    task: &Task,
) -> Vec<String> {
    let is_by_id = controller.state().version >= version::BY_ID;
    let is_heir = is_by_id && request.name.is_empty() && !backup.vm_exists;
    let is_due = is_heir && task.recall::<()>(INHERITED_STEP).is_none();
    let Some(deleted) = backup.vm_id.parse().ok().filter(|_| is_due) else { return Vec::new() };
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
    let (state, id) = (controller.state(), &backup.id);
    let known = state.backups.repositories.get(&access.name);
    let good = known.filter(|it| !it.damaged.contains(id) && !it.deleting.contains(id));
    BTreeMap::from_iter(
        good.map(|_| (access.name.clone(), repository::last_backup(state.version, backup))),
    )
}

/// Returns a note for each previous disk that is kept under a new name, because a restored disk took its old name.
fn renamed(state: &State, names: &Predecessors) -> Vec<String> {
    let note = |(new, old): (&String, &String)| {
        let kept =
            &state.catalog.volumes.get(old).filter(|it| it.state == VolumeState::Ready)?.name;
        let (name, remedy) = (&state.catalog.volumes.get(new)?.name, disposal(state, old, kept));
        Some(format!("the previous disk {name} was detached and kept as {kept}; {remedy}"))
    };
    names.iter().filter_map(note).collect()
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
