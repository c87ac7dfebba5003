//! Migrates and saves a VM while injecting faults at random moments.
#![forbid(unsafe_code)]
// This program's output is meant for the terminal.
#![allow(clippy::print_stderr)]

use std::num::NonZero;
use std::time::Duration;

use anyhow::{Result, ensure};
use bellwether_cluster_tests::{own_network, torture};
use clap::Parser;

/// Migrate and save a VM while injecting faults at random moments.
///
/// Each round starts a migration or a save, injects a fault into one of its steps, and heals it. It then checks
/// that one VMM runs the guest, its memory and journal are intact, a retry succeeds, and no file is left behind.
#[derive(Parser)]
struct Cli {
    /// How long to run, in minutes
    #[arg(long, value_name = "N", default_value_t = 10)]
    minutes: u64,
    /// Seed for the faults and their timing [default: derived from the current time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Number of clusters that run rounds in parallel; a round spends most of its time waiting
    #[arg(long, value_name = "N", default_value = "1")]
    clusters: NonZero<usize>,
    /// Strike a fault-tolerant VM with this many faults instead
    #[arg(long, value_name = "ROUNDS", conflicts_with_all = ["minutes", "clusters"])]
    standby: Option<usize>,
}

fn main() -> Result<()> {
    let cli = Cli::parse();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?;
    let seed = cli.seed.unwrap_or(now.as_secs());
    if let Some(rounds) = cli.standby {
        ensure!(own_network::enter(None)?, "cannot make a network namespace; run this as root");
        return tokio::runtime::Runtime::new()?.block_on(torture::standby::run(seed, rounds));
    }
    torture::run(seed, Duration::from_secs(cli.minutes * 60), cli.clusters).map(drop)
}
