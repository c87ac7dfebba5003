//! Long requests that stream their progress, and the volumes that they create.

use std::sync::Arc;

use bellwether_core::Vm;
use bellwether_core::catalog::{
    CatalogChange, DEFAULT_STORAGE, Finished, Volume, VolumeKind, VolumeState,
};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::vm::VmSpec;
use futures::stream;
use tokio::sync::mpsc;
use tonic::{Response, Status, Streaming};
use uuid::Uuid;

use super::BoxStream;
use super::copy_task::CopyTask;
use crate::api::refusal;
use crate::controller::Controller;
use crate::files::{self, Worker};
use crate::inventory::Hold;

const SECTOR_BYTES: u64 = 512;

pub(super) type Work = BoxStream<v1::WorkProgress>;

/// Where work reports how far it is. Reports that the client is too slow for are dropped.
pub struct Progress {
    reports: mpsc::Sender<v1::WorkProgress>,
    task: Option<Arc<CopyTask>>,
}

/// Runs `work` while the stream is read, so that a client that goes away cancels it.
pub(super) fn run<F>(work: impl FnOnce(Progress) -> F) -> Work
where
    F: Future<Output = Result<v1::WorkProgress, Status>> + Send + 'static,
{
    let (sender, reports) = mpsc::channel(8);
    let running = Some((Box::pin(work(Progress { reports: sender, task: None })), reports));
    Box::pin(stream::unfold(running, |running| async move {
        let (mut work, mut reports) = running?;
        tokio::select! {
            Some(report) = reports.recv() => Some((Ok(report), Some((work, reports)))),
            result = &mut work => Some((result.map(|last| v1::WorkProgress { done: true, ..last }), None)),
        }
    }))
}

impl Progress {
    /// For short work within a request that has no stream.
    pub(super) fn unread() -> Self {
        Self { reports: mpsc::channel(1).0, task: None }
    }

    pub fn report(&self, step: &str, bytes: u64, total_bytes: u64) {
        let mut report =
            v1::WorkProgress { step: step.into(), bytes, total_bytes, ..Default::default() };
        if let Some(task) = &self.task {
            task.note_progress(bytes, total_bytes);
            report.task = task.id.0;
        }
        let _dropped_if_full = self.reports.try_send(report);
    }

    pub(super) fn of_task(self, task: Arc<CopyTask>) -> Self {
        Self { task: Some(task), ..self }
    }

    /// Waits until the request's task is cancelled, and returns who did that.
    pub(super) async fn cancellation(&self) -> String {
        match &self.task {
            Some(task) => task.cancellation().await,
            None => std::future::pending().await,
        }
    }

    /// Passes a node's copy on as `step`, and returns the size of the result. Cancelling the task ends the copy.
    pub async fn follow(
        &self,
        step: &str,
        worker: &Worker,
        started: Result<Response<Streaming<v1::FileProgress>>, Status>,
    ) -> Result<u64, Status> {
        let copy = self.relay(step, worker, started);
        match &self.task {
            Some(task) => task.unless_cancelled(copy).await,
            None => copy.await,
        }
    }

    async fn relay(
        &self,
        step: &str,
        worker: &Worker,
        started: Result<Response<Streaming<v1::FileProgress>>, Status>,
    ) -> Result<u64, Status> {
        failpoint::hold("copy.begun").await;
        let mut copy = started.map_err(|status| worker.failed(&status))?.into_inner();
        while let Some(report) = copy.message().await.map_err(|status| worker.failed(&status))? {
            if report.done {
                return Ok(report.total_bytes);
            }
            self.report(step, report.bytes, report.total_bytes);
        }
        Err(worker.failed(&Status::aborted("the copy ended early")))
    }
}

/// The volumes that one request is creating. If the request is dropped, the leader cleans them up.
pub struct NewVolumes {
    controller: Arc<Controller>,
    added: Vec<(String, Hold)>,
    /// Those whose files are complete.
    pub finished: Finished,
    /// The bandwidth limit of their copies; 0 for none.
    pub bytes_per_s: u64,
}

/// A volume that is recorded and has no file yet, and the node that is to write it.
pub struct Target {
    pub file: v1::FileRef,
    pub worker: Worker,
}

/// A volume to add. An empty storage name means the default storage.
pub fn volume(kind: VolumeKind, name: &str, storage: &str, source: &str) -> Volume {
    Volume {
        name: name.into(),
        kind,
        storage: if storage.is_empty() { DEFAULT_STORAGE } else { storage }.into(),
        bytes: 0,
        state: VolumeState::Creating,
        created_at: 0,
        source: source.into(),
        pool: String::new(),
        peak_bytes: 0,
    }
}

/// A volume for a VM that is expected to get this size, which counts against the quota of the VM's pool at once.
pub fn for_vm(volume: Volume, vm: &Vm, bytes: u64) -> Volume {
    Volume { pool: vm.profile.pool.clone(), bytes: bytes - bytes % SECTOR_BYTES, ..volume }
}

/// Eight random hexadecimal digits.
pub fn random_suffix() -> String {
    format!("{:08x}", Uuid::new_v4().as_fields().0)
}

impl NewVolumes {
    pub fn new(controller: &Arc<Controller>) -> Self {
        Self {
            controller: Arc::clone(controller),
            added: Vec::new(),
            finished: Finished::new(),
            bytes_per_s: 0,
        }
    }

    /// Records a volume, for a VM if one is given.
    pub async fn add(&mut self, volume: Volume, vm: Option<&VmSpec>) -> Result<Target, Status> {
        self.add_as(&volume.name.clone(), volume, vm).await
    }

    /// The same for a volume whose file is named after `stem`.
    pub async fn add_as(
        &mut self,
        stem: &str,
        volume: Volume,
        vm: Option<&VmSpec>,
    ) -> Result<Target, Status> {
        let storage = self.controller.state().storage(&volume.storage).map_err(refusal)?;
        let worker = Worker::find(&self.controller, &storage, vm).await?;
        let plural = if volume.kind == VolumeKind::Nvram { "" } else { "s" };
        let file = format!("{}{plural}/{stem}-{}.raw", volume.kind.as_str(), random_suffix());
        let path = storage.path.join(file).display().to_string();
        self.added.extend(self.controller.inventory.hold(&path).map(|hold| (path.clone(), hold)));
        files::change(&self.controller, CatalogChange::AddVolume { path: path.clone(), volume })
            .await?;
        Ok(Target {
            file: v1::FileRef { storage: Some(files::storage_ref(&storage)), path },
            worker,
        })
    }

    /// Creates the file as a copy of `source`, or empty. `bytes` is its size, or 0 for the source's.
    pub async fn fill(
        &mut self,
        Target { file, worker }: Target,
        (source, bytes): (&str, u64),
        step: &str,
        progress: &Progress,
    ) -> Result<String, Status> {
        let path = file.path.clone();
        let request = v1::CreateFileRequest {
            file: Some(file),
            source: source.into(),
            bytes,
            bytes_per_s: self.bytes_per_s,
        };
        progress.report(step, 0, 0);
        let bytes = progress
            .follow(step, &worker, worker.client.clone().create_file(request).await)
            .await?;
        self.finished.insert(path.clone(), bytes);
        Ok(path)
    }

    /// Passes a request's result on. After a failure, it first removes the volumes that are not complete.
    pub async fn settle<T>(self, result: Result<T, Status>) -> Result<T, Status> {
        for (path, _hold) in self.added.iter().filter(|_| result.is_err()) {
            let state = self.controller.state().catalog.volumes.get(path).map(|it| it.state);
            if state.is_some_and(|state| state != VolumeState::Ready) {
                let _left_to_the_leader = files::delete_volume(&self.controller, path).await;
            }
        }
        result
    }
}
