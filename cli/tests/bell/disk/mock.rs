//! A controller that keeps its volumes in memory, and serves only the calls of disks and images.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;

use bellwether_proto::v1::*;
use parking_lot::Mutex;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use crate::support::Lab;

#[derive(Default)]
pub struct State {
    /// The volumes by name, with their contents.
    pub volumes: BTreeMap<String, (Volume, Vec<u8>)>,
    /// The total number of bytes uploaded.
    pub uploaded_bytes: usize,
    /// An upload of the volume with this name fails because the storage is full.
    pub full_at: String,
    /// The leader changes once, when an upload or a download has reached this offset.
    pub interrupt_at: Option<usize>,
    /// The total number of bytes downloaded.
    pub downloaded_bytes: usize,
    /// The contents that an export gets when its download is interrupted.
    pub replacement: Option<Vec<u8>>,
    /// Downloads have no version and ignore their offset, as with an agent of release 0.2.
    pub has_older_agent: bool,
    /// The interrupted upload, and its contents so far.
    interrupted: Option<(UploadStatus, Vec<u8>)>,
}

pub type Shared = Arc<Mutex<State>>;

/// Starts a mock controller, and points the current `bell` context of `lab` at it.
pub fn serve(lab: &Lab) -> Shared {
    let state = Shared::default();
    let shared = Arc::clone(&state);
    lab.serve_routes(move |request| route(Arc::clone(&shared), request));
    state
}

async fn route(
    state: Shared,
    call: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    macro_rules! answer {
        ($kind:ident, $method:ident) => {{
            let handler = service_fn(move |request: Request<_>| {
                ready(state.lock().$method(request.into_inner()).map(Response::new))
            });
            Grpc::new(ProstCodec::default()).$kind(handler, call).await
        }};
    }
    let method = call.uri().path().rsplit('/').next().unwrap().to_owned();
    Ok(match method.as_str() {
        "ListStorages" => answer!(unary, list_storages),
        "ListVolumes" => answer!(unary, list_volumes),
        "DeleteVolume" => answer!(unary, delete_volume),
        "ResizeVolume" => answer!(unary, resize_volume),
        "CreateDisk" => answer!(server_streaming, create_disk),
        "MoveDefaultStorage" => answer!(server_streaming, move_storage),
        "GetUpload" => answer!(unary, get_upload),
        "DownloadExport" => answer!(server_streaming, download_export),
        "Upload" => {
            let handler = service_fn(move |request| upload(Arc::clone(&state), request));
            Grpc::new(ProstCodec::default()).client_streaming(handler, call).await
        }
        _ => Status::unimplemented(method).into_http(),
    })
}

async fn upload(
    state: Shared,
    request: Request<Streaming<UploadFrame>>,
) -> Result<Response<Volume>, Status> {
    let mut frames = request.into_inner();
    let UploadHeader { kind, name, bytes, source, resume_key, offset, .. } =
        frames.message().await?.unwrap().header.unwrap();
    if name == state.lock().full_at {
        return Err(Status::resource_exhausted("storage default is full"));
    }
    let kept = state.lock().interrupted.take();
    let (mut contents, mut end) =
        (kept.map_or(vec![0; bytes as usize], |it| it.1), offset as usize);
    while let Some(frame) = frames.message().await? {
        let DataFrame { offset, data, last, .. } = frame.data.unwrap();
        let mut state = state.lock();
        if last {
            return Ok(Response::new(
                state.add(Volume { kind, name, source, ..Default::default() }, contents),
            ));
        }
        assert!(offset as usize >= end && data.len() <= 1 << 20);
        end = offset as usize + data.len();
        contents[offset as usize..end].copy_from_slice(&data);
        state.uploaded_bytes += data.len();
        if let Some(stored) = state.interrupt_at.take_if(|it| *it <= end) {
            contents[stored..].fill(0);
            state.uploaded_bytes -= end - stored;
            let upload = UploadStatus { task: 7, resume_key, bytes, offset: stored as u64 };
            state.interrupted = Some((upload, contents));
            return Err(Status::aborted("the leader changed"));
        }
    }
    Err(Status::invalid_argument("the upload is incomplete"))
}

type Stream<T> = tokio_stream::Iter<std::vec::IntoIter<Result<T, Status>>>;

fn stream<T>(items: impl IntoIterator<Item = T>) -> Result<Stream<T>, Status> {
    Ok(tokio_stream::iter(items.into_iter().map(Ok).collect::<Vec<_>>()))
}

impl State {
    pub fn add(&mut self, volume: Volume, contents: Vec<u8>) -> Volume {
        let (path, bytes) = (format!("/m/{}", volume.name), contents.len() as u64);
        let volume =
            Volume { path, bytes, storage: "default".into(), state: "ready".into(), ..volume };
        self.volumes.insert(volume.name.clone(), (volume.clone(), contents));
        volume
    }

    fn list_storages(&self, _: ListStoragesRequest) -> Result<ListStoragesReply, Status> {
        let check =
            |node: &str, problem: &str| StorageCheck { node: node.into(), problem: problem.into() };
        let storage = Storage {
            name: "default".into(),
            path: "/m".into(),
            total_bytes: 100 << 30,
            free_bytes: 5 << 30,
            low_on_space: true,
            growth_bytes_per_day: Some(1 << 30),
            full_in_s: Some(5 * 86_400),
            checks: vec![check("n1", ""), check("n2", "not mounted")],
            ..Default::default()
        };
        Ok(ListStoragesReply { storages: vec![storage] })
    }

    fn move_storage(&self, request: MoveStorageRequest) -> Result<Stream<WorkProgress>, Status> {
        let half =
            WorkProgress { step: "copying".into(), bytes: 1, total_bytes: 2, ..Default::default() };
        let done = WorkProgress { done: true, ..Default::default() };
        stream([half].into_iter().chain((request.path != "/broken").then_some(done)))
    }

    fn get_upload(&self, _: UploadRequest) -> Result<UploadStatus, Status> {
        self.interrupted.as_ref().map(|it| it.0.clone()).ok_or(Status::not_found("no such upload"))
    }

    /// Sends a frame for each byte that is not zero.
    fn download_export(
        &mut self,
        request: DownloadExportRequest,
    ) -> Result<Stream<DataFrame>, Status> {
        let contents = self.volumes[&request.name].1.clone();
        let version = if self.has_older_agent { String::new() } else { format!("{contents:?}") };
        let is_unchanged = !version.is_empty() && version == request.version;
        let start = if is_unchanged { request.offset as usize } else { 0 };
        let interruption = self.interrupt_at.take();
        let empty = DataFrame { total_bytes: contents.len() as u64, version, ..Default::default() };
        let data = contents.iter().enumerate().take(interruption.unwrap_or(usize::MAX)).skip(start);
        let mut frames: Vec<Result<DataFrame, Status>> = data
            .filter(|(_, byte)| **byte != 0)
            .map(|(at, byte)| {
                Ok(DataFrame { offset: at as u64, data: vec![*byte], ..empty.clone() })
            })
            .collect();
        self.downloaded_bytes += frames.len();
        frames.push(match interruption {
            Some(_) => Err(Status::aborted("the leader changed")),
            None => Ok(DataFrame { last: true, ..empty }),
        });
        if let Some(replacement) = self.replacement.take() {
            self.volumes.get_mut(&request.name).unwrap().1 = replacement;
        }
        Ok(tokio_stream::iter(frames))
    }

    fn list_volumes(&self, request: ListVolumesRequest) -> Result<ListVolumesReply, Status> {
        let volumes = self.volumes.values().map(|(volume, _)| volume.clone());
        Ok(ListVolumesReply { volumes: volumes.filter(|it| it.kind == request.kind).collect() })
    }

    fn create_disk(&mut self, request: NewDisk) -> Result<Stream<WorkProgress>, Status> {
        let disk = Volume { kind: "disk".into(), name: request.name, ..Default::default() };
        let volume = Some(self.add(disk, vec![0; request.bytes as usize]));
        stream([WorkProgress { done: true, volume, ..Default::default() }])
    }

    fn resize_volume(&mut self, request: ResizeVolumeRequest) -> Result<Volume, Status> {
        let (volume, _) = self.volumes.remove(&request.name).unwrap();
        Ok(self.add(volume, vec![0; request.bytes as usize]))
    }

    fn delete_volume(&mut self, request: VolumeRequest) -> Result<Done, Status> {
        self.volumes
            .remove(&request.name)
            .map(|_| Done {})
            .ok_or(Status::not_found("no such volume"))
    }
}
