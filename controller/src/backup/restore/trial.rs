//! Tests a restore: boots a backup as a temporary VM, on a network of its own.
//!
//! ```text
//!   network --> restore all data --> start --> the guest agent answers --> record --> delete the VM and the network
//! ```
//!
//! The last step also follows a failure or a cancellation. A new leader continues the test.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Desired;
use bellwether_core::backup::{BackupChange, RestoreTest, check_test_wait};
use bellwether_core::command::Change;
use bellwether_core::tasks::work::Target;
use bellwether_core::vm::definition::{Definition, Purpose};
use bellwether_proto::v1;
use bellwether_types::capability::NETWORKS;
use bellwether_types::{RestartPolicy, VmId};
use prost::Message;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::RESTORED_STEP;
use crate::backup::mover::Access;
use crate::backup::service::Reports;
use crate::backup::{self, record, repository};
use crate::base::clock::wall_ms;
use crate::base::commit::refusal;
use crate::scope::handler::AdminApi;
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::{self, Begin, Step, Task, job};

pub const TEST: tasks::Job = job!(TestRestore, AdminApi::boot_backup);

const WAIT_S_DEFAULT: u32 = 600;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const BACKUP_STEP: &str = "backup";
/// Its value is the test's error, or empty.
const RECORDED_STEP: &str = "recorded";

impl AdminApi {
    pub async fn test_restore(&self, request: v1::TestRestoreRequest) -> Result<Reports, Status> {
        backup::require_recovery(&self.controller)?;
        check_test_wait(request.wait_s).map_err(refusal)?;
        self.run_task(&TEST, &request).await
    }

    async fn boot_backup(
        &self,
        request: v1::TestRestoreRequest,
        task: &Arc<Task>,
    ) -> Result<v1::BackupProgress, Status> {
        let name = format!("restore-test-{}", task.suffix());
        let (backup, mut notes) = match task.recall(BACKUP_STEP) {
            Some(backup) => (backup, Vec::new()),
            None => self.begin_trial(&request, &name, task).await?,
        };
        // The caller needs the rights for a restore, but none for the network or the clean-up.
        let own = Self { by: self.by.clone(), ..Self::new(Arc::clone(&self.controller)) };
        let trial = Trial { caller: self, own, task, name, id: task.new_vm_id(0), backup };
        let wait_s = if request.wait_s == 0 { WAIT_S_DEFAULT } else { request.wait_s };
        let error = match task.recall(RECORDED_STEP) {
            Some(error) => Ok(error),
            None => trial.record(Box::pin(trial.boot(wait_s, &mut notes)).await).await,
        };
        let outcome = error.and_then(|it: String| {
            if it.is_empty() { Ok(()) } else { Err(Status::failed_precondition(it)) }
        });
        match (outcome, trial.clean_up().await) {
            (Ok(()), Ok(())) => Ok(v1::BackupProgress {
                backups: vec![trial.backup],
                backup_count: 1,
                notes,
                ..<_>::default()
            }),
            (Err(status), Ok(())) => {
                if task.recall::<String>(RECORDED_STEP).is_some() {
                    task.mark_reported();
                }
                Err(status)
            }
            (outcome, Err(left)) => {
                let outcome =
                    outcome.err().map_or("the test passed".into(), |it| it.message().to_owned());
                Err(Status::failed_precondition(format!("{outcome}; {}", left.message())))
            }
        }
    }

    async fn begin_trial(
        &self,
        request: &v1::TestRestoreRequest,
        name: &str,
        task: &Task,
    ) -> Result<(v1::Backup, Vec<String>), Status> {
        let choice = request.choice.clone().unwrap_or_default();
        let access = Access::to(&self.controller, &choice.repository)?;
        task.progress.step("opening the repository");
        let (_, opened) = repository::open(&self.controller, &access, choice, false).await?;
        let backup = task.once(BACKUP_STEP, opened.backup.unwrap_or_default()).await?;
        let subject = format!("restore test of VM {} from backup {}", backup.vm_name, backup.id);
        let mut begin = Begin { subject, ..access.begin("", request.encode_to_vec()) };
        begin.targets.extend([Target::NewVm(name.into()), Target::Backup(backup.id.clone())]);
        task.begin(begin).await.map(|()| (backup, opened.notes))
    }
}

struct Trial<'a> {
    caller: &'a AdminApi,
    own: AdminApi,
    task: &'a Arc<Task>,
    /// The name of the temporary VM, and of its network.
    name: String,
    id: VmId,
    backup: v1::Backup,
}

impl Trial<'_> {
    async fn boot(&self, wait_s: u32, notes: &mut Vec<String>) -> Result<(), Status> {
        if self.task.recall::<()>(RESTORED_STEP).is_none() {
            self.restore(notes).await?;
        }
        let run = async {
            self.own.start_restored((self.id, &self.name), self.task).await?;
            self.await_agent(wait_s).await
        };
        self.task.unless_cancelled(run).await
    }

    async fn restore(&self, notes: &mut Vec<String>) -> Result<(), Status> {
        let Self { caller: api, task, backup, .. } = self;
        let access = Access::of_task(task, &backup.repository)?;
        let choice = v1::BackupChoice { id: backup.id.clone(), ..<_>::default() };
        let (_, opened) = repository::open(&api.controller, &access, choice, false).await?;
        let mut record =
            v1::BackedUpVm::decode(opened.specification.as_slice()).map_err(record::unreadable)?;
        let no_nics = !self.isolate(&mut record).await?;
        notes.extend(
            (no_nics && !record.networks.is_empty())
                .then(|| "the VM had no NICs, because no node manages networks".into()),
        );
        let request = v1::RestoreBackupRequest {
            name: self.name.clone(),
            no_nics,
            start: true,
            copy_first: true,
            ..<_>::default()
        };
        let mut restore = api.draft_restore((access, request, backup.clone()), &record, task)?;
        let mut definition =
            Definition::of(&api.controller.state(), &restore.vm).for_purpose(Purpose::Test);
        definition.description =
            format!("A temporary copy of VM {}, for a restore test", backup.vm_name);
        (definition.spec.restart, definition.heartbeat_restart_s) = (RestartPolicy::default(), 0);
        restore.vm = definition.into_vm(self.id).0;
        // No original file is reused, because the backup must be enough by itself.
        api.plan_files(&mut restore, &record, &[]).await?;
        api.check_restore(&restore).map_err(|it| Status::resource_exhausted(it.message()))?;
        let mut new = NewVolumes::of_task(task);
        let created = async {
            task.unless_cancelled(api.write_files(&mut restore, &mut new, task)).await?;
            restore.settings.renew_seed(api, (&restore.vm, true), &mut new).await?;
            restore.settings.quarantine(api, &mut restore.vm, &task.by).await?;
            api.commit_provision(restore.vm, &new, None, Step::new(RESTORED_STEP, &())).await
        };
        let created = created.await;
        new.settle(created).await
    }

    /// Moves the recorded NICs to a new, isolated network. Returns false if there are none, or no node could run that.
    async fn isolate(&self, record: &mut v1::BackedUpVm) -> Result<bool, Status> {
        let is_possible =
            self.own.controller.state().nodes.values().any(|it| it.capabilities.contains(NETWORKS));
        if record.networks.is_empty() || !is_possible {
            return Ok(false);
        }
        if !(self.task.is_resumed && self.has_network()) {
            let (name, kind) = (self.name.clone(), "isolated".into());
            self.own
                .create_network(v1::CreateNetworkRequest { name, kind, ..<_>::default() })
                .await?;
        }
        let bridge =
            self.own.controller.state().network(&self.name).map_err(refusal)?.bridge.clone();
        for nic in record.spec.iter_mut().flat_map(|it| &mut it.nics) {
            *nic = v1::Nic {
                bridge: bridge.clone(),
                model: nic.model.clone(),
                slot: nic.slot,
                ..<_>::default()
            };
        }
        record.networks.iter_mut().for_each(|it| it.network.clone_from(&self.name));
        Ok(true)
    }

    fn has_network(&self) -> bool {
        self.own.controller.state().network(&self.name).is_ok()
    }

    async fn await_agent(&self, wait_s: u32) -> Result<(), Status> {
        self.task.progress.step("waiting for the guest agent");
        let deadline = Instant::now() + Duration::from_secs(wait_s.into());
        while Instant::now() < deadline {
            let vm = self.own.find_vm(&self.id.to_string())?;
            if vm.desired != Desired::Running || vm.halted.is_some() {
                return Err(Status::aborted("the guest stopped before its agent answered"));
            }
            let has_agent = |it: &bellwether_core::state::Runner| {
                self.own
                    .controller
                    .observed()
                    .report(it.node, vm.id, it.epoch)
                    .is_some_and(|it| it.guest_agent)
            };
            if vm.place.runner().is_some_and(has_agent) {
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Status::aborted(format!(
            "the guest agent did not answer within {wait_s} s; check that the guest starts qemu-guest-agent, or allow \
             more time"
        )))
    }

    /// Records the outcome with the VM that was backed up, and returns its error, which is empty after a success.
    async fn record(&self, outcome: Result<(), Status>) -> Result<String, Status> {
        let error = match outcome {
            Err(cancelled) if self.task.has_given_up() => return Err(cancelled),
            // A lack of rights or of room says nothing about the backup.
            Err(it) if matches!(it.code(), Code::PermissionDenied | Code::ResourceExhausted) => {
                return Err(it);
            }
            outcome => outcome.err().map(|it| it.message().to_owned()),
        };
        let text = error.clone().unwrap_or_default();
        let step = Step::new(RECORDED_STEP, &text);
        let version = self.own.controller.state().version;
        let test = RestoreTest {
            backup: self.backup.id.clone(),
            backup_at: repository::last_backup(version, &self.backup).order(),
            at: wall_ms(),
            error,
        };
        match self.backup.vm_id.parse() {
            Ok(vm) => {
                self.task.commit(step, Change::Backup(BackupChange::NoteTest { vm, test })).await?;
            }
            Err(_) => self.task.note(step).await?,
        }
        Ok(text)
    }

    async fn clean_up(&self) -> Result<(), Status> {
        let also =
            self.has_network().then(|| format!(", and then `bell network delete {}`", self.name));
        let deleted = self.own.delete_test_vm(self.id, self.task).await;
        deleted.map_err(|it| {
            Status::aborted(format!("{}{}", it.message(), also.unwrap_or_default()))
        })?;
        if self.has_network() {
            self.own.delete_network(v1::NetworkRequest { name: self.name.clone() }).await?;
        }
        Ok(())
    }
}
