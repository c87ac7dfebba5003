//! Measures what migrations cost beyond the work that they cannot avoid.

mod cpu;
mod drain;
mod plain;

use std::num::NonZero;

use anyhow::Result;
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::measure::load_average;
use bellwether_cluster_tests::migration::{nothing_left, verifies_all};
use bellwether_cluster_tests::report::Report;
use bellwether_cluster_tests::{Cluster, Options, Watch};
use serde_json::json;

use crate::compare::streams;
use crate::task::MIGRATION_TIMEOUT;
use crate::workload::{FILL_TIME, VERIFY_AT_LAST_MIB_S, set_rate};

/// The guest fills its memory once, and then does next to nothing.
const IDLE: &str = "tick_ms=200 mem_mib=1 dirty_mib_s=0 verify_mib_s=0 journal_ms=0 fill=100";

#[derive(clap::Args)]
pub struct Args {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// The memory that is migrated in each turn
    #[arg(long, value_name = "MIB", default_value_t = 1280, value_parser = clap::value_parser!(u64).range(640..=1 << 16))]
    size: u64,
    /// How often each side of a ratio is measured
    #[arg(long, value_name = "N", default_value = "5")]
    turns: NonZero<usize>,
    /// Measure only these rows; `streams` needs KVM
    #[arg(long, value_name = "ROW,..", value_delimiter = ',', default_value = "cpu,drain")]
    only: Vec<Row>,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Row {
    Cpu,
    Drain,
    Streams,
}

pub async fn run(args: &Args) -> Result<()> {
    let load = load_average()?;
    let mut report = Report::default();
    let mut is_emulated = false;
    if args.only.contains(&Row::Cpu) || args.only.contains(&Row::Drain) {
        let cluster = start_cluster(args).await?;
        is_emulated = cluster.is_emulated();
        measure_idle_guests(&cluster, args, &mut report).await?;
        cluster.finish()?;
    }
    if args.only.contains(&Row::Streams) {
        let mut series = streams::Series::default();
        // The nodes swap roles, because only one of them has the leader.
        for single_node in [1, 2] {
            let mut cluster = start_cluster(args).await?;
            is_emulated = cluster.is_emulated();
            series.measure(&mut cluster, single_node, args.size, args.turns.get()).await?;
            cluster.finish()?;
        }
        series.add_to(&mut report);
    }
    if args.json {
        let result = json!({
            "size_mib": args.size,
            "turns": args.turns,
            "emulated": is_emulated,
            "load_average": load,
            "debug_assertions": cfg!(debug_assertions),
            "figures": report.figures,
        });
        println!("{result}");
    }
    Ok(())
}

async fn start_cluster(args: &Args) -> Result<Cluster> {
    Cluster::start(Options { memory_mib: 2 * args.size, ..Options::patient(2) }).await
}

async fn measure_idle_guests(cluster: &Cluster, args: &Args, report: &mut Report) -> Result<()> {
    let large = start_filled(cluster, "large", args.size).await?;
    if args.only.contains(&Row::Cpu) {
        cpu::measure(cluster, "large", args, report).await?;
    }
    if args.only.contains(&Row::Drain) {
        drain::measure(cluster, "large", args, report).await?;
    }
    verify(cluster, &large).await
}

async fn start_filled(cluster: &Cluster, name: &str, memory_mib: u64) -> Result<Watch> {
    let watch = cluster.run(&cluster.guest(name)?.memory_mib(memory_mib).cmdline(IDLE)).await?;
    let is_filled = |line: &Line| *line == Line::Filled;
    watch.await_line_since(0, "the guest to fill its memory", FILL_TIME, is_filled).await?;
    Ok(watch)
}

/// The results count only if every page is intact.
async fn verify(cluster: &Cluster, watch: &Watch) -> Result<()> {
    set_rate(cluster, watch, "verify_mib_s", VERIFY_AT_LAST_MIB_S).await?;
    verifies_all(cluster, watch, FILL_TIME).await
}

/// Migrates a VM to the other node, and waits until all its memory is there.
async fn migrate(cluster: &Cluster, vm: &str, via: &str) -> Result<()> {
    let to = cluster.other_than(&[cluster.home_of(vm).await?])?;
    let to = format!("node{to}");
    cluster.bell().text(&["vm", "migrate", vm, "--to", &to, "--via", via]).await?;
    nothing_left(cluster, MIGRATION_TIMEOUT).await
}
