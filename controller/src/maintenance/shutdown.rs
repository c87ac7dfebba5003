//! The `Shutdowns` service: shutdown and start of the whole cluster.

use bellwether_core::command::Change;
use bellwether_core::maintenance::shutdown::{
    GUEST_TIMEOUT_MS, NODE_TIMEOUT_MS, ShutdownChange, ShutdownMode,
};
use bellwether_core::{Outcome, State, version};
use bellwether_proto::v1;
use bellwether_proto::v1::shutdowns_server::Shutdowns;
use bellwether_types::text::excerpt;

use crate::base::commit::commit;
use crate::base::controller::Controller;
use crate::base::error::Error;
use crate::scope::handler::serve_unscoped;

serve_unscoped! {
    service Shutdowns {
        fn shut_down_cluster(v1::ShutDownClusterRequest, by) -> v1::ShutdownReply
            = shut_down_cluster;
        fn start_cluster(v1::StartClusterRequest, by) -> v1::ShutdownReply = start_cluster;
    }
}

async fn shut_down_cluster(
    controller: &Controller,
    request: v1::ShutDownClusterRequest,
    by: String,
) -> Result<v1::ShutdownReply, Error> {
    let mode = match request.mode.as_str() {
        "" | "save" => ShutdownMode::Save,
        "shutdown" => ShutdownMode::ShutDown,
        other => {
            let text = format!("`{}` is not a mode; give save or shutdown", excerpt(other));
            return Err(Error::invalid(text));
        }
    };
    let guest_timeout_ms = or_default(request.guest_timeout_ms, GUEST_TIMEOUT_MS);
    // The power may be about to fail, so the shutdown happens even if the automatic start cannot.
    let cluster_version = controller.state().version;
    let auto_start = request.auto_start && cluster_version >= version::AUTO_START;
    if request.auto_start && !auto_start {
        tracing::warn!(cluster_version, "the cluster version is too low for an automatic start");
    }
    begin_shutdown_task(controller, ShutdownChange::Stop { mode, guest_timeout_ms, by, auto_start })
        .await
}

async fn start_cluster(
    controller: &Controller,
    request: v1::StartClusterRequest,
    by: String,
) -> Result<v1::ShutdownReply, Error> {
    let node_timeout_ms = or_default(request.node_timeout_ms, NODE_TIMEOUT_MS);
    begin_shutdown_task(controller, ShutdownChange::Start { node_timeout_ms, by }).await
}

async fn begin_shutdown_task(
    controller: &Controller,
    change: ShutdownChange,
) -> Result<v1::ShutdownReply, Error> {
    let task = match commit(controller, Change::Shutdown(change)).await? {
        Outcome::Task(task) => task.0,
        _ => 0,
    };
    Ok(v1::ShutdownReply { task })
}

const fn or_default(value: u64, default: u64) -> u64 {
    if value == 0 { default } else { value }
}

pub fn status(state: &State) -> Option<v1::ShutdownStatus> {
    let (shutdown, parked) = (state.shutdown.cluster.as_ref()?, &state.shutdown.parked);
    Some(v1::ShutdownStatus {
        phase: shutdown.phase.as_str().into(),
        task: shutdown.task.0,
        by: shutdown.by.clone(),
        since_ms: shutdown.since,
        auto_start: shutdown.auto_start.is_some(),
        vms: parked.len() as u64,
        vms_left: parked.values().filter(|it| !it.stage.is_final()).count() as u64,
    })
}
