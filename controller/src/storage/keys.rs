//! Wraps and unwraps the keys of encrypted disks (ADR 0061). The keys are on the storages, and not in Raft.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::storage::catalog::{CatalogChange, Storage, VolumeKind};
use bellwether_luks::{DiskKey, KeyError};
use bellwether_pki::ConnectInfo;
use bellwether_proto::v1;
use bellwether_proto::v1::encryption_server::Encryption;
use bellwether_proto::v1::node_keys_server::NodeKeys;
use bellwether_types::NodeId;
use bellwether_types::encryption::KeyId;
use bellwether_types::text::excerpt;
use futures::future::join_all;
use tokio::time::timeout;
use tonic::Status;
use tonic::{Request, Response};

use crate::base::agents::within;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::{self, CALL_TIMEOUT, Worker};
use crate::scope::Requester;
use crate::scope::handler::serve_scoped;
use crate::storage::storages::checked_storage;
use crate::storage::volumes::find_volume;

/// A key file in an old wrapping can appear later: from a copy that was under way, or a storage that was rolled back.
/// So the search is repeated, at intervals that double between these bounds.
const REWRAP_INTERVAL_MIN: Duration = Duration::from_secs(2);
const REWRAP_INTERVAL_MAX: Duration = Duration::from_secs(600);
const LIST_TIMEOUT: Duration = Duration::from_secs(60);
const LIST_BYTES_MAX: usize = 64 << 20;

/// Opens a key file, and says whether that took a former recovery key.
fn open(state: &State, file: &v1::KeyFile) -> Result<(DiskKey, bool), KeyError> {
    let id = KeyId::of(&file.path).ok_or(KeyError::Damaged)?;
    for (age, key) in state.recovery.key.iter().chain(&state.recovery.former_keys).enumerate() {
        match DiskKey::from_wrapped(id, &file.content, &key.0) {
            Err(KeyError::OtherRecoveryKey) => {}
            opened => return opened.map(|key| (key, age > 0)),
        }
    }
    Err(KeyError::OtherRecoveryKey)
}

fn wrap(state: &State, path: String, key: &DiskKey) -> Result<v1::KeyFile, Error> {
    let missing = || Error::refused("the cluster has no recovery key");
    Ok(v1::KeyFile {
        path,
        content: key.wrap(&state.recovery.key.as_ref().ok_or_else(missing)?.0)?,
    })
}

fn reveal(state: &State, file: &v1::KeyFile) -> Result<v1::DiskKey, Error> {
    let (key, _) = open(state, file).map_err(|error| Error::refused(error.to_string()))?;
    Ok(v1::DiskKey { key: key.passphrase() })
}

async fn list(
    controller: &Controller,
    storage: &Storage,
) -> Result<(Worker, Vec<v1::KeyFile>), Error> {
    let worker = Worker::find(controller, storage, None).await?;
    let mut client = worker.keys.clone().max_decoding_message_size(LIST_BYTES_MAX);
    let listed = client.list_key_files(within(LIST_TIMEOUT, files::storage_ref(storage))).await;
    let files = listed.map_err(|status| worker.failed(&status.into()))?.into_inner().files;
    Ok((worker, files))
}

/// The encrypted files on a storage whose keys are wrapped by a recovery key that the cluster does not have.
pub async fn under_unknown_key(
    controller: &Controller,
    storage: &Storage,
) -> Result<Vec<String>, Error> {
    let (_, mut files) = list(controller, storage).await?;
    let state = controller.state();
    files.retain(|file| matches!(open(&state, file), Err(KeyError::OtherRecoveryKey)));
    Ok(files.into_iter().map(|file| file.path).collect())
}

/// Wraps the disks' keys again after the recovery key was replaced. Runs while this controller leads.
pub async fn rewrap_keys(controller: Arc<Controller>) {
    let (mut states, mut interval) = (controller.raft.watch_state(), REWRAP_INTERVAL_MIN);
    loop {
        let (former, storages) = {
            let state = controller.state();
            (state.recovery.former_keys.clone(), state.storages())
        };
        if !former.is_empty() {
            for (name, storage) in &storages {
                if let Err(error) = rewrap(&controller, storage).await {
                    tracing::warn!(
                        storage = name,
                        error = error.message(),
                        "cannot rewrap the disk keys yet"
                    );
                }
            }
        }
        let replaced = states.wait_for(|view| view.state.recovery.former_keys != former);
        interval = match timeout(interval, replaced).await {
            Ok(Ok(_)) => REWRAP_INTERVAL_MIN,
            Ok(Err(_raft_has_stopped)) => return,
            Err(_) => REWRAP_INTERVAL_MAX.min(2 * interval),
        };
    }
}

async fn rewrap(controller: &Controller, storage: &Storage) -> Result<(), Error> {
    let (mut worker, files) = list(controller, storage).await?;
    let mut result = Ok(());
    for file in files {
        let Ok((key, true)) = open(&controller.state(), &file) else { continue };
        let request = within(CALL_TIMEOUT, wrap(&controller.state(), file.path, &key)?);
        bellwether_failpoint::hold("keys.rewrapping").await;
        result = result.and(worker.keys.replace_key_file(request).await.map(drop));
    }
    result.map_err(Error::from)
}

serve_scoped! {
    service Encryption {
        fn set_storage_encryption(v1::StorageEncryptionRequest) -> v1::Storage
            = set_storage_encryption;
        fn check_disk_keys(v1::CheckDiskKeysRequest) -> v1::DiskKeyReport = check_disk_keys;
        fn export_disk_key(v1::ExportDiskKeyRequest) -> v1::DiskKey = export_disk_key;
    }
}

async fn set_storage_encryption(
    controller: &Controller,
    _: &Requester,
    v1::StorageEncryptionRequest { name, encrypt }: v1::StorageEncryptionRequest,
) -> Result<v1::Storage, Error> {
    let storage = controller.state().storage(&name).map_err(refusal)?;
    files::change(controller, CatalogChange::SetEncryption { name: name.clone(), encrypt }).await?;
    Ok(checked_storage(controller, &name, &storage).await)
}

async fn check_disk_keys(
    controller: &Controller,
    _: &Requester,
    _: v1::CheckDiskKeysRequest,
) -> Result<v1::DiskKeyReport, Error> {
    let (storages, mut report) = (controller.state().storages(), v1::DiskKeyReport::default());
    let lists = join_all(storages.values().map(|storage| list(controller, storage))).await;
    let check = |file: v1::KeyFile| {
        let (state, problem) = match open(&controller.state(), &file) {
            Ok((_, is_former)) => (if is_former { "former" } else { "current" }, String::new()),
            Err(error) => ("unusable", error.to_string()),
        };
        v1::DiskKeyCheck { path: file.path, state: state.into(), problem }
    };
    for (name, listed) in storages.keys().zip(lists) {
        match listed {
            Ok((_, files)) => report.files.extend(files.into_iter().map(check)),
            Err(error) => report.problems.push(format!("storage {name}: {}", error.message())),
        }
    }
    let state = controller.state();
    let listed = BTreeSet::from_iter(report.files.iter().map(|it| Path::new(&it.path)));
    let used = state.vms.values().flat_map(|vm| vm.all_disks()).map(|disk| disk.path.as_path());
    for path in used.filter(|it| KeyId::of(it).is_some() && !listed.contains(it)) {
        let remedy = "if it is not a managed disk, make it one with `bell vm disk move`";
        report.problems.push(format!("{} was not found on a storage; {remedy}", path.display()));
    }
    Ok(report)
}

async fn export_disk_key(
    controller: &Controller,
    requester: &Requester,
    v1::ExportDiskKeyRequest { disk }: v1::ExportDiskKeyRequest,
) -> Result<v1::DiskKey, Error> {
    let path = if disk.starts_with('/') {
        disk.clone()
    } else {
        find_volume(controller, &requester.scope, VolumeKind::Disk, &disk)?.path
    };
    let (path, storages) = (Path::new(&path), controller.state().storages());
    for storage in storages.values().filter(|it| path.starts_with(&it.path)) {
        let (_, files) = list(controller, storage).await?;
        if let Some(file) = files.iter().find(|it| Path::new(&it.path) == path) {
            return reveal(&controller.state(), file);
        }
    }
    Err(Error::refused(format!(
        "`{}` is not an encrypted disk; `bell disk keys` lists those",
        excerpt(&disk)
    )))
}

pub struct NodeKeysApi(pub Arc<Controller>);

impl NodeKeysApi {
    /// A removed node still has a valid certificate, and a witness has no use for keys.
    fn check_caller<T>(&self, request: Request<T>) -> Result<T, Error> {
        let caller = request.extensions().get::<ConnectInfo>().and_then(|it| it.identity.as_ref());
        if caller
            .is_some_and(|it| self.0.state().compute_nodes().any(|node| node.id == NodeId(it.id)))
        {
            Ok(request.into_inner())
        } else {
            Err(Error::denied("only a node of this cluster that runs VMs gets disk keys"))
        }
    }
}

#[tonic::async_trait]
impl NodeKeys for NodeKeysApi {
    async fn generate_key(
        &self,
        request: Request<v1::KeyFile>,
    ) -> Result<Response<v1::KeyFile>, Status> {
        let path = self.check_caller(request)?.path;
        let id = KeyId::of(&path).ok_or_else(|| Error::invalid("the file's name has no key ID"))?;
        Ok(Response::new(wrap(&self.0.state(), path, &DiskKey::generate(id)?)?))
    }

    async fn unwrap_key(
        &self,
        request: Request<v1::KeyFile>,
    ) -> Result<Response<v1::DiskKey>, Status> {
        let file = self.check_caller(request)?;
        Ok(Response::new(reveal(&self.0.state(), &file)?))
    }
}
