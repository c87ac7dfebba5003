//! File operations on the storages. A controller has no access to them, so it asks a node.

use std::path::Path;
use std::time::Duration;

use bellwether_core::command::Change;
use bellwether_core::storage::catalog::{CatalogChange, Storage};
use bellwether_core::{Node, Outcome, State};
use bellwether_proto::v1;
use bellwether_proto::v1::host_checkpoints_client::HostCheckpointsClient;
use bellwether_proto::v1::host_files_client::HostFilesClient;
use bellwether_proto::v1::host_keys_client::HostKeysClient;
use bellwether_types::capability::{RESUMABLE_FILES, VOLUMES};
use bellwether_types::vm::Spec;
use tonic::transport::Channel;

use super::agents::within;
use super::commit::commit;
use super::controller::Controller;
use super::links::Use;
use crate::base::error::{Error, ErrorKind};

/// The timeout of a storage check. It is longer than the agent's own timeout, so that the agent's more specific error
/// arrives first.
const CHECK_TIMEOUT: Duration = Duration::from_secs(7);
/// The timeout of calls that copy no data.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(12);
/// How many nodes are tried before a request fails.
pub const NODES_TRIED_MAX: usize = 3;

/// A node that performs file operations for the controller.
#[derive(Clone)]
pub struct Worker {
    pub node: String,
    pub client: HostFilesClient<Channel>,
    pub keys: HostKeysClient<Channel>,
    pub checkpoints: HostCheckpointsClient<Channel>,
}

impl Worker {
    pub fn on(controller: &Controller, node: &Node) -> Result<Self, Error> {
        let channel = controller.links.host(node, Use::Bulk).map_err(Error::refused)?;
        Ok(Self {
            node: node.name.clone(),
            client: HostFilesClient::new(channel.clone()),
            checkpoints: HostCheckpointsClient::new(channel.clone()),
            keys: HostKeysClient::new(channel),
        })
    }

    /// A node that sees the storage now, and that may run the VM if one is given.
    pub async fn find(
        controller: &Controller,
        storage: &Storage,
        vm: Option<&Spec>,
    ) -> Result<Self, Error> {
        let mut nodes = workers(&controller.state());
        nodes.retain(|node| vm.is_none_or(|spec| spec.may_run_on(node.id)));
        // A node of an earlier release knows no thin checkpoints.
        nodes.sort_by_key(|node| node.lacking_for_thin().is_some());
        let mut failure = no_worker();
        for node in nodes.iter().take(NODES_TRIED_MAX) {
            let worker = Self::on(controller, node)?;
            match worker.check(storage).await {
                Ok(_) => return Ok(worker),
                Err(error) => failure = worker.failed(&error),
            }
        }
        Err(failure)
    }

    pub async fn check(&self, storage: &Storage) -> Result<v1::StorageSpace, Error> {
        let request = within(CHECK_TIMEOUT, storage_ref(storage));
        Ok(self.client.clone().check_storage(request).await?.into_inner())
    }

    /// Converts a node's error into the reply to an operator. The reply must not look like a failure of this
    /// controller, or the client would try another controller.
    pub fn failed(&self, error: &Error) -> Error {
        let code = match error.kind() {
            code @ (ErrorKind::Exhausted | ErrorKind::Invalid) => code,
            _ => ErrorKind::Refused,
        };
        Error::new(code, format!("{}: {}", self.node, error.reason()))
    }
}

/// The online nodes that can work on files.
pub fn workers(state: &State) -> Vec<Node> {
    let can = |node: &&Node| {
        node.is_online() && node.capabilities.contains(VOLUMES) && state.trusts_with_files(node)
    };
    state.nodes.values().filter(can).cloned().collect()
}

/// Whether all nodes can resume interrupted writes. An older node would empty a partly written file, and leave its
/// stale resume offset behind.
pub fn can_resume(state: &State) -> bool {
    let is_older = |node: &Node| {
        node.capabilities.contains(VOLUMES) && !node.capabilities.contains(RESUMABLE_FILES)
    };
    !state.nodes.values().any(is_older)
}

pub fn no_worker() -> Error {
    Error::refused(
        "this needs an online node of the current release; see `bell node list` and `bell cluster status`",
    )
}

pub fn storage_ref(storage: &Storage) -> v1::StorageRef {
    v1::StorageRef { path: storage.path.display().to_string(), marker: storage.marker.clone() }
}

/// The reference to a file in requests to agents. If the file is a managed volume, the reference also names its
/// storage.
pub fn file_ref(state: &State, path: &str) -> v1::FileRef {
    let storage = state.volume_at(Path::new(path)).and_then(|it| state.storage(&it.storage).ok());
    v1::FileRef { storage: storage.as_ref().map(storage_ref), path: path.to_owned() }
}

/// The path of the temporary file in which a revert prepares a disk's new contents.
pub fn staged_path(disk: &str) -> String {
    format!("{disk}.revert")
}

/// Commits a change of the catalog.
pub async fn change(controller: &Controller, change: CatalogChange) -> Result<Outcome, Error> {
    commit(controller, Change::Catalog(change)).await
}

/// Marks a volume as deleted, removes its file, and then removes the volume from the catalog. The leader later retries
/// any step that fails after the first commit.
pub async fn delete_volume(controller: &Controller, path: &str) -> Result<(), Error> {
    change(controller, CatalogChange::DeleteVolume { path: path.into() }).await?;
    if let Err(error) = remove_file(controller, path).await {
        tracing::warn!(path, error = error.message(), "cannot remove a deleted volume's file yet");
    }
    Ok(())
}

/// Removes the file of a deleted volume, and forgets the volume.
pub async fn remove_file(controller: &Controller, path: &str) -> Result<(), Error> {
    let (file, storage) = {
        let state = controller.state();
        let Some(volume) = state.volume_at(Path::new(path)) else { return Ok(()) };
        (file_ref(&state, path), state.storage(&volume.storage))
    };
    let storage = storage.map_err(crate::base::commit::refusal)?;
    let mut worker = Worker::find(controller, &storage, None).await?;
    let staged = v1::FileRef { path: staged_path(path), ..file.clone() };
    for file in [staged, file] {
        worker.client.remove_file(within(CALL_TIMEOUT, file)).await?;
    }
    change(controller, CatalogChange::ForgetVolume { path: path.into() }).await.map(drop)
}
