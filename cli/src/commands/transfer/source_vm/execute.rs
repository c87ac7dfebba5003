//! Imports one planned VM whose source is off.

use std::sync::Arc;

use bellwether_import::Job;
use bellwether_proto::v1;
use tonic::Streaming;

use super::local_source::{StoppedDisks, differ};
use super::plan::Import;
use super::run::{self, Uploaded};
use super::wave::Planned;
use crate::client::{Cluster, Transfers};
use crate::commands::Session;
use crate::commands::transfer::upload::Destination;
use crate::commands::work::Local;
use crate::exit::{Failure, Subject};

pub async fn import(
    session: &Session<'_>,
    cluster: &Cluster,
    vm: &Planned<Import>,
) -> Result<v1::WorkProgress, Failure> {
    let request = request(session, vm);
    let what = format!("import VM {}", request.name);
    run::recheck_stopped(session, &what, &vm.plan, &vm.work.source).await?;
    let Some(planned) = &vm.uploaded else {
        let stream = begin_in_place(cluster, &what, &request).await?;
        return run::follow_request(session, cluster, &what, stream).await;
    };
    let mut local = Local::new(session, what)?;
    let sent = upload(&mut local, cluster, request, &vm.work, planned).await;
    let what = local.finish();
    run::follow_task(session, cluster, &what, sent?).await
}

pub fn request(session: &Session<'_>, vm: &Planned<Import>) -> v1::VmImportRequest {
    let mut request = v1::VmImportRequest {
        name: vm.plan.name.clone(),
        storage: vm.plan.storage.clone(),
        keep_running: true,
        detach: session.global.detach,
        ..vm.work.request.clone()
    };
    request.source.get_or_insert_default().is_off = vm.is_off;
    request
}

/// Has a node copy or adopt the disks.
pub async fn begin_in_place(
    cluster: &Cluster,
    what: &str,
    request: &v1::VmImportRequest,
) -> Result<Streaming<v1::WorkProgress>, Failure> {
    let call = async |mut client: Transfers| client.import_vm(request.clone()).await;
    cluster.change(what, &Subject::Cluster, call).await
}

async fn upload(
    local: &mut Local<'_>,
    cluster: &Cluster,
    request: v1::VmImportRequest,
    import: &Import,
    planned: &[v1::FoundDisk],
) -> Result<Uploaded, Failure> {
    let source = import.source.clone();
    let disks = Arc::new(local.run(move |job: &Job| StoppedDisks::open(job, &source)).await?);
    if differ(planned, &disks.found) {
        return Err(run::disks_changed(local));
    }
    let name = request.name.clone();
    let bytes = disks.found.iter().map(|disk| disk.bytes).fold(0, u64::saturating_add);
    let destination = Destination::for_source_vm(cluster, request, disks.versions());
    let task = destination.upload(local, &name, Arc::clone(&disks), bytes).await?.task;
    Ok(Uploaded { task, disks })
}
