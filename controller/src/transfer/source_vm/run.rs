//! The task that imports a source VM, and the steps that a cutover shares with it.

use std::collections::BTreeMap;
use std::time::Duration;

use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::VolumeKind;
use bellwether_core::tasks::work::{self, Work};
use bellwether_core::{TaskKind, Vm};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::text::{excerpt, shorten};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use super::examine::{self, Findings};
use super::plan::{self, ADOPT, Plan, UPLOAD};
use super::{Call, Request, adopt, guest, settings, warm};
use crate::backup::mover::Job;
use crate::base::error::Error;
use crate::storage::new_volumes::{self, NewVolumes, Target};
use crate::tasks::{Begin, Step, Task};
use crate::transfer::import::SOURCE_CHARS_MAX;
use crate::transfer::movers::{self, stored_bytes};
use crate::transfer::upload::receive_staged;
use crate::vms::provision::{commit_provision, free_disk_name, write_extras};
use crate::vms::start::{create_once, created, start_created};

/// The step that records the source's identity and files as they were when the task began.
pub const FILES: &str = "the source's files";
/// The step after which the task may itself write to a file that still has the source's name.
const ADOPTED: &str = "adopted";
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

/// An import or a cutover whose source has been examined.
pub struct Import<'a> {
    pub call: &'a Call<'a>,
    pub request: Request,
    pub findings: Findings,
}

pub async fn run(call: &Call<'_>, request: v1::ImportRequest) -> Result<v1::WorkProgress, Error> {
    let task = call.task;
    if task.read(Work::awaits_cutover) {
        return warm::hold(task).await;
    }
    let source = request.source_vm.as_ref();
    let is_warm = source.is_some_and(|it| it.warm);
    let moves_files = source.is_some_and(|it| it.adopt && it.moves_files);
    let starts = !is_warm && request.vm.as_ref().is_some_and(|it| it.start);
    let done = create_once(task, Box::pin(create(call, request))).await?;
    if is_warm {
        return warm::hold(task).await;
    }
    if moves_files {
        release(task).await?;
    }
    Ok(if starts { start(call, done).await } else { done })
}

/// Starts the new VM. A failure does not fail the task, because the user might then go back to the source.
pub async fn start(call: &Call<'_>, mut done: v1::WorkProgress) -> v1::WorkProgress {
    let Call { controller, scope, task, .. } = call;
    let has_begun = task.value(TaskKind::Start.as_str()).is_some();
    done.start_error = if !has_begun && task.check_recent().is_err() {
        "the VM was created, but not started: the leader has changed, and the source may have been started meanwhile"
            .into()
    } else {
        match start_created(controller, scope, task, done.clone()).await {
            Ok(started) => return started,
            Err(error) => error.message().into(),
        }
    };
    done.notes.push(done.start_error.clone());
    done
}

/// Creates the VM, or for a warm import only its disks.
async fn create(call: &Call<'_>, request: v1::ImportRequest) -> Result<v1::WorkProgress, Error> {
    let Call { controller, scope, task, .. } = call;
    let import = Import::examine(call, Request::check(controller, scope, request)?).await?;
    let Import { request, findings, .. } = &import;
    let mut plan = plan::plan(controller, scope, task.new_vm_id(0), request, findings);
    if !task.is_resumed {
        plan.check_before_start(controller, request, findings).await;
    }
    import.refuse_blocked(&plan)?;
    if call.upload.is_some_and(|it| plan.disk_bytes.iter().sum::<u64>() != it.bytes) {
        return Err(wrong_upload());
    }
    import.record_files().await?;
    let mut noun = "import";
    if request.source.warm {
        warm::record(&import, &plan).await?;
        noun = "warm import";
    }
    if request.source.adopt && request.source.moves_files {
        task.once(work::LINKS_SOURCE, ()).await?;
    }
    let name = plan.reply.name.clone();
    let subject = format!("{noun} of VM {name} from {}", excerpt(&request.source.file_name));
    let (pool, targets) = (request.options.pool.clone(), vec![work::Target::NewVm(name)]);
    task.begin(Begin { subject, pool, targets, request: call.stored.clone() }).await?;
    let mut new = NewVolumes::of_task(task);
    let done = import.bring_disks(&mut new, plan).await;
    new.settle(done).await
}

fn wrong_upload() -> Error {
    Error::invalid(
        "the upload does not match the VM's disks; give the size of each disk, and no directories",
    )
}

fn changed() -> Error {
    Error::aborted(
        "the source's disks have changed during the import; shut the source down, and try again",
    )
}

impl<'a> Import<'a> {
    pub async fn examine(call: &'a Call<'a>, request: Request) -> Result<Self, Error> {
        if call.upload.is_none() || !request.source.directories.is_empty() {
            call.scope.require(Permission::HostPaths, "", "reading disks on a node")?;
        }
        let examined = examine::examine(call.controller, &request);
        let findings = call.task.unless_cancelled(examined).await?;
        Ok(Self { call, request, findings })
    }

    pub fn refuse_blocked(&self, plan: &Plan) -> Result<(), Error> {
        let (reply, source) = (&plan.reply, &self.request.source);
        plan.refuse_blockers()?;
        if reply.needs_confirmation && !source.moves_files {
            return Err(Error::refused(format!(
                "storage {} has no reflinks, so the source would lose its disks; confirm that with `moves_files`, or \
                 import it without `adopt`",
                reply.storage
            )));
        }
        if self.call.upload.is_some() {
            if !source.directories.is_empty()
                || plan.disk_bytes.len() != self.findings.vm.disks.len()
            {
                return Err(wrong_upload());
            }
        } else if reply.method == UPLOAD && reply.why_upload.is_empty() {
            let text = "the request names no directory; give those that hold the disks";
            return Err(Error::invalid(text).with_field("directories"));
        } else if reply.method == UPLOAD {
            return Err(Error::not_found(reply.why_upload.clone()).with_field("directories"));
        }
        if reply.may_run_unnoticed && !source.is_off {
            let text = "nothing shows whether the source is off; check that in its product, and confirm it with `is_off`";
            return Err(Error::refused(text).with_field("is_off"));
        }
        Ok(())
    }

    /// Records the source as it is. Fails if an earlier leader has found it otherwise.
    pub async fn record_files(&self) -> Result<(), Error> {
        let (task, source) = (self.call.task, &self.findings.vm);
        let (name, smbios_uuid) = (source.name.clone(), source.smbios_uuid.clone());
        let mut vm = v1::SourceVm { name, smbios_uuid, ..Default::default() };
        for (index, disk) in source.disks.iter().enumerate() {
            let sector_bytes = settings::sector_bytes(&self.request, &self.findings, index);
            vm.disks.push(v1::SourceDisk {
                label: disk.label.clone(),
                sector_bytes,
                ..<_>::default()
            });
        }
        let mut files = v1::SourceReport { vm: Some(vm), ..Default::default() };
        for v1::FoundDisk { version, raw_path, .. } in self.findings.report.disks.clone() {
            files.disks.push(v1::FoundDisk { version, raw_path, ..Default::default() });
        }
        let first = task.once(FILES, files.clone()).await?;
        if first.disks == files.disks || self.may_write_source() { Ok(()) } else { Err(changed()) }
    }

    fn may_write_source(&self) -> bool {
        self.request.source.moves_files && self.call.task.value(ADOPTED).is_some()
    }

    async fn bring_disks(
        &self,
        new: &mut NewVolumes,
        plan: Plan,
    ) -> Result<v1::WorkProgress, Error> {
        let task = self.call.task;
        let (vm, _) = plan.vm.as_ref().ok_or_else(|| Error::internal("the plan has no VM"))?;
        let targets = self.add_volumes(new, vm, &plan).await?;
        if plan.reply.method == ADOPT {
            self.adopt(&targets).await?;
        } else {
            let upload = self.receive_upload(new, &plan.reply.storage).await?;
            self.copy(&targets, upload).await?;
        }
        if self.request.source.warm {
            check_sizes(&targets, &plan.disk_bytes).await?;
            task.note(Step::new(work::COPIED, &())).await?;
            return Ok(v1::WorkProgress::default());
        }
        let continues = self.request.options.start || plan.reply.method == ADOPT;
        self.create_vm(new, plan, &targets, continues).await
    }

    /// Prepares the guest on the complete disks, and commits the VM. `continues` says whether the task has more to do.
    pub async fn create_vm(
        &self,
        new: &mut NewVolumes,
        plan: Plan,
        targets: &[Target],
        continues: bool,
    ) -> Result<v1::WorkProgress, Error> {
        let controller = self.call.controller;
        let Plan { reply, vm, disk_bytes, .. } = plan;
        let (mut vm, extras) = vm.ok_or_else(|| Error::internal("the plan has no VM"))?;
        let guest_notes = guest::prepare(self, new, &vm, targets).await?;
        // That can take long enough for the source to be started.
        if guest::may_change(&self.request, &self.findings) && self.call.upload.is_none() {
            self.examine_again().await?;
        }
        attach(new, &mut vm, targets, &disk_bytes).await?;
        write_extras(controller, new, &mut vm, extras).await?;
        let notes = [reply.warnings, reply.differences, guest_notes].concat();
        let done = v1::WorkProgress { vm_id: vm.id.to_string(), notes, ..Default::default() };
        commit_provision(controller, vm, new, None, created(&done, continues)).await?;
        Ok(done)
    }

    pub async fn add_volumes(
        &self,
        new: &mut NewVolumes,
        vm: &Vm,
        plan: &Plan,
    ) -> Result<Vec<Target>, Error> {
        let source = shorten(&self.request.source.file_name, SOURCE_CHARS_MAX);
        let mut targets = Vec::new();
        for (index, bytes) in plan.disk_bytes.iter().enumerate() {
            let name = free_disk_name(self.call.controller, &vm.spec.name);
            let volume = new_volumes::volume(VolumeKind::Disk, &name, &plan.reply.storage, &source);
            let volume = new_volumes::for_vm(volume, vm, *bytes);
            // The plan has refused an encrypting storage. This also holds if the storage is changed meanwhile.
            let plain = new_volumes::Keying::Same(None);
            targets.push(new.add_with(&disk_role(index), volume, plain, None).await?);
        }
        Ok(targets)
    }

    async fn adopt(&self, targets: &[Target]) -> Result<(), Error> {
        let Call { controller, task, .. } = self.call;
        if task.value(ADOPTED).is_some() {
            return Ok(());
        }
        task.progress.step("adopting the disks");
        let take = || adopt::take(controller, &self.request, &self.findings, targets);
        task.retry_while_locked(take).await?;
        failpoint::hold("import.adopted").await;
        self.examine_again().await?;
        task.note(Step::new(ADOPTED, &())).await
    }

    /// Fails if the source has been started since it was examined.
    async fn examine_again(&self) -> Result<(), Error> {
        let node = self.findings.node.clone();
        let now = examine::examine_on(self.call.controller, &self.request, node).await?;
        if !now.report.refusal.is_empty() {
            return Err(Error::refused(now.report.refusal));
        }
        let is_same = now.versions() == self.findings.versions();
        if is_same || self.may_write_source() { Ok(()) } else { Err(changed()) }
    }

    /// Stores the upload, if there is one, and returns its file.
    pub async fn receive_upload(
        &self,
        new: &mut NewVolumes,
        storage: &str,
    ) -> Result<Option<v1::FileRef>, Error> {
        let Call { task, upload: Some(header), .. } = self.call else { return Ok(None) };
        let staged = new_volumes::volume(VolumeKind::Upload, &task.suffix(), storage, "");
        receive_staged(task, new, staged, header).await.map(Some)
    }

    /// Has a mover write the targets that are not complete yet.
    async fn copy(&self, targets: &[Target], upload: Option<v1::FileRef>) -> Result<(), Error> {
        let Call { controller, task, .. } = self.call;
        let attempt = || async {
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
                task.progress.step("waiting for other imports");
            }
            let _turn = task.unless_cancelled(async { Ok(copies.acquire().await) }).await?;
            let job =
                Job::SourceVm(v1::SourceVmJob { upload: upload.clone(), ..self.job(missing)? });
            task.unless_cancelled(movers::run_on(task, &self.findings.node, job, drop)).await
        };
        task.retry_while_locked(attempt).await
    }

    /// The job that writes these targets from the source as it was examined.
    pub fn job(&self, targets: BTreeMap<u32, v1::FileRef>) -> Result<v1::SourceVmJob, Error> {
        let report_only = examine::job(self.call.controller, &self.request)?;
        Ok(v1::SourceVmJob { targets, versions: self.findings.versions(), ..report_only })
    }
}

/// The agent measures the files, because the mover is not trusted.
async fn check_sizes(targets: &[Target], disk_bytes: &[u64]) -> Result<(), Error> {
    for (target, bytes) in targets.iter().zip(disk_bytes) {
        if stored_bytes(target).await? != *bytes {
            return Err(changed());
        }
    }
    Ok(())
}

/// Makes the targets the VM's first disks, to be finished by the commit that creates it.
pub async fn attach(
    new: &mut NewVolumes,
    vm: &mut Vm,
    targets: &[Target],
    disk_bytes: &[u64],
) -> Result<(), Error> {
    check_sizes(targets, disk_bytes).await?;
    for (index, target) in targets.iter().enumerate() {
        new.finished.insert(target.file.path.clone(), disk_bytes[index]);
        vm.spec.disks[index].path = target.file.path.clone().into();
    }
    Ok(())
}

pub fn disk_role(index: usize) -> String {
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
