//! Uploads. The leader relays the frames from the client to a node.
//!
//! The task of an upload with a resume key waits for its client to come back. Each request is then one attempt.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::storage::catalog::{VOLUME_BYTES_MAX, Volume, VolumeKind};
use bellwether_core::tasks::work::{Operation, Work};
use bellwether_core::version;
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::text::{excerpt, shorten};
use prost::Message;
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::import::{Product, SOURCE, SOURCE_CHARS_MAX, STORED};
use super::movers::{can_convert, stored_bytes};
use super::source_vm;
use crate::base::commit::require_catalog;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind, not_started};
use crate::base::files::Worker;
use crate::base::rpc::Incoming;
use crate::scope::Requester;
use crate::storage::new_volumes::{self, NewVolumes, Target};
use crate::storage::volumes::{as_finished, worker_for};
use crate::tasks::job::spawn_job;
use crate::tasks::{Begin, Job, Reply, Running, Step, Task, job};
use crate::transfer::import::import;

pub const UPLOAD: Job = job!(Upload, receive);

/// A client that sends nothing for this long is considered gone. The timeout is long, because a client sends nothing
/// while it skips a long run of zeros.
const IDLE_MAX: Duration = Duration::from_secs(600);
const RESUME_WAIT_MAX: Duration = Duration::from_secs(3_600);
const KEY_BYTES_MAX: usize = 256;
const ROLE: &str = "the upload";

/// The data that one upload request sends, from `offset` on. A client that resumes an upload makes another attempt.
struct Attempt {
    frames: Incoming<v1::UploadFrame>,
    offset: u64,
    /// Carries the error back to the client's request if that request fails but the upload's task continues.
    interrupted: oneshot::Sender<Error>,
}

/// The channel through which each upload request passes its data (an `Attempt`) to the upload's task.
struct Attempts(mpsc::Sender<Attempt>, Mutex<mpsc::Receiver<Attempt>>);

impl Default for Attempts {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(1);
        Self(sender, Mutex::new(receiver))
    }
}

/// Whether the file of an upload that needs conversion has arrived completely.
#[derive(Default)]
struct IsStored(watch::Sender<bool>);

/// Stores an upload that a mover has yet to work on, and returns its file.
pub(super) async fn receive_staged(
    task: &Task,
    new: &mut NewVolumes,
    staged: Volume,
    header: &v1::UploadHeader,
) -> Result<v1::FileRef, Error> {
    let file = new.add(SOURCE, staged, None).await?.file;
    if task.recall::<()>(STORED).is_none() {
        take_attempts(&task.controller, task, &file.path, header).await?;
        task.note(Step::new(STORED, &())).await?;
    }
    note_stored(task);
    Ok(file)
}

/// Ends the requests that only wait for the file to arrive.
pub(super) fn note_stored(task: &Task) {
    task.parts.get::<IsStored>().0.send_replace(true);
}

/// The import that an upload brings the file for.
pub(super) fn import_request(header: v1::UploadHeader) -> v1::ImportRequest {
    let v1::UploadHeader { kind, name, storage, format, checksum, vm, source_vm, cutover, .. } =
        header;
    let format = if format.is_empty() { "raw".into() } else { format };
    let rest = v1::ImportRequest::default();
    v1::ImportRequest { kind, name, storage, format, checksum, vm, source_vm, cutover, ..rest }
}

/// Why an attempt has ended without a complete file.
enum Failure {
    ClientGone,
    Node(Error),
}

pub async fn upload(
    controller: &Arc<Controller>,
    requester: &Requester,
    mut frames: Incoming<v1::UploadFrame>,
) -> Result<v1::Volume, Error> {
    require_catalog(controller)?;
    let mut header = checked(next(&mut frames).await.ok().and_then(|frame| frame.header))?;
    // Until its upgrade is complete, the cluster stores the file unconverted, as the previous release did.
    if header.format == "auto" && !can_convert(&controller.state()) {
        header.format = "raw".into();
        header.bytes = header.bytes.next_multiple_of(SECTOR_BYTES);
    }
    header.detach |= Product::of(&header.kind)? == Product::Vm;
    let task = task_for(controller, requester, &header)?;
    let (interrupted, interruption) = oneshot::channel();
    let attempt = async {
        let attempt = Attempt { frames, offset: header.offset, interrupted };
        let _never_closed = task.parts.get::<Attempts>().0.send(attempt).await;
        interruption.await
    };
    let mut is_stored = task.parts.get::<IsStored>().0.subscribe();
    let stored = async { is_stored.wait_for(|it| *it).await.map(drop) };
    tokio::select! {
        biased;
        Ok(()) = stored, if header.detach => Ok(v1::Volume {
            kind: VolumeKind::Upload.as_str().into(),
            name: header.name.clone(),
            state: "creating".into(),
            task: task.id_in_api(),
            ..Default::default()
        }),
        ended = task.ended() => Ok(v1::WorkProgress::from_message(ended?).volume.unwrap_or_default()),
        Ok(error) = attempt => Err(error),
    }
}

/// The task that this request continues, or a new one.
fn task_for(
    controller: &Arc<Controller>,
    requester: &Requester,
    header: &v1::UploadHeader,
) -> Result<Arc<Task>, Error> {
    let v1::UploadHeader { kind, name, resume_key, .. } = header;
    match find_upload(controller, kind, name)? {
        Some((task, first))
            if !resume_key.is_empty()
                // If the upload creates a VM, only the user who began the task may continue it, because the VM is
                // created with that user's rights.
                && (first.kind != "vm" || task.by == requester.by)
                && (&first.resume_key, first.bytes) == (resume_key, header.bytes) =>
        {
            Ok(task)
        }
        Some((task, _)) => Err(Error::already_exists(format!(
            "the {kind} {name} is being uploaded by task {0}, with other contents or by another user; choose another name, or run \
             `bell task cancel {0}`",
            task.id_in_api()
        ))),
        None if header.offset != 0 => Err(no_upload(kind, name)),
        None => {
            let task = Task::new(
                controller,
                requester,
                Operation::Upload,
                !resume_key.is_empty() || header.detach,
            );
            spawn_job(controller, requester, &UPLOAD, header.encode_to_vec(), &task);
            Ok(task)
        }
    }
}

/// Finds an upload that is in progress or is waiting for its client to reconnect. Also returns the header of the
/// upload's first request.
fn find_upload(
    controller: &Controller,
    kind: &str,
    name: &str,
) -> Result<Option<(Arc<Task>, v1::UploadHeader)>, Error> {
    let header = |work: &Work| {
        // The upload of a cutover has the same name as that of its warm copy.
        if work.operation != Operation::Upload || work.awaits_cutover() {
            return None;
        }
        let request = work.request.as_ref()?;
        v1::UploadHeader::decode(request.message.as_slice())
            .ok()
            .filter(|it| it.kind == kind && it.name == name)
    };
    let is_recorded = controller.state().running_work().any(|work| header(work).is_some());
    match Running::of(controller).find(|work| header(work).is_some()) {
        Some(task) => Ok(task.read(header).map(|header| (task, header))),
        None if is_recorded => Err(not_started("the leader has just changed")),
        None => Ok(None),
    }
}

pub async fn get_upload(
    controller: &Controller,
    _: &Requester,
    v1::UploadRequest { kind, name }: v1::UploadRequest,
) -> Result<v1::UploadStatus, Error> {
    let (task, header) =
        find_upload(controller, &kind, &name)?.ok_or_else(|| no_upload(&kind, &name))?;
    let mut offset = 0;
    let path = NewVolumes::recall(&task, ROLE).or_else(|| NewVolumes::recall(&task, SOURCE));
    // Below this version, a follower does not forward an upload that has an offset.
    let takes_offset = controller.state().version >= version::TASKS;
    let path = if takes_offset && task.trusts_offsets() { path } else { None };
    if task.recall::<()>(STORED).is_some() {
        offset = header.bytes;
    } else if let Some(path) = path {
        let (worker, file) = worker_for(controller, &path, None).await?;
        offset = stored_bytes(&Target { file, worker }).await?;
    }
    Ok(v1::UploadStatus {
        task: task.id_in_api(),
        resume_key: header.resume_key,
        bytes: header.bytes,
        offset,
    })
}

async fn receive(
    controller: &Controller,
    requester: &Requester,
    header: v1::UploadHeader,
    task: &Arc<Task>,
) -> Result<v1::WorkProgress, Error> {
    let is_raw = matches!(header.format.as_str(), "" | "raw") && header.checksum.is_empty();
    let (Product::Volume(kind), true) = (Product::of(&header.kind)?, is_raw) else {
        let request = import_request(header.clone());
        if source_vm::applies_to(&request) {
            return source_vm::import(controller, requester, task, request, Some(&header)).await;
        }
        return import(controller, requester, task, request, &header.source, Some(&header)).await;
    };
    let source = shorten(&header.source, SOURCE_CHARS_MAX);
    let volume = new_volumes::volume(kind, &header.name, &header.storage, &source);
    let volume = Volume { bytes: header.bytes, ..volume };
    if !task.is_resumed {
        controller.state().check_new_volume(&volume).map_err(crate::base::commit::refusal)?;
    }
    let subject = format!("upload of {} {}", header.kind, header.name);
    task.begin(Begin { subject, request: header.encode_to_vec(), ..Begin::default() }).await?;
    let mut new = NewVolumes::of_task(task);
    let uploaded = async {
        let path = new.add(ROLE, volume, None).await?.file.path;
        take_attempts(controller, task, &path, &header).await?;
        new.finished.insert(path.clone(), header.bytes);
        new.finish_one(as_finished(controller, &requester.scope, &new, &path)?).await
    };
    let uploaded = uploaded.await;
    new.settle(uploaded).await
}

/// Receives the client's upload attempts, and returns when the file is complete.
async fn take_attempts(
    controller: &Controller,
    task: &Task,
    path: &str,
    header: &v1::UploadHeader,
) -> Result<(), Error> {
    let has_key = !header.resume_key.is_empty();
    if task.is_resumed && !has_key {
        return Err(Error::aborted("the leader changed during the upload; start it again"));
    }
    let can_wait = has_key && task.writes_resumably().await?;
    task.unless_cancelled(relay_attempts(controller, task, path, header.bytes, can_wait)).await
}

/// Relays each upload request in turn. A new request cancels the previous one, because the previous client may have
/// disconnected without notice.
async fn relay_attempts(
    controller: &Controller,
    task: &Task,
    path: &str,
    bytes: u64,
    can_wait: bool,
) -> Result<(), Error> {
    let mut attempts = task.parts.get::<Attempts>().1.lock().await;
    let mut newer = None;
    if task.is_resumed && can_wait {
        let stored = async {
            let (worker, file) = worker_for(controller, path, None).await?;
            stored_bytes(&Target { file, worker }).await
        };
        task.progress.report("", stored.await.unwrap_or(0), bytes);
    }
    loop {
        if newer.is_none() {
            task.progress.update(|it| it.step = "waiting for the client".into());
            newer = timeout(RESUME_WAIT_MAX, attempts.recv()).await.ok().flatten();
        }
        let expired = || {
            Error::aborted("the client has not continued the upload for an hour; start it again")
        };
        let Attempt { frames, offset, interrupted } = newer.take().ok_or_else(expired)?;
        let (worker, file) = worker_for(controller, path, None).await?;
        let first = v1::WriteFileFrame {
            file: Some(file.clone()),
            bytes,
            data: None,
            resumable: can_wait,
            offset,
        };
        let failure = tokio::select! {
            relayed = relay(task, frames, Target { file, worker }, first) => match relayed {
                Ok(()) => return Ok(()),
                Err(failure) => failure,
            },
            next = attempts.recv(), if can_wait => {
                newer = next;
                Failure::ClientGone
            }
        };
        // Wait for the client to return only if there is data to keep. Otherwise fail the task, so that the name
        // that the upload has reserved is free again at once.
        let can_wait = can_wait && (task.is_resumed || newer.is_some() || has_data(task));
        let error = match failure {
            Failure::ClientGone if can_wait => {
                Error::aborted("the upload was interrupted; repeat the command to continue it")
            }
            Failure::ClientGone => return Err(task.disconnected()),
            // The node may have been lost, or may have less of the file than it had before. In both cases the
            // client can repeat the command to continue the upload.
            Failure::Node(error)
                if can_wait
                    && matches!(error.kind(), ErrorKind::OutOfRange | ErrorKind::Refused) =>
            {
                Error::aborted(format!(
                    "{}; repeat the command to continue the upload",
                    error.message()
                ))
            }
            Failure::Node(error) => return Err(error),
        };
        let _unless_it_is_gone = interrupted.send(error);
    }
}

fn has_data(task: &Task) -> bool {
    task.progress.latest().bytes > 0
}

fn checked(header: Option<v1::UploadHeader>) -> Result<v1::UploadHeader, Error> {
    let problem = match header.filter(|header| header.bytes > 0) {
        None => "the upload has no header, or is empty",
        Some(it) if it.bytes > VOLUME_BYTES_MAX => "an upload can have at most 64 TiB",
        Some(it) if it.name.is_empty() => "the upload has no name",
        Some(it)
            if (it.source_vm.is_some() || it.cutover.is_some())
                && (it.kind != "vm"
                    || !it.checksum.is_empty()
                    || !matches!(it.format.as_str(), "" | "raw")) =>
        {
            "an upload with `source_vm` or `cutover` has the kind vm, the format raw, and no checksum"
        }
        Some(it) if it.cutover.as_ref().is_some_and(|cutover| cutover.name != it.name) => {
            "the upload and its `cutover` have different names"
        }
        Some(it) if it.resume_key.len() > KEY_BYTES_MAX => {
            "a resume key can have at most 256 bytes"
        }
        Some(it) => return Ok(it),
    };
    Err(Error::invalid(problem))
}

fn no_upload(kind: &str, name: &str) -> Error {
    let (kind, name) = (excerpt(kind), excerpt(name));
    Error::not_found(format!(
        "there is no upload of {kind} `{name}` to continue; start it from the beginning"
    ))
}

async fn next(frames: &mut Incoming<v1::UploadFrame>) -> Result<v1::UploadFrame, Failure> {
    let frame = timeout(IDLE_MAX, frames.message()).await;
    frame.ok().and_then(Result::ok).flatten().ok_or(Failure::ClientGone)
}

async fn relay(
    task: &Task,
    mut frames: Incoming<v1::UploadFrame>,
    target: Target,
    first: v1::WriteFileFrame,
) -> Result<(), Failure> {
    let v1::WriteFileFrame { offset, bytes, resumable, .. } = first;
    let stored = async { if resumable { stored_bytes(&target).await } else { Ok(0) } };
    if offset > 0 && offset > stored.await.map_err(Failure::Node)? {
        let text = format!("the upload cannot continue at byte {offset}; ask again where it can");
        return Err(Failure::Node(Error::out_of_range(text)));
    }
    let (to_node, queue) = mpsc::channel(4);
    let forward = async move {
        let mut frame = first;
        loop {
            let is_last = frame.data.as_ref().is_some_and(|data| data.last);
            task.progress.report(
                "uploading",
                frame
                    .data
                    .as_ref()
                    .map_or(offset, |it| it.offset.saturating_add(it.data.len() as u64)),
                bytes,
            );
            if frame.data.is_some() {
                failpoint::hold("upload.receiving").await;
            }
            // Sending fails if the node has ended the call. Return `Ok` then, because `write` below reports the node's
            // error.
            if to_node.send(frame).await.is_err() || is_last {
                return Ok(());
            }
            let mut data = next(&mut frames).await?.data;
            // If the file was meant to be converted, its recorded size may have been rounded up to whole sectors. Use
            // the recorded size in that case.
            let is_rounded = |it: &&mut v1::DataFrame| {
                it.total_bytes.checked_next_multiple_of(SECTOR_BYTES) == Some(bytes)
            };
            data.iter_mut().filter(is_rounded).for_each(|it| it.total_bytes = bytes);
            frame = v1::WriteFileFrame { data, ..Default::default() };
        }
    };
    let worker: &Worker = &target.worker;
    let write = async {
        let written = worker.client.clone().write_file(ReceiverStream::new(queue)).await;
        written.map_err(|status| Failure::Node(worker.failed(&status.into())))
    };
    tokio::try_join!(biased; forward, write).map(drop)
}
