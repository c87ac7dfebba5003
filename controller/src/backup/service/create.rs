//! RPCs that begin and cancel backups, and show each VM's state.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::backup::{GROUP_MAX, Restoring};
use bellwether_core::command::Change;
use bellwether_core::tasks::work::Target;
use bellwether_core::tasks::work::{Operation, Work};
use bellwether_core::{State, Vm};
use bellwether_proto::v1;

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
    request.repository.clone_from(&plan.access.name);
    request.vms = plan.vms.iter().map(ToString::to_string).collect();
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
        if !vms.contains(&vm.id) {
            vms.push(vm.id);
        }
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
        None => running.stop(&requester.by),
        Some(task) => {
            commit(controller, Change::CancelTask { task, by: requester.by.clone() }).await?;
        }
    }
    let Ok(_cancelled_or_done) = tokio::time::timeout(CANCEL_WAIT_MAX, running.ended()).await
    else {
        return Err(Error::refused(format!(
            "the backup of VM {name} is already being committed; see `bell backup status`"
        )));
    };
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
            for vm in chunk {
                vms.push(vm_backup_status(controller, state, vm));
            }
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
    let profile = &vm.profile;
    let mut status = v1::VmBackupStatus {
        vm: vm.spec.name.clone(),
        last_error: profile.backup_error.clone().unwrap_or_default(),
        ..Default::default()
    };
    let report = if let Some(backup) = backup_of(controller, vm.id) {
        Some(backup.progress.latest())
    } else {
        profile.restoring.as_ref().map(|mark| restore_progress(controller, vm, mark))
    };
    if let Some(report) = report {
        status.running = Some(Reply::from_message(report.message(Operation::Backup, false)));
    }
    let readiness = health::of_vm(controller, state, vm);
    status.state = readiness.as_str().into();
    if !readiness.is_ready() {
        status.problem = readiness.detail().into();
    }
    if let Some(test) = &profile.restore_test {
        status.last_test_ms = test.at;
        status.last_test_error = test.error.clone().unwrap_or_default();
    }
    if let Some((repository, last)) = vm.last_backup() {
        status.last_at_ms = last.at;
        status.repository.clone_from(repository);
        status.consistency.clone_from(&last.consistency);
    }
    for (name, policy) in &state.backups.policies {
        if policy.settings.covers(state, vm) {
            status.policies.push(name.clone());
        }
    }
    status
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
