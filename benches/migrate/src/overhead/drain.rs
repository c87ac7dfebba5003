//! The time to drain a node of many small VMs, beside one migration of as much memory.

use std::time::Instant;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::measure::median;
use bellwether_cluster_tests::migration::nothing_left;
use bellwether_cluster_tests::report::{Goal, Report};
use bellwether_cluster_tests::{Cluster, Watch};
use serde_json::json;

use super::{Args, migrate, start_filled, verify};
use crate::task::MIGRATION_TIMEOUT;

const VMS: u64 = 20;

/// In each turn, the small VMs are drained to the node of the large one, which then migrates to the empty node.
pub async fn measure(
    cluster: &Cluster,
    large: &str,
    args: &Args,
    report: &mut Report,
) -> Result<()> {
    let (bell, full) = (cluster.bell(), cluster.home_of(large).await?);
    let mut ids = Vec::new();
    for number in 1..=VMS {
        let name = format!("small-{number}");
        // Watching so many guests during the migrations would take a fifth of a CPU. So only their memory is
        // checked, at the end.
        ids.push(start_filled(cluster, &name, args.size / VMS).await?.vm_id().to_owned());
        if cluster.home_of(&name).await? == full {
            migrate(cluster, &name, "network").await?;
        }
    }
    for via in ["storage", "network"] {
        bell.text(&["cluster", "set", "--migrate-via", via]).await?;
        let (mut drains, mut migrations) = (Vec::new(), Vec::new());
        for _ in 0..args.turns.get() {
            let drained = cluster.home_of("small-1").await?;
            ensure!(cluster.home_of(large).await? != drained, "the large VM would be drained too");
            let (node, begun) = (format!("node{drained}"), Instant::now());
            bell.text(&["node", "drain", &node]).await?;
            nothing_left(cluster, MIGRATION_TIMEOUT).await?;
            drains.push(begun.elapsed().as_secs_f64());
            bell.text(&["node", "resume", &node, "--no-return"]).await?;

            let begun = Instant::now();
            migrate(cluster, large, via).await?;
            migrations.push(begun.elapsed().as_secs_f64());
        }
        let (drain_s, migration_s) = (median(drains), median(migrations));
        let details = json!({ "drain_s": drain_s, "migration_s": migration_s });
        let name = format!("drain_against_one_migration_via_{via}");
        report.add(&name, drain_s / migration_s, Goal::AtMost(1.3), details);
    }
    for id in &ids {
        verify(cluster, &Watch::start(cluster.runtime_dirs(), id)).await?;
    }
    Ok(())
}
