//! The `HostRecovery` service: answers the requests of a cluster that is being recovered, and writes backups of the
//! cluster's configuration.

mod backups;
mod contents;
pub(crate) mod hardware;
pub(crate) mod moves;
pub(crate) mod notice;
pub(crate) mod relocation;
mod safeguards;
mod survey;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bellwether_broker::fs::{Open, replace_durably};
use bellwether_proto::v1;
use bellwether_proto::v1::host_recovery_server::{HostRecovery, HostRecoveryServer};
use tonic::{Request, Response, Status};

pub(crate) use self::backups::backup_dir;
use self::notice::Notice;
use crate::files::FilesService;
use crate::node::Node;
use crate::renewal::known_controller;
use crate::storage::{self, StorageError};

/// The size limit of a request. It is large, because a configuration backup holds the cluster's whole state.
const REQUEST_BYTES_MAX: usize = 512 << 20;

type Answered<T> = Result<Response<T>, Status>;

pub fn server(node: Arc<Node>) -> HostRecoveryServer<RecoveryService> {
    let service =
        RecoveryService { files: FilesService::new(Arc::clone(&node)), node, turn: Arc::default() };
    HostRecoveryServer::new(service).max_decoding_message_size(REQUEST_BYTES_MAX)
}

pub struct RecoveryService {
    node: Arc<Node>,
    files: FilesService,
    /// Held by the thread that works on the storage, so that a hung mount blocks only one thread.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl RecoveryService {
    async fn on_storage<T: Send + 'static>(
        &self,
        root: String,
        work: impl FnOnce(PathBuf) -> Result<T, StorageError> + Send + 'static,
    ) -> Answered<T> {
        let turn = Arc::clone(&self.turn).lock_owned().await;
        let cluster = self.node.cluster;
        let done = blocking(move || {
            let _turn = turn;
            let root = PathBuf::from(root);
            storage::check_root(&root)?;
            storage::require_owner(&root, cluster)?;
            work(root)
        });
        done.await?
            .map(Response::new)
            .map_err(|error| Status::failed_precondition(error.to_string()))
    }

    /// Like [`Self::on_storage`], but tells a full storage from other errors.
    async fn record_on_storage(
        &self,
        root: String,
        record: impl FnOnce(PathBuf) -> Result<(), StorageError> + Send + 'static,
    ) -> Answered<v1::Done> {
        let recorded = self.on_storage(root, move |root| match record(root) {
            Err(error) if error.is_full() => Ok(Err(Status::resource_exhausted(error.to_string()))),
            recorded => recorded.map(Ok),
        });
        recorded.await?.into_inner()?;
        Ok(Response::new(v1::Done {}))
    }
}

#[tonic::async_trait]
impl HostRecovery for RecoveryService {
    async fn announce_recovery(
        &self,
        request: Request<v1::RecoveryAnnouncement>,
    ) -> Answered<v1::Done> {
        let v1::RecoveryAnnouncement { term, controllers, storage, members_below } =
            request.into_inner();
        let controllers = controllers.iter().filter_map(known_controller).collect();
        let notice = Notice { term, controllers, members_below };
        let newest = notice::apply_notice(&self.node, &notice)
            .map_err(|error| Status::unavailable(error.to_string()))?;
        if newest > term {
            return Err(Status::failed_precondition(
                "the cluster was recovered again since; only its newest recovery counts",
            ));
        }
        self.on_storage(storage, move |root| {
            notice::publish(&root, &notice)?;
            Ok(v1::Done {})
        })
        .await
    }

    async fn survey_node(&self, _: Request<v1::SurveyRequest>) -> Answered<v1::NodeSurvey> {
        let node = Arc::clone(&self.node);
        let read = blocking(move || survey::of_node(&node)).await?;
        read.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    async fn survey_storage(
        &self,
        request: Request<v1::SurveyRequest>,
    ) -> Answered<v1::StorageSurvey> {
        let v1::SurveyRequest { storage, disks } = request.into_inner();
        self.on_storage(storage, move |root| {
            relocation::require_current(&root)?;
            survey::of_storage(&root, disks)
        })
        .await
    }

    async fn survey_claim(
        &self,
        request: Request<v1::SurveyClaimRequest>,
    ) -> Answered<v1::SurveyedClaim> {
        let v1::SurveyClaimRequest { storage, vm_id } = request.into_inner();
        let root = PathBuf::from(storage);
        let vm = crate::wire::vm_id(&vm_id)?;
        // A failover waits for this, so it does not queue behind other work on the storage.
        let read = blocking(move || survey::claim(&root, vm)).await?;
        read.map(Response::new).map_err(|error| Status::failed_precondition(error.to_string()))
    }

    async fn survey_files(&self, request: Request<v1::StorageRef>) -> Answered<v1::FileSurvey> {
        let storage = request.into_inner();
        let root = PathBuf::from(&storage.path);
        self.files.require_mounted(storage).await?;
        let read = blocking(move || contents::files(&root)).await?;
        read.map(Response::new).map_err(|error| Status::failed_precondition(error.to_string()))
    }

    async fn record_fills(&self, request: Request<v1::RecordFillsRequest>) -> Answered<v1::Done> {
        let v1::RecordFillsRequest { storage, vm_id, fills } = request.into_inner();
        let vm = crate::wire::vm_id(&vm_id)?;
        self.on_storage(storage, move |root| {
            moves::record_fills(&root, vm, &fills)?;
            Ok(v1::Done {})
        })
        .await
    }

    async fn record_test_vm(
        &self,
        request: Request<v1::RecordTestVmRequest>,
    ) -> Answered<v1::Done> {
        let v1::RecordTestVmRequest { storage, vm } = request.into_inner();
        let test = vm.unwrap_or_default();
        let vm = crate::wire::vm_id(&test.vm_id)?;
        self.on_storage(storage, move |root| {
            moves::record_test_vm(&root, vm, &test)?;
            Ok(v1::Done {})
        })
        .await
    }

    async fn record_safeguards(
        &self,
        request: Request<v1::RecordSafeguardsRequest>,
    ) -> Answered<v1::Done> {
        let v1::RecordSafeguardsRequest { storage, records, keeps_earlier_witnesses } =
            request.into_inner();
        self.record_on_storage(storage, move |root| {
            safeguards::record(&root, records.unwrap_or_default(), keeps_earlier_witnesses)
        })
        .await
    }

    async fn check_move_mark(
        &self,
        request: Request<v1::MoveMarkRequest>,
    ) -> Answered<v1::MoveMark> {
        let v1::MoveMarkRequest { storage, remove } = request.into_inner();
        self.on_storage(storage, move |root| {
            Ok(v1::MoveMark { version: relocation::check_mark(&root, remove.as_deref())? })
        })
        .await
    }

    async fn store_configuration(
        &self,
        request: Request<v1::StoreConfigurationRequest>,
    ) -> Answered<v1::ConfigurationBackupPart> {
        let v1::StoreConfigurationRequest { storage, created_at_ms, data } = request.into_inner();
        self.on_storage(storage, move |root| {
            let path = backups::store(&root, created_at_ms, &data)?.display().to_string();
            Ok(v1::ConfigurationBackupPart { path, data: Vec::new() })
        })
        .await
    }

    async fn record_disk_move(
        &self,
        request: Request<v1::RecordDiskMoveRequest>,
    ) -> Answered<v1::Done> {
        let v1::RecordDiskMoveRequest { storage, disk, is_committed } = request.into_inner();
        let disk = disk.unwrap_or_default();
        let vm = crate::wire::vm_id(&disk.vm_id)?;
        let record = move |root: PathBuf| {
            if is_committed {
                moves::confirm(&root, vm, [Path::new(&disk.to)])
            } else {
                moves::begin(&root, vm, &disk)
            }
        };
        self.record_on_storage(storage, record).await
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Status> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Status::internal(error.to_string()))
}

/// The names in a directory.
fn names_in(dir: &Path) -> Result<Vec<String>, StorageError> {
    let failed = |source| StorageError::Io { operation: "read", path: dir.into(), source };
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        names.push(entry.map_err(failed)?.file_name().to_string_lossy().into_owned());
    }
    Ok(names)
}

/// Writes a file on the storage atomically, even if another node writes the same file at the same time.
fn write_shared(path: &Path, bytes: &[u8]) -> Result<(), StorageError> {
    let scratch = path.with_extension(format!("new-{}", uuid::Uuid::new_v4()));
    let how = Open::write().create_new(0o600);
    let written = replace_durably(path, &scratch, how, |file| file.write_all(bytes)).map(drop);
    written.map_err(|source| StorageError::Io { operation: "write", path: path.into(), source })
}
