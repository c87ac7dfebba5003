//! Uploads a raw disk as a managed disk or image, or an OVA or the disks of another product as a VM.
//!
//! The cluster keeps an interrupted upload for an hour, as a task. A later upload with the same resume key continues
//! from there. That covers both this command's retries and an operator who runs the command again.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::ControlFlow;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bellwether_import::{Error, Format, Job, Location};
use bellwether_input::has_extension;
use bellwether_proto::v1;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval_at, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Response, Status};

use super::contents::{Contents, trim};
use super::retry::{Retries, is_interruption, until_answered};
use super::warm_copies::{self, COPYING};
use crate::client::{Cluster, Storages};
use crate::commands::disk::volume::{self, Kind};
use crate::commands::storage;
use crate::commands::work::{Local, cancel_task, result_of, stream_failure};
use crate::exit::{Exit, Failure, Subject};
use crate::watch::{Rpc, Watcher};

/// How many frames, of at most 1 MiB, are read ahead of the network.
const FRAMES_AHEAD: usize = 4;
/// The cluster gives a request up after ten minutes without a frame.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a cancelled command looks for the task of its upload.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
const REPEAT: &str = "repeat the command within an hour to continue the upload of a local file; otherwise cancel \
                      its task, which `bell task list` shows";

/// The target of an upload.
pub struct Destination<'a> {
    cluster: &'a Cluster,
    product: Product,
    storage: Option<String>,
    /// The name of the source, for display.
    source: String,
    /// A fingerprint of the source, which changes whenever its contents may have changed.
    identity: u64,
}

enum Product {
    Volume(Kind),
    /// With the description, unless the upload is an OVA.
    Vm(Box<v1::ApplianceOptions>, Option<Box<v1::ImportSource>>),
    Cutover(Box<v1::CutoverRequest>),
}

/// The answer of `GetUpload`.
enum Found {
    Unsupported,
    Nothing,
    Upload(v1::UploadStatus),
}

impl Found {
    fn upload(self) -> Option<v1::UploadStatus> {
        if let Self::Upload(upload) = self { Some(upload) } else { None }
    }

    /// Returns the unfinished upload if its resume key and size match `header`.
    fn own(self, header: &v1::UploadHeader) -> Option<v1::UploadStatus> {
        self.upload().filter(|it| it.resume_key == header.resume_key && it.bytes == header.bytes)
    }
}

/// Why one request has not completed an upload.
enum Stop {
    Remote(Status),
    /// The command was cancelled, or cannot read the source.
    Local(Failure),
}

/// How an upload continues after a failed request.
enum Next {
    Resume(Box<Storages>, v1::UploadStatus),
    Done(Box<v1::Volume>),
}

impl<'a> Destination<'a> {
    pub fn new(cluster: &'a Cluster, kind: Kind, storage: Option<String>, from: &Location) -> Self {
        let (source, identity) = match from {
            Location::File(path) => (from.file_name(), identity(path)),
            Location::Url(_) => (from.to_string(), rand::random()),
        };
        Self { cluster, product: Product::Volume(kind), storage, source, identity }
    }

    pub fn for_vm(
        cluster: &'a Cluster,
        options: v1::ApplianceOptions,
        storage: String,
        from: &Location,
    ) -> Self {
        let file = Self::new(cluster, Kind::Disk, Some(storage).filter(|it| !it.is_empty()), from);
        // Include the options in the fingerprint, so that an import with other options does not resume this one.
        let identity = hash((file.identity, format!("{options:?}")));
        Self { product: Product::Vm(Box::new(options), None), identity, ..file }
    }

    /// For the disks of another product's VM, which `request` describes. Without their `versions`, nothing shows
    /// whether they have changed, so a later command does not resume the upload.
    pub fn for_source_vm(
        cluster: &'a Cluster,
        request: v1::VmImportRequest,
        versions: Option<Vec<String>>,
    ) -> Self {
        let options = request.vm.unwrap_or_default();
        let source = request.source.unwrap_or_default();
        // These depend on the state of the source when the command began.
        let lasting = v1::ImportSource {
            stored_bytes: 0,
            uploaded_sector_bytes: Vec::new(),
            is_off: false,
            origin: None,
            ..source.clone()
        };
        Self {
            cluster,
            storage: Some(request.storage).filter(|it| !it.is_empty()),
            source: source.file_name.clone(),
            identity: hash_or_random(versions, [lasting.encode_to_vec(), options.encode_to_vec()]),
            product: Product::Vm(Box::new(options), Some(Box::new(source))),
        }
    }

    /// For the change set of a cutover. Without a `fingerprint` of it, a later command does not resume the upload.
    pub fn for_cutover(
        cluster: &'a Cluster,
        request: v1::CutoverRequest,
        file_name: &str,
        fingerprint: Option<impl Hash>,
    ) -> Self {
        Self {
            cluster,
            storage: None,
            source: file_name.to_owned(),
            identity: hash_or_random(fingerprint, request.encode_to_vec()),
            product: Product::Cutover(Box::new(request)),
        }
    }

    /// Extends the source's fingerprint with the options that affect the uploaded data: the image's format, and the
    /// other files that the image may refer to.
    #[must_use]
    pub fn read_with(self, format: Option<Format>, companions: &[PathBuf]) -> Self {
        let companions = Vec::from_iter(companions.iter().map(|path| identity(path)));
        Self { identity: hash((self.identity, format!("{format:?}"), companions)), ..self }
    }

    fn kind(&self) -> &'static str {
        match self.product {
            Product::Volume(kind) => kind.word(),
            Product::Vm(..) | Product::Cutover(_) => "vm",
        }
    }

    fn resume_key(&self) -> String {
        format!("{:016x}", hash((self.identity, &self.storage)))
    }

    /// Checks, before the long work, that the storage exists. For a volume, also checks that the name is free or
    /// belongs to an upload that can be resumed.
    pub async fn check(&self, name: &str) -> Result<(), Failure> {
        if let Some(name) = &self.storage {
            storage::get(self.cluster, name).await?;
        }
        let Product::Volume(kind) = self.product else { return Ok(()) };
        let word = kind.word();
        let volumes = volume::all(self.cluster, kind).await?;
        let Some(volume) = volumes.iter().find(|it| it.state != "deleting" && it.name == name)
        else {
            return Ok(());
        };
        let remedy = match self.upload_of(volume).await? {
            Some(upload) if upload.resume_key == self.resume_key() => return Ok(()),
            Some(v1::UploadStatus { task, .. }) if task != 0 => {
                format!(
                    "choose another --name, or cancel its unfinished upload with `bell task cancel {task}`"
                )
            }
            _ => format!("choose another --name; `bell {word} list` shows those in use"),
        };
        Err(Failure::new(Exit::Conflict, format!("{word} {name} already exists")).remedy(remedy))
    }

    async fn upload_of(&self, volume: &v1::Volume) -> Result<Option<v1::UploadStatus>, Failure> {
        if volume.state == "ready" {
            return Ok(None);
        }
        Ok(self.find(self.cluster, &volume.name).await?.1.upload())
    }

    /// Looks for an unfinished upload of this name. Also returns a client of the controller that answered. The upload
    /// uses that client directly, because `Cluster::change` would allow it only the timeout of a single reply.
    async fn find(&self, cluster: &Cluster, name: &str) -> Result<(Storages, Found), Failure> {
        let request = v1::UploadRequest { kind: self.kind().into(), name: name.to_owned() };
        let call = async |mut client: Storages| {
            let found = match client.get_upload(request.clone()).await {
                Ok(reply) => Found::Upload(reply.into_inner()),
                Err(status) if status.code() == Code::NotFound => Found::Nothing,
                Err(status) if status.code() == Code::Unimplemented => {
                    // The upload will use this controller directly, so the controller must have a leader. The reply
                    // `Unimplemented` does not prove that, so make a call that needs a leader.
                    client
                        .list_volumes(v1::ListVolumesRequest { kind: request.kind.clone() })
                        .await?;
                    Found::Unsupported
                }
                Err(status) => return Err(status),
            };
            Ok(Response::new((client, found)))
        };
        cluster.query(&self.what(name), &Subject::Cluster, call).await
    }

    fn what(&self, name: &str) -> String {
        format!("upload {} {name}", self.kind())
    }

    fn header(&self, name: &str, bytes: u64) -> v1::UploadHeader {
        let mut header = v1::UploadHeader {
            kind: self.kind().into(),
            name: name.to_owned(),
            storage: self.storage.clone().unwrap_or_default(),
            bytes,
            source: self.source.clone(),
            format: "raw".into(),
            resume_key: self.resume_key(),
            ..Default::default()
        };
        match &self.product {
            Product::Volume(_) => {}
            Product::Vm(options, source) => {
                header.vm = Some(*options.clone());
                header.source_vm = source.as_deref().cloned();
            }
            Product::Cutover(request) => header.cutover = Some(*request.clone()),
        }
        header
    }

    /// Creates a volume of `bytes` bytes, and uploads the data from `raw` to its beginning. For a VM, the result
    /// names the task that creates it from the upload.
    pub async fn upload(
        &self,
        local: &mut Local<'_>,
        name: &str,
        raw: impl Contents,
        bytes: u64,
    ) -> Result<v1::Volume, Failure> {
        let mut header = self.header(name, bytes);
        let (mut client, found) = local.or_cancelled(self.find(self.cluster, name)).await??;
        let can_resume = !matches!(found, Found::Unsupported);
        let raw: Arc<dyn Contents> = Arc::new(raw);
        let mut upload = found.own(&header).unwrap_or_default();
        let mut retries = Retries::default();
        loop {
            header.offset = upload.offset;
            let status = match attempt(local, &self.what(name), client, header.clone(), &raw).await
            {
                Ok(volume) => return Ok(volume),
                Err(Stop::Local(failure)) => return Err(self.abandon(&header, failure).await),
                Err(Stop::Remote(status)) => status,
            };
            let failure = stream_failure(&self.what(name), &Subject::Cluster, &status);
            if !can_resume || !is_transient(&status, upload.offset) {
                return Err(failure);
            }
            retries.note_failure(local.output, "upload", &status);
            let task = if upload.task == 0 { None } else { Some(upload.task) };
            match local.or_cancelled(self.reconnect(&header, task, failure.clone())).await {
                Ok(Ok(Next::Resume(other, next))) => {
                    if next.offset > upload.offset {
                        retries.note_progress();
                    } else if retries.are_exhausted() {
                        return Err(failure.remedy(REPEAT));
                    }
                    client = *other;
                    upload = next;
                }
                Ok(Ok(Next::Done(volume))) => return Ok(*volume),
                Ok(Err(failure)) => return Err(failure),
                Err(cancelled) => return Err(self.abandon(&header, cancelled).await),
            }
        }
    }

    /// Queries the state of an upload whose request has failed. `task` is the upload's task, if that is known.
    async fn reconnect(
        &self,
        header: &v1::UploadHeader,
        task: Option<u64>,
        failure: Failure,
    ) -> Result<Next, Failure> {
        let (client, found) = match until_answered(|| self.find(self.cluster, &header.name)).await {
            Some(Ok(answer)) => answer,
            Some(Err(_)) => return Err(failure),
            None => return Err(failure.remedy(REPEAT)),
        };
        if let Some(upload) = found.own(header) {
            return Ok(Next::Resume(Box::new(client), upload));
        }
        if let Some(task) = self.complete_warm_copy(header).await.map_err(|_| failure.clone())? {
            return Ok(Next::Done(Box::new(v1::Volume { task, ..Default::default() })));
        }
        if let Some(task) = task {
            let last = Watcher::new(self.cluster, task, Rpc::AwaitTask)
                .last()
                .await
                .map_err(|_| failure)?;
            let failed =
                |status| stream_failure(&self.what(&header.name), &Subject::Cluster, &status);
            let done: v1::WorkProgress = result_of(last).map_err(failed)?;
            return Ok(Next::Done(Box::new(
                done.volume.unwrap_or(v1::Volume { task, ..Default::default() }),
            )));
        }
        // This client has not learned the upload's task number, so it cannot ask for the outcome. If the volume's name
        // is taken now, the upload may have completed, so report the original failure. If the name is free, nothing is
        // left of the upload, so start it again.
        if self.check(&header.name).await.is_err() || self.may_have_cut_over(header).await {
            return Err(failure);
        }
        Ok(Next::Resume(Box::new(client), v1::UploadStatus::default()))
    }

    /// The task of this upload, if it is a warm import that has all its data. That task does not end, and `GetUpload`
    /// no longer finds it.
    async fn complete_warm_copy(&self, header: &v1::UploadHeader) -> Result<Option<u64>, Failure> {
        let Some(source) = header.source_vm.as_ref().filter(|it| it.warm) else { return Ok(None) };
        for import in warm_copies::list(self.cluster).await? {
            let is_own = import.name == header.name
                && import.marks == source.marks
                && import.origin == source.origin;
            if is_own && import.state != COPYING {
                return Ok(Some(import.task));
            }
        }
        Ok(None)
    }

    /// Whether this is a cutover whose warm copy may have become the VM.
    async fn may_have_cut_over(&self, header: &v1::UploadHeader) -> bool {
        let Some(cutover) = &header.cutover else { return false };
        let imports = warm_copies::list(self.cluster).await.unwrap_or_default();
        !imports.iter().any(|import| import.task == cutover.warm_task)
    }

    /// Cancels the upload's task, which would otherwise keep its data and its name for an hour.
    async fn abandon(&self, header: &v1::UploadHeader, failure: Failure) -> Failure {
        let cluster = self.cluster.without_deadline();
        let Ok(Ok((_, found))) = timeout(LOOKUP_TIMEOUT, self.find(&cluster, &header.name)).await
        else {
            return failure.details([
                "the unfinished upload may stay for an hour; see `bell task list`".into(),
            ]);
        };
        let Some(upload) = found.own(header).filter(|it| it.task != 0) else { return failure };
        match cancel_task(&cluster, upload.task).await {
            Ok(task) if task.outcome == "done" => failure.details([format!(
                "{} {} was already complete, and stays",
                header.kind, header.name
            )]),
            Ok(_) => failure,
            Err(unfinished) => {
                Failure { remedy: unfinished.remedy, ..failure }.details([unfinished.message])
            }
        }
    }
}

/// Sends one upload request, with the data from byte `header.offset` on.
async fn attempt(
    local: &mut Local<'_>,
    what: &str,
    mut client: Storages,
    header: v1::UploadHeader,
    raw: &Arc<dyn Contents>,
) -> Result<v1::Volume, Stop> {
    let (frames, mut receiver) = mpsc::channel(FRAMES_AHEAD);
    let first = header.clone();
    let mut call = pin!(async move {
        // Read the first frame before sending the request: skipping to the offset may take longer than the cluster lets
        // a request be idle.
        let data = if first.offset > 0 { receiver.recv().await } else { None };
        let rest = with_keep_alives(&first, data.as_ref(), receiver);
        let first =
            std::iter::once(v1::UploadFrame { header: Some(first), data: None }).chain(data);
        client.upload(tokio_stream::iter(first).chain(rest)).await
    });
    let raw = Arc::clone(raw);
    let done_bytes = raw.progress_at(header.offset);
    // Keep the request open until the job's result is here. Otherwise the cluster's complaint about the missing last
    // frame could arrive first, and hide why the job has failed.
    let open_request = frames.clone();
    let early = tokio::select! {
        biased;
        sent = local.resume(done_bytes, move |job| send(job, &header, &*raw, &frames)) => sent.map(|()| None).map_err(Stop::Local)?,
        reply = &mut call => Some(reply),
    };
    drop(open_request);
    let reply = match early {
        Some(reply) => reply,
        None => local.or_cancelled(call).await.map_err(|_| {
            Stop::Local(Failure::outcome_unknown(what, "cancelled after all the data was sent"))
        })?,
    };
    reply.map(Response::into_inner).map_err(Stop::Remote)
}

/// The frames that follow `sent`, with an empty one whenever the source is slow, as while `qemu-img` converts it.
fn with_keep_alives(
    header: &v1::UploadHeader,
    sent: Option<&v1::UploadFrame>,
    frames: mpsc::Receiver<v1::UploadFrame>,
) -> impl Stream<Item = v1::UploadFrame> + use<> {
    let end_of =
        |frame: &v1::UploadFrame| frame.data.as_ref().map(|it| it.offset + it.data.len() as u64);
    let (mut offset, total_bytes) = (sent.and_then(end_of).unwrap_or(header.offset), header.bytes);
    let ticks = interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
    ReceiverStream::new(frames).timeout_repeating(ticks).map(move |next| {
        let empty = v1::DataFrame { offset, total_bytes, ..Default::default() };
        let frame = next.unwrap_or(v1::UploadFrame { header: None, data: Some(empty) });
        offset = end_of(&frame).unwrap_or(offset);
        frame
    })
}

/// Sends all data frames. If the RPC ends early, this stops without an error, because the RPC's reply gives the reason.
fn send(
    job: &Job,
    header: &v1::UploadHeader,
    raw: &dyn Contents,
    frames: &mpsc::Sender<v1::UploadFrame>,
) -> Result<(), Error> {
    let step = format!("uploading {}", header.name);
    let total_bytes = header.bytes;
    let put = |offset, data: &[u8], last| {
        let data = Some(v1::DataFrame {
            offset,
            data: data.to_vec(),
            total_bytes,
            last,
            ..Default::default()
        });
        match frames.blocking_send(v1::UploadFrame { header: None, data }) {
            Ok(()) => ControlFlow::Continue(()),
            Err(_) => ControlFlow::Break(()),
        }
    };
    let mut put_extent = |at, data: &[u8]| {
        trim(at, data, header.offset)
            .map_or(ControlFlow::Continue(()), |(at, data)| put(at, data, false))
    };
    if raw.read(job, &step, header.offset, &mut put_extent)?.is_continue() {
        let _ended = put(total_bytes, &[], true);
    }
    Ok(())
}

/// Whether a retry may succeed after a request that began at `offset` has failed with this status.
fn is_transient(status: &Status, offset: u64) -> bool {
    match status.code() {
        // If this request resumed an upload, that upload has ended or lost some of its data after `GetUpload` reported
        // the offset.
        Code::NotFound | Code::OutOfRange => offset > 0,
        _ => is_interruption(status),
    }
}

/// A number that stays the same while a file is unchanged. For a block device or an OVF descriptor it is random,
/// because their metadata would not show a change. (A descriptor's disks are separate files.)
fn identity(path: &Path) -> u64 {
    match path.metadata() {
        Ok(it) if it.is_file() && !has_extension(path, "ovf") => {
            hash((it.dev(), it.ino(), it.size(), it.mtime(), it.mtime_nsec()))
        }
        _ => rand::random(),
    }
}

/// A fingerprint of some contents and the request that uploads them. It is random if the contents have none.
fn hash_or_random(contents: Option<impl Hash>, request: impl Hash) -> u64 {
    match contents {
        Some(contents) => hash((contents, request)),
        None => rand::random(),
    }
}

/// A hash that is stable across runs of one release.
fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unchanged_file_keeps_its_identity() {
        let directory = tempfile::tempdir().unwrap();
        let (disk, descriptor) = (directory.path().join("a.raw"), directory.path().join("a.ovf"));
        std::fs::write(&disk, "a").unwrap();
        std::fs::write(&descriptor, "a").unwrap();
        let before = identity(&disk);
        assert_eq!(identity(&disk), before);
        std::fs::File::open(&disk).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_ne!(identity(&disk), before);
        assert_ne!(identity(&descriptor), identity(&descriptor));
    }

    #[test]
    fn an_upload_is_resumed_only_with_its_key_and_size() {
        let header = v1::UploadHeader { resume_key: "k".into(), bytes: 9, ..Default::default() };
        let resumes = |key: &str, bytes| {
            let upload = v1::UploadStatus { resume_key: key.into(), bytes, ..Default::default() };
            Found::Upload(upload).own(&header).is_some()
        };
        assert!(resumes("k", 9) && !resumes("other", 9) && !resumes("k", 8));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_source_sends_empty_frames_where_its_data_has_ended() {
        let (sender, receiver) = mpsc::channel(1);
        let header = v1::UploadHeader { offset: 5, bytes: 99, ..Default::default() };
        let mut frames = pin!(with_keep_alives(&header, None, receiver));
        let empty = |offset| v1::DataFrame { offset, total_bytes: 99, ..Default::default() };
        assert_eq!(frames.next().await.unwrap().data, Some(empty(5)));
        let data = Some(v1::DataFrame { data: vec![1; 3], ..empty(10) });
        sender.send(v1::UploadFrame { header: None, data: data.clone() }).await.unwrap();
        assert_eq!(frames.next().await.unwrap().data, data);
        assert_eq!(frames.next().await.unwrap().data, Some(empty(13)));
        drop(sender);
        assert_eq!(frames.next().await, None);
    }

    #[test]
    fn a_refusal_is_not_retried() {
        assert!(is_transient(&Status::unavailable(""), 0) && is_transient(&Status::aborted(""), 0));
        assert!(is_transient(&Status::out_of_range(""), 1));
        for status in
            [Status::resource_exhausted(""), Status::failed_precondition(""), Status::not_found("")]
        {
            assert!(!is_transient(&status, 0), "{status}");
        }
    }
}
