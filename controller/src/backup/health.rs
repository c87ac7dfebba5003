//! Whether each repository can be read, and whether each VM could be restored.
//!
//! The leader probes the repositories, and keeps the results in its memory. A probe checks that the cluster's key
//! opens the repository, and that it still has each VM's last good backup. It reads no data; see [`super::damage`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::backup::{BackupChange, LastBackup, Policy, PolicyJob, Repository};
use bellwether_core::version::{BY_ID, MISDATED_BACKUPS};
use bellwether_core::{Node, State, Vm, readiness};
use bellwether_proto::v1;
use bellwether_types::NodeId;
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::dates::{FutureDates, Now};
use super::doubts::Doubts;
use super::mover::{self, Access, Job, Mover, Output};
use super::schedule::due_at;
use crate::backup::Activity;
use crate::base::clock::{age_ms, boot_ms, is_in_future, wall_ms};
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};

const PROBE_INTERVAL: Duration = Duration::from_secs(30);
/// The delay after an inconclusive probe, for example because its node was lost.
const RETRY_DELAY: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// Probe results older than this are ignored.
const RESULT_AGE_MAX: Duration = Duration::from_secs(120);
const OVERDUE_AFTER_MS: u64 = 15 * 60 * 1_000;
const PROBES_AT_ONCE: usize = 8;
/// The most backups that one health probe looks for in a repository. Their IDs are sent to a data mover, and must fit
/// in one gRPC message.
const EXPECTED_MAX: usize = 200_000;
/// The most backups in each list of one [`BackupChange::NoteDates`] command.
const DATES_BATCH_MAX: usize = 10_000;
/// A marker in a repository's list of damaged backups, which means that a verification could not finish. Cluster
/// version 2 has no other way to record that failure.
const ANY_BACKUP: &str = "possibly all";

/// This leader's probe results for one repository.
#[derive(Default)]
struct Findings {
    probed_at: Option<Instant>,
    /// Why the last probe failed.
    error: Option<String>,
    /// The IDs of the VMs' last good backups that are missing from the repository.
    missing: BTreeSet<String>,
    /// The error of each node that failed to open the repository. A node is probed individually only if it would
    /// restore a VM that is limited to a list of possible owners.
    errors_on: BTreeMap<NodeId, String>,
    /// Serialises the probes of this repository, so that concurrent requests do not use up the nodes' data movers.
    turn: Arc<tokio::sync::Mutex<()>>,
    doubts: Doubts,
    future_dates: FutureDates,
}

/// The results of probing each backup repository, by the repository's ID.
#[derive(Default)]
pub struct Probes(Mutex<BTreeMap<String, Findings>>);

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Health {
    Ok,
    Unknown,
    Unreachable(String),
    VerificationFailed(String),
    /// Some backups are damaged. The field is their number.
    Damaged(usize),
}

/// Why a VM is not known to be restorable.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
enum Unrestorable {
    #[error("it has no backup, and no policy covers it")]
    NotConfigured,
    #[error("site {site} owns it, so only policies of that site back it up")]
    Elsewhere { site: String },
    #[error("repository {repository} has not been probed yet")]
    NotProbed { repository: String },
    #[error(
        "it has no backup yet; wait until its policy has taken one, or run `bell backup create`"
    )]
    NoBackup,
    #[error(
        "the last run of policy {policy} has not backed it up; see `bell backup policy show {policy}`"
    )]
    Overdue { policy: String },
    #[error(
        "the last run of policy {policy} has not copied its backup; see `bell backup policy show {policy}`"
    )]
    NotCopied { policy: String },
    #[error(
        "the last run of policy {policy} could not test its restore; see `bell backup policy show {policy}`"
    )]
    NotTested { policy: String },
    #[error("its last restore test failed: {error}; repeat it with `bell backup test`")]
    TestFailed { error: String },
    #[error("repository {repository} is unreachable: {error}")]
    Unreachable { repository: String, error: String },
    #[error("its newest backup has disappeared from repository {repository}; back it up again")]
    Missing { repository: String },
    #[error("its newest backup in repository {repository} is damaged; back it up again")]
    Damaged { repository: String },
    #[error(
        "its newest backup in repository {repository} is or was dated in the future, so its age is unknown; correct the controllers' clocks, and back it up again"
    )]
    InFuture { repository: String },
    #[error(
        "repository {repository} has damage that its backup may share; wait for the verification, or run `bell backup verify --repo {repository}`"
    )]
    NotVerified { repository: String },
    #[error(
        "a verification of repository {repository} failed: {error}; fix the cause, then run `bell backup verify --repo {repository}`"
    )]
    VerificationFailed { repository: String, error: String },
}

impl Health {
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Unknown => "unknown",
            Self::Unreachable(_) => "unreachable",
            Self::VerificationFailed(_) | Self::Damaged(_) => "damaged",
        }
    }

    /// Describes the problem, or returns an empty string.
    pub fn problem(&self) -> String {
        match self {
            Self::Ok => String::new(),
            Self::Unknown => "it has not been probed yet".into(),
            Self::Unreachable(error) => error.clone(),
            Self::VerificationFailed(error) => format!("the last verification failed: {error}"),
            Self::Damaged(count) => format!("damaged backups: {count}; see `bell backup verify`"),
        }
    }
}

impl From<Unrestorable> for readiness::Status {
    fn from(why: Unrestorable) -> Self {
        let text = why.to_string();
        match why {
            Unrestorable::NotConfigured | Unrestorable::Elsewhere { .. } => Self::Off(text),
            Unrestorable::NotProbed { .. } => Self::Unknown(text),
            _ => Self::NotReady(text),
        }
    }
}

pub fn of_repository(controller: &Controller, repository: &Repository) -> Health {
    controller.part::<Activity>().probes.health(repository)
}

/// Whether a VM could be restored. This checks the VM's newest backup, and also its newest backup in the repository of
/// each policy that covers it. This function does no I/O.
pub fn of_vm(controller: &Controller, state: &State, vm: &Vm) -> readiness::Status {
    let restorable = controller.part::<Activity>().probes.restorable(state, vm);
    if matches!(restorable, Ok(()) | Err(Unrestorable::NotConfigured))
        && let Some(why) = state.missing_backup_policy(vm)
    {
        return readiness::Status::NotReady(why);
    }
    if let Err(why) = restorable {
        return why.into();
    }
    let mut detail = String::new();
    if let Some(test) = &vm.profile.restore_test
        && test.error.is_none()
        && let Ok(at) = jiff::Timestamp::from_second((test.at / 1000).cast_signed())
    {
        detail = at.strftime("a restore test passed on %F").to_string();
    }
    readiness::Status::Ready(detail)
}

impl Probes {
    fn edit<T>(&self, repository: &Repository, edit: impl FnOnce(&mut Findings) -> T) -> T {
        edit(self.0.lock().entry(repository.id.clone()).or_default())
    }

    pub fn with_doubts<T>(
        &self,
        repository: &Repository,
        edit: impl FnOnce(&mut Doubts) -> T,
    ) -> T {
        self.edit(repository, |it| edit(&mut it.doubts))
    }

    /// Marks the repository as reachable without a probe, because another job has just opened it.
    pub fn note_reachable(&self, repository: &Repository) {
        self.edit(repository, |findings| {
            findings.probed_at = Some(Instant::now());
            findings.error = None;
        });
    }

    /// Discards the results, because another leader may find worse before this controller leads again.
    pub fn expire(&self) {
        for findings in self.0.lock().values_mut() {
            findings.probed_at = None;
        }
    }

    fn note_probe(&self, repository: &Repository, missing: Result<BTreeSet<String>, Error>) {
        self.edit(repository, |findings| {
            findings.probed_at = Some(Instant::now());
            findings.error = None;
            match missing {
                Ok(missing) => findings.missing = missing,
                Err(error) => findings.error = Some(error.message().to_owned()),
            }
        });
    }

    fn health(&self, repository: &Repository) -> Health {
        let all = self.0.lock();
        let Some(findings) = all.get(&repository.id) else { return Health::Unknown };
        if findings.probed_at.is_none_or(|at| at.elapsed() >= RESULT_AGE_MAX) {
            Health::Unknown
        } else if let Some(error) = &findings.error {
            Health::Unreachable(error.clone())
        } else if let Some(error) = &repository.verification_error {
            Health::VerificationFailed(error.clone())
        } else if repository.damaged.is_empty() {
            Health::Ok
        } else if repository.damaged.contains(ANY_BACKUP) {
            Health::VerificationFailed("it could not finish".into())
        } else {
            Health::Damaged(repository.damaged.len())
        }
    }

    fn is_misdated(&self, repository: &Repository, vm: &Vm, last: &LastBackup) -> bool {
        let now = Now { wall_ms: wall_ms(), boot_ms: boot_ms() };
        self.edit(repository, |it| it.future_dates.is_misdated(&repository.misdated, vm, last, now))
    }

    /// The commands that bring each repository's record of misdated backups up to date.
    fn date_changes(&self, state: &State) -> Vec<BackupChange> {
        let mut changes = Vec::new();
        if state.version < MISDATED_BACKUPS {
            return changes;
        }
        for (name, known) in &state.backups.repositories {
            let mut found = BTreeSet::new();
            for vm in state.vms.values() {
                if let Some(last) = vm.profile.last_backups.get(name)
                    && self.is_misdated(known, vm, last)
                {
                    found.insert(last.id.clone());
                }
            }
            if found != known.misdated {
                let misdated = found.difference(&known.misdated).take(DATES_BATCH_MAX);
                let cleared = known.misdated.difference(&found).take(DATES_BATCH_MAX);
                changes.push(BackupChange::NoteDates {
                    repository: name.clone(),
                    misdated: misdated.cloned().collect(),
                    cleared: cleared.cloned().collect(),
                });
            }
        }
        changes
    }

    /// The age of the VM's newest good backup. One of unknown age counts as from 1970, and meets no objective.
    pub fn backup_age_ms(&self, state: &State, vm: &Vm, now_ms: u64) -> Option<u64> {
        let (name, last) = vm.last_backup()?;
        let repository = state.backups.repositories.get(name);
        if repository.is_some_and(|it| self.is_misdated(it, vm, last)) {
            return Some(now_ms);
        }
        Some(age_ms(last.at, now_ms))
    }

    fn restorable(&self, state: &State, vm: &Vm) -> Result<(), Unrestorable> {
        if let Some(replication) = state.replication_of(vm.id)
            && !state.is_owned(vm.id)
        {
            return Err(Unrestorable::Elsewhere { site: state.site_name(replication.peer) });
        }
        let all = state.backups.policies.iter();
        let policies = Vec::from_iter(all.filter(|(_, policy)| policy.settings.covers(state, vm)));
        // Of a backup and its copies, one that can be restored is enough.
        let is_sound = |name: &str| {
            let known = state.backups.repositories.get(name);
            known.is_some_and(|it| self.check_repository(name, it, vm, restorer(state, vm)).is_ok())
        };
        let newest =
            vm.profile.last_backups.iter().max_by_key(|(name, it)| (it.order(), is_sound(name)));
        let newest = newest.map(|(repository, _)| repository);
        let mut not_probed = None;
        for (name, repository) in &state.backups.repositories {
            let is_relied_on = newest == Some(name)
                || repository.newest_damaged.contains(&vm.id)
                || policies.iter().any(|(_, policy)| writes_to(policy, name));
            if !is_relied_on {
                continue;
            }
            match self.check_repository(name, repository, vm, restorer(state, vm)) {
                Ok(()) => {}
                // A problem that is certain is reported first.
                Err(why @ Unrestorable::NotProbed { .. }) => not_probed = Some(why),
                Err(why) => return Err(why),
            }
        }
        if newest.is_none() && policies.is_empty() {
            return Err(Unrestorable::NotConfigured);
        }
        if newest.is_none() {
            return Err(Unrestorable::NoBackup);
        }
        for (name, policy) in &policies {
            if has_left_out(policy, vm) {
                return Err(Unrestorable::Overdue { policy: (*name).clone() });
            }
        }
        check_copies_and_test(&policies, vm)?;
        match not_probed {
            Some(why) => Err(why),
            None => Ok(()),
        }
    }

    fn check_repository(
        &self,
        name: &str,
        known: &Repository,
        vm: &Vm,
        restorer: Option<&Node>,
    ) -> Result<(), Unrestorable> {
        let last = vm.profile.last_backups.get(name);
        let is_among = |ids: &BTreeSet<String>| last.is_some_and(|it| ids.contains(&it.id));
        let is_damaged = known.newest_damaged.contains(&vm.id) || is_among(&known.damaged);
        let is_missing = self.0.lock().get(&known.id).is_some_and(|it| is_among(&it.missing));
        let needs_verification = self.with_doubts(known, |it| it.needs_verification(known));
        let is_misdated = last.is_some_and(|last| self.is_misdated(known, vm, last));
        let repository = name.to_owned();
        let error_on = |node: &Node| self.0.lock().get(&known.id)?.errors_on.get(&node.id).cloned();
        if let Some(error) = restorer.and_then(error_on) {
            return Err(Unrestorable::Unreachable { repository, error });
        }
        Err(match self.health(known) {
            Health::Unreachable(error) => Unrestorable::Unreachable { repository, error },
            _ if is_damaged => Unrestorable::Damaged { repository },
            Health::Unknown => Unrestorable::NotProbed { repository },
            _ if is_missing => Unrestorable::Missing { repository },
            Health::VerificationFailed(error) => {
                Unrestorable::VerificationFailed { repository, error }
            }
            _ if is_misdated => Unrestorable::InFuture { repository },
            _ if needs_verification => Unrestorable::NotVerified { repository },
            Health::Ok | Health::Damaged(_) => return Ok(()),
        })
    }
}

fn writes_to(policy: &Policy, repository: &String) -> bool {
    policy.settings.repositories().any(|it| it == repository)
}

fn check_copies_and_test(policies: &[(&String, &Policy)], vm: &Vm) -> Result<(), Unrestorable> {
    let last = &vm.profile.last_backups;
    let test = vm.profile.restore_test.as_ref();
    let order_in = |repository: &String| last.get(repository).map_or(0, LastBackup::order);
    for (name, policy @ Policy { settings, backups: runs, .. }) in policies {
        if let Some(copy) = &settings.copy {
            let is_behind = order_in(&copy.repository) < order_in(&settings.repository);
            let has_failed = runs.last_error.is_some() && is_behind;
            let is_pending = runs.is_running && !is_overdue(policy) && !has_failed;
            if predates(last.get(&copy.repository), runs.last_at) && !is_pending {
                return Err(Unrestorable::NotCopied { policy: (*name).clone() });
            }
        }
        let tests = policy.runs(PolicyJob::Test);
        let has_failed = !settings.test_schedule.is_empty() && tests.last_error.is_some();
        let is_earlier = |at: u64| at < tests.last_at || is_in_future(at);
        if has_failed && test.is_none_or(|it| is_earlier(it.at) && it.error.is_none()) {
            return Err(Unrestorable::NotTested { policy: (*name).clone() });
        }
    }
    // Unless a policy repeats the test, a failure counts only until the next backup.
    let is_repeated = policies.iter().any(|(_, it)| !it.settings.test_schedule.is_empty());
    if let Some(test) = test
        && let Some(error) = &test.error
        && (is_repeated || last.values().all(|it| it.order() <= test.backup_at))
    {
        return Err(Unrestorable::TestFailed { error: error.clone() });
    }
    Ok(())
}

/// Whether a scheduled backup was missed, or is long past its time.
pub fn is_overdue(policy: &Policy) -> bool {
    let is_late = |due_ms: u64| due_ms.saturating_add(OVERDUE_AFTER_MS) < wall_ms();
    policy.backups.is_owed || due_at(policy, PolicyJob::Backup).is_some_and(is_late)
}

/// Whether the policy's last run has left the VM without a new backup. While that run is still in progress, the answer
/// is true only if the policy is overdue or the VM's last backup attempt has failed.
fn has_left_out(policy: &Policy, vm: &Vm) -> bool {
    let Policy { settings, backups: runs, .. } = policy;
    let last = vm.profile.last_backups.get(&settings.repository);
    let is_pending = runs.is_running && vm.profile.backup_error.is_none();
    predates(last, runs.last_at) && (!is_pending || is_overdue(policy))
}

/// Whether no backup was taken since the run that began at `run_at`.
fn predates(last: Option<&LastBackup>, run_at: u64) -> bool {
    match last {
        None => run_at > 0,
        // The run had a clock that was ahead. Later backups have earlier dates, but are ordered after its own.
        Some(last) if is_in_future(run_at) => last.order() < run_at,
        Some(last) => last.at < run_at,
    }
}

pub async fn probe_regularly(controller: Arc<Controller>) {
    loop {
        record_dates(&controller).await;
        probe_all(&controller).await;
        let is_unknown = |it: &Repository| of_repository(&controller, it) == Health::Unknown;
        let is_any_unknown = controller.state().backups.repositories.values().any(is_unknown);
        sleep(if is_any_unknown { RETRY_DELAY } else { PROBE_INTERVAL }).await;
    }
}

/// Commits which last good backups are misdated. The next round repeats a commit that has failed.
async fn record_dates(controller: &Controller) {
    let changes = controller.part::<Activity>().probes.date_changes(&controller.state());
    for change in changes {
        if let Err(error) = super::change(controller, change).await {
            tracing::warn!(error = error.message(), "cannot record the misdated backups");
        }
    }
}

/// Probes all repositories now, and returns the names of those that have not answered within `limit`.
pub async fn probe_now(controller: &Controller, limit: Duration) -> BTreeSet<String> {
    let begun = Instant::now();
    let _found_below = timeout(limit, probe_all(controller)).await;
    let state = controller.state();
    let findings = controller.part::<Activity>().probes.0.lock();
    let mut silent = BTreeSet::new();
    for (name, repository) in &state.backups.repositories {
        if findings.get(&repository.id).is_none_or(|it| it.probed_at < Some(begun)) {
            silent.insert(name.clone());
        }
    }
    silent
}

async fn probe_all(controller: &Controller) {
    let all = controller.state().backups.repositories.clone();
    let probes = &controller.part::<Activity>().probes;
    probes.0.lock().retain(|id, _| all.values().any(|it| it.id == *id));
    let probe_one = |(name, repository)| async move {
        let access = Access { name, repository };
        let turn = probes.edit(&access.repository, |it| Arc::clone(&it.turn));
        let _turn = turn.lock().await;
        probe_on_owners(controller, &access).await;
        probe(controller, &access).await;
    };
    stream::iter(all).for_each_concurrent(PROBES_AT_ONCE, probe_one).await;
}

/// For a VM that is limited to a list of possible owners, the node that would restore it; see [`mover::node_for`].
fn restorer<'a>(state: &'a State, vm: &Vm) -> Option<&'a Node> {
    let owners = vm.spec.possible_owners.iter().filter_map(|id| state.nodes.get(id));
    owners.filter(|node| mover::can_run(node)).min_by_key(|node| node.cordoned)
}

/// Probes the repository from the nodes that would restore those VMs that are limited to a list of possible owners.
/// Such a node may lack a mount that other nodes have.
async fn probe_on_owners(controller: &Controller, access: &Access) {
    let nodes = {
        let state = controller.state();
        let mut by_id = BTreeMap::new();
        for vm in state.vms.values() {
            if vm.profile.last_backups.contains_key(&access.name)
                && let Some(node) = restorer(&state, vm)
            {
                by_id.insert(node.id, node);
            }
        }
        Vec::from_iter(by_id.into_values().cloned())
    };
    let failure = |node: Node| async move {
        let job = Job::Open(v1::OpenJob {
            probe: true,
            expected_backups: Vec::new(),
            check_writes: false,
        });
        let opened = async { missing_for(Mover::on(controller, &node, access, job).await?).await };
        match opened.await {
            Err(error) if !is_inconclusive(&error) => Some((node.id, error.message().to_owned())),
            _ => None,
        }
    };
    let errors: Vec<_> =
        stream::iter(nodes).map(failure).buffer_unordered(PROBES_AT_ONCE).collect().await;
    let errors = errors.into_iter().flatten().collect();
    controller.part::<Activity>().probes.edit(&access.repository, |it| it.errors_on = errors);
}

/// Whether a probe failed only because its node was lost or busy, which says nothing about the repository.
fn is_inconclusive(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Aborted | ErrorKind::Exhausted)
}

async fn probe(controller: &Controller, access: &Access) {
    let missing = find_missing(controller, access).await;
    if missing.as_ref().is_err_and(is_inconclusive) {
        return;
    }
    // This cluster may have removed the probe's key meanwhile.
    if missing.is_err()
        && access.renewed(controller).repository.secrets != access.repository.secrets
    {
        return;
    }
    let was_unreachable =
        matches!(of_repository(controller, &access.repository), Health::Unreachable(_));
    if !was_unreachable && let Err(error) = &missing {
        let error = error.message();
        tracing::error!(repository = access.name, error, "a backup repository is unreachable");
    }
    controller.part::<Activity>().probes.note_probe(&access.repository, missing);
}

/// Returns the VMs' last good backups that are missing from the repository.
async fn find_missing(controller: &Controller, access: &Access) -> Result<BTreeSet<String>, Error> {
    let expected_backups = {
        let state = controller.state();
        let last = state.vms.values().filter_map(|vm| vm.profile.last_backups.get(&access.name));
        last.take(EXPECTED_MAX).map(|backup| backup.id.clone()).collect()
    };
    let job = Job::Open(v1::OpenJob { probe: true, expected_backups, check_writes: false });
    missing_for(Mover::anywhere(controller, access, job).await?).await
}

async fn missing_for(mut mover: Mover) -> Result<BTreeSet<String>, Error> {
    let mut missing = BTreeSet::new();
    let listed = mover.drain(|output| {
        if let Output::Listed(backup) = output {
            missing.insert(backup.id);
        }
    });
    timeout(PROBE_TIMEOUT, listed).await.map_err(|_| {
        let seconds = PROBE_TIMEOUT.as_secs();
        Error::timed_out(format!("no answer within {seconds} s; check its server and its mount"))
    })??;
    Ok(missing)
}

/// Notes that a backup has just reached the repository. That does not replace this leader's first probe, which also
/// looks for missing backups.
pub async fn note_written(controller: &Controller, access: &Access) {
    if of_repository(controller, &access.repository) == Health::Unknown {
        probe(controller, access).await;
    } else {
        controller.part::<Activity>().probes.note_reachable(&access.repository);
    }
}

pub fn damaged_backups(repository: &Repository) -> usize {
    repository.damaged.iter().filter(|id| *id != ANY_BACKUP).count()
}

/// Probes the repository after a verification, so that its health status is up to date at once. Also records the
/// `failure` of the verification, if there is one.
pub async fn note_verification(controller: &Controller, access: &Access, failure: Option<&Error>) {
    probe(controller, access).await;
    // Do not record a failed verification for an unreachable repository. It is reported as unreachable instead, and
    // that error clears when the repository is back.
    let is_reachable =
        controller.part::<Activity>().probes.edit(&access.repository, |it| it.error.is_none());
    if is_reachable
        && let Some(failure) = failure
        && failure.kind() == ErrorKind::Refused
    {
        let repository = access.name.clone();
        let error = failure.message().to_owned();
        let failed = if controller.state().version >= BY_ID {
            BackupChange::NoteVerificationFailure { repository, error }
        } else {
            let damaged = [ANY_BACKUP.to_owned()].into();
            BackupChange::NoteVerified { repository, count: 0, damaged, is_complete: false }
        };
        if super::change(controller, failed).await.is_err() {
            super::damage::request_verification(controller, &access.repository);
        }
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::Command;
    use bellwether_core::backup::{PolicySettings, RestoreTest, Runs, SecondCopy};
    use bellwether_core::command::Change;

    use super::super::choice::tests::{cluster, id};
    use super::*;

    #[test]
    fn a_failed_copy_or_test_counts_until_one_succeeds() {
        let (mut vm, name) = (Vm::clone(&cluster(&[(1, "db")]).vms[&id(1)]), "nightly".to_owned());
        let runs = Runs {
            is_running: true,
            last_at: 20,
            last_error: Some("no room".into()),
            ..Default::default()
        };
        let settings = PolicySettings {
            repository: "nas".into(),
            copy: Some(SecondCopy { repository: "vault".into(), keep: <_>::default() }),
            test_schedule: "daily".into(),
            ..Default::default()
        };
        let policy =
            Policy { settings, backups: runs.clone(), tests: Some(runs), ..Default::default() };
        let found = |vm: &Vm| check_copies_and_test(&[(&name, &policy)], vm);
        let last =
            LastBackup { id: "b".into(), at: 10, consistency: String::new(), raised_order: None };
        vm.profile.last_backups.insert("nas".into(), last.clone());
        assert_eq!(found(&vm), Err(Unrestorable::NotCopied { policy: name.clone() }));
        vm.profile.last_backups.insert("vault".into(), last);
        for (at, expected) in
            [(15, Err(Unrestorable::NotTested { policy: name.clone() })), (25, Ok(()))]
        {
            vm.profile.restore_test =
                Some(RestoreTest { backup: "b".into(), backup_at: 10, at, error: None });
            assert_eq!(found(&vm), expected);
        }
    }

    #[test]
    fn a_backup_from_the_future_is_not_ready_until_another_follows() {
        let (mut state, probes) = (cluster(&[(1, "db")]), Probes::default());
        let (now, ahead) = (wall_ms(), wall_ms() + 30 * 86_400_000);
        state.backups.repositories.insert("nas".into(), Repository::default());
        probes.note_reachable(&Repository::default());
        let found = |run_at, at, raised_order| {
            let mut state = state.clone();
            let settings = PolicySettings {
                repository: "nas".into(),
                vm_ids: [id(1)].into(),
                ..Default::default()
            };
            let backups = Runs { last_at: run_at, ..Default::default() };
            let policy = Policy { settings, backups, ..Default::default() };
            state.backups.policies.insert("nightly".into(), policy);
            let last = LastBackup { id: "b".into(), at, consistency: String::new(), raised_order };
            state.vms.get_mut(&id(1)).unwrap().profile.last_backups.insert("nas".into(), last);
            probes.restorable(&state, &state.vms[&id(1)])
        };
        assert_eq!(
            found(now, ahead, None),
            Err(Unrestorable::InFuture { repository: "nas".into() })
        );
        assert_eq!(found(ahead, now, Some(ahead + 1)), Ok(()));
        let overdue = Err(Unrestorable::Overdue { policy: "nightly".into() });
        assert_eq!(found(now + 1, now, Some(ahead + 1)), overdue, "a later run has failed");
    }

    #[test]
    fn the_age_of_a_backup_from_the_future_stays_unknown_after_its_date() {
        let (mut state, probes) = (cluster(&[(1, "db")]), Probes::default());
        state.backups.repositories.insert("nas".into(), Repository::default());
        let (now, ahead) = (wall_ms(), wall_ms() + 86_400_000);
        let later = ahead + 5_000;
        for (at, expected) in [(ahead, later), (now, later - now)] {
            let last =
                LastBackup { id: "b".into(), at, consistency: String::new(), raised_order: None };
            state.vms.get_mut(&id(1)).unwrap().profile.last_backups.insert("nas".into(), last);
            assert_eq!(probes.backup_age_ms(&state, &state.vms[&id(1)], later), Some(expected));
        }
    }

    #[test]
    fn a_leader_that_takes_over_after_a_future_date_does_not_trust_it() {
        let (mut state, first, second) =
            (cluster(&[(1, "db")]), Probes::default(), Probes::default());
        state.backups.repositories.insert("nas".into(), Repository::default());
        let set_last = |state: &mut State, backup: &str, at: u64| {
            let last = LastBackup {
                id: backup.into(),
                at,
                consistency: String::new(),
                raised_order: None,
            };
            state.vms.get_mut(&id(1)).unwrap().profile.last_backups.insert("nas".into(), last);
        };
        let record = |state: &mut State, probes: &Probes| {
            for change in probes.date_changes(state) {
                state.apply(Command { at: 0, change: Change::Backup(change) });
            }
        };
        set_last(&mut state, "b", wall_ms() + 86_400_000);
        state.version = MISDATED_BACKUPS - 1;
        assert!(first.date_changes(&state).is_empty());
        state.version = MISDATED_BACKUPS;
        record(&mut state, &first);
        assert!(first.date_changes(&state).is_empty(), "it is recorded once");

        // The date has passed.
        set_last(&mut state, "b", wall_ms());
        second.note_reachable(&Repository::default());
        record(&mut state, &second);
        let in_future = Err(Unrestorable::InFuture { repository: "nas".into() });
        assert_eq!(second.restorable(&state, &state.vms[&id(1)]), in_future);

        set_last(&mut state, "c", wall_ms());
        assert_eq!(second.restorable(&state, &state.vms[&id(1)]), Ok(()));
        record(&mut state, &second);
        assert!(state.backups.repositories["nas"].misdated.is_empty());
    }

    #[test]
    fn a_vm_is_restorable_only_from_a_recent_sound_backup_in_a_reachable_repository() {
        let (mut state, probes) = (cluster(&[(1, "db")]), Probes::default());
        let mut nas = Repository::default();
        state.backups.repositories.insert("nas".into(), nas.clone());
        let found = |state: &State| probes.restorable(state, &state.vms[&id(1)]);
        let repository = || "nas".to_owned();
        assert_eq!(found(&state), Err(Unrestorable::NotConfigured));

        let settings = PolicySettings {
            repository: repository(),
            vm_ids: [id(1)].into(),
            ..Default::default()
        };
        let mut policy = Policy { settings, ..Default::default() };
        state.backups.policies.insert("nightly".into(), policy.clone());
        assert_eq!(found(&state), Err(Unrestorable::NoBackup));

        let last =
            LastBackup { id: "b".into(), at: 10, consistency: String::new(), raised_order: None };
        state.vms.get_mut(&id(1)).unwrap().profile.last_backups.insert(repository(), last);
        assert_eq!(found(&state), Err(Unrestorable::NotProbed { repository: repository() }));
        probes.note_probe(&nas, Err(Error::refused("gone")));
        assert!(matches!(found(&state), Err(Unrestorable::Unreachable { .. })));
        probes.note_probe(&nas, Ok(["b".into()].into()));
        assert_eq!(found(&state), Err(Unrestorable::Missing { repository: repository() }));
        probes.note_probe(&nas, Ok(BTreeSet::new()));
        assert_eq!(found(&state), Ok(()));
        let mut copied = state.clone();
        let vault = Repository { id: "vault".into(), ..nas.clone() };
        probes.note_probe(&vault, Err(Error::refused("gone")));
        copied.backups.repositories.insert("vault".into(), vault);
        let known = &mut copied.vms.get_mut(&id(1)).unwrap().profile.last_backups;
        known.insert("vault".into(), known["nas"].clone());
        assert_eq!(found(&copied), Ok(()));

        let overdue = Err(Unrestorable::Overdue { policy: "nightly".into() });
        for (is_running, expected) in [(true, Ok(())), (false, overdue)] {
            (policy.backups.last_at, policy.backups.is_running) = (20, is_running);
            state.backups.policies.insert("nightly".into(), policy.clone());
            assert_eq!(found(&state), expected);
        }
        // A failed verification is in the replicated state, so it also counts on a new leader whose own probe
        // succeeded.
        let failed = Repository { verification_error: Some("bad index".into()), ..nas.clone() };
        state.backups.repositories.insert(repository(), failed);
        assert!(matches!(found(&state), Err(Unrestorable::VerificationFailed { .. })));
        let doubted = Repository { needs_verification: true, ..nas.clone() };
        state.backups.repositories.insert(repository(), doubted);
        assert_eq!(found(&state), Err(Unrestorable::NotVerified { repository: repository() }));
        // Before cluster version 4, only the leader knows that a verification is needed.
        state.backups.repositories.insert(repository(), nas.clone());
        assert!(!matches!(found(&state), Err(Unrestorable::NotVerified { .. })));
        probes.with_doubts(&nas, Doubts::request_verification);
        assert_eq!(found(&state), Err(Unrestorable::NotVerified { repository: repository() }));
        nas.newest_damaged.insert(id(1));
        state.backups.repositories.insert(repository(), nas);
        assert_eq!(found(&state), Err(Unrestorable::Damaged { repository: repository() }));
    }

    #[test]
    fn a_probe_of_an_earlier_leadership_does_not_count() {
        let (probes, nas) = (Probes::default(), Repository::default());
        probes.note_probe(&nas, Ok(BTreeSet::new()));
        assert_eq!(probes.health(&nas), Health::Ok);
        probes.expire();
        assert_eq!(probes.health(&nas), Health::Unknown);
    }
}
