//! Measures replication, switchover and failover.
#![forbid(unsafe_code)]
// The output is for operators and scripts.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod leaders;
mod recovery;
mod replication;

use std::time::Duration;

use anyhow::Result;
use bellwether_cluster_tests::Options;
use bellwether_cluster_tests::dr::Pair;
use bellwether_cluster_tests::measure::load_average;
use bellwether_cluster_tests::report::Report;
use bellwether_cluster_tests::wan::Shape;
use clap::{Parser, ValueEnum};
use serde_json::json;

use crate::replication::Replicated;

/// Measure replication, switchover and failover.
///
/// Two clusters on this machine are paired over a proxy with 50 ms round trip and 100 Mbit/s, which loses no packets.
/// The replicated guest has a disk of random data, and writes random 4 KiB pages to it at half the link's rate.
#[derive(Parser)]
struct Cli {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// Measure only these rows
    #[arg(long, value_name = "ROW,..", value_delimiter = ',')]
    only: Vec<Row>,
    /// The size of the replicated disk's data
    #[arg(long, value_name = "MIB", default_value_t = 512, value_parser = clap::value_parser!(u64).range(16..=1 << 14))]
    size: u64,
    /// How long the RPO and the bytes on the link are measured
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Row {
    /// The achieved RPO
    Rpo,
    /// The bytes on the link; measured together with the RPO
    Link,
    /// The data that is sent again after a host crash
    Crash,
    /// The guest's write rate with the link cut
    Cut,
    /// The downtime of a switchover
    Switchover,
    /// The failover of a plan with 20 VMs
    Plan,
    /// The leaders' CPU time for a first copy, over a fast link
    Leaders,
}

const LINK: Shape = Shape::DISTANT;
const TIMEOUT: Duration = Duration::from_secs(3600);

#[tokio::main]
async fn main() -> Result<()> {
    let (cli, load, mut report) = (Cli::parse(), load_average()?, Report::default());
    let wants = |rows: &[Row]| cli.only.is_empty() || rows.iter().any(|it| cli.only.contains(it));
    if wants(&[Row::Rpo, Row::Link, Row::Crash, Row::Cut]) {
        let mut run = Replicated::start(cli.size << 20).await?;
        if wants(&[Row::Rpo, Row::Link]) {
            run.steady(Duration::from_secs(cli.seconds), &mut report).await?;
        }
        if wants(&[Row::Crash]) {
            run.crash(&mut report).await?;
        }
        if wants(&[Row::Cut]) {
            run.cut(&mut report).await?;
        }
        run.finish()?;
    }
    if wants(&[Row::Switchover]) {
        recovery::switchover(&mut report).await?;
    }
    if wants(&[Row::Plan]) {
        recovery::plan(&mut report).await?;
    }
    if wants(&[Row::Leaders]) {
        leaders::measure(cli.size << 20, &mut report).await?;
    }
    if cli.json {
        let result = json!({
            "size_mib": cli.size,
            "link_bytes_per_s": LINK.bytes_per_s,
            "round_trip_ms": LINK.round_trip.as_secs_f64() * 1e3,
            "cpus": std::thread::available_parallelism()?.get(),
            "load_average": load,
            "debug_assertions": cfg!(debug_assertions),
            "figures": report.figures,
        });
        println!("{result}");
    }
    Ok(())
}

async fn start_pair(east_nodes: usize) -> Result<Pair> {
    let mut pair = Pair::start([Options::patient(east_nodes), Options::patient(1)], LINK).await?;
    pair.sites.iter_mut().for_each(|site| site.timeout = TIMEOUT);
    pair.timeout = TIMEOUT / 10;
    Ok(pair)
}
