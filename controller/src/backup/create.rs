//! Backs up one VM, or a group at one instant. Each VM has its own mover, and all pass each stage together:
//!
//! ```text
//!   wait for tasks --> PREPARED --> FROZEN --> CUT --> UPLOADED --> commit the manifests --> record
//!        ^                 |           |        |         |              | one fails: delete the group's backups
//!        \-----------------+-- a VM has migrated, stopped or started, or a node is lost ----/
//! ```
//!
//! A backup exists only once its manifest is written. So if the leader is lost before that, only unused data is left,
//! which the next prune frees.

use std::collections::BTreeSet;
use std::time::Duration;

use bellwether_core::backup::BackupChange;
use bellwether_core::storage::catalog::CopiedAt;
use bellwether_core::tasks::work::Target;
use bellwether_core::{Node, Place, State, TaskKind, Vm};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_proto::v1::BackupStage;
use bellwether_types::backoff::Backoff;
use bellwether_types::{TaskId, VmId};
use futures::future::{join_all, try_join_all};
use parking_lot::Mutex;
use tokio::sync::Barrier;
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::mover::{self, Access, Input, Job, Mover, Output};
use super::{change, damage, record, repository};
use crate::base::agents;
use crate::base::clock::wall_ms;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::tasks::Progress;
use crate::tasks::{self, Begin, Task};

const TAKEN_STEP: &str = "taken";
const RETRIES_MAX: u32 = 3;
/// The delay before a retry, which doubles each time. It lets the leader notice a lost node or VMM before the next
/// attempt.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::MAX);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a backup waits for a task that copies a VM's memory or disks (`COPY_WAIT_MAX`), and for any other obstacle
/// (`WAIT_MAX`).
const COPY_WAIT_MAX: Duration = Duration::from_secs(900);
const WAIT_MAX: Duration = Duration::from_secs(120);

/// The VMs to back up, the repository, and the backup settings.
pub struct Plan {
    pub access: Access,
    pub vms: Vec<VmId>,
    /// The settings that the jobs of all VMs share: `policy`, `compare`, the freeze and the total bandwidth.
    pub settings: v1::BackupJob,
}

/// One VM's part of a backup. Each retry of the backup creates new parts.
struct Part {
    name: String,
    mover: Mover,
    /// The VM's epoch, if the VM is not running. It is checked later, to show that the VM did not start during the
    /// copy. For a running VM, the VMM itself guarantees a consistent point in time.
    copied: Option<CopiedAt>,
    is_saved: bool,
}

impl Plan {
    pub fn begin(&self, state: &State, request: Vec<u8>) -> Begin {
        let names = Vec::from_iter(self.vms.iter().map(|vm| state.vm_name(*vm))).join(", ");
        let subject =
            format!("backup of {} {names}", if self.vms.len() == 1 { "VM" } else { "VMs" });
        let pools = BTreeSet::from_iter(
            self.vms.iter().filter_map(|vm| Some(&state.vms.get(vm)?.profile.pool)),
        );
        let pool = match pools.first() {
            Some(only) if pools.len() == 1 => (*only).clone(),
            _ => String::new(),
        };
        let mut begin = Begin { subject, pool, ..self.access.begin("", request) };
        begin.targets.extend(self.vms.iter().copied().map(Target::Vm));
        begin
    }
}

/// Takes the backups, and records the result with each VM.
pub async fn run(task: &Task, plan: &Plan) -> Result<v1::BackupProgress, Error> {
    let controller = &task.controller;
    let result = match task.recall(TAKEN_STEP) {
        Some(taken) => Ok(taken),
        None => with_retries(controller, plan, task).await,
    };
    if let Ok(taken) = &result
        && task.recall::<v1::BackupProgress>(TAKEN_STEP).is_none()
    {
        let _else_taken_again = task.note(tasks::Step::new(TAKEN_STEP, taken)).await;
        Box::pin(super::health::note_written(controller, &plan.access)).await;
    }
    task.mark_reported();
    for (index, &vm) in plan.vms.iter().enumerate() {
        let repository = plan.access.name.clone();
        let outcome_change = match result.as_ref().map(|done| done.backups.get(index)) {
            Ok(Some(backup)) => {
                let backup = repository::last_backup(controller.state().version, backup);
                BackupChange::NoteBackup { vm, repository, backup }
            }
            Ok(None) => continue,
            Err(error) => {
                BackupChange::NoteFailure { vm, repository, error: error.message().into() }
            }
        };
        if let Err(error) = change(controller, outcome_change).await {
            tracing::warn!(vm_id = %vm, error = error.message(), "cannot record a backup's result");
        }
    }
    result
}

async fn with_retries(
    controller: &Controller,
    plan: &Plan,
    task: &Task,
) -> Result<v1::BackupProgress, Error> {
    let (mut retries, mut delay) = (0, Duration::ZERO);
    loop {
        let group = match plan.vms.len() {
            1 => String::new(),
            _ => format!("{:016x}", Uuid::new_v4().as_u64_pair().1),
        };
        let write = damage::begin_write(controller, &plan.access);
        let uploading = async {
            sleep(delay).await;
            upload(controller, plan, &group, task).await
        };
        // Only the upload can be cancelled. When several VMs are backed up together, the commit of their backups must
        // not stop halfway.
        let uploaded = tokio::select! {
            uploaded = uploading => uploaded,
            who = task.cancellation() => return Err(task.give_up(&who)),
        };
        let result = match uploaded {
            Ok(parts) => {
                if !task.read(|work| work.is_committed) {
                    task.note(tasks::Step::new("write the manifests", &()).cannot_be_undone())
                        .await?;
                }
                let checked = match commit(controller, &plan.access, parts, &group).await {
                    Ok(taken) => damage::check_taken(task, &plan.access, &write, &taken)
                        .await
                        .map(|()| taken),
                    Err(error) => Err(error),
                };
                if checked.is_err() {
                    damage::note_failed_write(controller, &plan.access, &write).await;
                }
                checked
            }
            Err(error) => Err(error),
        };
        match result {
            Err(error) if error.kind() == ErrorKind::Aborted && retries < RETRIES_MAX => {
                tracing::warn!(error = error.message(), "a backup was interrupted; retrying");
                task.progress.step(format!("retrying after: {}", error.message()));
                (delay, retries) = (RETRY.after(retries), retries + 1);
            }
            result => return result,
        }
    }
}

/// Runs the movers of all VMs until they have reached the stage `UPLOADED`.
async fn upload(
    controller: &Controller,
    plan: &Plan,
    group: &str,
    task: &Task,
) -> Result<Vec<Part>, Error> {
    let (vms, progress) = (await_settled(controller, &plan.vms, task).await?, &task.progress);
    let names = Vec::from_iter(vms.iter().map(|vm| vm.spec.name.as_str())).join(", ");
    let step = format!("backing up {names}");
    progress.step(&step);
    let (barrier, parts) = (Barrier::new(vms.len()), Mutex::new(vec![(0, 0); vms.len()]));
    let all = Group { barrier, step, progress, parts };
    let limit = plan.settings.bytes_per_s;
    let settings = v1::BackupJob {
        group: group.into(),
        bytes_per_s: limit.div_ceil(vms.len().max(1) as u64),
        begun_ms: wall_ms(),
        ..plan.settings.clone()
    };
    let starts = vms.iter().map(|vm| Part::start(controller, &plan.access, vm, settings.clone()));
    let starts = try_join_all(starts);
    let mut parts = starts.await?;
    for (stage, point) in [
        (BackupStage::Prepared, "backup-prepared"),
        (BackupStage::Frozen, "backup-frozen"),
        (BackupStage::Cut, "backup-cut"),
        (BackupStage::Uploaded, "backup-uploaded"),
    ] {
        let mut arrivals = Vec::new();
        for (index, part) in parts.iter_mut().enumerate() {
            arrivals.push(part.reach(controller, stage, &all, index));
        }
        try_join_all(arrivals).await?;
        failpoint::hold(point).await;
        for part in &mut parts {
            part.check_unchanged(controller)?;
            if stage != BackupStage::Uploaded {
                part.mover.send(Input::Proceed(stage.into())).await;
            }
        }
    }
    Ok(parts)
}

/// Tells the movers to write the manifests. If that fails for any member of a group, all backups of the group are
/// deleted.
async fn commit(
    controller: &Controller,
    access: &Access,
    mut parts: Vec<Part>,
    group: &str,
) -> Result<v1::BackupProgress, Error> {
    let results = join_all(parts.iter_mut().map(Part::commit));
    let results = results.await;
    drop(parts);
    let mut all = v1::BackupProgress::default();
    for result in results {
        let done = match result {
            Ok(done) => done,
            Err(error) if group.is_empty() => return Err(error),
            Err(error) => return Err(discard(controller, access, group, error).await),
        };
        (all.bytes, all.total_bytes) = (all.bytes + done.bytes, all.total_bytes + done.total_bytes);
        all.backups.extend(done.backups);
        all.notes.extend(done.notes);
        all.backup_count += 1;
    }
    Ok(all)
}

/// Deletes the backups of a group whose commit has failed for this `cause`, and returns the error to report.
async fn discard(controller: &Controller, access: &Access, group: &str, cause: Error) -> Error {
    let deleted = async {
        // A mover that was lost may have written its manifest, so only the repository knows which backups exist.
        let mut ids = Vec::new();
        let note = |backup: v1::Backup| {
            if backup.group == group {
                ids.push(backup.id);
            }
        };
        repository::list(controller, access, note).await?;
        for delete_id in ids {
            let job = v1::PruneJob { delete_id, ..Default::default() };
            repository::prune(controller, access, job, &Progress::default()).await?;
        }
        Ok::<(), Error>(())
    };
    match deleted.await {
        Ok(()) => cause,
        Err(error) => Error::refused(format!(
            "{}; the backups of the incomplete group {group} could not be deleted either: {}",
            cause.message(),
            error.message()
        )),
    }
}

/// Waits until all VMs can be backed up at the same time, and returns their records at that moment.
async fn await_settled(
    controller: &Controller,
    ids: &[VmId],
    task: &Task,
) -> Result<Vec<Vm>, Error> {
    let since = Instant::now();
    loop {
        let (why, wait_max) = {
            let state = controller.state();
            let deleted = || Error::not_found("a VM of the backup was deleted");
            let vms = ids.iter().map(|id| state.vms.get(id).ok_or_else(deleted));
            let vms = vms.collect::<Result<Vec<_>, _>>()?;
            ids.iter().try_for_each(|id| state.check_owned(*id, "back up")).map_err(refusal)?;
            vms.iter().try_for_each(|vm| check_whole(vm))?;
            let awaited = task.awaited().map(|it| (it.text, wait_max(&state, it.task)));
            match awaited.or_else(|| vms.iter().find_map(|vm| obstacle(&state, vm))) {
                None => return Ok(vms.into_iter().cloned().collect()),
                Some(obstacle) => obstacle,
            }
        };
        if since.elapsed() > wait_max {
            return Err(Error::refused(format!(
                "{why}; the backup gave up after waiting for {} s",
                wait_max.as_secs()
            )));
        }
        task.progress.step(format!("waiting: {why}"));
        sleep(POLL_INTERVAL).await;
    }
}

/// Refuses a VM that is being restored or reverted, because its disks are inconsistent.
pub fn check_whole(vm: &Vm) -> Result<(), Error> {
    vm.check_not_restoring("back up").and_then(|()| vm.check_not_reverting()).map_err(refusal)
}

/// How long a backup waits for this task of its VM to end.
fn wait_max(state: &State, task: Option<TaskId>) -> Duration {
    use TaskKind::{Checkpoint, Migrate, MoveDisk, Save, SavePacked};
    let copies = |task: &bellwether_core::Task| {
        matches!(task.kind, Migrate | Save | SavePacked | Checkpoint | MoveDisk)
    };
    let of_vm = task.and_then(|id| state.tasks.get(&id));
    if of_vm.is_none_or(copies) { COPY_WAIT_MAX } else { WAIT_MAX }
}

/// Returns why the VM cannot be backed up now (a revert, or an unreachable node), and how long to wait for that to
/// change.
fn obstacle(state: &State, vm: &Vm) -> Option<(String, Duration)> {
    let name = &vm.spec.name;
    let is_off = matches!(vm.place, Place::Stopped | Place::Sealed { .. });
    if vm.coming_back().is_some() {
        return Some((format!("VM {name} is being reverted to a checkpoint"), WAIT_MAX));
    }
    let node = vm.place.runner().and_then(|runner| state.nodes.get(&runner.node));
    let is_lost = !is_off && !node.is_some_and(Node::is_online);
    if is_lost { Some((format!("the node of VM {name} is unreachable"), WAIT_MAX)) } else { None }
}

impl Part {
    async fn start(
        controller: &Controller,
        access: &Access,
        vm: &Vm,
        settings: v1::BackupJob,
    ) -> Result<Self, Error> {
        let name = vm.spec.name.clone();
        let verify_earlier =
            damage::needs_verification(controller, &access.renewed(controller).repository);
        let (job, host) = {
            let state = controller.state();
            let job = v1::BackupJob {
                vm_id: vm.id.to_string(),
                vm_name: name.clone(),
                runner: vm.place.runner().map(|_| v1::RunnerRef { vm_id: vm.id.to_string() }),
                vm: Some(record::of(&state, vm)),
                sources: record::sources(&state, vm),
                storage: agents::storage(&state),
                verify_earlier,
                after_order: vm.highest_backup_order(),
                ..settings
            };
            (job, vm.place.runner().and_then(|runner| state.nodes.get(&runner.node)).cloned())
        };
        let copied =
            if host.is_none() { Some(CopiedAt { vm: vm.id, epoch: vm.epoch }) } else { None };
        let node = match host {
            Some(node) if node.lacking_for_restore().is_some() => {
                return Err(Error::refused(format!(
                    "VM {name} runs on {}, whose release cannot take backups; upgrade the node, or migrate the VM",
                    node.name
                )));
            }
            Some(node) => node,
            None => mover::node_for(controller, &vm.spec).await?,
        };
        let mover = Mover::on(controller, &node, access, Job::Backup(job)).await?;
        Ok(Self { name, mover, copied, is_saved: matches!(vm.place, Place::Sealed { .. }) })
    }

    /// Waits until this data mover, and all others of the same backup attempt, have reported the given stage of the
    /// backup.
    async fn reach(
        &mut self,
        controller: &Controller,
        stage: BackupStage,
        group: &Group<'_>,
        index: usize,
    ) -> Result<(), Error> {
        if self.next_stage(controller, group, index).await? != i32::from(stage) {
            return Err(self.confused());
        }
        // The other movers may take hours to reach this stage. Meanwhile keep reading from this mover, because it still
        // sends reports and may be lost.
        tokio::select! {
            _ = group.barrier.wait() => Ok(()),
            early = self.next_stage(controller, group, index) => early.and(Err(self.confused())),
        }
    }

    async fn next_stage(
        &mut self,
        controller: &Controller,
        group: &Group<'_>,
        index: usize,
    ) -> Result<i32, Error> {
        loop {
            let output = self.mover.next().await;
            // Check this first. If a stopped VM was started during its backup, that is the real cause of any mover
            // error.
            self.check_unchanged(controller)?;
            match output? {
                Output::Waiting(stage) => return Ok(stage),
                Output::Progress(report) if !report.done => group.note(index, &report),
                _ => return Err(self.confused()),
            }
        }
    }

    fn check_unchanged(&self, controller: &Controller) -> Result<(), Error> {
        let Some(copied) = self.copied else { return Ok(()) };
        controller.state().check_unchanged(copied).map_err(|changed| Error::aborted(changed.text))
    }

    /// Tells the mover to write its manifest, and returns its result, which lists exactly one backup.
    async fn commit(&mut self) -> Result<v1::BackupProgress, Error> {
        self.mover.send(Input::Proceed(BackupStage::Uploaded.into())).await;
        let mut done = self.mover.drain(drop).await?;
        if self.is_saved {
            done.notes.push(format!(
                "VM {} is saved; the backup has its disks but not its memory, as after a power loss",
                self.name
            ));
        }
        if done.backups.len() == 1 { Ok(done) } else { Err(self.confused()) }
    }

    fn confused(&self) -> Error {
        let text = format!("the data mover of VM {} sent an unexpected message", self.name);
        Error::refused(text)
    }
}

/// Keeps the data movers of VMs that are backed up together at the same stage, and adds up their progress.
struct Group<'a> {
    barrier: Barrier,
    step: String,
    progress: &'a Progress,
    /// The completed and total bytes of each mover.
    parts: Mutex<Vec<(u64, u64)>>,
}

impl Group<'_> {
    fn note(&self, index: usize, report: &v1::BackupProgress) {
        let mut parts = self.parts.lock();
        parts[index] = (report.bytes, report.total_bytes);
        let (bytes, total_bytes) =
            (parts.iter().map(|it| it.0).sum(), parts.iter().map(|it| it.1).sum());
        self.progress.report(&self.step, bytes, total_bytes);
    }
}
