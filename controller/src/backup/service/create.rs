//! RPCs that begin and cancel backups, and show each VM's state.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bellwether_core::backup::{GROUP_MAX, Restoring};
use bellwether_core::{State, Vm};
use bellwether_proto::v1;
use bellwether_types::VmId;
use tonic::Status;

use super::{Reports, finish, relay};
use crate::backup::create::{self, Plan};
use crate::backup::mover::Access;
use crate::backup::{Activity, Running, health};
use crate::scope::handler::AdminApi;
use crate::scope::listing::COMPLETE_LISTS;

/// Only a backup that is writing its manifests takes more than a moment to end.
const CANCEL_WAIT_MAX: Duration = Duration::from_secs(5);

/// Cancels a backup when its client goes away.
struct CancelOnDrop(Weak<Running>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        if let Some(running) = self.0.upgrade() {
            running.cancel.notify_one();
        }
    }
}

impl AdminApi {
    pub(super) async fn create_backup(
        &self,
        request: v1::CreateBackupRequest,
    ) -> Result<Reports, Status> {
        self.require_catalog()?;
        let plan = self.backup_plan(&request)?;
        let running = self.controller.part::<Activity>().reserve(&plan.vms).map_err(|busy| {
            Status::failed_precondition(format!(
                "VM {0} is already being backed up; wait for that, or run `bell backup cancel {0}`",
                self.controller.state().vm_name(busy)
            ))
        })?;
        running.progress.step(format!("backing up {}", request.vms.join(", ")));
        let (reports, begun) = (running.progress.watch(), running.progress.latest());
        let (controller, backup) = (Arc::clone(&self.controller), Arc::downgrade(&running));
        // A client that reads slowly must not keep a guest frozen. The task ends with the leadership at the latest.
        let task = tokio::spawn(async move {
            finish(&controller, create::run(&controller, &plan, &running)).await
        });
        if request.detach {
            return Ok(relay(reports, std::future::ready(Ok(begun))));
        }
        let cancel = CancelOnDrop(backup);
        Ok(relay(reports, async move {
            let _cancel = cancel;
            task.await.map_err(|error| Status::internal(error.to_string()))?
        }))
    }

    fn backup_plan(&self, request: &v1::CreateBackupRequest) -> Result<Plan, Status> {
        let v1::CreateBackupRequest { no_freeze, require_freeze, compare, bytes_per_s, .. } =
            *request;
        if no_freeze && require_freeze {
            return Err(Status::invalid_argument("a freeze cannot be both required and left out"));
        }
        if !(1..=GROUP_MAX).contains(&request.vms.len()) {
            return Err(Status::invalid_argument(format!("give 1 to {GROUP_MAX} VMs")));
        }
        let mut vms = Vec::new();
        for name in &request.vms {
            let vm = self.find_vm(name)?;
            create::check_whole(&vm)?;
            vms.extend((!vms.contains(&vm.id)).then_some(vm.id));
        }
        let settings =
            v1::BackupJob { no_freeze, require_freeze, compare, bytes_per_s, ..Default::default() };
        Ok(Plan { access: Access::to(&self.controller, &request.repository)?, vms, settings })
    }

    /// Answers when the backup has ended, so that the next one can begin.
    pub(super) async fn cancel_backup(
        &self,
        request: v1::CancelBackupRequest,
    ) -> Result<v1::Done, Status> {
        let vm = self.find_vm(&request.vm)?;
        let name = &vm.spec.name;
        let Some(running) = self.controller.part::<Activity>().backup_of(vm.id) else {
            return Err(Status::failed_precondition(format!("VM {name} is not being backed up")));
        };
        running.cancel.notify_one();
        let mut reports = running.progress.watch();
        drop(running);
        let ended = async { while reports.changed().await.is_ok() {} };
        tokio::time::timeout(CANCEL_WAIT_MAX, ended).await.map_err(|_| {
            Status::failed_precondition(format!(
                "the backup of VM {name} is already being committed; see `bell backup status`"
            ))
        })?;
        Ok(v1::Done {})
    }

    pub(super) async fn get_backup_status(
        &self,
        _: v1::BackupStatusRequest,
    ) -> Result<v1::BackupStatus, Status> {
        self.listing(&COMPLETE_LISTS, |api| {
            let mut vms = Vec::new();
            api.scan(|state, chunk| {
                vms.extend(chunk.iter().map(|vm| api.vm_backup_status(state, vm)))
            });
            vms.sort_by(|a: &v1::VmBackupStatus, b| a.vm.cmp(&b.vm));
            v1::BackupStatus { vms }
        })
        .await
    }

    fn vm_backup_status(&self, state: &State, vm: &Vm) -> v1::VmBackupStatus {
        let (last, profile) = (vm.last_backup(), &vm.profile);
        let policies = state.backups.policies.iter().filter(|(_, it)| it.settings.covers(vm));
        let backup =
            self.controller.part::<Activity>().backup_of(vm.id).map(|it| it.progress.latest());
        let restore = profile.restoring.as_ref().map(|mark| self.restore_progress(vm, mark));
        let status = health::of_vm(&self.controller, state, vm);
        v1::VmBackupStatus {
            state: status.as_str().into(),
            problem: status.detail().into(),
            vm: vm.spec.name.clone(),
            last_at_ms: last.map_or(0, |(_, backup)| backup.at),
            repository: last.map(|(name, _)| name.clone()).unwrap_or_default(),
            consistency: last.map(|(_, it)| it.consistency.clone()).unwrap_or_default(),
            last_error: profile.backup_error.clone().unwrap_or_default(),
            policies: policies.map(|(name, _)| name.clone()).collect(),
            running: backup.or(restore),
        }
    }

    /// How far an instant restore is, or what it waits for.
    pub fn restore_progress(&self, vm: &Vm, mark: &Restoring) -> v1::BackupProgress {
        let name = &vm.spec.name;
        let step = match (vm.place.runner(), &mark.error) {
            (Some(_), None) => format!("restoring {name}"),
            (Some(_), Some(error)) => format!("restoring {name} is stalled: {error}"),
            (None, _) => {
                let why = vm.pending.as_deref().unwrap_or("waiting for the VM to run");
                format!("restoring {name}: {why}")
            }
        };
        let feed = self.controller.part::<Activity>().feed_of(vm.id).unwrap_or_default();
        v1::BackupProgress { step, ..about(vm.id, feed) }
    }
}

/// A report that names the restored VM.
pub fn about(vm: VmId, report: v1::BackupProgress) -> v1::BackupProgress {
    v1::BackupProgress { vm_id: vm.to_string(), ..report }
}
