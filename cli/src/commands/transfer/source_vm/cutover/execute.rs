//! Cuts one planned VM over.

use std::sync::Arc;

use bellwether_proto::v1;

use super::CUTOVER;
use super::changes::SourceChanges;
use super::plan::Cutover;
use crate::client::{Cluster, Transfers};
use crate::commands::Session;
use crate::commands::transfer::source_vm::local_source::differ;
use crate::commands::transfer::source_vm::run::{self, Uploaded};
use crate::commands::transfer::source_vm::wave::Planned;
use crate::commands::transfer::upload::Destination;
use crate::commands::vm::batch::Report;
use crate::commands::work::Local;
use crate::exit::{Failure, Subject};
use crate::output::{Output, ToJson, escape, import_plan};

pub async fn cut_over(session: &Session<'_>, cluster: &Cluster, vm: &Planned<Cutover>) -> Report {
    let mut plan = vm.plan.clone();
    let result = bring_changes(session, cluster, vm, &mut plan).await;
    let mut report = run::conclude(session, cluster, CUTOVER, vm, result).await;
    report.json["changes"] = plan.changes.to_json();
    report
}

/// Updates `plan` with how the changes were really found.
async fn bring_changes(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: &Planned<Cutover>,
    plan: &mut v1::VmImportPlan,
) -> Result<v1::WorkProgress, Failure> {
    let request = v1::CutoverRequest { is_off: vm.is_off, ..vm.work.request.clone() };
    let what = format!("cut over VM {}", request.name);
    run::recheck_stopped(session, &what, plan, &vm.work.source).await?;
    if request.uploaded.is_some() {
        let mut local = Local::new(session, what)?;
        let sent = upload(&mut local, cluster, vm, request, plan).await;
        let what = local.finish();
        return run::follow_task(session, cluster, &what, sent?).await;
    }
    note_changes(session.output, plan);
    let request =
        v1::CutoverRequest { keep_running: true, detach: session.global.detach, ..request };
    let call = async |mut client: Transfers| client.cut_over_vm(request.clone()).await;
    let stream = cluster.change(&what, &Subject::Cluster, call).await?;
    run::follow_request(session, cluster, &what, stream).await
}

async fn upload(
    local: &mut Local<'_>,
    cluster: &Cluster,
    vm: &Planned<Cutover>,
    mut request: v1::CutoverRequest,
    plan: &mut v1::VmImportPlan,
) -> Result<Uploaded, Failure> {
    let cutover = &vm.work;
    let changes = match cutover.opened.take() {
        Some(changes) => changes,
        None => {
            let (source, import) = (cutover.source.clone(), cutover.import.clone());
            let compares = request.compare;
            local.run(move |job| SourceChanges::find(job, &source, &import, compares)).await?
        }
    };
    if differ(vm.uploaded.as_deref().unwrap_or_default(), &changes.disks.found) {
        return Err(run::disks_changed(local));
    }
    let summary = changes.summary(cutover.import.revision);
    plan.changes.clone_from(&summary.changes);
    note_changes(local.output, plan);
    request.uploaded = Some(summary);
    let name = &cutover.import.name;
    let disks = Arc::clone(&changes.disks);
    let blocks = changes.into_set(local, cluster, name).await?;
    let file_name = &cutover.import.file_name;
    let destination = Destination::for_cutover(cluster, request, file_name, blocks.fingerprint());
    let bytes = blocks.bytes();
    let task = destination.upload(local, name, blocks, bytes).await?.task;
    Ok(Uploaded { task, disks })
}

fn note_changes(output: &Output, plan: &v1::VmImportPlan) {
    for sentence in import_plan::changes(plan) {
        output.note(&escape(&format!("{}: {sentence}", plan.name)));
    }
}
