//! Cleans up after deleted volumes and interrupted requests.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::storage::catalog::VolumeState;
use bellwether_core::tasks::work::Target;

use crate::base::controller::Controller;
use crate::base::files;
use crate::base::pace::Changes;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// After a failure, such as a storage that no node reaches.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(10);

pub async fn clean_up(controller: Arc<Controller>) {
    let mut changes = Changes::of(&controller);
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
        // A request can drop a volume without a commit.
        let is_idle =
            controller.state().catalog.volumes.values().all(|it| it.state == VolumeState::Ready);
        changes.rest(is_idle, delay).await;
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
    let is_used = |path: &String| {
        state.running_work().any(|it| it.targets.contains(&Target::Volume(path.clone())))
    };
    // A task keeps only what it is creating.
    let is_deleting = |path: &String| {
        state.catalog.volumes.get(path).is_some_and(|it| it.state == VolumeState::Deleting)
    };
    let paths = paths
        .into_iter()
        .filter(|path| !state.is_being_moved(path) && (is_deleting(path) || !is_used(path)));
    paths.filter_map(with_state).filter(|(_, it)| *it != VolumeState::Ready).collect()
}
