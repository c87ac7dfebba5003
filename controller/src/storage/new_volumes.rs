//! The volumes that one request or task is creating.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bellwether_core::State;
use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{
    CatalogChange, DEFAULT_STORAGE, Finished, Volume, VolumeKind, VolumeState,
};
use bellwether_core::tasks::work;
use bellwether_core::{Outcome, Vm};
use bellwether_failpoint as failpoint;
use bellwether_proto::v1;
use bellwether_types::encryption::KeyId;
use bellwether_types::size::SECTOR_BYTES;
use bellwether_types::vm::Spec;
use tonic::{Response, Streaming};
use uuid::Uuid;

use crate::base::commit::{commit, refusal};
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::{self, Worker};
use crate::base::inventory::Hold;
use crate::tasks::{Step, Task};

/// The contents of a new volume's file.
#[derive(Clone, Copy)]
pub enum Content<'a> {
    Empty {
        bytes: u64,
    },
    /// A copy of the file at this path.
    CopyOf(&'a str),
    /// A copy of the file at `source`, grown to `bytes`.
    GrownCopy {
        source: &'a str,
        bytes: u64,
    },
}

/// The volumes being created. The leader cleans up any that are still unfinished when the request is dropped or the
/// task has ended.
pub struct NewVolumes {
    controller: Arc<Controller>,
    task: Option<Arc<Task>>,
    added: Vec<(String, Hold)>,
    /// The volumes whose files are complete.
    pub finished: Finished,
    /// The bandwidth limit for copying data into these volumes; 0 for none.
    pub bytes_per_s: u64,
    /// If set, copies may be left to be filled while their VM runs. It collects the source of each one that is, by its path.
    pub on_demand: Option<BTreeMap<String, String>>,
}

/// A volume that is recorded and has no file yet, and the node that is to write it.
#[derive(Clone)]
pub struct Target {
    pub file: v1::FileRef,
    pub worker: Worker,
}

/// Whether a new file is encrypted, and with which key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Keying {
    /// A disk gets a new key if its storage encrypts by default.
    ByStorage,
    NewKey,
    /// The file is a verbatim copy of one with this key, or of a plain one.
    Same(Option<KeyId>),
}

impl Keying {
    pub fn new_if(is_wanted: bool) -> Self {
        if is_wanted { Self::NewKey } else { Self::ByStorage }
    }

    pub fn key(
        self,
        state: &State,
        storage: &str,
        kind: VolumeKind,
    ) -> Result<Option<KeyId>, Error> {
        let is_default = matches!(kind, VolumeKind::Disk | VolumeKind::Nvram)
            && state.catalog.encrypting.contains(storage);
        match self {
            Self::Same(key) => Ok(key),
            Self::ByStorage if !is_default => Ok(None),
            Self::ByStorage | Self::NewKey => {
                state.check_can_encrypt().map_err(refusal)?;
                let (high, low) = Uuid::new_v4().as_u64_pair();
                Ok(Some(KeyId::new(high ^ low)))
            }
        }
    }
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
        is_from_host: false,
        exported_vm: None,
        has_large_sectors: false,
        export_number: None,
    }
}

/// Assigns a new volume to the VM's pool with its expected size, which counts against the pool's quota at once.
pub fn for_vm(volume: Volume, vm: &Vm, bytes: u64) -> Volume {
    Volume { pool: vm.profile.pool.clone(), bytes: bytes - bytes % SECTOR_BYTES, ..volume }
}

/// The progress text for copying a disk. It uses the name that the user knows: the managed disk's name, or else the
/// file name.
pub fn copying(controller: &Controller, disk: &str) -> String {
    match controller.state().volume_at(Path::new(disk)) {
        Some(volume) => format!("copying {} {}", volume.kind.as_str(), volume.name),
        None => format!("copying {}", Path::new(disk).file_name().unwrap_or_default().display()),
    }
}

/// Eight random hexadecimal digits.
pub fn random_suffix() -> String {
    format!("{:08x}", Uuid::new_v4().as_fields().0)
}

impl NewVolumes {
    pub fn new(controller: &Arc<Controller>) -> Self {
        Self {
            controller: Arc::clone(controller),
            task: None,
            added: Vec::new(),
            finished: Finished::new(),
            bytes_per_s: 0,
            on_demand: None,
        }
    }

    pub fn of_task(task: &Arc<Task>) -> Self {
        Self { task: Some(Arc::clone(task)), ..Self::new(&task.controller) }
    }

    /// Records a volume, for a VM if one is given.
    ///
    /// `role` is a key for the volume within the task. A resumed task that passes the same key gets the same volume,
    /// with any data already written. So the key must identify the contents, for example by naming the source and the
    /// epoch at which the source is read.
    pub async fn add(
        &mut self,
        role: &str,
        volume: Volume,
        vm: Option<&Spec>,
    ) -> Result<Target, Error> {
        self.add_with(role, volume, Keying::ByStorage, vm).await
    }

    /// Like `add`, for a volume whose encryption does not only depend on its storage.
    pub async fn add_with(
        &mut self,
        role: &str,
        volume: Volume,
        keying: Keying,
        vm: Option<&Spec>,
    ) -> Result<Target, Error> {
        let stem = volume.name.clone();
        self.add_as(role, &stem, volume, keying, vm).await
    }

    /// Records a volume like `add_with`, but derives its file name from `stem`.
    pub async fn add_as(
        &mut self,
        role: &str,
        stem: &str,
        volume: Volume,
        keying: Keying,
        vm: Option<&Spec>,
    ) -> Result<Target, Error> {
        let controller = Arc::clone(&self.controller);
        let kind = volume.kind;
        let file_name = |storage: &str| {
            let plural = if kind == VolumeKind::Nvram { "" } else { "s" };
            let extension = if kind == VolumeKind::Export { "ova" } else { "raw" };
            let file = format!("{}{plural}/{stem}-{}", kind.as_str(), random_suffix());
            let key = keying.key(&controller.state(), storage, kind)?;
            Ok(key.map_or_else(|| format!("{file}.{extension}"), |key| key.name(&file)))
        };
        self.add_at(role, volume, vm, file_name).await
    }

    /// Records a volume. `file_name` gets the name of its storage, and returns its path there.
    pub async fn add_at(
        &mut self,
        role: &str,
        volume: Volume,
        vm: Option<&Spec>,
        file_name: impl FnOnce(&str) -> Result<String, Error>,
    ) -> Result<Target, Error> {
        let known = self.task.as_ref().and_then(|task| Self::recall(task, role));
        let name = known.as_ref().map_or(volume.storage.clone(), |path| {
            self.controller.state().storage_of(Path::new(path)).to_owned()
        });
        let storage = self.controller.state().storage(&name).map_err(refusal)?;
        let worker = Worker::find(&self.controller, &storage, vm).await?;
        let file = file_name(&name)?;
        let path = known.clone().unwrap_or_else(|| storage.path.join(file).display().to_string());
        self.added.extend(self.controller.inventory.hold(&path).map(|hold| (path.clone(), hold)));
        if known.is_none() {
            let step = Step::new(format!("volume for {role}"), &path)
                .using(work::Target::Volume(path.clone()));
            self.commit(
                step,
                Change::Catalog(CatalogChange::AddVolume { path: path.clone(), volume }),
            )
            .await?;
        } else if self
            .controller
            .state()
            .volume_at(Path::new(&path))
            .is_none_or(|it| it.state != VolumeState::Creating)
        {
            return Err(Error::refused(format!(
                "{path} was deleted before it was complete; try again"
            )));
        }
        Ok(Target {
            file: v1::FileRef { storage: Some(files::storage_ref(&storage)), path },
            worker,
        })
    }

    /// The path of the volume that a task has recorded under the key `role`.
    pub fn recall(task: &Task, role: &str) -> Option<String> {
        task.read(|work| Self::recorded_in(work, role))
    }

    /// Like `recall`, for any task in the replicated state.
    pub fn recorded_in(work: &work::Work, role: &str) -> Option<String> {
        prost::Message::decode(work.steps.get(&format!("volume for {role}"))?.as_slice()).ok()
    }

    /// Commits a change, as a step of the task if there is one.
    pub async fn commit(&self, step: Step, change: Change) -> Result<Outcome, Error> {
        match &self.task {
            Some(task) => task.commit(step, change).await,
            None => commit(&self.controller, change).await,
        }
    }

    /// Creates the file, and returns its path.
    pub async fn fill(
        &mut self,
        target: Target,
        content: Content<'_>,
        step: &str,
    ) -> Result<String, Error> {
        self.write(None, target, content, step).await
    }

    /// Like `fill`, where the source is a checkpoint of `disk`, or the file will replace it. Both use that disk's key.
    pub async fn fill_for(
        &mut self,
        disk: &str,
        target: Target,
        content: Content<'_>,
        step: &str,
    ) -> Result<String, Error> {
        self.write(Some(disk), target, content, step).await
    }

    async fn write(
        &mut self,
        key_from: Option<&str>,
        Target { file, worker }: Target,
        content: Content<'_>,
        step: &str,
    ) -> Result<String, Error> {
        // In the request, an empty source means an empty file, and 0 bytes mean the source's size.
        let (source, bytes) = match content {
            Content::Empty { bytes } => ("", bytes),
            Content::CopyOf(source) => (source, 0),
            Content::GrownCopy { source, bytes } => (source, bytes),
        };
        let path = file.path.clone();
        let request = v1::CreateFileRequest {
            file: Some(file),
            source: source.into(),
            key_from: key_from.unwrap_or_default().into(),
            bytes,
            bytes_per_s: self.bytes_per_s,
            on_demand: self.on_demand.is_some(),
            resumable: match &self.task {
                Some(task) => task.writes_resumably().await?,
                None => false,
            },
        };
        let started = worker.client.clone().create_file(request).await;
        let last = follow_copy(self.task.as_deref(), step, &worker, started).await?;
        self.finished.insert(path.clone(), last.total_bytes);
        if let Some(unfilled) = &mut self.on_demand
            && last.incomplete
        {
            unfilled.insert(path.clone(), source.into());
        }
        Ok(path)
    }

    /// Commits the task's only volume as complete, and records it as the task's result.
    pub async fn finish_one(&self, volume: v1::Volume) -> Result<v1::WorkProgress, Error> {
        let (path, bytes) = (volume.path.clone(), volume.bytes);
        let done = v1::WorkProgress { volume: Some(volume), ..Default::default() };
        self.commit(
            Step::result(done.clone()),
            Change::Catalog(CatalogChange::FinishVolume { path, bytes }),
        )
        .await?;
        Ok(done)
    }

    /// Returns `result` unchanged. If it is an error, the volumes that are not complete are removed first.
    pub async fn settle<T>(self, result: Result<T, Error>) -> Result<T, Error> {
        if result.is_ok() {
            return result;
        }
        for (path, _hold) in &self.added {
            let state = self.controller.state().catalog.volumes.get(path).map(|it| it.state);
            if state.is_some_and(|state| state != VolumeState::Ready) {
                let _left_to_the_leader = files::delete_volume(&self.controller, path).await;
            }
        }
        result
    }
}

/// Reports the progress of a node's copy as `step`, and returns its last report. Cancelling the task ends the
/// copy.
pub async fn follow_copy(
    task: Option<&Task>,
    step: &str,
    worker: &Worker,
    started: Result<Response<Streaming<v1::FileProgress>>, tonic::Status>,
) -> Result<v1::FileProgress, Error> {
    let report = |bytes, total_bytes| {
        task.iter().for_each(|it| it.progress.report(step, bytes, total_bytes))
    };
    let copy = async {
        report(0, 0);
        failpoint::hold("copy.begun").await;
        let mut copy = started.map_err(|status| worker.failed(&status.into()))?.into_inner();
        while let Some(next) =
            copy.message().await.map_err(|status| worker.failed(&status.into()))?
        {
            if next.done {
                return Ok(next);
            }
            report(next.bytes, next.total_bytes);
        }
        Err(worker.failed(&Error::aborted("the copy ended early")))
    };
    match task {
        Some(task) => task.unless_cancelled(copy).await,
        None => copy.await,
    }
}
