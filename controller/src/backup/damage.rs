//! Records the damage that any read of a backup finds, and has the repository verified afterwards.
//!
//! Backups share data, so one damaged backup casts doubt on all others in its repository. Only a verification shows
//! which are affected, and keeps new backups from building on the damage.
//!
//! The need for a verification is replicated. What a leader cannot replicate, its successor assumes: see
//! [`inherit_doubts`] and [`end_read`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_core::backup::{BackupChange, DAMAGED_MAX, Repository};
use bellwether_core::tasks::work::{Operation, Target, Work};
use bellwether_core::version::READ_DAMAGE;
use bellwether_proto::v1;
use prost::Message;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep, timeout};

use super::doubts::{Doubts, Write};
use super::mover::{Access, Job, Mover};
use super::service::repositories::VERIFY;
use super::{Activity, change};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::pace::Changes;
use crate::scope::Requester;
use crate::tasks::Task;
use crate::tasks::job::spawn_job;

/// How long a failed read waits until its damage is recorded.
const RECORD_MAX: Duration = Duration::from_secs(5);
const INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a verification that has failed, or was cancelled, begins again.
const VERIFY_RETRY_DELAY: Duration = Duration::from_secs(3_600);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    repository_id: String,
    backup: String,
    /// The storage has refused the manifest, which may be intact.
    is_refused: bool,
}

/// The damage that data movers have reported, and that is not committed yet. It outlasts the request that found it.
#[derive(Clone, Default)]
pub struct Unrecorded(watch::Sender<BTreeSet<Finding>>);

impl Unrecorded {
    pub fn add(&self, repository_id: &str, backup: &str, is_refused: bool) {
        let finding =
            Finding { repository_id: repository_id.into(), backup: backup.into(), is_refused };
        self.0.send_if_modified(|all| all.len() < DAMAGED_MAX && all.insert(finding));
    }

    /// Waits briefly until all damage is recorded. Cancel-safe.
    pub async fn flush(&self) {
        let _recorded_later = timeout(RECORD_MAX, self.recorded()).await;
    }

    async fn recorded(&self) {
        let mut findings = self.0.subscribe();
        drop(findings.wait_for(BTreeSet::is_empty).await);
    }
}

/// Commits the damage that data movers report.
pub async fn record_findings(controller: Arc<Controller>) {
    let unrecorded = controller.part::<Unrecorded>();
    let mut changes = unrecorded.0.subscribe();
    loop {
        let batch = next_batch(&changes.borrow_and_update());
        let Some(first) = batch.first() else {
            let _the_sender_stays = changes.changed().await;
            continue;
        };
        bellwether_failpoint::hold("damage.recording").await;
        let recorded = if first.is_refused {
            record_refusal(&controller, first).await
        } else {
            let backups: BTreeSet<String> = batch.iter().map(|it| it.backup.clone()).collect();
            record(&controller, &first.repository_id, backups).await
        };
        match recorded {
            Ok(()) => unrecorded.0.send_modify(|all| all.retain(|it| !batch.contains(it))),
            Err(error) => {
                tracing::warn!(error = error.message(), "cannot record a damaged backup");
                sleep(INTERVAL).await;
            }
        }
    }
}

/// The findings to record next: one refusal, or all damage in one repository, which then raises only one event.
fn next_batch(all: &BTreeSet<Finding>) -> BTreeSet<Finding> {
    let Some(first) = all.first() else { return BTreeSet::new() };
    if first.is_refused {
        return BTreeSet::from([first.clone()]);
    }
    let mut batch = all.clone();
    batch.retain(|it| !it.is_refused && it.repository_id == first.repository_id);
    batch
}

/// Has the repository verified if a VM relies on the refused backup. The verification fails for as long as the refusal
/// lasts.
async fn record_refusal(controller: &Controller, finding: &Finding) -> Result<(), Error> {
    let _turn = take_turn(controller, &finding.repository_id).await;
    let name = {
        let state = controller.state();
        let mut all = state.backups.repositories.iter();
        let Some((name, known)) = all.find(|(_, it)| it.id == finding.repository_id) else {
            return Ok(());
        };
        if !refusal_needs_verification(&state, name, known, &finding.backup) {
            return Ok(());
        }
        request_verification(controller, known);
        name.clone()
    };
    record_doubt_in_turn(controller, &name).await
}

/// Whether a VM could count as ready although this backup is refused.
fn refusal_needs_verification(state: &State, name: &str, known: &Repository, backup: &str) -> bool {
    // A running verification may have read the manifest earlier, and would clear the error.
    if known.verification_error.is_some() && !is_at_work(state, known, Operation::Verify) {
        return false;
    }
    state.vms.values().any(|vm| vm.profile.last_backups.get(name).is_some_and(|it| it.id == backup))
}

/// Records that these backups cannot be restored, unless that is known. After a failure, [`record_findings`] tries
/// again.
pub async fn record(
    controller: &Controller,
    repository_id: &str,
    backups: BTreeSet<String>,
) -> Result<(), Error> {
    if backups.is_empty() {
        return Ok(());
    }
    let _turn = take_turn(controller, repository_id).await;
    let recorded = record_in_turn(controller, repository_id, backups.clone()).await;
    if recorded.is_err() {
        for backup in &backups {
            controller.part::<Unrecorded>().add(repository_id, backup, false);
        }
    }
    recorded
}

/// Keeps a task that reads backups from ending until its findings are committed, so that the next leader sees either
/// the findings or the task. A resumed task that has not read everything may have missed what the previous leader found.
pub async fn end_read(task: &Task, has_read_all: bool) {
    let controller = &task.controller;
    if controller.state().is_recovering() {
        // The task was refused, and nothing can be committed until the recovery ends.
        return;
    }
    if task.is_resumed && !has_read_all {
        let work = task.read(Work::clone);
        let state = controller.state();
        for repository in state.backups.repositories.values() {
            if reads(&work, repository) {
                request_verification(controller, repository);
            }
        }
    }
    // The end of the leadership ends these waits, together with the task.
    controller.part::<Unrecorded>().recorded().await;
    record_all_doubts(controller).await;
}

/// Makes this leader doubt the repository. [`record_doubts`] commits that.
pub fn request_verification(controller: &Controller, repository: &Repository) {
    with_doubts(controller, repository, Doubts::request_verification);
}

/// The IDs of those unusable backups that are damaged, and not merely refused by the storage.
pub fn proven(unusable: &[v1::BackupDamage]) -> BTreeSet<String> {
    unusable.iter().filter(|it| !it.is_refused).map(|it| it.id.clone()).collect()
}

/// Keeps others from changing a repository's recorded damage, until the guard is dropped.
async fn take_turn(controller: &Controller, repository_id: &str) -> OwnedMutexGuard<()> {
    let turn = controller.part::<Activity>().turn(&format!("damage of {repository_id}"));
    turn.lock_owned().await
}

async fn record_in_turn(
    controller: &Controller,
    repository_id: &str,
    mut backups: BTreeSet<String>,
) -> Result<(), Error> {
    let note = {
        let state = controller.state();
        let mut all = state.backups.repositories.iter();
        let Some((name, known)) = all.find(|(_, it)| it.id == repository_id) else { return Ok(()) };
        with_doubts(controller, known, |it| it.note_found_again(known, &backups));
        backups.retain(|id| !known.damaged.contains(id));
        if backups.is_empty() || known.damaged.len() >= DAMAGED_MAX {
            return Ok(());
        }
        let repository = name.clone();
        if state.version >= READ_DAMAGE {
            BackupChange::NoteDamage { repository, backups }
        } else {
            request_verification(controller, known);
            BackupChange::NoteVerified {
                repository,
                count: 0,
                damaged: backups,
                is_complete: false,
            }
        }
    };
    change(controller, note).await.map(drop)
}

fn with_doubts<T>(
    controller: &Controller,
    repository: &Repository,
    edit: impl FnOnce(&mut Doubts) -> T,
) -> T {
    controller.part::<Activity>().probes.with_doubts(repository, edit)
}

pub fn needs_verification(controller: &Controller, repository: &Repository) -> bool {
    with_doubts(controller, repository, |it| it.needs_verification(repository))
}

/// Registers a backup or a copy. Keep the handle until [`check_taken`] or [`note_failed_write`] has returned.
pub fn begin_write(controller: &Controller, access: &Access) -> Arc<Write> {
    let repository = access.renewed(controller).repository;
    with_doubts(controller, &repository, |it| it.begin_write(&repository))
}

pub fn has_unchecked_write(controller: &Controller, repository: &Repository) -> bool {
    with_doubts(controller, repository, |it| it.has_unchecked_write(repository))
}

/// Has the repository verified if a failed write may have left backups that have inherited damage.
pub async fn note_failed_write(controller: &Controller, access: &Access, write: &Write) {
    let repository = access.renewed(controller).repository;
    if write.may_inherit_damage(&repository) {
        request_verification(controller, &repository);
        record_doubts(controller).await;
    }
}

/// Makes a new leader doubt each repository that its predecessor may have doubted without a record.
pub fn inherit_doubts(controller: &Controller) {
    let state = controller.state();
    for repository in state.backups.repositories.values() {
        if may_have_unrecorded_doubt(state.version, repository, is_written(&state, repository))
            || state.running_work().any(|it| loses_findings(it, repository))
        {
            request_verification(controller, repository);
        }
    }
}

/// Whether interrupted work may have found damage, and will not read the repository again.
fn loses_findings(work: &Work, repository: &Repository) -> bool {
    // A committed restore has read everything, or is continued by its feed.
    reads(work, repository) && work.request.is_none() && !work.is_committed
}

fn reads(work: &Work, repository: &Repository) -> bool {
    use Operation::{CopyBackups, RestoreBackup, TestRestore, Verify};
    matches!(work.operation, CopyBackups | RestoreBackup | TestRestore | Verify)
        && work.targets.contains(&Target::Repository(repository.id.clone()))
}

/// An interrupted write may have left backups that share the damage. An earlier cluster version does not record
/// whether damage was followed by a verification.
fn may_have_unrecorded_doubt(version: u32, repository: &Repository, is_written: bool) -> bool {
    !repository.damaged.is_empty() && (is_written || version < READ_DAMAGE)
}

/// Waits until this leader's requests for verifications are committed.
pub async fn record_all_doubts(controller: &Controller) {
    while !record_doubts(controller).await {
        sleep(INTERVAL).await;
    }
}

/// Commits this leader's requests for verifications. Returns false after a failure; [`verify_after_damage`] then tries
/// again.
async fn record_doubts(controller: &Controller) -> bool {
    let mut is_recorded = true;
    let names = Vec::from_iter(controller.state().backups.repositories.keys().cloned());
    for name in names {
        let Some(id) = unrecorded_doubt(controller, &name) else { continue };
        let _turn = take_turn(controller, &id).await;
        if let Err(error) = record_doubt_in_turn(controller, &name).await {
            tracing::warn!(
                repository = name,
                error = error.message(),
                "cannot request a verification"
            );
            is_recorded = false;
        }
    }
    is_recorded
}

async fn record_doubt_in_turn(controller: &Controller, name: &str) -> Result<(), Error> {
    if unrecorded_doubt(controller, name).is_some() {
        change(controller, BackupChange::RequestVerification { repository: name.into() }).await?;
    }
    Ok(())
}

/// The repository's ID, if only this leader knows that it needs a verification, and the cluster can record that.
fn unrecorded_doubt(controller: &Controller, name: &str) -> Option<String> {
    let state = controller.state();
    let known = state.backups.repositories.get(name)?;
    if state.version < READ_DAMAGE || known.needs_verification {
        return None;
    }
    if needs_verification(controller, known) { Some(known.id.clone()) } else { None }
}

/// Verifies new backups or copies that may have inherited damage, which a verification of the repository may have missed.
/// Fails with ABORTED if they must be taken again.
pub async fn check_taken(
    task: &Task,
    access: &Access,
    write: &Write,
    taken: &v1::BackupProgress,
) -> Result<(), Error> {
    let controller = &task.controller;
    let access = access.renewed(controller);
    if !write.may_inherit_damage(&access.repository) {
        return Ok(());
    }
    let mut unusable = Vec::<v1::BackupDamage>::new();
    let vms: BTreeSet<String> = taken.backups.iter().map(|it| it.vm_id.clone()).collect();
    for vm in vms {
        let job = Job::Verify(v1::VerifyJob { vm });
        let mut mover = Mover::anywhere(controller, &access, job).await?;
        let result = mover.finish(&task.progress).await?;
        unusable.extend(result.damaged);
    }
    unusable.retain(|found| taken.backups.iter().any(|it| it.id == found.id));
    let Some(first) = unusable.first() else { return Ok(()) };
    record(controller, &access.repository.id, proven(&unusable)).await?;
    let what = if first.is_refused { "cannot be read" } else { "shares damaged data" };
    Err(Error::aborted(format!(
        "backup {} {what} in repository {}; try again",
        first.id, access.name
    )))
}

/// A snapshot of the cluster's records of a repository's backups.
#[derive(Default)]
pub struct Known {
    damaged: BTreeSet<String>,
    last_backups: BTreeSet<String>,
    doubts: Doubts,
}

impl Known {
    pub fn of(controller: &Controller, access: &Access) -> Self {
        let doubts = with_doubts(controller, &access.repository, |it| it.clone());
        let mut known = Self { doubts, ..Self::default() };
        let state = controller.state();
        if let Some(repository) = state.backups.repositories.get(&access.name) {
            known.damaged.clone_from(&repository.damaged);
        }
        for vm in state.vms.values() {
            if let Some(last) = vm.profile.last_backups.get(&access.name) {
                known.last_backups.insert(last.id.clone());
            }
        }
        known
    }

    /// The failure of a verification that was refused a VM's last good backup. Other refused manifests do not fail it,
    /// because anyone with the credentials can write one.
    pub fn refusal_in(&self, result: &v1::BackupProgress) -> Option<Error> {
        let refused =
            result.damaged.iter().find(|it| it.is_refused && self.last_backups.contains(&it.id))?;
        let text = format!("backup {} cannot be read: {}", refused.id, refused.problem);
        Some(Error::refused(text))
    }

    /// The backups that count as damaged after a verification. A refusal neither proves nor disproves damage.
    fn damaged_after(&self, result: &v1::BackupProgress) -> BTreeSet<String> {
        let mut damaged = BTreeSet::new();
        for unusable in &result.damaged {
            if !unusable.is_refused || self.damaged.contains(&unusable.id) {
                damaged.insert(unusable.id.clone());
            }
        }
        damaged
    }

    /// Whether the record has damage that a read has found since `before`, and is not among what a verification has `found`.
    fn has_missed_damage(&self, before: &Self, found: &BTreeSet<String>) -> bool {
        self.damaged.difference(found).any(|id| {
            !before.damaged.contains(id) || self.doubts.is_found_again_since(&before.doubts, id)
        })
    }
}

/// Records the result of a verification that began when the cluster knew `before`. It says nothing about the damage
/// and the backups that have appeared since.
pub async fn record_verification(
    controller: &Controller,
    access: &Access,
    before: &Known,
    result: &v1::BackupProgress,
    mut is_complete: bool,
) -> Result<(), Error> {
    let (name, id) = (&access.name, &access.repository.id);
    let _turn = take_turn(controller, id).await;
    let now = Known::of(controller, access);
    let damaged = now.damaged_after(result);
    if now.doubts.has_request_since(&before.doubts) {
        // The replicated request must outlast this verification.
        is_complete = false;
    }
    let is_written = is_written(&controller.state(), &access.repository);
    let has_unread_backups = is_written || !now.last_backups.is_subset(&before.last_backups);
    if has_unread_backups && !damaged.is_subset(&before.damaged) {
        // They may share the new damage. This leads to another verification.
        record_in_turn(controller, id, damaged.clone()).await?;
        is_complete = false;
    }
    if now.has_missed_damage(before, &damaged) {
        request_verification(controller, &access.repository);
        record_doubt_in_turn(controller, name).await?;
        is_complete = false;
    } else {
        let disproved = disproved(&controller.state(), name, result);
        if let Some(disproved) = disproved {
            change(controller, disproved).await?;
        }
    }
    let refused = result.damaged.iter().filter(|it| it.is_refused).count() as u64;
    let repository = name.clone();
    let count = result.backup_count.saturating_sub(refused);
    let verified = BackupChange::NoteVerified { repository, count, damaged, is_complete };
    change(controller, verified).await?;
    if is_complete {
        with_doubts(controller, &access.repository, |it| it.note_verified(&before.doubts));
        controller.note_volatile_change();
    }
    Ok(())
}

/// The change that withdraws the recorded damage of the backups that a verification has found intact.
fn disproved(state: &State, name: &str, result: &v1::BackupProgress) -> Option<BackupChange> {
    // A full list of damage may have been cut short.
    if state.version < READ_DAMAGE || result.damaged.len() >= DAMAGED_MAX {
        return None;
    }
    let known = state.backups.repositories.get(name)?;
    let mut backups = BTreeSet::new();
    let mut vms = BTreeSet::new();
    for backup in &result.backups {
        if !known.damaged.contains(&backup.id) || result.damaged.iter().any(|it| it.id == backup.id)
        {
            continue;
        }
        backups.insert(backup.id.clone());
        // An unreadable manifest may be of any VM.
        let has_other_damage =
            result.damaged.iter().any(|it| it.vm.is_empty() || it.vm == backup.vm);
        if !has_other_damage && let Ok(vm) = backup.vm_id.parse() {
            vms.insert(vm);
        }
    }
    if backups.is_empty() {
        return None;
    }
    Some(BackupChange::ClearDamage { repository: name.into(), backups, vms })
}

/// Begins a verification of each repository in which a read has found damage.
pub async fn verify_after_damage(controller: Arc<Controller>) {
    let mut changes = Changes::of(&controller);
    let mut begun = BTreeMap::<String, Attempt>::new();
    loop {
        record_doubts(&controller).await;
        let mut doubted = controller.state().backups.repositories.clone();
        doubted.retain(|_, it| needs_verification(&controller, it));
        begun.retain(|name, attempt| {
            doubted.get(name).is_some_and(|it| attempt.covers(&controller, it))
        });
        for (name, repository) in &doubted {
            if begun.contains_key(name)
                || is_at_work(&controller.state(), repository, Operation::Verify)
            {
                continue;
            }
            let doubts = with_doubts(&controller, repository, |it| it.clone());
            let by = "the cluster".to_owned();
            let requester = Requester::automatic(by, Permission::BackupRun);
            let request =
                v1::VerifyBackupsRequest { repository: name.clone(), ..Default::default() };
            let task = Task::new(&controller, &requester, Operation::Verify, true);
            spawn_job(&controller, &requester, &VERIFY, request.encode_to_vec(), &task);
            let attempt =
                Attempt { at: Instant::now(), damaged: repository.damaged.clone(), doubts };
            begun.insert(name.clone(), attempt);
        }
        changes.rest(doubted.is_empty(), INTERVAL).await;
    }
}

/// A verification that this leader has begun, and the damage that was known then.
struct Attempt {
    at: Instant,
    damaged: BTreeSet<String>,
    doubts: Doubts,
}

impl Attempt {
    fn covers(&self, controller: &Controller, repository: &Repository) -> bool {
        self.at.elapsed() < VERIFY_RETRY_DELAY
            && repository.damaged.is_subset(&self.damaged)
            && !with_doubts(controller, repository, |it| it.has_request_since(&self.doubts))
    }
}

fn is_written(state: &State, repository: &Repository) -> bool {
    is_at_work(state, repository, Operation::Backup)
        || is_at_work(state, repository, Operation::CopyBackups)
}

fn is_at_work(state: &State, repository: &Repository, operation: Operation) -> bool {
    let target = Target::Repository(repository.id.clone());
    state.running_work().any(|it| it.operation == operation && it.targets.contains(&target))
}

#[cfg(test)]
mod tests {
    use bellwether_core::backup::LastBackup;
    use bellwether_core::tasks::work::StoredRequest;

    use super::super::choice::tests::{cluster, id};
    use super::*;

    #[test]
    fn a_verification_does_not_answer_for_damage_that_was_found_after_it_began() {
        let known = |ids: &[&str]| Known {
            damaged: ids.iter().copied().map(String::from).collect(),
            ..Known::default()
        };
        let (before, now) = (known(&["old"]), known(&["old", "new"]));
        assert!(now.has_missed_damage(&before, &known(&["old"]).damaged));
        assert!(!now.has_missed_damage(&before, &known(&["new"]).damaged));
        assert!(!before.has_missed_damage(&before, &BTreeSet::new()));

        let mut again = known(&["old"]);
        let nas = Repository { damaged: again.damaged.clone(), ..Default::default() };
        again.doubts.note_found_again(&nas, &nas.damaged);
        assert!(again.has_missed_damage(&before, &BTreeSet::new()));
        assert!(!again.has_missed_damage(&before, &nas.damaged));
        assert!(!again.has_missed_damage(&again, &BTreeSet::new()));
    }

    #[test]
    fn a_verification_clears_only_the_backups_that_it_has_found_intact() {
        let mut state = cluster(&[(1, "db")]);
        state.version = READ_DAMAGE;
        let damaged = ["a", "b", "unread"].map(String::from).into();
        let nas = Repository { damaged, ..Default::default() };
        state.backups.repositories.insert("nas".into(), nas);
        let backup = |name: &str| v1::Backup {
            id: name.into(),
            vm: "db".into(),
            vm_id: id(1).to_string(),
            ..Default::default()
        };
        let backups = vec![backup("a"), backup("b"), backup("c")];
        let mut result = v1::BackupProgress { backups, ..Default::default() };
        let (backups, vms) = (["a", "b"].map(String::from).into(), [id(1)].into());
        let all = BackupChange::ClearDamage { repository: "nas".into(), backups, vms };
        assert_eq!(disproved(&state, "nas", &result), Some(all));

        let damage = v1::BackupDamage { id: "b".into(), vm: "db".into(), ..Default::default() };
        result.damaged.push(damage);
        let (backups, vms) = (["a".to_owned()].into(), BTreeSet::new());
        let one = BackupChange::ClearDamage { repository: "nas".into(), backups, vms };
        assert_eq!(disproved(&state, "nas", &result), Some(one));
    }

    #[test]
    fn a_new_leader_doubts_a_damaged_repository_unless_the_record_is_enough() {
        let mut nas = Repository::default();
        assert!(!may_have_unrecorded_doubt(READ_DAMAGE - 1, &nas, true));
        nas.damaged.insert("a".into());
        assert!(!may_have_unrecorded_doubt(READ_DAMAGE, &nas, false));
        assert!(may_have_unrecorded_doubt(READ_DAMAGE, &nas, true));
        assert!(may_have_unrecorded_doubt(READ_DAMAGE - 1, &nas, false));
    }

    #[test]
    fn a_refusal_neither_proves_nor_disproves_damage() {
        let unusable = |id: &str, is_refused| v1::BackupDamage {
            id: id.into(),
            is_refused,
            ..Default::default()
        };
        let damaged = vec![unusable("bad", false), unusable("known", true), unusable("new", true)];
        let result = v1::BackupProgress { damaged, ..Default::default() };
        let mut known = Known { damaged: ["known".to_owned()].into(), ..Known::default() };
        assert_eq!(Vec::from_iter(proven(&result.damaged)), ["bad"]);
        assert_eq!(Vec::from_iter(known.damaged_after(&result)), ["bad", "known"]);
        assert!(known.refusal_in(&result).is_none());
        known.last_backups.insert("new".into());
        assert!(known.refusal_in(&result).is_some());
    }

    #[test]
    fn a_new_leader_doubts_a_repository_whose_read_it_will_not_repeat() {
        let nas = Repository { id: "nas".into(), ..Default::default() };
        let work = |operation| Work {
            operation,
            targets: [Target::Repository(nas.id.clone())].into(),
            ..Work::default()
        };
        for operation in [Operation::RestoreBackup, Operation::Verify, Operation::CopyBackups] {
            assert!(loses_findings(&work(operation), &nas));
            assert!(!loses_findings(&work(operation), &Repository::default()));
        }
        assert!(!loses_findings(&work(Operation::Prune), &nas));
        let restored = Work { is_committed: true, ..work(Operation::RestoreBackup) };
        assert!(!loses_findings(&restored, &nas));
        let resumed =
            Work { request: Some(StoredRequest::default()), ..work(Operation::TestRestore) };
        assert!(!loses_findings(&resumed, &nas) && reads(&resumed, &nas));
    }

    #[test]
    fn the_damage_in_one_repository_is_recorded_together() {
        let unrecorded = Unrecorded::default();
        unrecorded.add("nas", "a", false);
        unrecorded.add("nas", "b", true);
        unrecorded.add("nas", "c", false);
        unrecorded.add("vault", "d", false);
        let batch = next_batch(&unrecorded.0.borrow());
        assert_eq!(Vec::from_iter(batch.iter().map(|it| it.backup.as_str())), ["a", "c"]);
    }

    #[test]
    fn only_the_refusal_of_a_last_good_backup_leads_to_a_verification() {
        let (mut state, mut nas) = (cluster(&[(1, "db")]), Repository::default());
        let last =
            LastBackup { id: "b".into(), at: 10, consistency: String::new(), raised_order: None };
        state.vms.get_mut(&id(1)).unwrap().profile.last_backups.insert("nas".into(), last);
        assert!(refusal_needs_verification(&state, "nas", &nas, "b"));
        assert!(!refusal_needs_verification(&state, "nas", &nas, "older"));
        assert!(!refusal_needs_verification(&state, "vault", &nas, "b"));
        nas.verification_error = Some("backup b cannot be read".into());
        assert!(!refusal_needs_verification(&state, "nas", &nas, "b"), "it is recorded already");
    }
}
