//! Reads the free space of each storage, and warns before one fills.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::storage::catalog::{CatalogChange, is_low};

use super::Usage;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files;

pub const SPACE_INTERVAL: Duration = Duration::from_secs(10);

pub async fn watch_space(controller: Arc<Controller>) {
    loop {
        tokio::time::sleep(SPACE_INTERVAL).await;
        let names = Vec::from_iter(controller.state().storages().into_keys());
        for name in names {
            if let Err(error) = note_space(&controller, &name).await {
                tracing::debug!(
                    storage = name,
                    error = error.message(),
                    "cannot read the free space"
                );
            }
        }
    }
}

pub async fn note_space(controller: &Controller, name: &str) -> Result<(), Error> {
    let storage = controller.state().storage(name).map_err(crate::base::commit::refusal)?;
    let space = crate::storage::storages::space(controller, &storage).await?;
    controller.part::<Usage>().note_space(name, controller.clock.now_ms(), space);
    let (free_bytes, total_bytes) = (space.free_bytes, space.total_bytes);
    let was_low = controller.state().catalog.low_on_space.contains(name);
    if is_low(was_low, free_bytes, total_bytes) != was_low {
        let name = name.to_owned();
        files::change(controller, CatalogChange::NoteSpace { name, free_bytes, total_bytes })
            .await?;
    }
    Ok(())
}
