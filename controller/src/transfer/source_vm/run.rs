//! The task that imports a source VM.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::Vm;
use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::tasks::work;
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::text::{excerpt, shorten};
use prost::Message;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::examine::{self, Findings};
use super::plan::{self, ADOPT, Plan, UPLOAD};
use super::{Request, adopt};
use crate::backup::mover::Job;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::Requester;
use crate::storage::new_volumes::{self, NewVolumes, Target};
use crate::tasks::{Begin, Step, Task};
use crate::transfer::import::{SOURCE, SOURCE_CHARS_MAX, STORED};
use crate::transfer::movers::{self, stored_bytes};
use crate::transfer::upload::{note_stored, take_attempts};
use crate::vms::provision::{commit_provision, free_disk_name, write_extras};
use crate::vms::start::{create_once, created, start_created};

/// The step that records the source's files as they were when the task began.
const FILES: &str = "the source's files";
/// More copies at once would only compete for the storage, and lengthen each VM's downtime.
const COPIES_MAX: usize = 4;
const RELEASE_WAIT_MAX: Duration = Duration::from_secs(600);
const RELEASE_RETRY_INTERVAL: Duration = Duration::from_secs(2);

struct Copies(Semaphore);

impl Default for Copies {
    fn default() -> Self {
        Self(Semaphore::new(COPIES_MAX))
    }
}

/// An import whose plan has no blocker, and whose task has begun.
struct Import<'a> {
    task: &'a Arc<Task>,
    request: Request,
    findings: Findings,
    /// The header of the upload that brings the disks, if one does.
    upload: Option<&'a v1::UploadHeader>,
}

pub async fn import(
    controller: &Controller,
    requester: &Requester,
    task: &Arc<Task>,
    request: v1::ImportRequest,
    upload: Option<&v1::UploadHeader>,
) -> Result<v1::WorkProgress, Error> {
    let start = request.vm.as_ref().is_some_and(|it| it.start);
    let moves_files = request.source_vm.as_ref().is_some_and(|it| it.adopt && it.moves_files);
    let create = Box::pin(create(controller, requester, task, request, upload));
    let done = create_once(task, create).await?;
    if moves_files {
        release(task).await?;
    }
    if start { start_created(controller, &requester.scope, task, done).await } else { Ok(done) }
}

async fn create(
    controller: &Controller,
    requester: &Requester,
    task: &Arc<Task>,
    request: v1::ImportRequest,
    upload: Option<&v1::UploadHeader>,
) -> Result<v1::WorkProgress, Error> {
    let scope = &requester.scope;
    let stored = upload.map_or_else(|| request.encode_to_vec(), Message::encode_to_vec);
    let request = Request::check(controller, scope, request)?;
    if upload.is_none() || !request.source.directories.is_empty() {
        scope.require(Permission::HostPaths, "", "reading disks on a node")?;
    }
    let findings = task.unless_cancelled(examine::examine(controller, &request)).await?;
    let mut plan = plan::plan(controller, scope, task.new_vm_id(0), &request, &findings);
    if !task.is_resumed {
        plan.check_before_start(controller, &findings).await;
    }
    refuse_blocked(&plan, &request, &findings, upload)?;
    let mut files = v1::SourceReport::default();
    for v1::FoundDisk { version, raw_path, .. } in findings.disks.clone() {
        files.disks.push(v1::FoundDisk { version, raw_path, ..Default::default() });
    }
    if task.once(FILES, files.clone()).await?.disks != files.disks {
        return Err(changed());
    }
    let name = plan.reply.name.clone();
    let subject = format!("import of VM {name} from {}", excerpt(&request.source.file_name));
    let (pool, targets) = (request.options.pool.clone(), vec![work::Target::NewVm(name)]);
    task.begin(Begin { subject, pool, targets, request: stored }).await?;
    let mut new = NewVolumes::of_task(task);
    let done = Import { task, request, findings, upload }.run(&mut new, plan).await;
    new.settle(done).await
}

fn refuse_blocked(
    plan: &Plan,
    request: &Request,
    findings: &Findings,
    upload: Option<&v1::UploadHeader>,
) -> Result<(), Error> {
    let reply = &plan.reply;
    if let Some((first, others)) = reply.blockers.split_first() {
        let more = match others.len() {
            0 => String::new(),
            count => format!(" (a dry run shows {count} more)"),
        };
        return Err(Error::refused(format!("{first}{more}")));
    }
    if reply.needs_confirmation && !request.source.moves_files {
        return Err(Error::refused(format!(
            "storage {} has no reflinks, so the source would lose its disks; confirm that with `moves_files`, or \
             import it without `adopt`",
            reply.storage
        )));
    }
    let Some(header) = upload else {
        if reply.method != UPLOAD {
            return Ok(());
        }
        if reply.why_upload.is_empty() {
            let text = "the request names no directory; give those that hold the disks";
            return Err(Error::invalid(text).with_field("directories"));
        }
        return Err(Error::not_found(reply.why_upload.clone()).with_field("directories"));
    };
    let is_consistent = request.source.directories.is_empty()
        && plan.disk_bytes.len() == findings.vm.disks.len()
        && plan.disk_bytes.iter().sum::<u64>() == header.bytes;
    if is_consistent {
        return Ok(());
    }
    Err(Error::invalid(
        "the upload does not match the VM's disks; give the size of each in `uploaded_bytes`, and no directories",
    ))
}

fn changed() -> Error {
    Error::aborted(
        "the source's disks have changed during the import; shut the source down, and import it again",
    )
}

impl Import<'_> {
    async fn run(&self, new: &mut NewVolumes, plan: Plan) -> Result<v1::WorkProgress, Error> {
        let controller = &self.task.controller;
        let Plan { reply, vm, disk_bytes, .. } = plan;
        let (mut vm, extras) = vm.ok_or_else(|| Error::internal("the plan has no VM"))?;
        let targets = self.add_volumes(new, &vm, &reply.storage, &disk_bytes).await?;
        if reply.method == ADOPT {
            self.adopt(&targets).await?;
        } else {
            let upload = self.receive_upload(new, &reply.storage).await?;
            self.task.retry_while_locked(|| self.copy(&targets, upload.clone())).await?;
        }
        for (index, target) in targets.iter().enumerate() {
            // The agent measures the file, because the mover is not trusted.
            if stored_bytes(target).await? != disk_bytes[index] {
                return Err(changed());
            }
            new.finished.insert(target.file.path.clone(), disk_bytes[index]);
            vm.spec.disks[index].path = target.file.path.clone().into();
        }
        write_extras(controller, new, &mut vm, extras).await?;
        let notes = [reply.warnings, reply.differences].concat();
        let done = v1::WorkProgress { vm_id: vm.id.to_string(), notes, ..Default::default() };
        let continues = self.request.options.start || reply.method == ADOPT;
        commit_provision(controller, vm, new, None, created(&done, continues)).await?;
        Ok(done)
    }

    async fn add_volumes(
        &self,
        new: &mut NewVolumes,
        vm: &Vm,
        storage: &str,
        disk_bytes: &[u64],
    ) -> Result<Vec<Target>, Error> {
        let source = shorten(&self.request.source.file_name, SOURCE_CHARS_MAX);
        let mut targets = Vec::new();
        for (index, bytes) in disk_bytes.iter().enumerate() {
            let name = free_disk_name(&self.task.controller, &vm.spec.name);
            let volume = new_volumes::volume(VolumeKind::Disk, &name, storage, &source);
            let volume = new_volumes::for_vm(volume, vm, *bytes);
            // The plan has refused an encrypting storage. This also holds if the storage is changed meanwhile.
            let plain = new_volumes::Keying::Same(None);
            targets.push(new.add_with(&disk_role(index), volume, plain, None).await?);
        }
        Ok(targets)
    }

    async fn adopt(&self, targets: &[Target]) -> Result<(), Error> {
        let controller = &self.task.controller;
        self.task.progress.step("adopting the disks");
        let take = || adopt::take(controller, &self.request, &self.findings, targets);
        self.task.retry_while_locked(take).await?;
        failpoint::hold("import.adopted").await;
        // The source may have been started since it was examined.
        let now =
            examine::examine_on(controller, &self.request, self.findings.node.clone()).await?;
        if !now.refusal.is_empty() {
            return Err(Error::refused(now.refusal));
        }
        if now.versions() == self.findings.versions() { Ok(()) } else { Err(changed()) }
    }

    /// Stores the upload, if there is one, and returns its file.
    async fn receive_upload(
        &self,
        new: &mut NewVolumes,
        storage: &str,
    ) -> Result<Option<v1::FileRef>, Error> {
        let Some(header) = self.upload else { return Ok(None) };
        let staged = new_volumes::volume(VolumeKind::Upload, &self.task.suffix(), storage, "");
        let file = new.add(SOURCE, staged, None).await?.file;
        if self.task.recall::<()>(STORED).is_none() {
            take_attempts(&self.task.controller, self.task, &file.path, header).await?;
            self.task.note(Step::new(STORED, &())).await?;
        }
        note_stored(self.task);
        Ok(Some(file))
    }

    /// Has a mover write the targets that are not complete yet.
    async fn copy(&self, targets: &[Target], upload: Option<v1::FileRef>) -> Result<(), Error> {
        let controller = &self.task.controller;
        let mut missing = BTreeMap::new();
        for (index, target) in (0..).zip(targets) {
            if stored_bytes(target).await? == 0 {
                missing.insert(index, target.file.clone());
            }
        }
        if missing.is_empty() {
            return Ok(());
        }
        let copies = &controller.part::<Copies>().0;
        if copies.available_permits() == 0 {
            self.task.progress.step("waiting for other imports");
        }
        let _turn = self.task.unless_cancelled(async { Ok(copies.acquire().await) }).await?;
        let job = v1::SourceVmJob {
            targets: missing,
            versions: self.findings.versions(),
            upload,
            ..examine::job(controller, &self.request)?
        };
        let node = &self.findings.node;
        self.task.unless_cancelled(movers::run_on(self.task, node, Job::SourceVm(job))).await?;
        Ok(())
    }
}

fn disk_role(index: usize) -> String {
    format!("disk {index}")
}

/// Takes the adopted files away from the source. It waits for a node or a storage that is briefly away.
async fn release(task: &Task) -> Result<(), Error> {
    let deadline = Instant::now() + RELEASE_WAIT_MAX;
    let files: v1::SourceReport = task.recall(FILES).unwrap_or_default();
    for (index, disk) in files.disks.iter().enumerate() {
        let Some(path) = NewVolumes::recall(task, &disk_role(index)) else { continue };
        while let Err(error) = adopt::release(&task.controller, &disk.raw_path, &path).await {
            if Instant::now() >= deadline {
                return Err(Error::refused(format!(
                    "the VM was created, but its source may still have the same files ({}); never start the source, \
                     and remove each of its disk files for which `stat` shows two links",
                    error.message().replace(';', ",")
                )));
            }
            task.progress.step("waiting to take the disks from the source");
            sleep(RELEASE_RETRY_INTERVAL).await;
        }
    }
    Ok(())
}
