//! The HostFiles gRPC service: files on storages. See `host.proto`.
//!
//! `bellwether-volume` does the work, in [`threads`] that a hung mount may block. A call first checks its
//! storage, which fails within seconds if the mount hangs. Dropping a call's future or stream cancels the work.

mod keys;
mod storages;
mod streams;
mod thin;
mod threads;

use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bellwether_member::STORAGE_MARK;
use bellwether_mover::volume_status as status;
use bellwether_proto::v1;
use bellwether_proto::v1::host_files_server::HostFiles;
use bellwether_tracking::restoring::is_restoring;
use bellwether_types::ClusterId;
use bellwether_volume::{
    self as volume, Attempt, Context, Report, Target, VolumeError, checked_path,
};
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tonic::{Request, Response, Status, Streaming};

use self::storages::Storage;
use self::threads::{Lane, Threads};
use crate::keys::{Keys, share_key_file};
use crate::node::Node;
use crate::recovery::relocation;

const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for calls that report no progress. Removing a large, fragmented file takes the longest.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// The most frames of one transfer that are queued in memory.
const QUEUED_FRAMES_MAX: usize = 4;

/// This node's `HostFiles` gRPC service.
#[derive(Clone, Debug)]
pub struct FilesService {
    cluster: ClusterId,
    /// The node, which provides the path of the default storage.
    node: Option<Arc<Node>>,
    threads: Arc<Threads>,
    keys: Arc<Keys>,
}

/// The validated form of a request's `v1::FileRef`.
struct FileRef {
    storage: Option<Storage>,
    target: Target,
}

impl FileRef {
    fn parse(file: Option<v1::FileRef>) -> Result<Self, Status> {
        let file = file.ok_or_else(|| Status::invalid_argument("the request names no file"))?;
        let storage = file.storage.map(Storage::parse).transpose()?;
        let root = storage.as_ref().map(|storage| storage.path.as_path());
        let target = Target::new(root, &parse_path(&file.path)?).map_err(status)?;
        Ok(Self { storage, target })
    }
}

impl FilesService {
    pub fn new(node: Arc<Node>) -> Self {
        let cluster = node.cluster;
        Self { keys: Arc::clone(&node.keys), node: Some(node), ..Self::for_cluster(cluster) }
    }

    pub fn for_cluster(cluster: ClusterId) -> Self {
        let keys = Arc::new(Keys::new(tokio::runtime::Handle::current()));
        Self { cluster, node: None, threads: Arc::default(), keys }
    }

    /// Runs a check of a path. Only one runs at a time, so a hung mount holds only one thread.
    pub(crate) async fn check<T: Send + 'static>(
        &self,
        path: PathBuf,
        check: impl FnOnce(ClusterId) -> volume::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let cluster = self.cluster;
        let checked = self.threads.run(Lane::Check(path.clone()), move |_| check(cluster));
        tokio::time::timeout(CHECK_TIMEOUT, checked).await.map_err(|_| {
            Status::failed_precondition(format!(
                "storage `{}` did not answer within {} s; check its mount on this node",
                path.display(),
                CHECK_TIMEOUT.as_secs()
            ))
        })?
    }

    async fn check_mounted(&self, storage: Storage) -> Result<volume::Space, Status> {
        self.check(storage.path.clone(), move |cluster| storage.check(cluster)).await
    }

    /// Checks that a storage is mounted, as every call of this service does. Use this before another process, such as a
    /// data mover, works on the storage.
    pub(crate) async fn require_mounted(&self, storage: v1::StorageRef) -> Result<(), Status> {
        self.check_mounted(Storage::parse(storage)?).await.map(drop)
    }

    /// Checks that a directory can hold the default storage, and returns the lane for work in it.
    async fn check_destination(&self, to: &Path) -> Result<Lane, Status> {
        let root = to.to_owned();
        self.check(to.to_owned(), move |_| storages::require_supported(&root)).await?;
        Ok(Lane::Work(Some(to.to_owned())))
    }

    /// Checks the file's storage, and then runs `work`.
    async fn on_file<T: Send + 'static>(
        &self,
        FileRef { storage, target }: FileRef,
        work: impl FnOnce(&Target, Report) -> volume::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let lane = Lane::Work(storage.as_ref().map(|storage| storage.path.clone()));
        if let Some(storage) = storage {
            self.check_mounted(storage).await?;
        }
        self.threads.run(lane, move |report| work(&target, report)).await
    }

    /// Checks that `source` is not one of the cluster's own files, and then runs `work` as [`Self::on_file`] does.
    async fn on_file_from<T: Send + 'static>(
        &self,
        file: FileRef,
        source: Option<PathBuf>,
        work: impl FnOnce(&Target, Report) -> volume::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let node = self.node.clone();
        let checked = move |target: &Target, report: Report| {
            if let Some((node, source)) = node.zip(source) {
                let storage = node.session.storage().unwrap_or_default();
                if let Err(why) = node.own_files.check_source(&source, &storage) {
                    return Ok(Err(why));
                }
            }
            work(target, report).map(Ok)
        };
        self.on_file(file, checked)
            .await?
            .map_err(|error| Status::failed_precondition(error.to_string()))
    }

    /// Like [`Self::on_file`], but with a timeout. It is for calls that report no progress to their caller.
    async fn on_file_briefly<T: Send + 'static>(
        &self,
        file: FileRef,
        work: impl FnOnce(&Target, Report) -> volume::Result<T> + Send + 'static,
    ) -> Result<T, Status> {
        let path = file.target.path().to_owned();
        tokio::time::timeout(CALL_TIMEOUT, self.on_file(file, work)).await.map_err(|_| {
            Status::deadline_exceeded(format!(
                "the storage of `{}` did not answer within {} s, so the outcome is unknown; check its \
                 mount on this node",
                path.display(),
                CALL_TIMEOUT.as_secs()
            ))
        })?
    }
}

type Answered<T> = Result<Response<T>, Status>;
type Replies<T> = BoxStream<'static, Result<T, Status>>;

#[tonic::async_trait]
impl HostFiles for FilesService {
    type CreateFileStream = Replies<v1::FileProgress>;
    type ReadFileStream = Replies<v1::DataFrame>;
    type ReadFileFromStream = Replies<v1::DataFrame>;
    type CopyStorageStream = Replies<v1::FileProgress>;

    async fn check_storage(&self, request: Request<v1::StorageRef>) -> Answered<v1::StorageSpace> {
        let volume::Space { total_bytes, free_bytes } =
            self.check_mounted(Storage::parse(request.into_inner())?).await?;
        Ok(Response::new(v1::StorageSpace { total_bytes, free_bytes }))
    }

    async fn mark_storage(&self, request: Request<v1::StorageRef>) -> Answered<v1::StorageRef> {
        let path = request.into_inner().path;
        let root = parse_path(&path)?;
        let marker =
            self.check(root.clone(), move |cluster| storages::mark(&root, cluster)).await?;
        Ok(Response::new(v1::StorageRef { path, marker }))
    }

    async fn create_file(
        &self,
        request: Request<v1::CreateFileRequest>,
    ) -> Answered<Self::CreateFileStream> {
        let v1::CreateFileRequest {
            file,
            source,
            bytes,
            bytes_per_s,
            resumable,
            key_from,
            on_demand,
        } = request.into_inner();
        let bytes_per_s = NonZeroU64::new(bytes_per_s);
        let options = volume::CreateOptions { bytes, bytes_per_s, resumable, on_demand };
        let (file, source) = (FileRef::parse(file)?, parse_optional_path(&source)?);
        let (this, (progress, reports)) = (self.clone(), streams::progress_channel());
        let (read, keys) = (source.clone(), Arc::clone(&self.keys));
        let key_from = parse_optional_path(&key_from)?.or_else(|| source.clone());
        let create = move |target: &Target, _: Report| {
            if let Some(source) = &source {
                share_key_file(target.path(), source)?;
            }
            key_from.as_deref().map(|path| keys.load(path)).transpose()?;
            keys.provide(target, key_from.as_deref())?;
            let (bytes, path) = (
                volume::create_with(target, source.as_deref(), options, &progress)?,
                target.path(),
            );
            let incomplete = on_demand && is_restoring(path).context("look up", path)?;
            Ok(v1::FileProgress { incomplete, ..streams::finished(bytes) })
        };
        let work = async move { this.on_file_from(file, read, create).await };
        Ok(Response::new(streams::with_progress(work, reports)))
    }

    async fn write_file(
        &self,
        request: Request<Streaming<v1::WriteFileFrame>>,
    ) -> Answered<v1::Done> {
        let mut messages = request.into_inner();
        let v1::WriteFileFrame { file, bytes, resumable, offset, .. } =
            streams::upload_header(&mut messages).await?;
        let (sender, mut frames) = mpsc::channel(QUEUED_FRAMES_MAX);
        let keys = Arc::clone(&self.keys);
        let write = self.on_file(FileRef::parse(file)?, move |target, report| {
            keys.provide(target, None)?;
            let frames = std::iter::from_fn(|| frames.blocking_recv());
            volume::upload_from(target, bytes, resumable.then_some(offset), frames, report)
        });
        // Await both futures, so that the `.part` file is removed, or its offset saved, before the caller gets an
        // error.
        let (received, written) = tokio::join!(streams::receive(messages, sender), write);
        received.and(written).map(done)
    }

    async fn get_resume_offset(&self, request: Request<v1::FileRef>) -> Answered<v1::FileProgress> {
        let file = FileRef::parse(Some(request.into_inner()))?;
        let bytes = self.on_file_briefly(file, |target, _| volume::resume_offset(target)).await?;
        Ok(Response::new(v1::FileProgress { bytes, ..Default::default() }))
    }

    async fn read_file(&self, request: Request<v1::FileRef>) -> Answered<Self::ReadFileStream> {
        let request =
            v1::ReadFileRequest { file: Some(request.into_inner()), ..Default::default() };
        self.read_file_from(Request::new(request)).await
    }

    async fn read_file_from(
        &self,
        request: Request<v1::ReadFileRequest>,
    ) -> Answered<Self::ReadFileFromStream> {
        let v1::ReadFileRequest { file, offset, version } = request.into_inner();
        let file = FileRef::parse(file)?;
        let (this, (sender, frames)) = (self.clone(), mpsc::channel(QUEUED_FRAMES_MAX));
        let send = move |frame: volume::Frame, version: &str| {
            let volume::Frame { offset, data, total_bytes, last } = frame;
            let frame = v1::DataFrame {
                offset,
                data,
                total_bytes,
                last,
                version: version.into(),
                ..Default::default()
            };
            sender.blocking_send(frame).map_err(|_| VolumeError::Cancelled)
        };
        let keys = Arc::clone(&self.keys);
        let read = move |target: &Target, report: Report| {
            keys.load(target.path())?;
            volume::download_from(target.path(), offset, &version, send, report)
        };
        let source = Some(file.target.path().to_owned());
        let work = async move { this.on_file_from(file, source, read).await };
        Ok(Response::new(streams::with_frames(work, frames)))
    }

    async fn grow_file(&self, request: Request<v1::GrowFileRequest>) -> Answered<v1::Done> {
        let v1::GrowFileRequest { file, bytes, thin_copy } = request.into_inner();
        let thin_copy = parse_optional_path(&thin_copy)?;
        let file = FileRef::parse(file)?;
        let storage = self.node.as_ref().and_then(|node| node.session.storage());
        let grow = move |target: &Target, _: Report| {
            volume::grow(target, bytes, storage.as_deref(), thin_copy.as_deref())
        };
        self.on_file_briefly(file, grow).await.map(done)
    }

    async fn remove_file(&self, request: Request<v1::FileRef>) -> Answered<v1::Done> {
        let file = FileRef::parse(Some(request.into_inner()))?;
        self.on_file_briefly(file, |target, _| volume::remove(target)).await.map(done)
    }

    async fn replace_file(&self, request: Request<v1::ReplaceFileRequest>) -> Answered<v1::Done> {
        let v1::ReplaceFileRequest { from, to } = request.into_inner();
        let from = parse_path(&from)?;
        let to = FileRef::parse(Some(v1::FileRef { storage: None, path: to }))?;
        self.on_file_briefly(to, move |to, _| volume::replace(&from, to.path())).await.map(done)
    }

    async fn adopt_file(
        &self,
        request: Request<v1::AdoptFileRequest>,
    ) -> Answered<v1::AdoptFileReply> {
        use v1::adopt_file_request::Step;
        let v1::AdoptFileRequest { step, file, source, may_link } = request.into_inner();
        let step = Step::try_from(step)
            .map_err(|_| Status::unimplemented("this agent does not know the step"))?;
        let (file, source) = (FileRef::parse(file)?, parse_path(&source)?);
        let node = self.node.clone();
        let adopt = move |target: &Target, _: Report| {
            // A checkpoint's disk may be copied, but not taken away, so `on_file_from` is too lenient.
            if let Some(node) = node {
                let storage = node.session.storage().unwrap_or_default();
                if let Err(why) = node.own_files.check("file", &source, &storage) {
                    return Err(VolumeError::Refused(why.to_string()));
                }
            }
            match step {
                Step::Check => volume::adopt::check(target, &source),
                Step::Take => volume::adopt::take(target, &source, may_link).map(|()| false),
                Step::Release => volume::adopt::release(target, &source).map(|()| false),
            }
        };
        let has_reflinks = self.on_file(file, adopt).await?;
        Ok(Response::new(v1::AdoptFileReply { has_reflinks }))
    }

    async fn create_seed(
        &self,
        request: Request<v1::CreateSeedRequest>,
    ) -> Answered<v1::FileProgress> {
        let v1::CreateSeedRequest { file, files, copy_from } = request.into_inner();
        let (file, copy_from) = (FileRef::parse(file)?, parse_optional_path(&copy_from)?);
        let created = self.on_file_briefly(file, move |target, report| {
            volume::create_seed(target, files, copy_from.as_deref(), report)
        });
        Ok(Response::new(streams::finished(created.await?)))
    }

    async fn copy_storage(
        &self,
        request: Request<v1::CopyStorageRequest>,
    ) -> Answered<Self::CopyStorageStream> {
        let from = parse_path(&request.get_ref().from)?;
        let (to, attempt) = parse_storage_copy(request.into_inner())?;
        let (this, (progress, reports)) = (self.clone(), streams::progress_channel());
        let work = async move {
            this.check_mounted(Storage { path: from.clone(), marker: None }).await?;
            let lane = this.check_destination(&to).await?;
            this.threads
                .run(lane, move |_| {
                    if attempt.key.is_empty() {
                        return volume::copy_storage(&from, &to, STORAGE_MARK, &progress);
                    }
                    let copied =
                        volume::resume_storage_copy(&from, &to, STORAGE_MARK, &attempt, &progress)
                            .and_then(|bytes| relocation::mark(&from, &to).map(|()| bytes));
                    // No leader resumes attempt 0, and its own leader may be gone.
                    if copied.is_err() && attempt.number == 0 {
                        let _the_first_error_is_reported =
                            discard_copy(&from, &to, &attempt, &|_| Ok(()));
                    }
                    copied
                })
                .await
                .map(streams::finished)
        };
        Ok(Response::new(streams::with_progress(work, reports)))
    }

    async fn begin_storage_copy(
        &self,
        request: Request<v1::CopyStorageRequest>,
    ) -> Answered<v1::Done> {
        let from = parse_path(&request.get_ref().from)?;
        let (to, attempt) = parse_storage_copy(request.into_inner())?;
        let lane = self.check_destination(&to).await?;
        let begun = self
            .threads
            .run(lane, move |report| volume::begin_storage_copy(&from, &to, &attempt, report));
        begun.await.map(done)
    }

    async fn finish_storage_copy(
        &self,
        request: Request<v1::CopyStorageRequest>,
    ) -> Answered<v1::Done> {
        let (to, attempt) = parse_storage_copy(request.into_inner())?;
        let lane = Lane::Work(Some(to.clone()));
        let finished = self
            .threads
            .run(lane, move |report| volume::finish_storage_copy(&to, &attempt, report));
        finished.await.map(done)
    }

    async fn discard_storage_copy(
        &self,
        request: Request<v1::CopyStorageRequest>,
    ) -> Answered<v1::Done> {
        let from = parse_path(&request.get_ref().from)?;
        let (to, attempt) = parse_storage_copy(request.into_inner())?;
        let lane = Lane::Work(Some(to.clone()));
        let discarded =
            self.threads.run(lane, move |report| discard_copy(&from, &to, &attempt, report));
        discarded.await.map(done)
    }
}

/// Removes the copy of a storage whose move was given up, and the mark on the storage.
fn discard_copy(from: &Path, to: &Path, attempt: &Attempt, report: Report) -> volume::Result<()> {
    let discarded = volume::discard_storage_copy(to, STORAGE_MARK, attempt, report);
    // A delayed call must not undo the mark of a later move to the same directory.
    if !to.join(STORAGE_MARK).exists() {
        relocation::unmark(from, to)?;
    }
    discarded
}

/// The destination and the attempt of a storage copy.
fn parse_storage_copy(request: v1::CopyStorageRequest) -> Result<(PathBuf, Attempt), Status> {
    let v1::CopyStorageRequest { to, key, attempt, .. } = request;
    Ok((parse_path(&to)?, Attempt { key, number: attempt }))
}

fn done((): ()) -> Response<v1::Done> {
    Response::new(v1::Done {})
}

fn parse_path(text: &str) -> Result<PathBuf, Status> {
    checked_path(text).map_err(status)
}

fn parse_optional_path(text: &str) -> Result<Option<PathBuf>, Status> {
    if text.is_empty() {
        return Ok(None);
    }
    parse_path(text).map(Some)
}
