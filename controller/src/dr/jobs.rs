//! Starts the data mover's jobs on replicas.

use bellwether_core::dr::Replication;
use bellwether_core::{Node, State};
use bellwether_proto::v1;
use bellwether_types::capability::REPLICATION;

use crate::backup::mover::{self, Job, Mover};
use crate::backup::record;
use crate::base::commit::refusal;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::files::{NODES_TRIED_MAX, storage_ref};

pub fn replica_ref(state: &State, replication: &Replication) -> Result<v1::ReplicaRef, Error> {
    let storage =
        state.storage(bellwether_core::storage::catalog::DEFAULT_STORAGE).map_err(refusal)?;
    let mut replica = v1::ReplicaRef {
        id: replication.id.clone(),
        storage: Some(storage_ref(&storage)),
        generation: replication.generation,
        ..<_>::default()
    };
    for storage in state.storages().into_values() {
        replica.storage_paths.push(storage.path.display().to_string());
    }
    for (id, vm) in &replication.vms {
        replica.vm_ids.push(id.to_string());
        for file in vm.files.values() {
            replica.file_paths.push(file.path.clone());
        }
        let Some(own_copy) = state.vms.get(id) else { continue };
        for source in record::sources(state, own_copy) {
            if source.slot.is_none()
                && let Some(file) = source.file
            {
                replica.original_paths.push(file.path);
            }
        }
    }
    Ok(replica)
}

/// The cluster's key for state files.
pub fn state_key(controller: &Controller) -> Result<Vec<u8>, Error> {
    controller.state_key().map_err(Error::refused)
}

pub async fn on(controller: &Controller, node: &Node, job: Job) -> Result<Mover, Error> {
    if !node.capabilities.contains(REPLICATION) {
        let text = format!("the agent of {} cannot replicate; upgrade it", node.name);
        return Err(Error::refused(text));
    }
    Mover::start(controller, node, v1::MoverJob { kind: Some(job), ..<_>::default() }).await
}

/// Starts a job on the first node that answers. `turn` picks the first to try, which spreads the replications over
/// the nodes, and lets a retry avoid the node that has failed.
pub async fn anywhere(controller: &Controller, turn: usize, job: Job) -> Result<Mover, Error> {
    let mut nodes = mover::nodes(&controller.state());
    nodes.retain(|node| node.capabilities.contains(REPLICATION));
    let preferred = nodes.iter().filter(|node| !node.cordoned).count();
    nodes[..preferred].rotate_left(turn % preferred.max(1));
    let mut failure = Error::refused("no node that can replicate is online");
    for node in nodes.iter().take(NODES_TRIED_MAX) {
        match on(controller, node, job.clone()).await {
            Err(error) if error.kind() == ErrorKind::Aborted => failure = error,
            started => return started,
        }
    }
    Err(failure)
}
