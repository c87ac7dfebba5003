//! Imports the planned VMs one after the other, and reports the outcome for each.

use bellwether_proto::v1;
use serde_json::json;
use tokio::time::Instant;
use tonic::Status;

use super::plan::{Planned, Upload, differ};
use crate::client::{Cluster, Transfers};
use crate::command_line::cluster_options;
use crate::commands::transfer::appliance::follow_upload;
use crate::commands::transfer::contents::uploaded_bytes;
use crate::commands::transfer::upload::Destination;
use crate::commands::vm::batch::{self, Report};
use crate::commands::work::{self, Follower, Local, OnInterrupt, stream_failure, unfinished};
use crate::commands::{Session, check_tasks};
use crate::exit::{Exit, Failure, Subject};
use crate::output::escape;

pub async fn import_all(
    session: &Session<'_>,
    cluster: &Cluster,
    vms: &[Planned],
) -> Result<(), Failure> {
    let mut reports = Vec::new();
    for vm in vms {
        let has_timed_out = cluster.deadline().is_some_and(|at| Instant::now() >= at);
        if has_timed_out || session.signals.check().is_err() {
            let exit = if has_timed_out { Exit::Unknown } else { Exit::Refused };
            let failure = Failure::new(exit, "the command ended before this import began");
            reports.push(report(vm, &Default::default(), "not imported", Some(failure)));
            continue;
        }
        if vms.len() > 1 {
            let position = format!("{} of {}", reports.len() + 1, vms.len());
            session.output.note(&escape(&format!("importing VM {} ({position})", vm.label())));
        }
        let outcome = import_one(session, cluster, vm).await;
        // The summary may be hours away, and has no room for each remedy.
        if let Some(failure) = &outcome.failure
            && vms.len() > 1
        {
            session
                .output
                .failure(&failure.clone().with_global_options(&cluster_options(session.global)));
        }
        reports.push(outcome);
    }
    let only_failure = if let [only] = reports.as_slice() { only.failure.clone() } else { None };
    batch::report(session, reports).map_err(|summary| only_failure.unwrap_or(summary))
}

async fn import_one(session: &Session<'_>, cluster: &Cluster, vm: &Planned) -> Report {
    let request = v1::VmImportRequest {
        name: vm.plan.name.clone(),
        storage: vm.plan.storage.clone(),
        keep_running: true,
        detach: session.global.detach,
        ..vm.request.clone()
    };
    let result = match &vm.upload {
        Some(disks) => upload(session, cluster, request, disks).await,
        None => import_in_place(session, cluster, request).await,
    };
    let done = match result {
        Ok(done) => done,
        Err(failure) => {
            let state =
                if failure.exit == Exit::Unknown { "outcome unknown" } else { "not imported" };
            return report(vm, &Default::default(), state, Some(failure));
        }
    };
    if session.global.detach {
        return report(vm, &done, &format!("importing in task {}", done.task), None);
    }
    for note in &done.notes {
        if !vm.plan.differences.contains(note) && !vm.plan.warnings.contains(note) {
            session.output.warning(&format!("{}: {note}", vm.label()));
        }
    }
    if done.start_task == 0 {
        return report(vm, &done, "imported", None);
    }
    if session.global.no_wait {
        return report(vm, &done, &format!("imported, starting in task {}", done.start_task), None);
    }
    match wait_for_start(session, cluster, done.start_task).await {
        Ok(()) => report(vm, &done, "imported and started", None),
        Err(failure) => report(vm, &done, "imported, but not seen to start", Some(failure)),
    }
}

fn report(vm: &Planned, done: &v1::WorkProgress, state: &str, failure: Option<Failure>) -> Report {
    let json = json!({
        "file": vm.file,
        "method": vm.plan.method,
        "vm_id": done.vm_id,
        "task_id": done.task,
        "start_task_id": done.start_task,
    });
    let text = escape(&format!("{}: {state}", vm.label()));
    Report { name: vm.label().to_owned(), json, text, failure }
}

/// Has a node copy or adopt the disks.
async fn import_in_place(
    session: &Session<'_>,
    cluster: &Cluster,
    request: v1::VmImportRequest,
) -> Result<v1::WorkProgress, Failure> {
    let what = format!("import VM {}", request.name);
    let call = async |mut client: Transfers| client.import_vm(request.clone()).await;
    let mut stream = cluster.change(&what, &Subject::Cluster, call).await?;
    if !request.detach {
        return work::follow(session, cluster, &what, &Subject::Cluster, stream).await;
    }
    // `follow` would print the task and end the command.
    loop {
        let status = match stream.message().await {
            Ok(Some(reply)) if reply.done => return Ok(reply),
            Ok(Some(_)) => continue,
            Ok(None) => Status::unknown("the call ended early"),
            Err(status) => status,
        };
        return Err(stream_failure(&what, &Subject::Cluster, &status));
    }
}

async fn upload(
    session: &Session<'_>,
    cluster: &Cluster,
    request: v1::VmImportRequest,
    upload: &Upload,
) -> Result<v1::WorkProgress, Failure> {
    let mut local = Local::new(session, format!("import VM {}", request.name))?;
    let sent = send_disks(&mut local, cluster, request, upload).await;
    let what = local.finish();
    let task = sent?;
    if session.global.detach {
        return Ok(v1::WorkProgress { task, ..Default::default() });
    }
    follow_upload(session, cluster, &what, task).await
}

/// Returns the task that creates the VM.
async fn send_disks(
    local: &mut Local<'_>,
    cluster: &Cluster,
    request: v1::VmImportRequest,
    upload: &Upload,
) -> Result<u64, Failure> {
    let lookup = upload.lookup.clone();
    let disks = local.run(move |job| lookup.open(job)).await?;
    if differ(&upload.disks, &disks.found()) {
        return Err(local
            .refusal("its disks have changed since the command began")
            .remedy("check that the source is off, and import it again"));
    }
    let name = request.name.clone();
    let bytes = upload.disks.iter().map(uploaded_bytes).fold(0, u64::saturating_add);
    let destination =
        Destination::for_source_vm(cluster, request, &upload.disks, upload.has_block_device);
    Ok(destination.upload(local, &name, disks, bytes).await?.task)
}

async fn wait_for_start(
    session: &Session<'_>,
    cluster: &Cluster,
    task: u64,
) -> Result<(), Failure> {
    let left = OnInterrupt::Leave(unfinished(task, "stopped waiting", "continues"));
    let last = Follower::of_task(session, cluster, task).last(left).await?;
    check_tasks(last.task.as_slice())
}
