//! The CPU time of a migration over the network, beside that of a plain encrypted copy.

use anyhow::{Context, Result};
use bellwether_cluster_tests::Cluster;
use bellwether_cluster_tests::measure::{
    cpu_time_s, median, process_time_s, time_without_children_s,
};
use bellwether_cluster_tests::report::{Goal, Report};
use serde_json::json;

use super::plain::Source;
use super::{Args, migrate};
use crate::compare::bellwether::one_vmm_left;

/// The VM is paused meanwhile, so its guest takes no CPU time. It must be the cluster's only VM.
pub async fn measure(cluster: &Cluster, vm: &str, args: &Args, report: &mut Report) -> Result<()> {
    let source = Source::new(usize::try_from(args.size << 20)?);
    let gib = args.size as f64 / 1024.0;
    let (mut ours, mut plain) = (Vec::new(), Vec::new());
    cluster.bell().text(&["vm", "pause", vm]).await?;
    for _ in 0..args.turns.get() {
        let before = vmms_time_s(cluster);
        migrate(cluster, vm, "network").await?;
        one_vmm_left(cluster).await?;
        ours.push((vmms_time_s(cluster) - before) / gib);

        let before = own_time_s()?;
        source.copy()?;
        plain.push((own_time_s()? - before) / gib);
    }
    cluster.bell().text(&["vm", "resume", vm]).await?;
    let (ours, plain) = (median(ours), median(plain));
    let details = json!({ "ours_s_per_gib": ours, "plain_s_per_gib": plain });
    report.add("migration_cpu_against_plain_copy", ours / plain, Goal::AtMost(1.25), details);
    Ok(())
}

/// The CPU time of the agents' children: the VMMs and their jailers, including those that have exited.
fn vmms_time_s(cluster: &Cluster) -> f64 {
    let controllers = cluster.nodes().iter().filter_map(|node| node.controller_pid());
    let controllers_s: f64 = controllers.filter_map(process_time_s).sum();
    let agents = cluster.nodes().iter().filter_map(|node| node.agent_pid());
    let agents_s: f64 = agents.filter_map(time_without_children_s).sum();
    cpu_time_s(cluster.root()) - controllers_s - agents_s
}

fn own_time_s() -> Result<f64> {
    process_time_s(std::process::id()).context("read this program's CPU time")
}
