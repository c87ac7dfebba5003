//! Restores from backups.

use anyhow::Result;
use bellwether_types::vm::settings::Purpose;
use serde_json::json;

use super::Operation;
use super::backups::{backup, local_vm, selection};
use super::power::power_off;
use super::vms::{delete_vm, is_deletable_once_stopped};
use crate::choice::Choose;
use crate::driver::{Scope, Soak};
use crate::faults::Fault;
use crate::model::{Backup, Disk, Model, Vm};
use crate::settings::{CDROM, QUARANTINE_ALLOW, QUARANTINED};

const SCOPE: Scope = Scope::Site;

pub const OPERATIONS: &[Operation] = &[
    operation!("backup restore --as", 4, restore_copy),
    operation!("backup restore --replace", 4, replace_own_disks),
    operation!("backup restore --as --replace", 2, replace_other_disks),
    operation!("backup restore of a deleted VM", 6, restore_deleted),
];

/// Predicts whether a restored VM is quarantined. That is the case if the original VM is quarantined now, was
/// quarantined when it was backed up, or has a disk that is marked as quarantined.
fn inherit_quarantine(model: &Model, backup: &Backup, vm: &mut Vm) {
    let then = &backup.vm;
    let mut known = model.vms.iter().chain(&model.deleted);
    let last = known.find(|it| it.key == then.key && it.site == then.site);
    let is_original = |disk: &&Disk| then.disks.iter().any(|it| it.path == disk.path);
    let is_marked = model.disks_at(then.site).filter(is_original).any(|it| it.is_quarantined);
    let source = last.into_iter().chain([then]).find(|it| it.is_quarantined());
    if source.is_some() || is_marked {
        vm.settings.insert(QUARANTINED, json!(true));
        vm.settings.remove(QUARANTINE_ALLOW);
        vm.settings
            .extend(source.map(|it| (QUARANTINE_ALLOW, it.settings[QUARANTINE_ALLOW].clone())));
    }
    // If `last` is `None`, the original VM has moved to the other site, and this site knows only its old state. The
    // model then does not predict the quarantine settings, except that a VM that is known to be quarantined stays so.
    if last.is_none() {
        vm.settings.remove(QUARANTINE_ALLOW);
        if !vm.is_quarantined() {
            vm.settings.remove(QUARANTINED);
        }
    }
}

/// Whether the backup's test VM is known to get no quarantine, with which no host of the soak could run it.
pub fn is_testable(model: &Model, backup: &Backup) -> bool {
    let mut vm = backup.vm.clone();
    inherit_quarantine(model, backup, &mut vm);
    vm.settings.get(QUARANTINED) == Some(&json!(false))
}

/// Restores a backup as a new VM, and perhaps starts it.
async fn restore(
    soak: &mut Soak,
    backup: &Backup,
    options: &str,
    mut vm: Vm,
    effect: impl FnOnce(&mut Model, Vm),
) -> Result<()> {
    inherit_quarantine(&soak.model, backup, &mut vm);
    let start = soak.rng.one_of(["", "--start", "--start --copy-first"])?;
    let start = if vm.can_run() && vm.settings.contains_key(QUARANTINED) { start } else { "" };
    let line = format!("backup restore {} {options} {start}", selection(soak, backup));
    // An instant restore fetches its disks on demand, and so may never reach the failpoint.
    let fault = Fault::RESTORE_LOSES_LEADER.sometimes(soak).filter(|_| start != "--start");
    let mut step = soak.step(vm.site, line).with_fault(fault);
    if !start.is_empty() {
        vm.boot();
        step = step.uninterrupted();
    }
    step.changes(|model| effect(model, vm)).await
}

async fn restore_copy(soak: &mut Soak) -> Result<()> {
    let (name, backup) = (soak.new_vm_name()?, backup(soak, |_, _| true)?);
    restore(
        soak,
        &backup,
        &format!("--as {name}"),
        backup.vm.copy(&name, Purpose::RestoreAs),
        Model::add,
    )
    .await
}

/// Whether a backup's VM is deleted, and its name and MAC addresses are still free.
fn is_of_deleted_vm(model: &Model, backup: &Backup) -> bool {
    let has_mac = |vm: &Vm| vm.nics.iter().any(|a| backup.vm.nics.iter().any(|b| a.mac == b.mac));
    let with_checkpoints = |vm: &Vm| has_mac(vm) || vm.checkpoints.iter().any(|it| has_mac(&it.vm));
    let is_deleted = model.find(backup.vm.key).is_none() && !model.vms.iter().any(with_checkpoints);
    is_deleted && !backup.has_travelled && !model.has_name(&backup.last_name)
}

/// Restores a deleted VM. The VM gets back its name, its MAC addresses and its backup policy. Each disk gets back its
/// name too, unless another VM has taken that name.
async fn restore_deleted(soak: &mut Soak) -> Result<()> {
    if backup(soak, is_of_deleted_vm).is_err() {
        let own =
            backup(soak, |model, it| local_vm(model, it).is_some_and(is_deletable_once_stopped))?;
        let vm = soak.vm(|vm| vm.key == own.vm.key)?;
        power_off(soak, &vm).await?;
        delete_vm(soak, &vm).await?;
    }
    soak.new_vm_name()?;
    let backup = backup(soak, is_of_deleted_vm)?;
    let then = &backup.vm;
    let vm = Vm { nics: then.nics.clone(), ..then.copy(&backup.last_name, Purpose::Restore) };
    let effect = |model: &mut Model, mut vm: Vm| {
        for (new, old) in vm.disks.iter_mut().zip(&then.disks) {
            new.name = take_name(&mut model.sites[then.site].detached, old);
        }
        model.add(vm);
        let key = model.vms.last().map(|vm| vm.key);
        if let Some(policy) = &mut model.sites[then.site].policy
            && policy.remove(&then.key)
        {
            policy.extend(key);
        }
    };
    restore(soak, &backup, "", vm, effect).await
}

/// Takes the name of the disk that was backed up, or of the one that has replaced it in an earlier restore.
fn take_name(detached: &mut [Disk], backed_up: &Disk) -> Option<String> {
    let own = detached.iter_mut().find(|it| it.path == backed_up.path)?;
    if !own.name.as_ref()?.starts_with(&format!("{}-replaced", backed_up.name.as_ref()?)) {
        return own.name.take();
    }
    detached.iter_mut().find(|it| it.name == backed_up.name)?.name.take()
}

async fn replace_own_disks(soak: &mut Soak) -> Result<()> {
    let backup = backup(soak, |model, it| local_vm(model, it).is_some())?;
    let vm = soak.vm(|vm| vm.key == backup.vm.key)?;
    replace_disks(soak, &backup, &vm, "").await
}

async fn replace_other_disks(soak: &mut Soak) -> Result<()> {
    let backup = backup(soak, |_, _| true)?;
    let then = &backup.vm;
    let vm = soak.vm(|vm| vm.site == then.site && vm.key != then.key && vm.is_pc == then.is_pc)?;
    replace_disks(soak, &backup, &vm, &format!("--as {}", vm.name)).await
}

/// Restores a backup over its VM. Each restored disk takes the name of the disk that it replaces, and the replaced disk
/// is renamed.
async fn replace_disks(soak: &mut Soak, backup: &Backup, vm: &Vm, option: &str) -> Result<()> {
    power_off(soak, vm).await?;
    let line = format!("backup restore {} {option} --replace", selection(soak, backup));
    let effect = |model: &mut Model| {
        let mut changed = model.vm(vm.key).clone();
        if !changed.is_quarantined() {
            inherit_quarantine(model, backup, &mut changed);
        }
        changed.settings.remove(CDROM);
        changed.disks.iter_mut().for_each(|disk| disk.name = None);
        *model.vm(vm.key) = changed;
        let mut disks = Vec::new();
        for then in &backup.vm.disks {
            let same_file = vm.disks.iter().find(|it| it.path == then.path);
            let name = same_file.and_then(|it| it.name.clone());
            disks.push(Disk { key: model.new_key(), name, ..then.copy() });
        }
        model.set_disks(vm.key, disks);
    };
    let fault = Fault::RESTORE_LOSES_LEADER.sometimes(soak);
    soak.step(vm.site, line).with_fault(fault).changes(effect).await
}
