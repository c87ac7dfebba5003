//! Tests a restore: boots a backup as a temporary VM, on a network of its own.
//!
//! ```text
//!   network --> restore all data --> start --> the guest agent answers --> record --> delete the VM and the network
//! ```
//!
//! The last step also follows a failure or a cancellation. A new leader continues the test. A failure is
//! recorded only if the backup is damaged, or the test VM fails on a node that answers.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::backup::{BackupChange, RestoreTest, check_test_wait};
use bellwether_core::command::Change;
use bellwether_core::tasks::work::Target;
use bellwether_core::vm::portable::Purpose;
use bellwether_proto::v1;
use prost::Message;

use super::RESTORED_STEP;
use crate::backup::mover::Access;
use crate::backup::restore::files::{plan_files, write_files};
use crate::backup::restore::start::start_restored;
use crate::backup::restore::{check_restore, draft_restore};
use crate::backup::service::Reports;
use crate::backup::{self, damage, record, repository};
use crate::base::clock::wall_ms;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::scope::Requester;
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::job::run_task;
use crate::tasks::{self, Begin, Step, Task, job};
use crate::vms::provision::commit_provision;
use crate::vms::start::STARTED_STEP;
use crate::vms::temporary::{self, check_can_test};
use crate::vms::test_boot::{TestVm, why_no_node};

pub const TEST: tasks::Job = job!(TestRestore, boot_backup);

const BACKUP_STEP: &str = "backup";
/// Its value is the test's error, or empty.
const RECORDED_STEP: &str = "recorded";
/// Its value is the error of a test that says nothing about the backup.
const INCONCLUSIVE_STEP: &str = "inconclusive";

pub async fn test_restore(
    controller: &Arc<Controller>,
    requester: &Requester,
    request: v1::TestRestoreRequest,
) -> Result<Reports, Error> {
    backup::require_recovery(controller)?;
    check_test_wait(request.wait_s).map_err(refusal)?;
    check_can_test(controller)?;
    run_task(controller, requester, &TEST, &request).await
}

async fn boot_backup(
    controller: &Controller,
    requester: &Requester,
    request: v1::TestRestoreRequest,
    task: &Arc<Task>,
) -> Result<v1::BackupProgress, Error> {
    let vm = TestVm::of(task, temporary::RESTORE_TEST_PREFIX);
    let (backup, mut notes) = match task.recall(BACKUP_STEP) {
        Some(backup) => (backup, Vec::new()),
        None => begin_trial(controller, &request, &vm.name, task).await?,
    };
    let trial = Trial { caller: requester, task, vm, backup };
    let error = if let Some(error) = task.recall::<String>(RECORDED_STEP) {
        Ok(error)
    } else if let Some(error) = task.recall::<String>(INCONCLUSIVE_STEP) {
        Err(Error::refused(error))
    } else {
        trial.record(Box::pin(trial.boot(request.wait_s, &mut notes)).await).await
    };
    damage::end_read(task, task.value(RESTORED_STEP).is_some()).await;
    let outcome =
        error.and_then(|it: String| if it.is_empty() { Ok(()) } else { Err(Error::refused(it)) });
    match (outcome, trial.vm.clean_up().await) {
        (Ok(()), Ok(())) => Ok(v1::BackupProgress {
            backups: vec![trial.backup],
            backup_count: 1,
            notes,
            ..<_>::default()
        }),
        (Err(error), Ok(())) => {
            if task.recall::<String>(RECORDED_STEP).is_some() {
                task.mark_reported();
            }
            Err(error)
        }
        (outcome, Err(left)) => {
            let outcome =
                outcome.err().map_or("the test passed".into(), |it| it.message().to_owned());
            Err(Error::refused(format!("{outcome}; {}", left.message())))
        }
    }
}

async fn begin_trial(
    controller: &Controller,
    request: &v1::TestRestoreRequest,
    name: &str,
    task: &Task,
) -> Result<(v1::Backup, Vec<String>), Error> {
    let choice = request.choice.clone().unwrap_or_default();
    let access = Access::to(controller, &choice.repository)?;
    task.progress.step("opening the repository");
    let (_, opened) = repository::open(controller, &access, choice, false).await?;
    let backup = task.once(BACKUP_STEP, opened.backup.unwrap_or_default()).await?;
    let subject = format!("restore test of VM {} from backup {}", backup.vm_name, backup.id);
    let mut begin = Begin { subject, ..access.begin("", request.encode_to_vec()) };
    begin.targets.extend([Target::NewVm(name.into()), Target::Backup(backup.id.clone())]);
    task.begin(begin).await.map(|()| (backup, opened.notes))
}

struct Trial<'a> {
    caller: &'a Requester,
    task: &'a Arc<Task>,
    vm: TestVm<'a>,
    backup: v1::Backup,
}

impl Trial<'_> {
    async fn boot(&self, wait_s: u32, notes: &mut Vec<String>) -> Result<(), Error> {
        if self.task.recall::<()>(RESTORED_STEP).is_none() {
            self.restore(notes).await?;
        }
        let run = async {
            let TestVm { own, id, name, .. } = &self.vm;
            start_restored(&self.task.controller, own, *id, name, self.task).await?;
            self.vm.await_agent(wait_s).await
        };
        self.vm.unless_interrupted(run).await
    }

    async fn restore(&self, notes: &mut Vec<String>) -> Result<(), Error> {
        let Self { caller, task, backup, .. } = self;
        let controller = &task.controller;
        let access = Access::of_task(task, &backup.repository)?;
        let choice = v1::BackupChoice { id: backup.id.clone(), ..<_>::default() };
        let (_, opened) = repository::open(controller, &access, choice, false).await?;
        let mut record =
            v1::BackedUpVm::decode(opened.specification.as_slice()).map_err(record::unreadable)?;
        let no_nics = !self.isolate(&mut record).await?;
        if no_nics && !record.networks.is_empty() {
            notes.push("the VM had no NICs, because no node manages networks".into());
        }
        let request = v1::RestoreBackupRequest {
            name: self.vm.name.clone(),
            no_nics,
            start: true,
            copy_first: true,
            ..<_>::default()
        };
        let order =
            super::Order { access, request, backup: backup.clone(), purpose: Purpose::Test };
        let mut restore = draft_restore(controller, order, &record, task)?;
        restore.vm = self.vm.draft(&restore.vm);
        restore.vm.profile.description =
            format!("A temporary copy of VM {}, for a restore test", backup.vm_name);
        restore.is_test = true;
        // A quarantine limits the nodes that can run the VM.
        restore.settings.quarantine(controller, &mut restore.vm, &task.by).await?;
        // No original file is reused, because the backup must be enough by itself.
        plan_files(controller, &caller.scope, &mut restore, &record, &[]).await?;
        check_restore(controller, &restore).map_err(|it| Error::exhausted(it.message()))?;
        let no_node = why_no_node(&controller.state(), &restore.vm);
        if let Some(why) = no_node {
            return Err(Error::exhausted(why));
        }
        let mut new = NewVolumes::of_task(task);
        let created = async {
            task.unless_cancelled(write_files(controller, &mut restore, &mut new, task)).await?;
            restore.settings.renew_seed(controller, &restore.vm, true, &mut new).await?;
            restore.settings.quarantine(controller, &mut restore.vm, &task.by).await?;
            commit_provision(controller, restore.vm, &new, None, Step::new(RESTORED_STEP, &()))
                .await
        };
        let created = created.await;
        new.settle(created).await
    }

    /// Moves the recorded NICs to a new, isolated network. Returns false if there are none, or no node could run that.
    async fn isolate(&self, record: &mut v1::BackedUpVm) -> Result<bool, Error> {
        if record.networks.is_empty() {
            return Ok(false);
        }
        let Some(bridge) = self.vm.create_network().await? else { return Ok(false) };
        // Otherwise the trunks would return from the record's values.
        record.recover_named_settings();
        for nic in record.spec.iter_mut().flat_map(|it| &mut it.nics) {
            *nic = v1::Nic {
                bridge: bridge.clone(),
                model: nic.model.clone(),
                slot: nic.slot,
                ..<_>::default()
            };
        }
        record.networks.iter_mut().for_each(|it| it.network.clone_from(&self.vm.name));
        Ok(true)
    }

    /// The test's error, if this failure says nothing about the backup.
    fn inconclusive(&self, failure: &Error) -> Option<Error> {
        let state = self.task.controller.state();
        let why = match failure.kind() {
            ErrorKind::Denied | ErrorKind::Exhausted => return Some(failure.clone()),
            ErrorKind::Aborted => failure.message().to_owned(),
            _ => match self.vm.interruption(&state, self.task.value(RESTORED_STEP).is_some()) {
                Some(why) => why,
                None if self.task.recall::<u64>(STARTED_STEP).is_some() => return None,
                None if is_damage(&state, &self.backup, failure) => return None,
                None => {
                    let text = format!("the test has no result: {}", failure.message());
                    return Some(Error::refused(text));
                }
            },
        };
        Some(Error::refused(format!(
            "the test was interrupted, and has no result: {why}; repeat it later"
        )))
    }

    /// Records the outcome with the VM that was backed up, and returns its error, which is empty after a success.
    async fn record(&self, outcome: Result<(), Error>) -> Result<String, Error> {
        let error = match outcome {
            Err(cancelled) if self.task.has_given_up() => return Err(cancelled),
            Err(failure) => {
                if let Some(error) = self.inconclusive(&failure) {
                    // Otherwise a new leader would find the VM stopped by the clean-up, and blame the guest.
                    let step = Step::new(INCONCLUSIVE_STEP, &error.message().to_owned());
                    self.task.note(step).await?;
                    return Err(error);
                }
                Some(failure.message().to_owned())
            }
            Ok(()) => None,
        };
        let text = error.clone().unwrap_or_default();
        let step = Step::new(RECORDED_STEP, &text);
        let version = self.task.controller.state().version;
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
}

/// Whether the backup is the cause of a failure before the test VM's start. A data mover's damage is recorded before
/// its job fails. Any other error may come from a node, a storage or the way to the repository.
fn is_damage(state: &State, backup: &v1::Backup, failure: &Error) -> bool {
    let repository = state.backups.repositories.get(&backup.repository);
    record::is_unreadable(failure) || repository.is_some_and(|it| it.damaged.contains(&backup.id))
}

#[cfg(test)]
mod tests {
    use bellwether_core::backup::Repository;

    use super::*;

    #[test]
    fn only_damage_blames_the_backup_while_its_disks_are_written() {
        let mut state = State::default();
        state.backups.repositories.insert("nas".into(), Repository::default());
        let backup = v1::Backup { id: "b".into(), repository: "nas".into(), ..<_>::default() };
        let failure = Error::refused("node1: connection refused");
        assert!(!is_damage(&state, &backup, &failure));
        let unreadable = record::unreadable("a file is missing");
        assert!(is_damage(&state, &backup, &unreadable));
        assert!(!is_damage(&state, &backup, &Error::refused(unreadable.message())));
        let nas = Repository { damaged: ["b".to_owned()].into(), ..Repository::default() };
        state.backups.repositories.insert("nas".into(), nas);
        assert!(is_damage(&state, &backup, &failure));
    }
}
