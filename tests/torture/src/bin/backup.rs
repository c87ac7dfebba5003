//! Kills each process at each step of backups and restores.
#![forbid(unsafe_code)]

use anyhow::{Result, ensure};
use bellwether_cluster_tests::backup::faults;
use clap::Parser;

/// Kill the mover, the VMM, the agent and the leader at each step of backups and restores.
#[derive(Parser)]
struct Cli {
    /// Only the steps whose names contain this text
    #[arg(long, value_name = "TEXT", default_value = "")]
    step: String,
}

#[tokio::main]
async fn main() -> Result<()> {
    let cli = Cli::parse();
    let mut chosen = faults::all();
    chosen.retain(|(step, _)| step.contains(&cli.step));
    ensure!(!chosen.is_empty(), "no step has `{}` in its name", cli.step);
    // Each VMM crash doubles the delay before the next restart, so start a new cluster after every three steps (12
    // faults).
    for faults in chosen.chunks(12) {
        faults::run(faults).await?;
    }
    Ok(())
}
