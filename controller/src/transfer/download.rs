//! Downloads of a VM's disks and of exports. The leader relays the frames from a node to the client.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::access::auth::Permission;
use bellwether_core::storage::catalog::{CopiedAt, VolumeKind};
use bellwether_core::tasks::work::{Operation, Target};
use bellwether_proto::v1;
use bellwether_types::DiskFormat;
use bellwether_types::vm::Spec;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::files::Worker;
use crate::base::rpc::BoxStream;
use crate::base::rpc::Incoming;
use crate::scope::censor::censored;
use crate::scope::lookup::find_vm;
use crate::scope::{Requester, Scope};
use crate::storage::volumes::{at_rest, find_volume, worker_for};
use crate::tasks::{Begin, Task};

/// A client that reads nothing for this long has given up.
const IDLE_MAX: Duration = Duration::from_secs(600);

type Frames = mpsc::Sender<Result<v1::DataFrame, Error>>;

pub async fn download(
    controller: &Arc<Controller>,
    requester: &Requester,
    v1::DownloadRequest { vm, path, offset, version }: v1::DownloadRequest,
) -> Result<BoxStream<v1::DataFrame>, Error> {
    let vm = find_vm(controller, &requester.scope, &vm)?;
    let copied = at_rest(&vm)?;
    let disk = vm.spec.disks.iter().find(|disk| disk.path == Path::new(&path));
    if disk.is_none_or(|disk| disk.format != DiskFormat::Raw) {
        return Err(Error::not_found(format!("VM {} has no raw disk {path}", vm.spec.name)));
    }
    check_may_read(&requester.scope, &controller.state(), &path)?;
    let subject = format!("download of a disk of VM {}", vm.spec.name);
    let (pool, targets) = (vm.profile.pool, vec![Target::Vm(vm.id)]);
    let begin = Begin { subject, pool, targets, ..Begin::default() };
    send_file(
        controller,
        requester,
        &path,
        ReadStart { offset, version },
        begin,
        Some((&vm.spec, copied)),
    )
    .await
}

pub async fn download_export(
    controller: &Arc<Controller>,
    requester: &Requester,
    v1::DownloadExportRequest { name, vm_id, offset, version }: v1::DownloadExportRequest,
) -> Result<BoxStream<v1::DataFrame>, Error> {
    let v1::Volume { path, pool, .. } =
        find_volume(controller, &requester.scope, VolumeKind::Export, &name)?;
    requester.scope.require(Permission::VmExport, &pool, "this request")?;
    let volume = controller.state().volume_at(Path::new(&path)).cloned();
    let exported_vm = volume.as_ref().and_then(|it| it.exported_vm);
    if !vm_id.is_empty() && exported_vm.is_none_or(|id| id.to_string() != vm_id) {
        return Err(Error::not_found(format!(
            "the export {name} was made from another VM; omit the VM to download it anyway"
        )));
    }
    if volume.is_some_and(|it| it.is_from_host) {
        requester.scope.require(
            Permission::HostPaths,
            "",
            "an export of files that are not managed disks",
        )?;
    }
    let subject = format!("download of export {name}");
    send_file(
        controller,
        requester,
        &path,
        ReadStart { offset, version },
        Begin { subject, pool, ..Begin::default() },
        None,
    )
    .await
}

pub(super) fn check_may_read(scope: &Scope, state: &State, path: &str) -> Result<(), Error> {
    match state.volume_at(Path::new(path)) {
        Some(_) => Ok(()),
        None => {
            scope.require(Permission::HostPaths, "", "reading a file that is not a managed disk")
        }
    }
}

/// Where a download begins or continues.
struct ReadStart {
    offset: u64,
    /// The version of the file that the client already has a part of.
    version: String,
}

/// Streams a file to the client. The download of a VM's disk fails if the VM is started meanwhile.
async fn send_file(
    controller: &Arc<Controller>,
    requester: &Requester,
    path: &str,
    start: ReadStart,
    begin: Begin,
    of_vm: Option<(&Spec, CopiedAt)>,
) -> Result<BoxStream<v1::DataFrame>, Error> {
    let (spec, copied) = of_vm.unzip();
    let (worker, file) = worker_for(controller, path, spec).await?;
    let ReadStart { offset, version } = start;
    let request = v1::ReadFileRequest { file: Some(file.clone()), offset, version };
    let mut node = worker.client.clone();
    let mut reply = node.read_file_from(request).await.map_err(Error::from);
    if reply.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unsupported) {
        // An older agent sends the whole file. Its frames have no version, which tells the client so.
        reply = node.read_file(file).await.map_err(Error::from);
    }
    let source = Incoming::from(reply.map_err(|it| worker.failed(&it))?.into_inner());
    let (client, frames) = mpsc::channel(4);
    let controller = Arc::clone(controller);
    let requester = requester.clone();
    // The spawned task ends when the client disconnects or the leadership ends, at the latest.
    tokio::spawn(async move {
        let task = Task::new(&controller, &requester, Operation::Download, false);
        let mut last = None;
        let relayed = task.run_inline(begin, async {
            last =
                Some(task.unless_cancelled(relay(&task, &worker, source, copied, &client)).await?);
            Ok(v1::WorkProgress::default())
        });
        // Send the last frame after the task has ended, so that the task does not block the client's next request.
        let last = relayed.await.map(|_| last.unwrap_or_default());
        let _unless_it_is_gone =
            client.send(last.map_err(|error| censored(&controller, &requester.scope, error))).await;
    });
    Ok(Box::pin(ReceiverStream::new(frames)))
}

/// Sends the client every frame except the last, and returns the last frame unsent.
async fn relay(
    task: &Arc<Task>,
    worker: &Worker,
    mut source: Incoming<v1::DataFrame>,
    copied: Option<CopiedAt>,
    client: &Frames,
) -> Result<v1::DataFrame, Error> {
    loop {
        let frame = tokio::select! {
            frame = source.message() => frame.map_err(|error| worker.failed(&error))?,
            () = client.closed() => return Err(task.disconnected()),
        };
        let frame =
            frame.ok_or_else(|| worker.failed(&Error::aborted("the download ended early")))?;
        if let Some(copied) = copied {
            task.controller.state().check_unchanged(copied).map_err(refusal)?;
        }
        if frame.last {
            return Ok(frame);
        }
        task.progress.report("downloading", frame.offset, frame.total_bytes);
        client.send_timeout(Ok(frame), IDLE_MAX).await.map_err(|_| task.disconnected())?;
    }
}
