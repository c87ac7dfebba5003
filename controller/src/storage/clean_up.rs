//! Cleans up after deleted volumes and interrupted requests.

use std::sync::Arc;
use std::time::Duration;

use bellwether_controller_steps::work::abandoned_volumes;
use bellwether_core::storage::catalog::VolumeState;

use crate::base::commit::Leading;
use crate::base::controller::Controller;
use crate::base::files;
use crate::base::pace::Changes;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a clean-up has failed, for example because no node can reach the storage.
const CLEANUP_RETRY_DELAY: Duration = Duration::from_secs(10);

pub async fn clean_up(controller: Arc<Controller>) {
    let mut changes = Changes::of(&controller);
    loop {
        let mut delay = CLEANUP_INTERVAL;
        let is_held = |path: &str| controller.inventory.is_held(path);
        for (path, state) in abandoned_volumes(&Leading::of(&controller), is_held) {
            let cleaned = match state {
                VolumeState::Deleting => files::remove_file(&controller, &path).await,
                _ => files::delete_volume(&controller, &path).await,
            };
            if let Err(error) = cleaned {
                tracing::warn!(path, error = error.message(), "cannot remove a volume");
                delay = CLEANUP_RETRY_DELAY;
            }
        }
        // Keep polling while any volume is not ready, because a request can abandon a volume without a commit.
        let is_idle =
            controller.state().catalog.volumes.values().all(|it| it.state == VolumeState::Ready);
        changes.rest(is_idle, delay).await;
    }
}
