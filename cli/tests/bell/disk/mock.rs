//! A controller that keeps its volumes in memory, and serves only the calls of disks and images.

use std::collections::BTreeMap;
use std::sync::Arc;

use bellwether_proto::v1::*;
use parking_lot::Mutex;
use tonic::{Status, Streaming};

use crate::support::Lab;
use crate::support::routes::{Call, Replies, Reply, replies};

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
    lab.serve_calls(route)
}

async fn route(call: Call<State>) -> Reply {
    match call.method.as_str() {
        "ListStorages" => call.unary(|state, it| state.list_storages(it)).await,
        "ListVolumes" => call.unary(|state, it| state.list_volumes(it)).await,
        "DeleteVolume" => call.unary(State::delete_volume).await,
        "ResizeVolume" => call.unary(State::resize_volume).await,
        "CreateDisk" => call.stream(State::create_disk).await,
        "MoveDefaultStorage" => call.stream(|state, it| state.move_storage(it)).await,
        "GetUpload" => call.unary(|state, it| state.get_upload(it)).await,
        "DownloadExport" => call.stream(State::download_export).await,
        "Upload" => call.receive(upload).await,
        _ => call.unimplemented(),
    }
}

async fn upload(
    state: Shared,
    mut frames: Streaming<UploadFrame>,
) -> Result<Replies<Volume>, Status> {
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
            return replies([
                state.add(Volume { kind, name, source, ..Default::default() }, contents)
            ]);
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

    fn move_storage(&self, request: MoveStorageRequest) -> Result<Replies<WorkProgress>, Status> {
        let half =
            WorkProgress { step: "copying".into(), bytes: 1, total_bytes: 2, ..Default::default() };
        let done = WorkProgress { done: true, ..Default::default() };
        replies([half].into_iter().chain((request.path != "/broken").then_some(done)))
    }

    fn get_upload(&self, _: UploadRequest) -> Result<UploadStatus, Status> {
        self.interrupted.as_ref().map(|it| it.0.clone()).ok_or(Status::not_found("no such upload"))
    }

    /// Sends a frame for each byte that is not zero.
    fn download_export(
        &mut self,
        request: DownloadExportRequest,
    ) -> Result<Replies<DataFrame>, Status> {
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

    fn create_disk(&mut self, request: NewDisk) -> Result<Replies<WorkProgress>, Status> {
        let disk = Volume { kind: "disk".into(), name: request.name, ..Default::default() };
        let volume = Some(self.add(disk, vec![0; request.bytes as usize]));
        replies([WorkProgress { done: true, volume, ..Default::default() }])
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
