//! Warm copies: imports that have their disks, and wait for a cutover (ADR 0070).
//!
//! ```text
//!   copying --> ready --+--> a cutover commits the VM, and so finishes the volumes --> the task is done
//!                       \--> the task is cancelled --> the volumes are deleted
//! ```
//!
//! The import's task is the copy's only record. Cutovers and tests are tasks of their own, which add steps to it.

use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::VolumeState;
use bellwether_core::tasks::cluster_task::ClusterTask;
use bellwether_core::tasks::exclusion::with_remedy;
use bellwether_core::tasks::work::{self, Operation, WARM, Work, WorkStep};
use bellwether_proto::v1;
use bellwether_types::capability::SOURCE_VMS;
use bellwether_types::text::excerpt;
use bellwether_types::{TaskId, VmId};
use futures::stream;
use prost::Message;

use super::plan::{self, Plan};
use super::run::{FILES, Import, disk_role};
use crate::backup::mover::{self, Job, Mover, Output};
use crate::base::commit::{commit, until};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::delete_volume;
use crate::base::rpc::BoxStream;
use crate::scope::Requester;
use crate::storage::new_volumes::{NewVolumes, Target};
use crate::storage::volumes::worker_for;
use crate::tasks::Task;
use crate::transfer::import::SOURCE;
use crate::transfer::upload::{import_request, note_stored};
use crate::vms::temporary::IMPORT_TEST_PREFIX;

/// With a task's ID, the steps by which a cutover announces its first write, and a test records its result.
const WRITTEN_BY: &str = "written by ";
const TESTED_BY: &str = "tested by ";
/// Half of the limit on all long work, so that waiting imports cannot keep backups from running.
const WARM_MAX: usize = work::RUNNING_MAX / 2;

/// Makes a task that is about to begin a warm import.
pub async fn record(import: &Import<'_>, plan: &Plan) -> Result<(), Error> {
    let Import { call, request, findings } = import;
    let marks = plan::marks(request, findings).to_vec();
    if marks.len() != plan.disk_bytes.len() {
        return Err(Error::invalid("a warm import needs a mark for each disk").with_field("marks"));
    }
    if !call.task.is_resumed && WarmCopy::all(&call.controller.state()).len() >= WARM_MAX {
        return Err(Error::exhausted(format!(
            "{WARM_MAX} warm imports are waiting, which is the limit; cut some over first"
        )));
    }
    let tags = plan.vm.iter().flat_map(|(vm, _)| vm.profile.tags.clone()).collect();
    let listed = v1::WarmImport {
        name: plan.reply.name.clone(),
        product: findings.vm.product.clone(),
        storage: plan.reply.storage.clone(),
        pool: request.options.pool.clone(),
        tags,
        disk_bytes: plan.disk_bytes.clone(),
        marks,
        is_uploaded: call.upload.is_some(),
        directories: request.source.directories.clone(),
        origin: request.source.origin.clone(),
        file_name: request.source.file_name.clone(),
        ..Default::default()
    };
    call.task.once(WARM, listed).await.map(drop)
}

/// Keeps the complete copy until a cutover has taken it.
pub async fn hold(task: &Arc<Task>) -> Result<v1::WorkProgress, Error> {
    let controller = &task.controller;
    note_stored(task);
    if let Some(upload) = NewVolumes::recall(task, SOURCE) {
        let _else_deleted_after_the_task = delete_volume(controller, &upload).await;
    }
    let (id, paths) = (task.new_vm_id(0), task.read(disk_paths));
    task.progress.step("waiting for the cutover");
    let is_taken = until(controller, |state| {
        if state.vms.contains_key(&id) {
            return Some(true);
        }
        if paths.iter().all(|path| is_unfinished(state, path)) { None } else { Some(false) }
    });
    let outcome = task.unless_cancelled(is_taken).await;
    if controller.state().vms.contains_key(&id) {
        return Ok(v1::WorkProgress { vm_id: id.to_string(), ..Default::default() });
    }
    // The leader would delete the disks only after the task, and the next import could not take their names yet.
    if task.has_given_up() {
        for path in &paths {
            let is_left = is_unfinished(&controller.state(), path);
            if is_left {
                let _else_deleted_after_the_task = delete_volume(controller, path).await;
            }
        }
    }
    outcome?;
    Err(disk_gone())
}

fn is_unfinished(state: &State, path: &str) -> bool {
    state.volume_at(path.as_ref()).is_some_and(|it| it.state == VolumeState::Creating)
}

fn disk_gone() -> Error {
    Error::refused("the warm copy no longer has its disks; import the VM again")
}

fn disk_paths(work: &Work) -> Vec<String> {
    (0..).map_while(|index| NewVolumes::recorded_in(work, &disk_role(index))).collect()
}

fn step<T: Message + Default>(work: &Work, name: &str) -> Option<T> {
    T::decode(work.steps.get(name)?.as_slice()).ok()
}

/// A warm import, as the replicated state had it at one moment.
pub struct WarmCopy {
    pub listed: v1::WarmImport,
    /// The ID that the VM gets.
    pub vm_id: VmId,
    work: Work,
    /// Whether the busy task has been cancelled, or is an upload that its client may continue.
    may_proceed: bool,
}

impl WarmCopy {
    fn all(state: &State) -> Vec<(&ClusterTask, v1::WarmImport)> {
        let mut all = Vec::new();
        for task in state.active_cluster_tasks() {
            let Some(work) = &task.work else { continue };
            let Some(listed) = step(work, WARM) else { continue };
            let is_created = work.key.parse().is_ok_and(|id: VmId| state.vms.contains_key(&id));
            if work.cancelled_by.is_none() && !is_created {
                all.push((task, listed));
            }
        }
        all
    }

    pub fn find(state: &State, name: &str) -> Result<Self, Error> {
        let found = Self::all(state).into_iter().find(|(_, listed)| listed.name == name);
        let copy = found.and_then(|(task, listed)| {
            let (work, listed) = (task.work.clone()?, describe(state, task, listed));
            let busy = state.cluster_tasks.get(&TaskId(listed.busy_task));
            let may_proceed = busy.and_then(|it| it.work.as_ref()).is_some_and(|other| {
                other.cancelled_by.is_some() || other.operation == Operation::Upload
            });
            Some(Self { listed, vm_id: work.key.parse().ok()?, work, may_proceed })
        });
        copy.ok_or_else(|| {
            let name = excerpt(name);
            Error::not_found(format!(
                "there is no warm import `{name}`; see `bell vm cutover --list`"
            ))
        })
    }

    /// Fails unless the copy is complete, and no task but `own` uses it.
    pub fn check_ready(&self, own: Option<TaskId>) -> Result<(), Error> {
        let v1::WarmImport { name, task, busy_task, .. } = &self.listed;
        if !self.work.awaits_cutover() {
            return Err(Error::refused(format!(
                "the disks of {name} are still being copied; see `bell task show {task}`"
            )));
        }
        if *busy_task == 0 || own == Some(TaskId(*busy_task)) || self.may_proceed {
            return Ok(());
        }
        let text = format!("the warm copy of {name} is busy with task {busy_task}");
        Err(Error::refused(with_remedy(&text, Some(TaskId(*busy_task)))))
    }

    /// The target by which cutovers and tests exclude each other.
    pub fn target(&self) -> work::Target {
        work::Target::NewVm(self.vm_id.to_string())
    }

    /// The import's request, as that of an import that is not warm.
    pub fn request(&self) -> Result<v1::ImportRequest, Error> {
        let stored = self.work.request.as_ref().map_or(&[][..], |it| &it.message);
        let request = match self.work.operation {
            Operation::Upload => v1::UploadHeader::decode(stored).map(import_request),
            _ => v1::ImportRequest::decode(stored),
        };
        let mut request = request.map_err(|error| Error::internal(error.to_string()))?;
        request.name.clone_from(&self.listed.name);
        request.storage.clone_from(&self.listed.storage);
        request.vm.get_or_insert_default().pool.clone_from(&self.listed.pool);
        let source = request.source_vm.get_or_insert_default();
        source.warm = false;
        source.uploaded_sector_bytes =
            self.source().disks.iter().map(|it| it.sector_bytes).collect();
        Ok(request)
    }

    /// The source's name and UUID, and the labels and sector sizes of its disks.
    pub fn source(&self) -> v1::SourceVm {
        step::<v1::SourceReport>(&self.work, FILES).and_then(|it| it.vm).unwrap_or_default()
    }

    pub async fn disks(&self, controller: &Controller) -> Result<Vec<Target>, Error> {
        let mut disks = Vec::new();
        for path in disk_paths(&self.work) {
            if !is_unfinished(&controller.state(), &path) {
                return Err(disk_gone());
            }
            let (worker, file) = worker_for(controller, &path, None).await?;
            disks.push(Target { file, worker });
        }
        Ok(disks)
    }

    fn is_written_by(&self, task: u64) -> bool {
        self.work.steps.contains_key(&format!("{WRITTEN_BY}{task}"))
    }

    /// How many cutovers but `own` have written to the copy.
    pub fn revision_before(&self, own: Option<TaskId>) -> u32 {
        self.listed.revision - u32::from(own.is_some_and(|id| self.is_written_by(id.0)))
    }

    /// Records that the marks no longer describe the copy. A cutover must do so before its first write.
    pub async fn note_writer(&self, cutover: &Task) -> Result<(), Error> {
        self.add_step(cutover, WRITTEN_BY, Vec::new()).await
    }

    pub async fn note_test(&self, test: &Task, result: &v1::WarmTest) -> Result<(), Error> {
        self.add_step(test, TESTED_BY, result.encode_to_vec()).await
    }

    async fn add_step(&self, by: &Task, prefix: &str, value: Vec<u8>) -> Result<(), Error> {
        let name = format!("{prefix}{}", by.id_in_api());
        if self.work.steps.contains_key(&name) {
            return Ok(());
        }
        let step = WorkStep { name, value, ..Default::default() };
        let change = Change::WorkStep { task: TaskId(self.listed.task), step, change: None };
        commit(&by.controller, change).await.map(drop)
    }
}

/// Adds the parts that change.
fn describe(state: &State, task: &ClusterTask, mut listed: v1::WarmImport) -> v1::WarmImport {
    let Some(work) = &task.work else { return listed };
    listed.task = task.id.0;
    listed.begun_at_ms = task.created_at;
    let mut last_tester = 0;
    for name in work.steps.keys() {
        listed.revision += u32::from(name.starts_with(WRITTEN_BY));
        let tester = name.strip_prefix(TESTED_BY).and_then(|id| id.parse::<u64>().ok());
        last_tester = last_tester.max(tester.unwrap_or(0));
    }
    listed.last_test = step(work, &format!("{TESTED_BY}{last_tester}"));
    let busy = state.tasks_using(work::Target::NewVm(work.key.clone())).next();
    listed.busy_task = busy.map_or(0, |it| it.id.0);
    let is_test_vm = |it: &work::Target| matches!(it, work::Target::NewVm(name) if name.starts_with(IMPORT_TEST_PREFIX));
    let word = match busy.and_then(|it| it.work.as_ref()) {
        Some(other) if other.targets.iter().any(is_test_vm) => "testing",
        Some(_) => "cutting-over",
        None if work.awaits_cutover() => "ready",
        None => "copying",
    };
    listed.state = word.into();
    listed
}

pub async fn list_warm_imports(
    controller: &Controller,
    _: &Requester,
    _: v1::ListWarmImportsRequest,
) -> Result<v1::WarmImports, Error> {
    let state = controller.state();
    let mut imports = Vec::new();
    for (task, listed) in WarmCopy::all(&state) {
        imports.push(describe(&state, task, listed));
    }
    imports.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(v1::WarmImports { imports })
}

pub async fn hash_warm_disk(
    controller: &Controller,
    requester: &Requester,
    v1::WarmDiskRequest { name, disk }: v1::WarmDiskRequest,
) -> Result<BoxStream<v1::BlockHashes>, Error> {
    requester.scope.require(Permission::VolumeManage, "", "comparing a warm copy")?;
    let copy = WarmCopy::find(&controller.state(), &name)?;
    copy.check_ready(None)?;
    // The revision that the client has seen would not show the writes that follow.
    if copy.is_written_by(copy.listed.busy_task) {
        let text = format!("a cutover is writing to the warm copy of {name}");
        return Err(Error::refused(with_remedy(&text, Some(TaskId(copy.listed.busy_task)))));
    }
    let Some(target) = copy.disks(controller).await?.into_iter().nth(disk as usize) else {
        let text = format!("{name} has no disk {disk}; they count from 0");
        return Err(Error::not_found(text).with_field("disk"));
    };
    let storages = [copy.listed.storage.as_str()];
    let node = mover::node_seeing(controller, &storages, |it| it.capabilities.contains(SOURCE_VMS))
        .await?;
    let kind = Some(Job::Hash(v1::HashJob { disk: Some(target.file) }));
    let mover = Mover::start(controller, &node, v1::MoverJob { kind, ..<_>::default() }).await?;
    Ok(Box::pin(stream::try_unfold(mover, next_hashes)))
}

async fn next_hashes(mut mover: Mover) -> Result<Option<(v1::BlockHashes, Mover)>, Error> {
    loop {
        match mover.next().await? {
            Output::Hashes(hashes) => return Ok(Some((hashes, mover))),
            Output::Progress(last) if last.done => return Ok(None),
            _ => {}
        }
    }
}
