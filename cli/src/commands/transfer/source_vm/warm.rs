//! Makes the warm copy of one planned VM, or continues one that an earlier command has begun.

use bellwether_import::{Error, Job};
use bellwether_proto::v1;

use super::local_source::LocalSource;
use super::plan::Import;
use super::warm_disks::{WarmContents, WarmDisks, remove_marks};
use super::wave::{Action, Planned};
use super::{execute, run};
use crate::client::Cluster;
use crate::command_line::cluster_options;
use crate::commands::Session;
use crate::commands::transfer::upload::Destination;
use crate::commands::transfer::warm_copies::{self, COPYING};
use crate::commands::vm::batch::Report;
use crate::commands::work::Local;
use crate::exit::Failure;
use crate::output::escape;

pub const WARM_IMPORT: Action =
    Action { command: "import", noun: "import", doing: "copying", done: "copied" };

pub async fn copy(session: &Session<'_>, cluster: &Cluster, vm: &Planned<Import>) -> Report {
    let with_task = |task| v1::WorkProgress { task, ..Default::default() };
    if let Some(begun) = &vm.work.begun
        && begun.state != COPYING
    {
        return run::report(
            vm,
            &with_task(begun.task),
            "copied already, waiting for the cutover",
            None,
        );
    }
    let what = format!("copy VM {}", vm.label());
    let (task, marks) = match begin(session, cluster, &what, vm).await {
        Ok(begun) => begun,
        Err(failure) => return run::failed(WARM_IMPORT, vm, failure),
    };
    if session.global.detach {
        return run::report(vm, &with_task(task), &format!("copying in task {task}"), None);
    }
    if let Err(failure) = warm_copies::wait_until_copied(session, cluster, &what, task).await {
        remove_unused_bitmaps(session, cluster, &vm.work.source, marks).await;
        return run::failed(WARM_IMPORT, vm, failure);
    }
    let bell = format!("bell {}", cluster_options(session.global));
    let name = vm.label();
    session.output.note(&escape(&format!(
        "{name}: test the copy with `{bell}vm cutover {name} --test`; then shut the source down, and run \
         `{bell}vm cutover {name}`. `{bell}vm cutover {name} --discard` deletes the copy"
    )));
    run::report(vm, &with_task(task), "copied, waiting for the cutover", None)
}

/// Returns the task, once that needs nothing more from this machine, and the marks of an upload.
async fn begin(
    session: &Session<'_>,
    cluster: &Cluster,
    what: &str,
    vm: &Planned<Import>,
) -> Result<(u64, Vec<v1::CopyMark>), Failure> {
    let request = execute::request(session, vm);
    if vm.uploaded.is_some() {
        return upload(session, cluster, what, request, &vm.work).await;
    }
    if let Some(begun) = &vm.work.begun {
        return Ok((begun.task, Vec::new()));
    }
    let request = v1::VmImportRequest { detach: true, ..request };
    let stream = execute::begin_in_place(cluster, what, &request).await?;
    Ok((run::begun_task(session, what, stream).await?, Vec::new()))
}

async fn upload(
    session: &Session<'_>,
    cluster: &Cluster,
    what: &str,
    mut request: v1::VmImportRequest,
    import: &Import,
) -> Result<(u64, Vec<v1::CopyMark>), Failure> {
    let described = request.source.get_or_insert_default();
    let (source, begun) = (import.source.clone(), import.begun.clone());
    // A signal waits for the upload. Here it would lose the names of bitmaps that must be removed.
    let mut marking = Local::without_signals(session, what.to_owned())?;
    let (disks, marks) = marking.run(move |job| open_marked(job, &source, begun)).await?;
    described.uploaded_bytes = disks.sizes();
    described.marks.clone_from(&marks);
    let bytes = described.uploaded_bytes.iter().copied().fold(0, u64::saturating_add);
    let name = request.name.clone();
    let contents = WarmContents::new(import.source.clone(), disks, marks.clone());
    // The disks may change. The marks, which are part of the request, identify the copy.
    let destination = Destination::for_source_vm(cluster, request, Some(Vec::new()));
    let mut local = Local::new(session, what.to_owned())?;
    let sent = destination.upload(&mut local, &name, contents, bytes).await;
    local.finish();
    if sent.is_err() {
        remove_unused_bitmaps(session, cluster, &import.source, marks.clone()).await;
    }
    Ok((sent?.task, marks))
}

/// Opens the disks, and marks them unless the copy has begun.
fn open_marked(
    job: &Job,
    source: &LocalSource,
    begun: Option<v1::WarmImport>,
) -> Result<(WarmDisks, Vec<v1::CopyMark>), Error> {
    let disks = WarmDisks::open(job, source, source.status().state)?;
    let Some(begun) = begun else {
        let marks = disks.create_marks()?;
        return Ok((disks, marks));
    };
    disks.check_resumable(&begun.disk_bytes, &begun.marks)?;
    Ok((disks, begun.marks))
}

/// After a failure, removes its bitmaps unless the cluster may still have a copy that needs them.
async fn remove_unused_bitmaps(
    session: &Session<'_>,
    cluster: &Cluster,
    source: &LocalSource,
    marks: Vec<v1::CopyMark>,
) {
    let Some(first) = marks.iter().find(|mark| !mark.bitmap.is_empty()) else { return };
    let imports = warm_copies::list(&cluster.without_deadline()).await;
    if imports.is_ok_and(|all| !all.iter().any(|it| it.marks.contains(first))) {
        remove_bitmaps(session, source, marks).await;
    }
}

/// Removes the bitmaps of a copy that is gone. That needs the source's QEMU; without it, this says how.
pub async fn remove_bitmaps(
    session: &Session<'_>,
    source: &LocalSource,
    mut marks: Vec<v1::CopyMark>,
) {
    marks.retain(|mark| !mark.bitmap.is_empty());
    if marks.is_empty() {
        return;
    }
    let names = Vec::from_iter(marks.iter().map(|mark| mark.bitmap.as_str())).join(", ");
    let removed = source.examine(session, move |source, job| remove_marks(job, source, &marks));
    if !matches!(removed.await, Ok(Ok(true))) {
        session.output.warning(&format!(
            "The source's disks keep the unused dirty bitmaps {names}; remove them with `qemu-img bitmap --remove` \
             while it is off"
        ));
    }
}
