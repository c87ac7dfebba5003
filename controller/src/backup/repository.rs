//! Lists, verifies and prunes a repository, and keeps each VM's last good backup up to date.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_core::State;
use bellwether_core::backup::{
    BackupChange, Correction, DAMAGED_MAX, LastBackup, Repository, Retention,
};
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::exclusion::with_remedy;
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_core::version::BACKUP_ORDER;
use bellwether_proto::v1;
use bellwether_types::VmId;
use tokio::sync::OwnedMutexGuard;

use super::damage::Unrecorded;
use super::mover::{Access, Input, Job, Mover, Output};
use super::{change, choice, damage, health, record};
use crate::backup::Activity;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::tasks::Progress;
use crate::tasks::Task;

/// Calls `each` for every backup in the repository. Records those whose manifests are damaged or refused.
pub async fn list(
    controller: &Controller,
    access: &Access,
    mut each: impl FnMut(v1::Backup),
) -> Result<(), Error> {
    let mut mover = Mover::anywhere(controller, access, Job::List(v1::ListJob::default())).await?;
    let mut unreadable = BTreeSet::new();
    let unrecorded = controller.part::<Unrecorded>();
    let listed = mover.drain(|output| {
        if let Output::Listed(backup) = output {
            if backup.is_refused {
                unrecorded.add(&access.repository.id, &backup.id, true);
            } else if !backup.problem.is_empty() && unreadable.len() < DAMAGED_MAX {
                unreadable.insert(backup.id.clone());
            }
            each(backup);
        }
    });
    listed.await?;
    unrecorded.flush().await;
    damage::record(controller, &access.repository.id, unreadable).await
}

/// Opens a backup for reading. Returns the mover, and its first answer, which describes the backup.
pub async fn open(
    controller: &Controller,
    access: &Access,
    wanted: v1::BackupChoice,
    check_originals: bool,
) -> Result<(Mover, v1::BackupData), Error> {
    if wanted.vm.is_empty() && wanted.id.is_empty() {
        return Err(Error::invalid("give the name of a VM, or the ID of a backup"));
    }
    let (vm, note) = if wanted.id.is_empty() {
        choice::resolve(controller, access, &wanted.vm, wanted.at_ms).await?
    } else {
        Default::default()
    };
    let by_id = v1::BackupChoice { vm, ..wanted.clone() };
    let job = Job::Read(v1::ReadJob { choice: Some(by_id), check_originals });
    let mut mover = Mover::anywhere(controller, access, job).await?;
    loop {
        if let Output::Data(mut data) = mover.next().await? {
            let backup = data.backup.get_or_insert_default();
            // Without an ID, the backup was chosen by its VM's ID, and may have been taken under another name.
            if !wanted.id.is_empty() {
                choice::check_named(controller, access, &wanted.vm, backup).await?;
            }
            choice::describe(&controller.state(), backup);
            if backup.is_in_future {
                let id = &backup.id;
                data.notes.push(format!(
                    "backup {id} is dated in the future, so a clock is or was wrong; see `bell backup list`"
                ));
            }
            data.notes.extend(note);
            return Ok((mover, data));
        }
    }
}

/// Verifies the backups of a VM, or all backups if `vm` is empty. Damage is not an error: it is returned in the result,
/// and raises an event.
pub async fn verify(
    controller: &Controller,
    access: &Access,
    vm: String,
    task: &Task,
) -> Result<v1::BackupProgress, Error> {
    let result = verify_and_record(controller, access, vm, task).await;
    damage::end_read(task, result.is_ok()).await;
    result
}

async fn verify_and_record(
    controller: &Controller,
    access: &Access,
    vm: String,
    task: &Task,
) -> Result<v1::BackupProgress, Error> {
    let (is_complete, progress) = (vm.is_empty(), &task.progress);
    let before = damage::Known::of(controller, access);
    let verified = async {
        let (vm, note) = choice::resolve(controller, access, &vm, 0).await?;
        let mut mover =
            Mover::anywhere(controller, access, Job::Verify(v1::VerifyJob { vm })).await?;
        let mut result = mover.finish(progress).await?;
        result.notes.extend(note);
        Ok(result)
    };
    // If the task is cancelled, return without recording a failed verification: the repository is not at fault.
    let result: Result<_, Error> = task.unless_cancelled(async { Ok(verified.await) }).await?;
    let failure = match &result {
        Ok(result) => damage::Known::of(controller, access).refusal_in(result),
        Err(error) => Some(error.clone()),
    };
    health::note_verification(controller, access, failure.as_ref()).await;
    let (result, is_complete) = (result?, is_complete && failure.is_none());
    let recorded =
        damage::record_verification(controller, access, &before, &result, is_complete).await;
    if recorded.is_err() && !result.damaged.is_empty() {
        damage::request_verification(controller, &access.repository);
    }
    recorded?;
    let _left_to_the_leader = correct_last(controller, &access.name).await;
    Ok(result)
}

/// Takes the repository's prune lock. This leader runs no other prune there until the guard is dropped.
pub async fn take_turn(
    controller: &Controller,
    repository: &str,
    progress: &Progress,
) -> OwnedMutexGuard<()> {
    let turn = controller.part::<Activity>().turn(repository);
    if turn.try_lock().is_err() {
        let state = controller.state();
        let is_prune = |it: &&ClusterTask| {
            it.work.as_ref().is_some_and(|work| {
                let id = state
                    .backups
                    .repositories
                    .get(repository)
                    .map(|it| Target::Repository(it.id.clone()));
                matches!(work.operation, Operation::Prune | Operation::DeleteBackup)
                    && id.is_some_and(|it| work.targets.contains(&it))
            })
        };
        let task =
            state.active_cluster_tasks().find(is_prune).map(|it| format!(" (task {})", it.id));
        progress.step(format!(
            "waiting for a prune of repository {repository} to end{}",
            task.unwrap_or_default()
        ));
    }
    turn.lock_owned().await
}

/// Deletes backups, except those that are being read.
pub async fn prune(
    controller: &Controller,
    access: &Access,
    job: v1::PruneJob,
    progress: &Progress,
) -> Result<v1::BackupProgress, Error> {
    let name = &access.name;
    let turn = take_turn(controller, name, progress).await;
    let pinned = pinned(controller, name);
    if pinned.contains(&job.delete_id) {
        let (state, id) = (controller.state(), &job.delete_id);
        let task = state.tasks_using(Target::Backup(id.clone())).next().map(|it| it.id);
        let by = task.map(|id| format!(" by task {id}")).unwrap_or_default();
        let text = format!("cannot delete backup {id}: it is being restored or read{by}");
        return Err(Error::refused(with_remedy(&text, task)));
    }
    // Read the list of damaged backups again, because it may have changed while this prune waited for the lock.
    let damaged = Access::to(controller, name)?.repository.damaged.into_iter().collect();
    let cluster_id = record::cluster_id(&controller.state());
    let job = Job::Prune(v1::PruneJob { pinned, damaged, cluster_id, ..job });
    let mover = Mover::anywhere(controller, access, job).await?;
    let result = follow_prune(controller, name, mover, progress).await?;
    drop(turn);
    let _left_to_the_leader = correct_last(controller, name).await;
    Ok(result)
}

/// Drives a prune job. The mover lists the backups that it plans to delete, and is allowed to proceed once that list is
/// committed to the replicated state.
async fn follow_prune(
    controller: &Controller,
    repository: &str,
    mut mover: Mover,
    progress: &Progress,
) -> Result<v1::BackupProgress, Error> {
    let mut doomed = BTreeSet::new();
    loop {
        match mover.next().await? {
            Output::Listed(backup) => drop(doomed.insert(backup.id)),
            Output::Waiting(stage) => {
                let (repository, backups) = (repository.into(), std::mem::take(&mut doomed));
                change(controller, BackupChange::BeginDeletion { repository, backups }).await?;
                mover.send(Input::Proceed(stage)).await;
            }
            Output::Progress(last) if last.done => return Ok(last),
            Output::Progress(report) => {
                progress.report(report.step, report.bytes, report.total_bytes)
            }
            _ => {}
        }
    }
}

/// The backups that this cluster is reading or restoring.
pub fn pinned(controller: &Controller, repository: &str) -> Vec<String> {
    // A pinned backup is being read, and must not be deleted. Read the pins before the replicated state. A restore
    // unpins its backup only after the commit that marks the VM as restoring, so one of the two reads sees that the
    // backup is in use.
    let mut pinned = controller.part::<Activity>().pinned(repository);
    let state = controller.state();
    let marks = state.restoring().filter(|(_, mark)| mark.is_from_repository(repository));
    let targets = state.running_work().flat_map(|work| &work.targets);
    pinned.extend(
        targets.filter_map(|it| if let Target::Backup(id) = it { Some(id.clone()) } else { None }),
    );
    pinned.extend(marks.map(|(_, mark)| mark.backup.clone()));
    pinned
}

/// Makes the next [`correct_last`] list the repository. A deletion of no backups only raises the revision.
pub async fn request_correction(controller: &Controller, name: &str) -> Result<(), Error> {
    let nothing = BackupChange::BeginDeletion { repository: name.into(), backups: BTreeSet::new() };
    change(controller, nothing).await.map(drop)
}

/// Recomputes each VM's last good backup in this repository, if a deletion or a recovery may have changed it. It is
/// put off while a new backup may have inherited damage.
pub async fn correct_last(controller: &Controller, name: &str) -> Result<(), Error> {
    let access = Access::to(controller, name)?;
    let revision = access.repository.revision;
    // Each deletion raises the repository's revision, and holds the repository's prune lock while it runs. So if the
    // lock is free after the revision was read, the deletion that raised the revision has finished.
    let is_deleting = controller.part::<Activity>().turn(name).try_lock().is_err();
    if is_deleting || revision == access.repository.checked_revision {
        return Ok(());
    }
    if damage::has_unchecked_write(controller, &access.repository) {
        return Ok(());
    }
    let mut corrections = Corrections::new(&controller.state(), name);
    let mut deleted = access.repository.deleting.clone();
    let note = |backup: v1::Backup| {
        deleted.remove(&backup.id);
        if access.repository.damaged.contains(&backup.id) {
            return;
        }
        if backup.is_refused {
            corrections.keep(&backup.id);
        } else if backup.problem.is_empty() {
            corrections.note(&backup);
        }
    };
    list(controller, &access, note).await?;
    // A write may have begun during the listing.
    if damage::has_unchecked_write(controller, &access.repository) {
        return Ok(());
    }
    corrections.keep_disappeared(&access.repository);
    let (repository, corrections) = (access.name, corrections.into_changes());
    let listed = BackupChange::CorrectLast { repository, revision, corrections, deleted };
    change(controller, listed).await.map(drop)
}

/// Finds the VMs' last good backups in the listing of one repository.
struct Corrections {
    by_vm: BTreeMap<VmId, Correction>,
    /// Maps a backup ID to the VMs whose last good backup it is. A restored VM's last good backup may have been taken
    /// of another VM.
    holders: BTreeMap<String, Vec<VmId>>,
    /// The order of each VM's `Correction::to`, which that record lacks in an earlier cluster version.
    orders: BTreeMap<VmId, u64>,
    version: u32,
}

impl Corrections {
    fn new(state: &State, repository: &str) -> Self {
        let (mut by_vm, mut holders) = (BTreeMap::new(), BTreeMap::<String, Vec<VmId>>::new());
        for vm in state.vms.values() {
            let from = vm.profile.last_backups.get(repository).cloned();
            if let Some(last) = &from {
                holders.entry(last.id.clone()).or_default().push(vm.id);
            }
            by_vm.insert(vm.id, Correction { vm: vm.id, from, to: None });
        }
        Self { by_vm, holders, orders: BTreeMap::new(), version: state.version }
    }

    /// Makes this undamaged backup the last good backup of the VM that it was taken of, and of each VM that already
    /// refers to it (`holders`). Skips a VM for which a newer backup was already found.
    fn note(&mut self, backup: &v1::Backup) {
        let holders = self.holders.get(&backup.id).into_iter().flatten().copied();
        for vm in holders.chain(backup.vm_id.parse::<VmId>().ok()) {
            if let Some(Correction { to, .. }) = self.by_vm.get_mut(&vm)
                && self.orders.get(&vm).is_none_or(|newest| *newest <= choice::order(backup))
            {
                self.orders.insert(vm, choice::order(backup));
                *to = Some(last_backup(self.version, backup));
            }
        }
    }

    /// Leaves the VMs whose last good backup this is as they are.
    fn keep(&mut self, backup: &str) {
        for vm in self.holders.get(backup).into_iter().flatten() {
            self.by_vm.remove(vm);
        }
    }

    /// Leaves a VM as it is if its last good backup has disappeared, and no newer one exists. To fall back to an older
    /// backup would hide the loss. Call this after the whole listing.
    fn keep_disappeared(&mut self, known: &Repository) {
        self.by_vm.retain(|vm, correction| {
            let Some(from) = &correction.from else { return true };
            let is_explained =
                known.deleting.contains(&from.id) || known.damaged.contains(&from.id);
            is_explained || self.orders.get(vm).is_some_and(|newest| *newest >= from.order())
        });
    }

    fn into_changes(self) -> Vec<Correction> {
        self.by_vm.into_values().filter(|it| it.from != it.to).collect()
    }
}

/// The record of a backup, as a cluster of this version stores it.
pub fn last_backup(version: u32, backup: &v1::Backup) -> LastBackup {
    let is_raised = version >= BACKUP_ORDER && backup.order > backup.at_ms;
    LastBackup {
        id: backup.id.clone(),
        at: backup.at_ms,
        consistency: backup.consistency.clone(),
        raised_order: if is_raised { Some(backup.order) } else { None },
    }
}

pub fn retention_to_wire(keep: Retention) -> v1::Retention {
    let Retention { last, hourly, daily, weekly, monthly } = keep;
    v1::Retention { last, hourly, daily, weekly, monthly }
}

pub fn retention(keep: Option<v1::Retention>) -> Retention {
    let v1::Retention { last, hourly, daily, weekly, monthly } = keep.unwrap_or_default();
    Retention { last, hourly, daily, weekly, monthly }
}

#[cfg(test)]
mod tests {
    use bellwether_core::Vm;
    use bellwether_types::VmRules;

    use super::*;
    use crate::backup::choice::tests::{cluster, id};

    #[test]
    fn a_newer_backup_replaces_the_record_but_an_older_one_does_not_hide_a_loss() {
        let [older, recorded, newer] = [10_u64, 20, 30].map(|at_ms| v1::Backup {
            id: at_ms.to_string(),
            vm_id: id(1).to_string(),
            at_ms,
            ..Default::default()
        });
        let mut state = cluster(&[(1, "db")]);
        let last = last_backup(state.version, &recorded);
        state.vms.get_mut(&id(1)).unwrap().profile.last_backups.insert("nas".into(), last);
        let changes = |known: &Repository, listing: &[&v1::Backup]| {
            let mut corrections = Corrections::new(&state, "nas");
            for backup in listing {
                corrections.note(backup);
            }
            corrections.keep_disappeared(known);
            Vec::from_iter(corrections.into_changes().into_iter().map(|it| it.to))
        };
        let to_newer = [Some(last_backup(state.version, &newer))];
        let nas = Repository::default();
        assert_eq!(changes(&nas, &[&older, &newer]), to_newer);
        assert_eq!(changes(&nas, &[&recorded, &newer]), to_newer);
        assert!(changes(&nas, &[&older]).is_empty());
        assert!(changes(&nas, &[]).is_empty());

        let to_older = [Some(last_backup(state.version, &older))];
        let pruned = Repository { deleting: [recorded.id.clone()].into(), ..Default::default() };
        assert_eq!(changes(&pruned, &[&older]), to_older);
        let damaged = Repository { damaged: [recorded.id].into(), ..Default::default() };
        assert_eq!(changes(&damaged, &[&older]), to_older);
    }

    #[test]
    fn a_restore_source_stays_the_last_backup_until_it_is_deleted_or_superseded() {
        let [old, new] = [1, 2].map(|n| VmId::from_uuid(uuid::Uuid::from_u128(n)));
        let [source, sibling, own] = [(old, 10), (old, 20), (new, 30)].map(|(vm, at_ms)| {
            v1::Backup { id: at_ms.to_string(), vm_id: vm.to_string(), at_ms, ..Default::default() }
        });
        let (name, kernel) = ("web".into(), "/k".into());
        let spec = v1::VmSpec { name, vcpus: 1, memory_mib: 64, kernel, ..Default::default() };
        let mut vm = Vm::new(new, spec.try_into().unwrap(), VmRules::default(), 0);
        vm.profile.last_backups.insert("nas".into(), last_backup(BACKUP_ORDER, &source));
        let mut state = State { version: BACKUP_ORDER, ..State::default() };
        state.vms.insert(new, vm);
        let changes = |listing: &[&v1::Backup]| {
            let mut corrections = Corrections::new(&state, "nas");
            listing.iter().for_each(|backup| corrections.note(backup));
            Vec::from_iter(corrections.into_changes().into_iter().map(|it| it.to))
        };
        assert_eq!(changes(&[&source, &sibling]), []);
        assert_eq!(changes(&[&sibling]), [None]);
        assert_eq!(changes(&[&source, &own]), [Some(last_backup(BACKUP_ORDER, &own))]);
        let mut refused = Corrections::new(&state, "nas");
        refused.keep(&source.id);
        assert!(refused.into_changes().is_empty());
        let behind = v1::Backup { id: "behind".into(), at_ms: 5, order: 31, ..own.clone() };
        assert_eq!(changes(&[&behind, &own]), [Some(last_backup(BACKUP_ORDER, &behind))]);
    }
}
