//! Takes over a source VM's raw files without copying them.
//!
//! Each file becomes a reflink, or else gets a second name. Its first name is removed only after the VM has been
//! created, so no failure or cancellation can remove the only copy.

use std::path::{Component, Path};

use bellwether_core::State;
use bellwether_proto::v1;
use bellwether_proto::v1::adopt_file_request::Step;
use bellwether_types::capability::SOURCE_VMS;
use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::text::excerpt;

use super::Request;
use super::examine::Findings;
use super::plan::{ADOPT, Plan};
use crate::backup::mover;
use crate::base::agents::within;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::{CALL_TIMEOUT, Worker, storage_ref};
use crate::storage::new_volumes::Target;
use crate::vms::sharing::check_unshared;

/// The directory of a storage that holds the replicas of other sites' VMs.
const REPLICAS: &str = "replicas";
const COPY_INSTEAD: &str = "copy it instead of adopting it";

/// Chooses the storage, and adds a blocker for each disk that cannot be adopted.
pub fn plan(state: &State, request: &Request, findings: &Findings, reply: &mut v1::VmImportPlan) {
    if request.source.directories.is_empty() {
        let text = "an adoption needs the directory of the disks, and the permission host.paths";
        reply.blockers.push(text.into());
    } else if !findings.report.not_found.is_empty() {
        reply.blockers.push(findings.report.not_found.clone());
    }
    let first =
        findings.report.disks.first().and_then(|disk| storage_with(state, disk.raw_path.as_ref()));
    if !request.has_storage
        && let Some(name) = first
    {
        reply.storage = name;
    }
    for (disk, found) in findings.vm.disks.iter().zip(&findings.report.disks) {
        if let Err(why) = check_file(state, request, &reply.storage, found) {
            reply.blockers.push(format!("disk {} {why}", excerpt(&disk.label)));
        }
    }
}

/// The innermost storage below whose directory a path lies.
fn storage_with(state: &State, path: &Path) -> Option<String> {
    let storages = state.storages().into_iter().filter(|(_, it)| path.starts_with(&it.path));
    storages.max_by_key(|(_, it)| it.path.as_os_str().len()).map(|(name, _)| name)
}

/// An error is the rest of a sentence that begins with the disk.
fn check_file(
    state: &State,
    request: &Request,
    storage: &str,
    found: &v1::FoundDisk,
) -> Result<(), String> {
    if found.raw_path.is_empty() {
        return Err(format!("{}, so it cannot be adopted; {COPY_INSTEAD}", found.why_not_raw));
    }
    if !found.bytes.is_multiple_of(SECTOR_BYTES) {
        return Err(format!("does not end with a whole sector; {COPY_INSTEAD}"));
    }
    // The path comes from a mover, which has read untrusted files.
    let path = Path::new(&found.raw_path);
    let is_given = request.source.directories.iter().any(|it| path.starts_with(it));
    if !is_given || path.components().any(|it| it == Component::ParentDir) {
        return Err("is not below the given directories; give them without `..`".into());
    }
    if storage_with(state, path).as_deref() != Some(storage) {
        return Err(format!(
            "is `{}`, which is not on storage {storage}; move it there, or {COPY_INSTEAD}",
            excerpt(&found.raw_path)
        ));
    }
    let is_replica = state.storages().values().any(|it| path.starts_with(it.path.join(REPLICAS)));
    if let Some(vm) = state.users_of(&found.raw_path).next() {
        return Err(format!("is a file of VM {}; clone that VM instead", vm.spec.name));
    }
    if is_replica || state.volume_at(path).is_some() {
        return Err(format!("is a file that the cluster already manages; {COPY_INSTEAD}"));
    }
    Ok(())
}

/// Asks a node about the files, and adds its refusal or the need for a confirmation to the plan.
pub async fn check(
    controller: &Controller,
    request: &Request,
    findings: &Findings,
    plan: &mut Plan,
) {
    if plan.reply.method != ADOPT || !plan.reply.blockers.is_empty() {
        return;
    }
    match has_reflinks(controller, findings, plan).await {
        Ok(true) => {}
        Ok(false) if request.source.convert => plan.reply.blockers.push(format!(
            "storage {} has no reflinks, so a conversion would change the only copy of its disks; {COPY_INSTEAD}, or \
             do not convert it",
            plan.reply.storage
        )),
        Ok(false) => {
            plan.reply.needs_confirmation = true;
            plan.reply.differences.push(format!(
                "Storage {} has no reflinks, so the source loses its disks and cannot be started again",
                plan.reply.storage
            ));
        }
        Err(error) => plan.reply.blockers.push(error.message().into()),
    }
}

async fn has_reflinks(
    controller: &Controller,
    findings: &Findings,
    plan: &Plan,
) -> Result<bool, Error> {
    // Another VM may have one of the files under another path.
    if let Some((vm, _)) = &plan.vm {
        let mut spec = vm.spec.clone();
        spec.disks.truncate(findings.report.disks.len());
        for (disk, found) in spec.disks.iter_mut().zip(&findings.report.disks) {
            (disk.path, disk.read_only) = (found.raw_path.clone().into(), false);
        }
        check_unshared(controller, vm.id, &spec).await?;
    }
    let storage = controller.state().storage(&plan.reply.storage).map_err(refusal)?;
    let worker = Worker::on(controller, &findings.node)?;
    let path = storage.path.join("disks/adopted.raw").display().to_string();
    let file = v1::FileRef { storage: Some(storage_ref(&storage)), path };
    let mut has_reflinks = true;
    for disk in &findings.report.disks {
        has_reflinks &= call(&worker, Step::Check, &file, &disk.raw_path, false).await?;
    }
    Ok(has_reflinks)
}

/// Creates the targets from the source's files, which keep their names.
pub async fn take(
    controller: &Controller,
    request: &Request,
    findings: &Findings,
    targets: &[Target],
) -> Result<(), Error> {
    let worker = Worker::on(controller, &findings.node)?;
    let may_link = request.source.moves_files && !request.source.convert;
    for (disk, target) in findings.report.disks.iter().zip(targets) {
        call(&worker, Step::Take, &target.file, &disk.raw_path, may_link).await?;
    }
    Ok(())
}

/// Removes the source's name of each file that it shares with the new VM, so that the source can no longer start.
pub async fn release(controller: &Controller, source: &str, path: &str) -> Result<(), Error> {
    let name = controller.state().storage_of(path.as_ref()).to_owned();
    let storage = controller.state().storage(&name).map_err(refusal)?;
    let node =
        mover::node_seeing(controller, &[&name], |it| it.capabilities.contains(SOURCE_VMS)).await?;
    let worker = Worker::on(controller, &node)?;
    let file = v1::FileRef { storage: Some(storage_ref(&storage)), path: path.into() };
    call(&worker, Step::Release, &file, source, false).await.map(drop)
}

/// Returns whether the storage has reflinks.
async fn call(
    worker: &Worker,
    step: Step,
    file: &v1::FileRef,
    source: &str,
    may_link: bool,
) -> Result<bool, Error> {
    let request = v1::AdoptFileRequest {
        step: step.into(),
        file: Some(file.clone()),
        source: source.into(),
        may_link,
    };
    // A reflink of a file with many extents takes a while.
    let timeout = if step == Step::Take { 12 * CALL_TIMEOUT } else { CALL_TIMEOUT };
    let reply = worker.client.clone().adopt_file(within(timeout, request)).await;
    Ok(reply.map_err(|status| worker.failed(&status.into()))?.into_inner().has_reflinks)
}
