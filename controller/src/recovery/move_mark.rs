//! Removes the mark that an aborted move has left on the default storage, where it would refuse a recovery.
//!
//! The move's own clean-up does that, unless its node or its leader is gone just then.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::State;
use bellwether_core::tasks::work::Operation;
use bellwether_proto::v1;
use bellwether_types::TaskId;
use tokio::time::sleep;

use crate::base::agents::{on_any_node, storage, within};
use crate::base::commit::confirm;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::base::files::CALL_TIMEOUT;
use crate::base::pace::Changes;

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Looks for a mark when the leadership begins, and after each move.
pub async fn clear_stale_marks(controller: Arc<Controller>) {
    let mut changes = Changes::of(&controller);
    let (mut is_due, mut seen_move) = (true, None);
    loop {
        let (newest, is_moving) = {
            let state = controller.state();
            (newest_move(&state), is_moving(&state))
        };
        is_due |= newest != seen_move;
        seen_move = newest;
        if is_due && !is_moving {
            if let Err(error) = clear(&controller).await {
                tracing::debug!(reason = error.message(), "cannot look for the mark of a move");
                sleep(RETRY_DELAY).await;
                continue;
            }
            is_due = false;
        }
        changes.rest(true, ROUND_INTERVAL).await;
    }
}

fn newest_move(state: &State) -> Option<TaskId> {
    for task in state.cluster_tasks.values().rev() {
        if task.work.as_ref().is_some_and(|work| work.operation == Operation::MoveStorage) {
            return Some(task.id);
        }
    }
    None
}

fn is_moving(state: &State) -> bool {
    state.running_work().any(|work| work.operation == Operation::MoveStorage)
}

async fn clear(controller: &Controller) -> Result<(), Error> {
    let path = storage(&controller.state());
    let Some(version) = ask(controller, &path, None).await? else { return Ok(()) };
    // The move that wrote this mark began before it was read. If no move runs now, and the storage is where it was,
    // that move was aborted. The mark of a later move has another version, so a delayed request cannot remove it.
    confirm(controller).await?;
    let is_stale = {
        let state = controller.state();
        !is_moving(&state) && storage(&state) == path
    };
    if is_stale {
        ask(controller, &path, Some(version)).await?;
    }
    Ok(())
}

/// Removes the mark if it has the version `remove`. Returns the version of the mark that is left.
async fn ask(
    controller: &Controller,
    path: &str,
    remove: Option<String>,
) -> Result<Option<String>, Error> {
    let request = v1::MoveMarkRequest { storage: path.to_owned(), remove };
    let reply = on_any_node(controller, |mut agent| {
        let request = within(CALL_TIMEOUT, request.clone());
        async move { agent.check_move_mark(request).await }
    });
    Ok(reply.await?.version)
}
