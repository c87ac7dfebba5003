//! Cleans up after deleted volumes and interrupted requests, and warns before a storage fills.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::catalog::{CatalogChange, VolumeState, is_low};
use bellwether_core::command::Change;
use bellwether_core::task::TaskRequest;
use bellwether_core::{TaskKind, Vm};
use tonic::Status;

use crate::api::commit;
use crate::controller::Controller;
use crate::files::{self, Worker};

const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// After a failure, such as a storage that no node reaches.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(10);
const SPACE_INTERVAL: Duration = Duration::from_secs(10);
/// Who requests the checkpoint from which a running VM is cloned.
pub const BY_CLONE: &str = "a clone";

pub async fn clean_up(controller: Arc<Controller>) {
    loop {
        let mut delay = CLEANUP_INTERVAL;
        for (path, state) in abandoned_volumes(&controller) {
            let cleaned = match state {
                VolumeState::Deleting => files::remove_file(&controller, &path).await,
                _ => files::delete_volume(&controller, &path).await,
            };
            if let Err(status) = cleaned {
                tracing::warn!(path, error = status.message(), "cannot remove a volume");
                delay = CLEANUP_RETRY_DELAY;
            }
        }
        for change in abandoned_checkpoints(&controller) {
            if let Err(status) = commit(&controller, change).await {
                tracing::warn!(error = status.message(), "cannot delete a clone's checkpoint");
            }
        }
        tokio::time::sleep(delay).await;
    }
}

fn abandoned_volumes(controller: &Controller) -> Vec<(String, VolumeState)> {
    let paths: Vec<String> = {
        let state = controller.state();
        let unready = state.catalog.volumes.iter().filter(|(_, it)| it.state != VolumeState::Ready);
        unready
            .map(|(path, _)| path.clone())
            .filter(|it| !controller.inventory.is_held(it))
            .collect()
    };
    // Read again: a request releases a volume only after the commit that completes it.
    let state = controller.state();
    let with_state = |path: String| Some((path.clone(), state.catalog.volumes.get(&path)?.state));
    let paths = paths.into_iter().filter(|path| !state.is_being_moved(path));
    paths.filter_map(with_state).filter(|(_, it)| *it != VolumeState::Ready).collect()
}

fn abandoned_checkpoints(controller: &Controller) -> Vec<Change> {
    let abandoned = |vm: &Vm| {
        let mut of_clones =
            vm.checkpoints.iter().filter(|it| it.by == BY_CLONE && !it.is_coming_back);
        let checkpoint = of_clones.find(|it| !controller.inventory.is_held(&it.name))?;
        Some(delete_checkpoint(vm, &checkpoint.name))
    };
    controller.state().vms.values().filter(|vm| vm.task.is_none()).filter_map(abandoned).collect()
}

pub fn delete_checkpoint(vm: &Vm, name: &str) -> Change {
    let kind = TaskKind::DeleteCheckpoint;
    let request = TaskRequest { vm: vm.id, kind, node: None, by: BY_CLONE.into() };
    Change::BeginCheckpoint { request, name: name.into() }
}

pub async fn watch_space(controller: Arc<Controller>) {
    loop {
        tokio::time::sleep(SPACE_INTERVAL).await;
        let names = Vec::from_iter(controller.state().storages().into_keys());
        for name in names {
            if let Err(status) = note_space(&controller, &name).await {
                tracing::debug!(
                    storage = name,
                    error = status.message(),
                    "cannot read the free space"
                );
            }
        }
    }
}

async fn note_space(controller: &Controller, name: &str) -> Result<(), Status> {
    let storage = controller.state().storage(name).map_err(crate::api::refusal)?;
    let space = Worker::find(controller, &storage, None).await?.check(&storage).await?;
    controller.usage.note_space(name, controller.clock.now_ms(), space);
    let (free_bytes, total_bytes) = (space.free_bytes, space.total_bytes);
    let was_low = controller.state().catalog.low_on_space.contains(name);
    if is_low(was_low, free_bytes, total_bytes) != was_low {
        let name = name.to_owned();
        files::change(controller, CatalogChange::NoteSpace { name, free_bytes, total_bytes })
            .await?;
    }
    Ok(())
}
