//! Long requests that stream their progress, and the volumes that they create.

use std::sync::Arc;

use bellwether_core::Vm;
use bellwether_core::storage::catalog::{
    CatalogChange, DEFAULT_STORAGE, Finished, Volume, VolumeKind, VolumeState,
};
use bellwether_proto::v1;
use bellwether_types::vm::VmSpec;
use tonic::Status;
use uuid::Uuid;

use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::files::{self, Worker};
use crate::base::inventory::Hold;
use crate::tasks::progress::Progress;

const SECTOR_BYTES: u64 = 512;

impl Progress {}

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
