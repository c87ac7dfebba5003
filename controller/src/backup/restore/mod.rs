//! Restores a VM from a backup. One commit completes the new volumes and creates the VM, or swaps its disks.
//!
//! For an instant restore the disks are almost empty at that commit, which therefore also marks the VM as restoring.
//! From then on the leader fills them (`lead/restores.rs`), and this request only watches.

mod commit;
pub mod feeds;
mod files;
mod settings;
mod start;
mod target;

use bellwether_core::backup::BackupChange;
use bellwether_core::{Node, Vm};
use bellwether_proto::v1;
use bellwether_types::TaskId;
use bellwether_types::vm::{Hardware, VmSpec};
use prost::Message;
use tonic::{Code, Status};

use self::files::{File, files};
use self::settings::Settings;
use self::target::target;
use super::mover::Access;
use super::record::{self, Nics};
use super::service::Reports;
use super::service::create::about;
use super::{Activity, Progress, repository};
use crate::backup;
use crate::base::commit::{confirm, refusal};
use crate::scope::handler::AdminApi;
use crate::storage::new_volumes::NewVolumes;
use crate::vms::provision::new_id;

/// One restore.
struct Restore {
    access: Access,
    request: v1::RestoreBackupRequest,
    backup: v1::Backup,
    /// The VM as it is to be. The paths of files that are not written yet are placeholders.
    vm: Vm,
    is_replacing: bool,
    /// In the order of [`record::paths`].
    files: Vec<File>,
    settings: Settings,
    notes: Vec<String>,
}

fn is_instant(request: &v1::RestoreBackupRequest) -> bool {
    request.start && !request.copy_first
}

/// Refuses a damaged backup that was not chosen by its ID, and an instant restore from one that may disappear.
fn check_source(
    Access { repository, .. }: &Access,
    request: &v1::RestoreBackupRequest,
    backup: &v1::Backup,
) -> Result<(), Status> {
    let is_named = request.choice.as_ref().is_some_and(|choice| !choice.id.is_empty());
    if !is_named && repository.damaged.contains(&backup.id) {
        return Err(Status::failed_precondition(format!(
            "the last verification found backup {0} damaged; choose another with --id from `bell backup list {1}`, \
             or insist with --id {0}",
            backup.id, backup.vm_name
        )));
    }
    if is_instant(request) {
        repository.check_not_deleting(&backup.id).map_err(refusal)
    } else {
        Ok(())
    }
}

impl AdminApi {
    pub async fn restore_backup(
        &self,
        request: v1::RestoreBackupRequest,
        by: String,
    ) -> Result<Reports, Status> {
        self.require_catalog()?;
        let repository = request.choice.as_ref().map_or("", |choice| &choice.repository);
        let access = Access::to(&self.controller, repository)?;
        if !request.storage.is_empty() {
            self.controller.state().storage(&request.storage).map_err(refusal)?;
        }
        Ok(self.reporting(|api, progress| async move {
            api.run_restore(access, request, by, &progress).await
        }))
    }

    async fn run_restore(
        &self,
        access: Access,
        request: v1::RestoreBackupRequest,
        by: String,
        progress: &Progress,
    ) -> Result<v1::BackupProgress, Status> {
        // A prune that is under way does not know the pin. A copy would just fail, but a guest would lose its disks.
        let turn = if is_instant(&request) {
            Some(repository::take_turn(&self.controller, &access.name, progress).await)
        } else {
            None
        };
        // Read before the backup is opened, because the state forgets a deletion once the backup is gone. The
        // confirmation ensures that it has those of earlier leaders.
        confirm(&self.controller).await?;
        let access = Access::to(&self.controller, &access.name)?;
        let choice = request.choice.clone().unwrap_or_default();
        let (mover, opened) = repository::open(&self.controller, &access, choice, true).await?;
        let backup = opened.backup.unwrap_or_default();
        check_source(&access, &request, &backup)?;
        let pin = self.controller.part::<Activity>().pin(&access.name, &backup.id);
        drop((mover, turn));
        let record = v1::BackedUpVm::decode(opened.specification.as_slice());
        let record = record.map_err(record::unreadable)?;
        let mut restore = self.draft_restore(access, request, backup, &record)?;
        restore.notes.extend(opened.notes);
        self.plan_files(&mut restore, &record, &opened.unchanged_files).await?;
        self.check_restore(&restore)?;
        let mut new = NewVolumes::new(&self.controller);
        let Restore { vm, backup, .. } = &restore;
        let subject = format!("restore of VM {} from backup {}", vm.spec.name, backup.id);
        let task = self.begin_copy(subject, vm.profile.pool.clone()).await?;
        progress.set_task(task.id);
        let written = self.write_files(&mut restore, &mut new, progress);
        let committed = match task.unless_cancelled(written).await {
            Ok(()) => self.complete_restore(&mut restore, &record, &mut new, &by).await,
            Err(status) => Err(status),
        };
        task.end(new.settle(committed).await).await?;
        progress.set_task(TaskId(0));
        drop(pin);
        let Restore { request, backup, vm, notes, .. } = restore;
        if vm.profile.restoring.is_none() {
            let ended = BackupChange::EndRestore { vm: vm.id, backup: backup.id.clone() };
            let _only_an_event = backup::change(&self.controller, ended).await;
        }
        if request.start {
            self.start_restored(&vm, by, progress).await?;
        }
        let done = v1::BackupProgress {
            backups: vec![backup],
            backup_count: 1,
            vm_name: vm.spec.name.clone(),
            notes,
            ..Default::default()
        };
        Ok(about(vm.id, done))
    }

    fn draft_restore(
        &self,
        access: Access,
        request: v1::RestoreBackupRequest,
        backup: v1::Backup,
        record: &v1::BackedUpVm,
    ) -> Result<Restore, Status> {
        let state = self.controller.state();
        let (name, existing) = &target(&state, &request, &backup)?;
        let nics = match existing {
            None if !request.no_nics && request.name.is_empty() => Nics::OldAddresses,
            None if !request.no_nics => Nics::NewAddresses,
            _ => Nics::Omitted,
        };
        let revived = record::revive(&state, record, (new_id(), name), nics);
        let (mut vm, forwards, mut notes) = revived.map_err(|status| match status.code() {
            Code::DataLoss => record::unreadable(status.message()),
            _ => status,
        })?;
        let quarantine = vm.profile.quarantine.take();
        if let Some(old) = *existing {
            state.check_replaceable(old).map_err(refusal)?;
            vm = Vm { spec: replaced(&old.spec, vm.spec), ..old.clone() };
            vm.spec.validate().map_err(|error| {
                Status::failed_precondition(format!(
                    "{error}; restore under another name with --as NEW"
                ))
            })?;
            vm.profile.restoring = None;
            notes.clear();
        }
        let files = files(record, &vm.spec);
        let settings = Settings::new(&backup, record, quarantine, forwards);
        let is_replacing = existing.is_some();
        Ok(Restore { access, request, backup, vm, is_replacing, files, settings, notes })
    }

    /// Refuses what the commit or the start would refuse.
    fn check_restore(&self, restore: &Restore) -> Result<(), Status> {
        let (state, Restore { vm, request, .. }) = (self.controller.state(), restore);
        if !restore.is_replacing {
            state.check_new_vm(vm).map_err(refusal)?;
            if state.check_macs_free(vm.id, &vm.spec, &[]).is_err() {
                return Err(Status::failed_precondition(format!(
                    "another VM has a MAC address that {} had; restore it with new addresses with --as NEW",
                    vm.spec.name
                )));
            }
        }
        let owners = &vm.spec.possible_owners;
        let can_fill = |node: &Node| {
            let is_owner = owners.is_empty() || owners.contains(&node.id);
            is_owner && node.is_online() && node.lacking_for_restore().is_none()
        };
        if is_instant(request) && !state.nodes.values().any(can_fill) {
            return Err(Status::failed_precondition(
                "no online node that may run the VM supports instant restore; upgrade one, or use --copy-first",
            ));
        }
        if request.start { self.admit(vm) } else { Ok(()) }
    }
}

/// A VM with the disks of a backup, and with the settings that decide how they boot.
fn replaced(old: &VmSpec, backup: VmSpec) -> VmSpec {
    let VmSpec { disks, kernel, initrd, cmdline, options, .. } = backup;
    let Hardware { firmware, tpm, boot_order, .. } = options.hardware;
    let mut spec = VmSpec { disks, kernel, initrd, cmdline, ..old.clone() };
    spec.options.hardware = Hardware { firmware, tpm, boot_order, ..spec.options.hardware };
    spec
}
