//! Restores a VM from a backup. One commit marks the new volumes as ready, and either creates the VM or swaps the
//! existing VM's disks.
//!
//! In an instant restore the disks are still almost empty at that commit, so the commit also marks the VM as restoring.
//! From then on the leader fills the disks ([`feeds`]), and the task only watches.

mod commit;
pub mod feeds;
mod files;
mod settings;
mod start;
mod target;
pub mod trial;

use std::sync::Arc;

use bellwether_core::access::pools::Amounts;
use bellwether_core::tasks::work::Target;
use bellwether_core::{Node, State, Vm};
use bellwether_proto::v1;
use bellwether_types::vm::settings::{Purpose, table};
use bellwether_types::vm::{Hardware, Spec, VmSpec};
use prost::Message;

use self::files::{File, files};
use self::settings::Settings;
use self::target::target;
use super::mover::Access;
use super::record::{self, Nics};
use super::service::{Reports, with_names};
use super::{Activity, damage, repository};
use crate::backup::restore::commit::{complete_restore, settle_after_last_leader};
use crate::backup::restore::files::{plan_files, write_files};
use crate::backup::restore::start::start_restored;
use crate::base::commit::{confirm, refusal, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::scope::{Requester, Scope};
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::job::run_task;
use crate::tasks::{self, Begin, Task, job};
use crate::vms::rules::admit;

/// One restore.
struct Restore {
    access: Access,
    request: v1::RestoreBackupRequest,
    backup: v1::Backup,
    /// The VM as it will be after the restore. Files that are not written yet have placeholder paths.
    vm: Vm,
    is_replacing: bool,
    is_test: bool,
    /// The VM's files, in the order of [`record::paths`].
    files: Vec<File>,
    settings: Settings,
    notes: Vec<String>,
}

impl Restore {
    /// Describes the task so that the next leader can resume it. The stored request names the backup by its ID, and the
    /// VM by its ID or by its new name.
    fn begin(&self) -> Begin {
        let Self { access, backup, vm, .. } = self;
        let choice = v1::BackupChoice {
            repository: access.name.clone(),
            id: backup.id.clone(),
            ..Default::default()
        };
        let request = v1::RestoreBackupRequest { choice: Some(choice), ..self.request.clone() };
        let subject = format!("restore of VM {} from backup {}", vm.spec.name, backup.id);
        let mut begin = Begin {
            subject,
            pool: vm.profile.pool.clone(),
            ..access.begin("", request.encode_to_vec())
        };
        let own =
            if self.is_replacing { Target::Vm(vm.id) } else { Target::NewVm(vm.spec.name.clone()) };
        begin.targets.extend([own, Target::Backup(backup.id.clone())]);
        begin
    }

    fn result(&self) -> v1::BackupProgress {
        v1::BackupProgress {
            backups: vec![self.backup.clone()],
            backup_count: 1,
            vm_id: self.vm.id.to_string(),
            vm_name: self.vm.spec.name.clone(),
            notes: self.notes.clone(),
            ..Default::default()
        }
    }
}

/// Finds the VM that a resumed restore creates or changes. Unlike [`target`], it uses what the task recorded, because
/// the VM's name may belong to another VM by now.
fn target_as_begun<'a>(state: &'a State, task: &Task) -> Result<(String, Option<&'a Vm>), Error> {
    let found = |target: &Target| match target {
        Target::Vm(id) => state.vms.get(id).map(|vm| (vm.spec.name.clone(), Some(vm))),
        Target::NewVm(name) => Some((name.clone(), None)),
        _ => None,
    };
    task.read(|work| work.targets.iter().find_map(found))
        .ok_or_else(|| Error::not_found("the VM was deleted"))
}

fn nics(request: &v1::RestoreBackupRequest, is_replacing: bool) -> Nics {
    if is_replacing || request.no_nics {
        Nics::Omitted
    } else if request.name.is_empty() {
        Nics::OldAddresses
    } else {
        Nics::NewAddresses
    }
}

fn purpose(request: &v1::RestoreBackupRequest) -> Purpose {
    if request.name.is_empty() { Purpose::Restore } else { Purpose::RestoreAs }
}

fn is_instant(request: &v1::RestoreBackupRequest) -> bool {
    request.start && !request.copy_first
}

/// Refuses a damaged backup, unless the request chose it by its ID. Also refuses an instant restore from a backup that
/// is being deleted.
fn check_source(
    Access { repository, .. }: &Access,
    request: &v1::RestoreBackupRequest,
    backup: &v1::Backup,
) -> Result<(), Error> {
    let is_named = request.choice.as_ref().is_some_and(|choice| !choice.id.is_empty());
    if !is_named && repository.damaged.contains(&backup.id) {
        return Err(Error::refused(format!(
            "backup {0} was found damaged; choose another with --id from `bell backup list {1}`, \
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

pub const RESTORE: tasks::Job = job!(RestoreBackup, run_restore);

/// The name of the task step that creates the VM or swaps its disks. The step stores the restore's result so far.
const RESTORED_STEP: &str = "restored";

pub async fn restore_backup(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::RestoreBackupRequest,
) -> Result<Reports, Error> {
    run_task(controller, requester, &RESTORE, &request).await
}

async fn run_restore(
    controller: &Controller,
    requester: &Requester,
    request: v1::RestoreBackupRequest,
    task: &Arc<Task>,
) -> Result<v1::BackupProgress, Error> {
    let result = restore_and_start(controller, requester, request, task).await;
    damage::end_read(task, task.value(RESTORED_STEP).is_some()).await;
    result
}

async fn restore_and_start(
    controller: &Controller,
    requester: &Requester,
    request: v1::RestoreBackupRequest,
    task: &Arc<Task>,
) -> Result<v1::BackupProgress, Error> {
    require_catalog(controller)?;
    let choice = request.choice.clone().unwrap_or_default();
    let access = Access::of_task(task, &choice.repository)?;
    if !request.storage.is_empty() {
        controller.state().storage(&request.storage).map_err(refusal)?;
    }
    let start = request.start;
    let done = match task.recall(RESTORED_STEP) {
        None => write_and_commit(controller, &requester.scope, access, request, task).await?,
        Some(done) => {
            settle_after_last_leader(controller, &requester.scope, &access, &request, done, task)
                .await
        }
    };
    let vm = done.vm_id.parse().map_err(|_| Error::internal("the restore has no VM"))?;
    if start {
        start_restored(controller, requester, vm, &done.vm_name, task).await?;
    }
    Ok(with_names(controller, done))
}

async fn write_and_commit(
    controller: &Controller,
    scope: &Scope,
    access: Access,
    request: v1::RestoreBackupRequest,
    task: &Arc<Task>,
) -> Result<v1::BackupProgress, Error> {
    let progress = &task.progress;
    // For an instant restore, first wait for any running prune to end. Such a prune does not know that this restore
    // uses the backup, and could delete it. A full restore would then just fail, but an instant restore would lose
    // a running guest's disks.
    let turn = if is_instant(&request) {
        let waiting = async { Ok(repository::take_turn(controller, &access.name, progress).await) };
        Some(task.unless_cancelled(waiting).await?)
    } else {
        None
    };
    progress.step("opening the backup");
    // `check_source` needs the list of backups that are being deleted. A backup leaves that list once it is gone,
    // so read the list before opening the backup; otherwise a deletion that ends in between would be missed.
    // Confirm the leadership first, so that the list includes the deletions of earlier leaders.
    confirm(controller).await?;
    let access = Access::of_task(task, &access.name)?;
    let choice = request.choice.clone().unwrap_or_default();
    let (mover, opened) = repository::open(controller, &access, choice, true).await?;
    let backup = opened.backup.unwrap_or_default();
    check_source(&access, &request, &backup)?;
    let _pin = controller.part::<Activity>().pin(&access.name, &backup.id);
    drop((mover, turn));
    let record =
        v1::BackedUpVm::decode(opened.specification.as_slice()).map_err(record::unreadable)?;
    let order = Order { purpose: purpose(&request), access, request, backup };
    let mut restore = draft_restore(controller, order, &record, task)?;
    restore.notes.extend(opened.notes);
    return_to_pool(controller, &mut restore, task).await?;
    plan_files(controller, scope, &mut restore, &record, &opened.unchanged_files).await?;
    check_restore(controller, &restore)?;
    if is_instant(&restore.request) {
        let pinned = super::pins::pin(controller, &restore.access, &restore.backup.id);
        let note = task.unless_cancelled(pinned).await?;
        restore.notes.extend(note);
    }
    task.begin(restore.begin()).await?;
    let mut new = NewVolumes::of_task(task);
    let written =
        task.unless_cancelled(write_files(controller, &mut restore, &mut new, task)).await;
    let committed = match written {
        Ok(()) => complete_restore(controller, scope, &mut restore, &record, &mut new, task).await,
        Err(error) => Err(error),
    };
    new.settle(committed).await?;
    Ok(restore.result())
}

/// The backup to restore, and how.
struct Order {
    access: Access,
    request: v1::RestoreBackupRequest,
    backup: v1::Backup,
    purpose: Purpose,
}

fn draft_restore(
    controller: &Controller,
    order: Order,
    record: &v1::BackedUpVm,
    task: &Task,
) -> Result<Restore, Error> {
    let Order { access, request, backup, purpose } = order;
    let state = controller.state();
    let (name, existing) = &if task.is_resumed {
        target_as_begun(&state, task)?
    } else {
        target(&state, &request, &backup)?
    };
    let purpose = purpose_of_copy(purpose, &backup, *existing);
    let revived = record::revive(
        &state,
        record,
        task.new_vm_id(0),
        name,
        nics(&request, existing.is_some()),
        purpose,
    );
    let (mut vm, forwards, mut notes) = revived.map_err(|error| match error.kind() {
        ErrorKind::Damaged => record::unreadable(error.message()),
        _ => error,
    })?;
    let quarantine = vm.profile.quarantine.take();
    if let Some(old) = *existing {
        state.check_replaceable(old).map_err(refusal)?;
        vm = Vm { spec: replaced(&old.spec, vm.spec), ..old.clone() };
        vm.spec.validate().map_err(|error| {
            Error::refused(format!("{error}; restore under another name with --as NEW"))
        })?;
        vm.profile.restoring = None;
        notes.clear();
    } else if purpose == Purpose::Restore {
        notes.extend(new_uuid_note(&vm, &backup));
    }
    let files = files(record, &vm.spec);
    let settings = Settings::new(&backup, record, quarantine, forwards);
    let is_replacing = existing.is_some();
    Ok(Restore {
        access,
        request,
        backup,
        vm,
        is_replacing,
        is_test: false,
        files,
        settings,
        notes,
    })
}

/// The purpose that decides which plain settings the restored VM keeps. If the backup's VM has only been renamed, a
/// restore under its old name creates a second VM beside it, as a restore under a new name does.
fn purpose_of_copy(asked: Purpose, backup: &v1::Backup, replaced: Option<&Vm>) -> Purpose {
    if asked == Purpose::Restore && backup.vm_exists && replaced.is_none() {
        Purpose::RestoreAs
    } else {
        asked
    }
}

/// A deleted VM comes back with a new ID, which is its SMBIOS UUID unless one is set. Windows runs only on a PC.
fn new_uuid_note(vm: &Vm, backup: &v1::Backup) -> Option<String> {
    if !vm.spec.options.hardware.is_pc() || vm.spec.ext.settings.get(&table::SMBIOS_UUID).is_some()
    {
        return None;
    }
    Some(format!(
        "its guest sees a new SMBIOS UUID; if a licence needs the old one, run `bell vm set {} --smbios-uuid {}`",
        vm.spec.name, backup.vm_id
    ))
}

/// Puts a deleted VM back into its pool. A quota does not prevent a restore: the VM then stays outside, with a note.
async fn return_to_pool(
    controller: &Controller,
    restore: &mut Restore,
    task: &Task,
) -> Result<(), Error> {
    if restore.is_replacing || !restore.request.name.is_empty() {
        return Ok(());
    }
    let (pool, has_room) = {
        let (state, backup) = (controller.state(), &restore.backup);
        let pool = backup.vm_id.parse().ok().and_then(|id| state.pool_of_deleted(id));
        let Some(pool) = pool else { return Ok(()) };
        let bytes = backup.files.iter().map(|it| it.bytes).fold(0, u64::saturating_add);
        let growth = restore.vm.share().plus(Amounts::disk(bytes));
        (pool.to_owned(), state.check_quota(pool, growth).is_ok())
    };
    // For a resumed restore, its own disks already count against the quota.
    if task.once("fits its pool", has_room).await? {
        restore.vm.profile.pool = pool;
    } else {
        restore.notes.push(format!(
            "the VM is in no pool, because it exceeds the quota of pool {pool}; make room, and run `bell pool add`"
        ));
    }
    Ok(())
}

/// Checks in advance that the final commit and the VM's start would be accepted.
fn check_restore(controller: &Controller, restore: &Restore) -> Result<(), Error> {
    let state = controller.state();
    let Restore { vm, request, .. } = restore;
    if !restore.is_replacing {
        state.check_new_vm(vm).map_err(refusal)?;
        if state.check_macs_free(vm.id, &vm.spec, &[]).is_err() {
            return Err(Error::refused(format!(
                "another VM has a MAC address that {} had; restore it with new addresses with --as NEW",
                vm.spec.name
            )));
        }
    }
    let can_fill = |node: &Node| {
        vm.spec.may_run_on(node.id) && node.is_online() && node.lacking_for_restore().is_none()
    };
    if is_instant(request) && !state.nodes.values().any(can_fill) {
        return Err(Error::refused(
            "no online node that may run the VM supports instant restore; upgrade one, or use --copy-first",
        ));
    }
    if request.start { admit(controller, vm) } else { Ok(()) }
}

/// Returns the specification `old` with the backup's disks and the settings that go with them. The machine type and its
/// revision change only if the backup has more.
fn replaced(old: &Spec, backup: Spec) -> Spec {
    let VmSpec { disks, kernel, initrd, cmdline, options, .. } = backup.base;
    let mut spec = old.clone().map(|it| VmSpec { disks, kernel, initrd, cmdline, ..it });
    let machine = if options.hardware.is_pc() { &options } else { &old.options }.hardware.machine;
    let Hardware { firmware, tpm, boot_order, .. } = options.hardware;
    spec.options.hardware =
        Hardware { machine, firmware, tpm, boot_order, ..spec.options.hardware };
    spec.ext.restore(backup.ext);
    spec
}

#[cfg(test)]
mod tests {
    use bellwether_types::{VmId, VmRules};
    use uuid::Uuid;

    use super::*;

    #[test]
    fn a_restore_beside_the_renamed_vm_keeps_the_settings_of_a_restore_under_a_new_name() {
        let (name, kernel) = ("web".into(), "/k".into());
        let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
        let id = VmId::from_uuid(Uuid::from_u128(7));
        let vm = Vm::new(id, spec.try_into().unwrap(), VmRules::default(), 0);
        let of_deleted = v1::Backup::default();
        let of_existing = v1::Backup { vm_exists: true, ..Default::default() };
        assert_eq!(purpose_of_copy(Purpose::Restore, &of_existing, None), Purpose::RestoreAs);
        assert_eq!(purpose_of_copy(Purpose::Restore, &of_existing, Some(&vm)), Purpose::Restore);
        assert_eq!(purpose_of_copy(Purpose::Restore, &of_deleted, None), Purpose::Restore);
        assert_eq!(purpose_of_copy(Purpose::Test, &of_existing, None), Purpose::Test);
    }
}
