//! Cuts the link and kills each leader at each step of disaster recovery.
#![forbid(unsafe_code)]

use anyhow::{Result, ensure};
use bellwether_cluster_tests::dr::faults;
use clap::Parser;

/// Cut the link, and kill either site's leader, at each step of replication, a switchover and a failover.
#[derive(Parser)]
struct Cli {
    /// Only the steps whose names contain this text
    #[arg(long, value_name = "TEXT", default_value = "")]
    step: String,
}

#[tokio::main]
async fn main() -> Result<()> {
    let (wanted, mut chosen) = (Cli::parse().step, faults::all());
    chosen.retain(|(step, _)| step.contains(&wanted));
    ensure!(!chosen.is_empty(), "no step has `{wanted}` in its name");
    faults::run(&chosen).await
}
