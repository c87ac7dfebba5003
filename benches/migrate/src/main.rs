//! Measures live migration by memory size and dirty rate, and compares it with stop-and-copy migration and with QEMU.
#![forbid(unsafe_code)]
// The output is for operators and scripts.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod compare;
mod ft;
mod overhead;
mod series;
mod statistics;
mod task;
mod workload;

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use bellwether_cluster_tests::measure::{available_mib, load_average};
use bellwether_cluster_tests::{Cluster, Options, StorageKind};
use clap::Parser;
use serde_json::json;

use crate::workload::Workload;

/// Measure the downtime of live migration.
///
/// Migrates VMs back and forth between two nodes of a cluster on this machine. Their memory is filled with data that
/// has no zero pages, and half of it is rewritten continuously. The dirty rate is a fraction of the storage's direct
/// I/O write throughput, measured in the same run. The guest prints its clock at regular intervals, and the downtime is
/// the largest gap between two of those readings. The same VMs are migrated with pre-copy and, as the baseline, without
/// it.
///
/// If this machine is itself a VM, it stalls at times. A second downtime figure excludes those stalls. A third covers
/// only the migration's final pause and what follows it, without the pre-copy rounds.
///
/// The benchmark also compares migration through the storage and over the network with QEMU's live migration, in turns
/// and with the same guest. In that comparison, downtime is the longest silence of the guest's serial port around the
/// final pause, by the host's clock. The comparison needs qemu-system-x86_64 in PATH.
#[derive(Parser)]
struct Cli {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// Run a few migrations of small VMs, as a smoke test
    #[arg(long)]
    quick: bool,
    /// The storage to measure [default: a directory in /tmp]
    #[arg(long, value_name = "DIR")]
    storage: Option<PathBuf>,
    /// VM memory sizes in MiB; a size is skipped unless this machine has twice that much free, or three times for
    /// the comparison [default: 256,1024,4096,12288; for the comparison 1024,4096]
    #[arg(long, value_name = "MIB,..", value_delimiter = ',')]
    sizes: Option<Vec<u64>>,
    /// Each guest uses only this many MiB, which allows VMs larger than this machine; at most half of the smallest VM's
    /// memory
    #[arg(long, value_name = "MIB")]
    in_use: Option<u64>,
    /// Dirty rates, as fractions of the storage's write throughput
    #[arg(long, value_name = "PART,..", value_delimiter = ',', default_value = "0,0.1,0.5,0.9")]
    dirty: Vec<f64>,
    /// Migrations for each combination of size and dirty rate
    #[arg(long, value_name = "N", default_value_t = 30)]
    moves: usize,
    /// Migrations without pre-copy for each combination of size and dirty rate
    #[arg(long, value_name = "N", default_value_t = 2)]
    baseline_moves: usize,
    /// Number of checkpoints, saves and restores for each memory size
    #[arg(long, value_name = "N", default_value_t = 4)]
    saves: usize,
    /// The connections of a migration over the network
    #[arg(long, value_name = "N", default_value_t = 4)]
    streams: u64,
    /// Run only the comparison with QEMU
    #[arg(long, conflicts_with_all = ["dirty", "moves", "baseline_moves", "saves"])]
    only_comparison: bool,
    #[command(flatten)]
    comparison: compare::Plan,
    #[command(subcommand)]
    other: Option<Other>,
}

#[derive(clap::Subcommand)]
enum Other {
    /// Measure fault tolerance instead, which is a migration that never ends
    Ft(ft::Args),
    /// Measure the CPU time of a migration, the duration of a drain and the cost of several streams instead
    Overhead(overhead::Args),
}

const SERIES_SIZES_MIB: [u64; 4] = [256, 1024, 4096, 12288];
const COMPARISON_SIZES_MIB: [u64; 2] = [1024, 4096];

impl Cli {
    /// One workload for each memory size. A size is skipped unless `copies` such VMs fit into this machine's memory.
    fn workloads(&self, default: &[u64], copies: u64, what: &str) -> Result<Vec<Workload>> {
        let (sizes, in_use_mib) = (self.sizes.as_deref().unwrap_or(default), self.in_use);
        if let Some(memory_mib) = sizes.iter().find(|mib| in_use_mib > Some(**mib / 2)) {
            bail!(
                "--in-use is more than half of {memory_mib} MiB; lower it, or use larger --sizes"
            );
        }
        let available_mib = available_mib()?;
        let all = sizes.iter().map(|&memory_mib| Workload { memory_mib, in_use_mib });
        Ok(all.filter(|it| it.fits(copies, what, available_mib)).collect())
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut cli = Cli::parse();
    match &cli.other {
        Some(Other::Ft(args)) => return ft::run(args).await,
        Some(Other::Overhead(args)) => return overhead::run(args).await,
        None => {}
    }
    if cli.quick {
        (cli.sizes, cli.dirty) = (Some(vec![128, 256]), vec![0.0, 0.1]);
        (cli.moves, cli.saves, cli.comparison.turns) = (4, 2, cli.comparison.turns.min(1));
    }
    let alone = if cli.only_comparison {
        Vec::new()
    } else {
        cli.workloads(&SERIES_SIZES_MIB, 2, "a migration")?
    };
    let compared = match cli.comparison.turns {
        0 if cli.only_comparison => bail!("--only-comparison needs --turns of 1 or more"),
        0 => Vec::new(),
        _ => cli.workloads(&COMPARISON_SIZES_MIB, 3, "the comparison")?,
    };
    let sizes = alone.iter().chain(&compared).map(|it| it.memory_mib);
    let memory_mib = sizes.max().context("no VM fits; use smaller --sizes")?;
    let storage = cli.storage.clone().map_or(StorageKind::Directory, StorageKind::Below);
    let cluster = Cluster::start(Options {
        memory_mib,
        storage,
        agent: vec![("migration_streams", cli.streams)],
        ..Options::patient(2)
    })
    .await?;
    let load = load_average()?;
    eprintln!("load average: {load:.1}");
    // Run the comparison first: it is the shorter part, and fails at once if QEMU is missing.
    let mut comparison = Vec::new();
    for workload in &compared {
        comparison.extend(compare::run(&cluster, &cli.comparison, workload).await?);
    }
    let mut report =
        if cli.only_comparison { json!({}) } else { series::run(&cluster, &cli, &alone).await? };
    report["comparison"] = json!(comparison);
    if !compared.is_empty() {
        report["qemu_version"] = json!(bellwether_test_support::qemu::version()?);
    }
    report["in_use_mib"] = json!(cli.in_use);
    report["load_average"] = json!(load);
    cluster.finish()?;
    if cli.json {
        println!("{report}");
    }
    Ok(())
}
