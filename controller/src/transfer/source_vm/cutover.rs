//! The task that brings a warm copy up to date with its stopped source, and creates the VM (ADR 0070).
//!
//! ```text
//!   examine --> plan --> announce the write --+-- a mover reads the changes in place --+--> prepare the guest --> VM
//!                                             \-- the client uploads a change set -----/
//! ```
//!
//! A failure leaves the copy with its own task. If the write was announced, the next cutover compares every block.

use std::sync::Arc;

use bellwether_failpoint as failpoint;
use bellwether_import::source_vm::warm_update;
use bellwether_proto::v1;
use bellwether_types::TaskId;
use bellwether_types::text::excerpt;

use super::examine::{self, Findings};
use super::plan::{self, Plan, UPLOAD};
use super::run::{self, Import};
use super::warm::WarmCopy;
use super::{Call, Request, guest};
use crate::backup::mover::Job;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::rpc::BoxStream;
use crate::scope::{Requester, Scope};
use crate::storage::new_volumes::NewVolumes;
use crate::tasks::job::run_task;
use crate::tasks::{Begin, Step};
use crate::transfer::import::IMPORT;
use crate::transfer::movers;
use crate::vms::start::create_once;

/// The step that records the task of the warm copy, and whether the VM is to start.
const CHOSEN: &str = "the warm copy";
/// The step that records that the copy equals the source.
const UPDATED: &str = "updated";
const COMPARE: &str = "compare";

pub async fn cut_over_vm(
    controller: &Arc<Controller>,
    requester: &Requester,
    cutover: v1::CutoverRequest,
) -> Result<BoxStream<v1::WorkProgress>, Error> {
    let request = v1::ImportRequest {
        kind: "vm".into(),
        keep_running: cutover.keep_running,
        detach: cutover.detach,
        cutover: Some(cutover),
        ..Default::default()
    };
    run_task(controller, requester, &IMPORT, &request).await
}

pub async fn plan_cutover(
    controller: &Controller,
    requester: &Requester,
    cutover: v1::CutoverRequest,
) -> Result<v1::VmImportPlan, Error> {
    let scope = &requester.scope;
    let copy = find(controller, &cutover, None)?;
    let mut request = request(controller, scope, &copy, &cutover, None)?;
    if !scope.may_use_host_paths() {
        request.source.directories.clear();
    }
    let findings = examine::examine(controller, &request).await?;
    let mut plan = plan(controller, scope, &copy, &request, &findings, &cutover);
    plan.check_before_start(controller, &request, &findings).await;
    Ok(plan.reply)
}

fn find(
    controller: &Controller,
    cutover: &v1::CutoverRequest,
    own: Option<TaskId>,
) -> Result<WarmCopy, Error> {
    let copy = WarmCopy::find(&controller.state(), &cutover.name)?;
    if cutover.warm_task != 0 && cutover.warm_task != copy.listed.task {
        return Err(Error::refused(format!(
            "the warm copy of {} was replaced meanwhile; try again",
            cutover.name
        )));
    }
    copy.check_ready(own)?;
    let Some(uploaded) = &cutover.uploaded else { return Ok(copy) };
    let revision = copy.revision_before(own);
    if uploaded.revision != revision {
        return Err(Error::refused(
            "another cutover has written to the warm copy meanwhile; try again",
        ));
    }
    if uploaded.changes.len() != uploaded.disk_bytes.len() {
        return Err(
            Error::invalid("`uploaded` needs the changes of each disk").with_field("changes")
        );
    }
    let must_compare = !warm_update(&[], revision, cutover.compare).why_compare.is_empty();
    if must_compare && uploaded.changes.iter().any(|it| it.method != COMPARE) {
        return Err(Error::invalid("this cutover must compare every block").with_field("changes"));
    }
    Ok(copy)
}

/// The import that the cutover completes.
fn request(
    controller: &Controller,
    scope: &Scope,
    copy: &WarmCopy,
    cutover: &v1::CutoverRequest,
    own: Option<TaskId>,
) -> Result<Request, Error> {
    let mut import = copy.request()?;
    import.vm.get_or_insert_default().start |= cutover.start;
    let source = import.source_vm.get_or_insert_default();
    source.is_off = cutover.is_off;
    source.convert = (source.convert || cutover.convert) && !cutover.skips_conversion;
    source.networks.extend(cutover.networks.clone());
    if !cutover.description.is_empty() {
        source.description.clone_from(&cutover.description);
    }
    if !cutover.directories.is_empty() || cutover.uploaded.is_some() {
        source.directories.clone_from(&cutover.directories);
    }
    let uploaded = cutover.uploaded.clone().unwrap_or_default();
    source.stored_bytes = changed_bytes(&uploaded.changes);
    source.uploaded_bytes = uploaded.disk_bytes;
    let update = warm_update(&copy.listed.marks, copy.revision_before(own), cutover.compare);
    Ok(Request { update: Some(update), ..Request::check(controller, scope, import)? })
}

fn changed_bytes(changes: &[v1::DiskChanges]) -> u64 {
    changes.iter().map(|it| it.bytes).fold(0, u64::saturating_add)
}

fn plan(
    controller: &Controller,
    scope: &Scope,
    copy: &WarmCopy,
    request: &Request,
    findings: &Findings,
    cutover: &v1::CutoverRequest,
) -> Plan {
    let mut plan = plan::plan(controller, scope, copy.vm_id, request, findings);
    let reply = &mut plan.reply;
    if cutover.description.is_empty() {
        let text = "a snapshot or a disk that was added since the copy would be missed; give the source's present description";
        reply.blockers.push(text.into());
    }
    if let Some(blocker) = other_source(&copy.source(), &findings.vm, copy.listed.task) {
        reply.blockers.insert(0, blocker);
    }
    // Hyper-V's files seldom show that it runs, and it may have been started since its description was written.
    reply.may_run_unnoticed |= findings.vm.product == "hyperv";
    reply.changes = match &cutover.uploaded {
        Some(uploaded) => uploaded.changes.clone(),
        None => findings.report.changes.clone(),
    };
    reply.downtime_s = None;
    if !reply.changes.is_empty() {
        reply.downtime_s = Some(plan::duration_s(reply, changed_bytes(&reply.changes)));
    }
    // Changes may fill holes of the copy, and an upload is stored first. What a comparison will find is unknown.
    let listed = Vec::from_iter(reply.changes.iter().filter(|it| it.method != COMPARE).cloned());
    let copies = if reply.method == UPLOAD { 2 } else { 1 };
    plan.needed_bytes = changed_bytes(&listed).saturating_mul(copies);
    plan.counted_bytes = copy.listed.disk_bytes.iter().sum();
    plan
}

/// The blocker if a description is not that of the copied VM with the copied disks.
fn other_source(copied: &v1::SourceVm, now: &v1::SourceVm, task: u64) -> Option<String> {
    let is_same_vm = if copied.smbios_uuid.is_empty() {
        copied.name == now.name
    } else {
        copied.smbios_uuid == now.smbios_uuid
    };
    if !is_same_vm {
        return Some(format!(
            "the description is that of another VM than `{}`, which was copied; give the right one",
            excerpt(&copied.name)
        ));
    }
    let labels = |vm: &v1::SourceVm| Vec::from_iter(vm.disks.iter().map(|it| excerpt(&it.label)));
    if labels(copied) == labels(now) {
        return None;
    }
    Some(format!(
        "it has the disks {}, and the warm copy has {}; run `bell task cancel {task}`, and import it again",
        labels(now).join(", "),
        labels(copied).join(", ")
    ))
}

pub async fn run(call: &Call<'_>, cutover: v1::CutoverRequest) -> Result<v1::WorkProgress, Error> {
    let task = call.task;
    let done = create_once(task, Box::pin(create(call, cutover))).await?;
    let start = task.recall::<v1::CutoverRequest>(CHOSEN).is_some_and(|it| it.start);
    Ok(if start { run::start(call, done).await } else { done })
}

async fn create(
    call: &Call<'_>,
    mut cutover: v1::CutoverRequest,
) -> Result<v1::WorkProgress, Error> {
    let Call { controller, scope, task, .. } = call;
    if cutover.uploaded.is_some() != call.upload.is_some() {
        let text = "`uploaded` must be set for an upload, and only then";
        return Err(Error::invalid(text).with_field("uploaded"));
    }
    if let Some(chosen) = task.recall::<v1::CutoverRequest>(CHOSEN) {
        cutover.warm_task = chosen.warm_task;
    }
    let copy = find(controller, &cutover, task.id())?;
    let import =
        Import::examine(call, request(controller, scope, &copy, &cutover, task.id())?).await?;
    let Import { request, findings, .. } = &import;
    let mut plan = plan(controller, scope, &copy, request, findings, &cutover);
    if !task.is_resumed {
        plan.check_before_start(controller, request, findings).await;
    }
    import.refuse_blocked(&plan)?;
    import.record_files().await?;
    let (warm_task, start) = (copy.listed.task, request.options.start);
    task.once(CHOSEN, v1::CutoverRequest { warm_task, start, ..Default::default() }).await?;
    let (subject, pool) = (format!("cutover of VM {}", cutover.name), copy.listed.pool.clone());
    task.begin(Begin { subject, pool, targets: vec![copy.target()], request: call.stored.clone() })
        .await?;
    // Only from here on can no other cutover write to the copy.
    let now = find(controller, &v1::CutoverRequest { warm_task, ..cutover }, task.id())?;
    if now.revision_before(task.id()) != copy.revision_before(task.id()) {
        return Err(Error::refused(
            "another cutover has written to the warm copy meanwhile; try again",
        ));
    }
    let mut new = NewVolumes::of_task(task);
    let done = update_and_create(&import, &now, &mut new, plan).await;
    new.settle(done).await
}

async fn update_and_create(
    import: &Import<'_>,
    copy: &WarmCopy,
    new: &mut NewVolumes,
    plan: Plan,
) -> Result<v1::WorkProgress, Error> {
    let task = import.call.task;
    let targets = copy.disks(import.call.controller).await?;
    let upload = import.receive_upload(new, &plan.reply.storage).await?;
    if task.value(UPDATED).is_none() {
        copy.note_writer(task).await?;
        if let Some(changes) = upload {
            guest::apply(import, changes, &targets).await?;
        } else {
            let job = import.job((0..).zip(targets.iter().map(|it| it.file.clone())).collect())?;
            movers::write_on(task, &import.findings.node, Job::SourceVm(job)).await?;
        }
        failpoint::hold("cutover.updated").await;
        task.note(Step::new(UPDATED, &())).await?;
    }
    import.create_vm(new, plan, &targets, import.request.options.start).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(name: &str, smbios_uuid: &str, labels: &[&str]) -> v1::SourceVm {
        let disk = |label: &&str| v1::SourceDisk { label: (*label).into(), ..Default::default() };
        let (name, smbios_uuid) = (name.into(), smbios_uuid.into());
        v1::SourceVm {
            name,
            smbios_uuid,
            disks: labels.iter().map(disk).collect(),
            ..<_>::default()
        }
    }

    #[test]
    fn a_cutover_takes_a_renamed_source_but_no_other_vm_or_disks() {
        let copied = vm("web", "1", &["a", "b"]);
        let blocker = |now| other_source(&copied, &now, 7).unwrap_or_default();
        assert_eq!(blocker(vm("shop", "1", &["a", "b"])), "");
        assert!(blocker(vm("web", "2", &["a", "b"])).contains("another VM"));
        assert!(blocker(vm("web", "1", &["b", "a"])).contains("task cancel 7"));
        assert!(other_source(&vm("web", "", &[]), &vm("db", "", &[]), 7).is_some());
    }
}
