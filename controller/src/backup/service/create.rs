//! RPCs that begin and cancel backups, and show each VM's state.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::backup::{GROUP_MAX, Restoring};
use bellwether_core::command::Change;
use bellwether_core::tasks::work::Target;
use bellwether_core::tasks::work::{Operation, Work};
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::TaskId;
use bellwether_types::VmId;
use prost::Message;

use super::{Reports, with_names};
use crate::backup::create::{self, Plan};
use crate::backup::mover::Access;
use crate::backup::{Activity, health};
use crate::base::commit::{commit, require_catalog};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::listing::{COMPLETE_LISTS, run_listing, scan};
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};
use crate::tasks::job::run_task;
use crate::tasks::{self, Task, job};
use crate::tasks::{Reply, Report, Running};

/// How long a cancellation waits for the backup to end. Only a backup that is writing its manifests takes more than a
/// moment.
const CANCEL_WAIT_MAX: Duration = Duration::from_secs(5);

pub const BACKUP: tasks::Job = job!(Backup, back_up);

pub async fn create_backup(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::CreateBackupRequest,
) -> Result<Reports, Error> {
    run_task(controller, requester, &BACKUP, &request).await
}

async fn back_up(
    controller: &Controller,
    requester: &Requester,
    mut request: v1::CreateBackupRequest,
    task: &Arc<Task>,
) -> Result<v1::BackupProgress, Error> {
    require_catalog(controller)?;
    let plan = backup_plan(controller, &requester.scope, &request, task)?;
    let step = format!("backing up {}", request.vms.join(", "));
    (request.repository, request.vms) =
        (plan.access.name.clone(), plan.vms.iter().map(ToString::to_string).collect());
    let begin = plan.begin(&controller.state(), request.encode_to_vec());
    task.begin_with_step(begin, step).await?;
    Ok(with_names(controller, create::run(task, &plan).await?))
}

fn backup_plan(
    controller: &Controller,
    scope: &Scope,
    request: &v1::CreateBackupRequest,
    task: &Task,
) -> Result<Plan, Error> {
    let v1::CreateBackupRequest { no_freeze, require_freeze, compare, bytes_per_s, .. } = *request;
    if no_freeze && require_freeze {
        return Err(Error::invalid("a freeze cannot be both required and left out"));
    }
    if !(1..=GROUP_MAX).contains(&request.vms.len()) {
        return Err(Error::invalid(format!("give 1 to {GROUP_MAX} VMs")));
    }
    let mut vms = Vec::new();
    for name in &request.vms {
        let vm = find_vm(controller, scope, name)?;
        create::check_whole(&vm)?;
        vms.extend((!vms.contains(&vm.id)).then_some(vm.id));
    }
    let settings =
        v1::BackupJob { no_freeze, require_freeze, compare, bytes_per_s, ..Default::default() };
    Ok(Plan { access: Access::of_task(task, &request.repository)?, vms, settings })
}

/// Cancels a backup. The reply is sent only after the backup has ended, so that the next backup can begin at once.
pub(super) async fn cancel_backup(
    controller: &Controller,
    requester: &Requester,
    request: v1::CancelBackupRequest,
) -> Result<v1::Done, Error> {
    let vm = find_vm(controller, &requester.scope, &request.vm)?;
    let name = &vm.spec.name;
    let Some(running) = backup_of(controller, vm.id) else {
        return Err(Error::refused(format!("VM {name} is not being backed up")));
    };
    match running.id() {
        TaskId(0) => running.stop(&requester.by),
        task => {
            drop(commit(controller, Change::CancelTask { task, by: requester.by.clone() }).await?)
        }
    }
    let _cancelled_or_done =
        tokio::time::timeout(CANCEL_WAIT_MAX, running.ended()).await.map_err(|_| {
            Error::refused(format!(
                "the backup of VM {name} is already being committed; see `bell backup status`"
            ))
        })?;
    Ok(v1::Done {})
}

pub(super) async fn get_backup_status(
    controller: &Arc<Controller>,
    requester: &Requester,
    _: v1::BackupStatusRequest,
) -> Result<v1::BackupStatus, Error> {
    run_listing(controller, &requester.scope, &COMPLETE_LISTS, |controller, scope| {
        let mut vms = Vec::new();
        scan(controller, scope, |state, chunk| {
            vms.extend(chunk.iter().map(|vm| vm_backup_status(controller, state, vm)))
        });
        vms.sort_by(|a: &v1::VmBackupStatus, b| a.vm.cmp(&b.vm));
        v1::BackupStatus { vms }
    })
    .await
}

fn backup_of(controller: &Controller, vm: VmId) -> Option<Arc<Task>> {
    let is_it =
        |work: &Work| work.operation == Operation::Backup && work.targets.contains(&Target::Vm(vm));
    Running::of(controller).find(is_it)
}

fn vm_backup_status(controller: &Controller, state: &State, vm: &Vm) -> v1::VmBackupStatus {
    let (last, profile) = (vm.last_backup(), &vm.profile);
    let policies = state.backups.policies.iter().filter(|(_, it)| it.settings.covers(vm));
    let backup = backup_of(controller, vm.id).map(|it| it.progress.latest());
    let restore = profile.restoring.as_ref().map(|mark| restore_progress(controller, vm, mark));
    let status = health::of_vm(controller, state, vm);
    v1::VmBackupStatus {
        state: status.as_str().into(),
        problem: if status.is_ready() { "" } else { status.detail() }.into(),
        last_test_ms: profile.restore_test.as_ref().map_or(0, |it| it.at),
        last_test_error: profile.restore_test.clone().and_then(|it| it.error).unwrap_or_default(),
        vm: vm.spec.name.clone(),
        last_at_ms: last.map_or(0, |(_, backup)| backup.at),
        repository: last.map(|(name, _)| name.clone()).unwrap_or_default(),
        consistency: last.map(|(_, it)| it.consistency.clone()).unwrap_or_default(),
        last_error: profile.backup_error.clone().unwrap_or_default(),
        policies: policies.map(|(name, _)| name.clone()).collect(),
        running: backup
            .or(restore)
            .map(|it| Reply::from_message(it.message(Operation::Backup, false))),
    }
}

/// How far an instant restore is, or what it waits for.
pub fn restore_progress(controller: &Controller, vm: &Vm, mark: &Restoring) -> Report {
    let name = &vm.spec.name;
    let work = if mark.is_from_image() {
        format!("filling {name} from image {}", mark.backup)
    } else {
        format!("restoring {name}")
    };
    let step = match (vm.place.runner(), &mark.error) {
        (Some(_), None) => work,
        (Some(_), Some(error)) => format!("{work} is stalled: {error}"),
        (None, _) => {
            let why = vm.pending.as_deref().unwrap_or("waiting for the VM to run");
            format!("{work}: {why}")
        }
    };
    let feed = controller.part::<Activity>().feed_of(vm.id).unwrap_or_default();
    Report { step, vm_id: vm.id.to_string(), ..feed }
}
