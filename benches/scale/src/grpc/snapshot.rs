//! Measures the time to take a Raft snapshot. It opens a copy of a killed controller's database with the controller's
//! startup code, and takes a new snapshot of the recovered state.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bellwether_raft::{ConnectError, ControllerNode, RaftConfig, RaftHandle};
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};
use tonic::transport::Channel;

const TIMEOUT: Duration = Duration::from_secs(120);

/// Opens the database in a directory, and takes a snapshot. The process must do nothing else meanwhile, because the CPU
/// time of all its threads is counted.
pub async fn measure(directory: &Path, node_id: u64) -> Result<Value> {
    let nobody = |_: u64, _: ControllerNode| async {
        Err::<Channel, ConnectError>("this benchmark has no peers".into())
    };
    let (begun, cpu_ms) = (Instant::now(), own_cpu_ms());
    let raft = RaftHandle::start(RaftConfig::new(node_id, directory), nobody);
    let raft = raft.await.context("open the copy of a controller's database")?;
    let (open_ms, open_cpu_ms) = (milliseconds(begun), own_cpu_ms() - cpu_ms);
    let view = raft.view();
    let applied = view.last_applied.map_or(0, |at| at.index);
    // Raft's status is updated slightly later than the state, so wait until it shows the same applied index.
    let mut status = raft.watch_status();
    let caught_up = status.wait_for(|status| status.last_applied.unwrap_or(0) >= applied);
    let covered = tokio::time::timeout(TIMEOUT, caught_up).await.context("no status")??.snapshot;
    let covered = covered.unwrap_or(0);
    ensure!(applied > covered, "the log has no entries after the snapshot at {covered}");

    let (begun, cpu_ms) = (Instant::now(), own_cpu_ms());
    raft.trigger_snapshot().await?;
    let made = status.wait_for(|status| status.snapshot.is_some_and(|at| at >= applied));
    tokio::time::timeout(TIMEOUT, made).await.context("no snapshot was made")??;
    let (write_ms, write_cpu_ms) = (milliseconds(begun), own_cpu_ms() - cpu_ms);
    let (_, image) = bellwether_encoding::encode_state(&view.state);
    Ok(json!({
        "snapshot_bytes": image.len(), "snapshot_ms": write_ms, "snapshot_cpu_ms": write_cpu_ms,
        "open_ms": open_ms, "open_cpu_ms": open_cpu_ms, "replayed_entries": applied - covered,
    }))
}

fn milliseconds(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1_000.0
}

fn own_cpu_ms() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 * 1_000.0 + time.tv_nsec as f64 / 1e6
}
