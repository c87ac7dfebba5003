//! Runs backup policies, and corrects the VMs' last good backups after interrupted deletions and recoveries.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::access::auth::Permission;
use bellwether_core::backup::{
    BackupChange, GROUP_MAX, PolicyJob, PolicySettings, Retention, RunStep,
};
use bellwether_core::tasks::work::Operation;
use bellwether_core::version::ADOPTION;
use bellwether_core::{Outcome, State};
use bellwether_proto::v1;
use bellwether_types::VmId;
use bellwether_types::text::excerpt;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use super::copy::Route;
use super::create::{self, Plan};
use super::mover::Access;
use super::restore::trial;
use super::{repository, schedule};
use crate::backup;
use crate::base::clock::wall_ms;
use crate::base::commit::until_true;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::leadership::while_leading;
use crate::base::pace::Changes;
use crate::scope::Requester;
use crate::tasks::Task;
use crate::tasks::job::spawn_job;

const INTERVAL: Duration = Duration::from_secs(1);
/// How many backups and verifications run at once, over all policies. VMs that are backed up together count as one
/// backup.
const JOBS_MAX: usize = 4;
/// How long a policy waits for another backup of the same VM.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(3_600);
/// The delay before retrying a failed attempt to recompute each VM's last good backup. An attempt fails, for example,
/// if the repository is unreachable.
const CORRECTION_RETRY_DELAY: Duration = Duration::from_secs(30);

/// One job of one policy.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RunKey {
    policy: String,
    job: PolicyJob,
}

/// The policies that an operator wants to run now, each with the start of its previous run.
#[derive(Default)]
struct Requests(Mutex<BTreeMap<String, u64>>);

pub async fn run_backup_policy(
    controller: &Controller,
    _: &Requester,
    v1::BackupPolicyRequest { name }: v1::BackupPolicyRequest,
) -> Result<v1::Done, Error> {
    let runs = |state: &State| state.backups.policies.get(&name).map(|it| it.backups.clone());
    let Some(before) = runs(&controller.state()) else {
        return Err(Error::not_found(format!(
            "there is no backup policy `{}`; see `bell backup policy list`",
            excerpt(&name)
        )));
    };
    if controller.state().shutdown.cluster.is_some() {
        return Err(Error::refused("the cluster is shut down; run `bell cluster start` first"));
    }
    if before.is_running {
        return Err(Error::refused(format!("policy {name} is already running; wait for that run")));
    }
    controller.part::<Requests>().0.lock().insert(name.clone(), before.last_at);
    let has_begun = |state: &State| runs(state).is_none_or(|it| it.last_at != before.last_at);
    while_leading(controller, until_true(controller, has_begun)).await?;
    Ok(v1::Done {})
}

pub async fn run_policies(controller: Arc<Controller>) {
    let mut runs = JoinSet::new();
    let slots = Arc::new(Semaphore::new(JOBS_MAX));
    let mut under_way = BTreeMap::<RunKey, AbortHandle>::new();
    let mut changes = Changes::of(&controller);
    loop {
        while runs.try_join_next().is_some() {}
        under_way.retain(|_, run| !run.is_finished());
        for (key, step) in next_steps(&controller, &under_way) {
            let begins = step == RunStep::Begin;
            let is_applied = advance(&controller, &key.policy, key.job, step).await;
            if is_applied && begins {
                let run = Run {
                    controller: Arc::clone(&controller),
                    policy: key.policy.clone(),
                    slots: Arc::clone(&slots),
                };
                let handle = runs.spawn(run.execute(key.job));
                under_way.insert(key, handle);
            }
        }
        let is_idle = controller.state().backups.policies.is_empty();
        changes.rest(is_idle, INTERVAL).await;
    }
}

fn next_steps(
    controller: &Controller,
    under_way: &BTreeMap<RunKey, AbortHandle>,
) -> Vec<(RunKey, RunStep)> {
    // Runs that fall due during a cluster shutdown are caught up after the restart, as after any other outage.
    if controller.state().shutdown.cluster.is_some() {
        return Vec::new();
    }
    let policies = controller.state().backups.policies.clone();
    let now = wall_ms();
    let mut steps = Vec::new();
    let mut requests = controller.part::<Requests>().0.lock();
    requests.retain(|name, at| policies.get(name).is_some_and(|it| it.backups.last_at == *at));
    for (name, policy) in &policies {
        for job in PolicyJob::ALL {
            let key = RunKey { policy: name.clone(), job };
            let due_at = schedule::due_at(policy, job);
            let is_under_way = under_way.contains_key(&key);
            if let Some(step) = policy.runs(job).next_step(due_at, now, is_under_way) {
                steps.push((key, step));
            } else if job == PolicyJob::Backup && requests.contains_key(name) && !is_under_way {
                steps.push((key, RunStep::Begin));
            }
        }
    }
    steps
}

/// Commits a step in the run of a policy's job, and returns whether the step was applied.
async fn advance(controller: &Controller, policy: &str, job: PolicyJob, step: RunStep) -> bool {
    let change = BackupChange::AdvanceRun { policy: policy.into(), job, step, now: wall_ms() };
    match backup::change(controller, change).await {
        Ok(outcome) => matches!(outcome, Outcome::Done),
        Err(error) => {
            tracing::warn!(policy, error = error.message(), "cannot record a run");
            false
        }
    }
}

/// One run of a policy's job.
struct Run {
    controller: Arc<Controller>,
    policy: String,
    slots: Arc<Semaphore>,
}

impl Run {
    async fn execute(self, job: PolicyJob) {
        let Some(settings) = self.settings() else { return };
        let problems = match (Access::to(&self.controller, &settings.repository), job) {
            (Err(error), _) => vec![error.message().to_owned()],
            (Ok(access), PolicyJob::Backup) => self.back_up(&access, &settings).await,
            (Ok(_), PolicyJob::Verify) => {
                let mut problems = Vec::new();
                for name in settings.repositories() {
                    problems.extend(problem_of(name, self.verify(name).await));
                }
                problems
            }
            (Ok(_), PolicyJob::Test) => self.test(&settings).await,
        };
        let error = if problems.is_empty() { None } else { Some(problems.join("; ")) };
        advance(&self.controller, &self.policy, job, RunStep::End { error }).await;
    }

    fn requester(&self, permission: Permission) -> Requester {
        Requester::automatic(format!("policy {}", self.policy), permission)
    }

    /// Creates the task for one operation of a policy's run. The task ends when this controller stops leading, and the
    /// next leader then repeats the policy's run.
    fn task(&self, operation: Operation) -> Arc<Task> {
        let permission = if matches!(operation, Operation::Prune | Operation::CopyBackups) {
            Permission::BackupManage
        } else {
            Permission::BackupRun
        };
        let requester = self.requester(permission);
        let task = Task::new(&self.controller, &requester, operation, false);
        // Suppress the task's failure event, because the policy's run raises its own event when it ends.
        task.mark_reported();
        task
    }

    /// The policy's current settings; `None` if the policy was deleted.
    fn settings(&self) -> Option<PolicySettings> {
        self.controller.state().backups.policies.get(&self.policy).map(|it| it.settings.clone())
    }

    /// Backs up the policy's VMs, and returns the problems.
    async fn back_up(&self, access: &Access, settings: &PolicySettings) -> Vec<String> {
        let (groups, mut problems) = groups(&self.controller.state(), settings);
        if let Some(count) = groups.iter().map(Vec::len).find(|count| *count > GROUP_MAX) {
            return vec![format!("it covers {count} VMs, but at most {GROUP_MAX} can be together")];
        }
        let job = v1::BackupJob {
            policy: self.policy.clone(),
            no_freeze: settings.no_freeze,
            bytes_per_s: settings.bytes_per_s,
            ..Default::default()
        };
        for group in groups {
            let plan = Plan { access: access.clone(), vms: group.clone(), settings: job.clone() };
            if let Err(error) = self.back_up_group(plan).await {
                let state = self.controller.state();
                let names = Vec::from_iter(group.iter().map(|vm| state.vm_name(*vm))).join(", ");
                problems.push(format!("{names}: {}", error.message()));
            }
        }
        let mut repositories = Vec::from_iter(settings.repositories());
        // The copy comes before the retention, which may delete the last backup that both repositories have.
        match self.copy().await {
            Err(error) => {
                problems.push(format!(
                    "the copy: {}; the originals are not pruned until a copy succeeds",
                    error.message()
                ));
                // A full target may need its own retention before a copy can succeed.
                repositories.retain(|name| **name != settings.repository);
            }
            copied => problems.extend(problem_of("the copy", copied)),
        }
        for name in repositories {
            if let Err(error) = self.apply_retention(name).await {
                problems.push(format!("cannot apply the retention: {}", error.message()));
            }
        }
        problems
    }

    /// Selects this policy's backups, with a retention.
    fn selection(&self, settings: &PolicySettings, keep: Retention) -> v1::PruneJob {
        v1::PruneJob {
            policy: self.policy.clone(),
            keep: Some(repository::retention_to_wire(keep)),
            time_zone: settings.time_zone.clone(),
            ..Default::default()
        }
    }

    async fn copy(&self) -> Result<v1::BackupProgress, Error> {
        let settings = self.settings().unwrap_or_default();
        let Some(copy) = &settings.copy else { return Ok(Default::default()) };
        let route = Route {
            from: Access::to(&self.controller, &settings.repository)?,
            to: Access::to(&self.controller, &copy.repository)?,
            bytes_per_s: settings.bytes_per_s,
        };
        let task = self.task(Operation::CopyBackups);
        task.run_inline(
            route.begin(Vec::new()),
            route.copy(self.selection(&settings, copy.keep), &task),
        )
        .await
    }

    /// Whether a restore test may begin. It waits for a test that the previous leader began, for a run that could prune
    /// the chosen backup, and for the start of a cluster that was shut down.
    fn may_test(&self, state: &State) -> bool {
        let policy = state.backups.policies.get(&self.policy);
        let is_backing_up = policy.is_some_and(|it| it.backups.is_running);
        let is_testing = state.running_work().any(|it| it.operation == Operation::TestRestore);
        !is_backing_up && !is_testing && state.shutdown.cluster.is_none()
    }

    /// Tests the restore of one VM after the other. Each test outlives the leader, because it must delete its VM.
    async fn test(&self, settings: &PolicySettings) -> Vec<String> {
        let (groups, mut problems) = groups(&self.controller.state(), settings);
        let mut untested = VecDeque::from_iter(groups.into_iter().flatten());
        while let Some(id) = untested.pop_front() {
            if until_true(&self.controller, |state| self.may_test(state)).await.is_err() {
                break;
            }
            let Some(settings) = self.settings() else { break };
            if settings.test_schedule.is_empty() {
                break;
            }
            let Some(vm) = self.controller.state().vms.get(&id).cloned() else { continue };
            // A VM without a backup is reported as such.
            let Some(last) = vm.profile.last_backups.get(&settings.repository) else { continue };
            let choice = v1::BackupChoice {
                repository: settings.repository,
                id: last.id.clone(),
                ..Default::default()
            };
            let request = v1::TestRestoreRequest {
                choice: Some(choice),
                wait_s: settings.test_wait_s,
                ..Default::default()
            };
            let requester = self.requester(Permission::BackupRestore);
            let task = Task::new(&self.controller, &requester, Operation::TestRestore, true);
            spawn_job(&self.controller, &requester, &trial::TEST, request.encode_to_vec(), &task);
            let Err(error) = task.ended().await else { continue };
            if self.controller.state().shutdown.cluster.is_some() {
                untested.push_front(id);
            } else {
                problems.push(format!("{}: {}", vm.spec.name, error.message()));
            }
        }
        problems
    }

    async fn back_up_group(&self, mut plan: Plan) -> Result<(), Error> {
        let since = Instant::now();
        loop {
            let slot = self.slots.acquire().await;
            // While the run was waiting, the policy or a VM may have been deleted, or a VM may have moved to the other
            // site.
            plan.vms.retain(|vm| {
                let state = self.controller.state();
                state.vms.contains_key(vm) && state.is_owned(*vm)
            });
            if plan.vms.is_empty() || self.settings().is_none() {
                return Ok(());
            }
            let task = self.task(Operation::Backup);
            let begin = plan.begin(&self.controller.state(), Vec::new());
            if !task.would_be_refused(&begin) {
                return task.run_inline(begin, create::run(&task, &plan)).await.map(drop);
            }
            if since.elapsed() > BUSY_WAIT_MAX {
                return Err(Error::aborted("another backup was still running after an hour"));
            }
            drop(slot);
            sleep(INTERVAL).await;
        }
    }

    /// Applies the policy's current retention settings, because the operator may have chosen to keep more backups since
    /// the run began.
    async fn apply_retention(&self, repository: &str) -> Result<(), Error> {
        let settings = self.settings().unwrap_or_default();
        let keep = if settings.repository == repository {
            settings.keep
        } else if let Some(copy) = &settings.copy
            && copy.repository == repository
        {
            copy.keep
        } else {
            return Ok(());
        };
        if keep == Retention::default() {
            return Ok(());
        }
        // A backup records only the name of its policy, and an earlier policy of that name may have covered other VMs.
        let vm_ids = {
            let state = self.controller.state();
            Vec::from_iter(settings.covered_vms(&state).iter().map(|vm| vm.id.to_string()))
        };
        if vm_ids.is_empty() {
            return Ok(());
        }
        let job = v1::PruneJob { vm_ids, ..self.selection(&settings, keep) };
        let access = &Access::to(&self.controller, repository)?;
        let task = self.task(Operation::Prune);
        let prune =
            task.unless_cancelled(repository::prune(&self.controller, access, job, &task.progress));
        task.run_inline(access.begin("prune", Vec::new()), prune).await.map(drop)
    }

    async fn verify(&self, repository: &str) -> Result<v1::BackupProgress, Error> {
        let access = &Access::to(&self.controller, repository)?;
        let _slot = self.slots.acquire().await;
        let task = self.task(Operation::Verify);
        let verify = repository::verify(&self.controller, access, String::new(), &task);
        task.run_inline(access.begin("verification", Vec::new()), verify).await
    }
}

fn problem_of(subject: &str, result: Result<v1::BackupProgress, Error>) -> Option<String> {
    match result {
        Ok(result) if result.damaged.is_empty() => None,
        Ok(result) => Some(format!("{subject}: damaged backups: {}", result.damaged.len())),
        Err(error) => Some(format!("{subject}: {}", error.message())),
    }
}

/// Returns the VMs to back up, in groups that share a point in time. Also returns the policy's problems, such as a
/// missing VM, or a time zone that this controller does not know.
fn groups(state: &State, settings: &PolicySettings) -> (Vec<Vec<VmId>>, Vec<String>) {
    let covered = settings.covered_vms(state);
    let mut problems = Vec::new();
    for id in &settings.vm_ids {
        if !state.vms.contains_key(id) && state.replication_of(*id).is_none() {
            problems.push(format!("there is no VM {}", state.vm_label(*id)));
        }
    }
    for name in &settings.vms {
        if state.find_vm(name).is_none() {
            problems.push(format!("there is no VM {name}"));
        }
    }
    // At a recovery site, a policy may only be waiting for VMs to arrive.
    let mut replicas = state.dr.replications.values().flat_map(|it| &it.vms);
    let awaits_vms = replicas.any(|(id, vm)| vm.has_policy_at_peer || settings.vm_ids.contains(id));
    // A tag may be misspelt, but a pool exists, and may be empty.
    if covered.is_empty() && problems.is_empty() && !awaits_vms && !settings.is_wide() {
        problems.push("no VM has any of its tags".into());
    }
    if let Err(error) = schedule::time_zone(&settings.time_zone) {
        problems.push(format!("it ran in UTC: {}", error.message()));
    }
    let mut together = Vec::new();
    let mut groups = Vec::new();
    for vm in covered {
        // Skip a VM that the other site owns, because its disks here are only a replica.
        if !state.is_owned(vm.id) {
            continue;
        }
        // A VM that is being restored or reverted cannot be backed up. Keep it apart from the VMs that are backed up
        // together, so that only its own backup fails.
        if settings.together && create::check_whole(vm).is_ok() {
            together.push(vm.id);
        } else {
            groups.push(vec![vm.id]);
        }
    }
    if !together.is_empty() {
        groups.insert(0, together);
    }
    (groups, problems)
}

/// The repositories that may have newer backups than a recovered state knows. From cluster version 4, the recovery
/// raises their revisions. Before that, nothing records whether they were listed, so each leader does it once.
fn outdated_by_recovery(state: &State) -> BTreeSet<String> {
    if state.recovery.term == 0 || state.version >= ADOPTION {
        return BTreeSet::new();
    }
    state.backups.repositories.keys().cloned().collect()
}

pub async fn correct_last_backups(controller: Arc<Controller>) {
    let mut changes = Changes::of(&controller);
    let mut outdated = outdated_by_recovery(&controller.state());
    loop {
        let mut delay = INTERVAL;
        let names = Vec::from_iter(controller.state().backups.repositories.keys().cloned());
        let is_idle = names.is_empty();
        // Commit all requests before any listing, because the cluster version may rise, and the leader change.
        for name in &names {
            if outdated.contains(name)
                && repository::request_correction(&controller, name).await.is_ok()
            {
                outdated.remove(name);
            }
        }
        for name in names {
            if let Err(error) = repository::correct_last(&controller, &name).await {
                tracing::warn!(repository = name, error = error.message(), "cannot list backups");
                delay = CORRECTION_RETRY_DELAY;
            }
        }
        changes.rest(is_idle, delay).await;
    }
}

#[cfg(test)]
mod tests {
    use bellwether_core::dr::Replication;
    use bellwether_core::state::Index;
    use bellwether_types::ClusterId;

    use super::*;
    use crate::backup::choice::tests::{cluster, id};

    #[test]
    fn only_a_recovered_cluster_lists_its_repositories_for_newer_backups() {
        let mut state = State::default();
        state.backups.repositories.insert("nas".into(), Default::default());
        assert!(outdated_by_recovery(&state).is_empty());
        state.recovery.term = 7;
        assert_eq!(Vec::from_iter(outdated_by_recovery(&state)), ["nas"]);
        state.version = ADOPTION;
        assert!(outdated_by_recovery(&state).is_empty(), "the recovery has requested the listing");
    }

    #[test]
    fn an_empty_pool_is_no_failure_unlike_a_tag_that_no_vm_has() {
        let (state, dev) = (cluster(&[(1, "app")]), BTreeSet::from(["dev".to_owned()]));
        let of_pool = PolicySettings { pools: dev.clone(), ..Default::default() };
        assert_eq!(groups(&state, &of_pool), (vec![], vec![]));
        let of_tag = PolicySettings { tags: dev, ..Default::default() };
        assert_eq!(groups(&state, &of_tag).1, ["no VM has any of its tags"]);
    }

    #[test]
    fn a_vm_that_cannot_be_backed_up_here_does_not_hold_up_its_group() {
        let mut state = cluster(&[(1, "app"), (2, "away"), (3, "db"), (4, "reverting")]);
        let peer = ClusterId::from_uuid(uuid::Uuid::nil());
        let mut replica = Replication::new("r".into(), peer, false);
        replica.vms.insert(id(2), Default::default());
        state.dr.replications.insert("r".into(), replica);
        state.vms.get_mut(&id(4)).unwrap().profile.reverting = Some("before".into());
        state.index = Index::of(&state);
        let vm_ids = [1, 2, 3, 4, 9].map(id).into();
        let (groups, problems) =
            groups(&state, &PolicySettings { vm_ids, together: true, ..Default::default() });
        assert_eq!(groups, [vec![id(1), id(3)], vec![id(4)]]);
        assert_eq!(problems, ["there is no VM last"]);
    }
}
