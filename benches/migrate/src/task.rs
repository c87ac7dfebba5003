//! Waits for the cluster's tasks. It polls seldom, so that the polling does not distort the measurements.

use std::time::{Duration, Instant};

use anyhow::Result;
use bellwether_cluster_tests::Cluster;
use bellwether_proto::v1;

use crate::workload::ANSWER_TIME;

pub const MIGRATION_TIMEOUT: Duration = Duration::from_secs(900);
/// How often a task is polled. It is long, because the threads that answer a poll take CPU time from the guest.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until a task has succeeded.
pub async fn done(cluster: &Cluster, task: u64) -> Result<v1::Task> {
    let (begun, mut looks) = (Instant::now(), tokio::time::interval(POLL_INTERVAL));
    while begun.elapsed() < MIGRATION_TIMEOUT
        && cluster.admin().task(task).await?.outcome == "running"
    {
        looks.tick().await;
    }
    cluster.admin().task_done(task, ANSWER_TIME).await
}
