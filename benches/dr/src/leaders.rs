//! Measures the CPU time that a first copy costs the leaders, with and without direct connections.

use std::time::Instant;

use anyhow::{Context, Result};
use bellwether_cluster_tests::Options;
use bellwether_cluster_tests::dr::{EAST, Pair, WEST, append_random};
use bellwether_cluster_tests::measure::{median, process_time_s};
use bellwether_cluster_tests::report::{Goal, Report};
use bellwether_cluster_tests::wan::Shape;
use serde_json::json;

const TURNS: usize = 3;

pub async fn measure(bytes: u64, report: &mut Report) -> Result<()> {
    let mut turns = [Vec::new(), Vec::new()];
    for is_direct in [false, true].repeat(TURNS) {
        turns[usize::from(is_direct)].push(first_copy(bytes, is_direct).await?);
    }
    let [relayed, direct] =
        turns.map(|all| [0, 1].map(|at| median(all.iter().map(|it| it[at]).collect())));
    let details = json!({
        "cpu_s_per_gib": direct[0],
        "relayed_cpu_s_per_gib": relayed[0],
        "s_per_gib": direct[1],
        "relayed_s_per_gib": relayed[1],
    });
    report.add("leader_cpu_ratio", direct[0] / relayed[0], Goal::AtMost(0.05), details);
    Ok(())
}

/// Returns the mean CPU time of the two leaders, and the elapsed time, for each GiB.
async fn first_copy(bytes: u64, direct_replication: bool) -> Result<[f64; 2]> {
    let options = || Options { direct_replication, ..Options::patient(1) };
    let mut pair =
        Pair::start([options(), options()], Shape { bytes_per_s: 1 << 40, ..Shape::NEAR }).await?;
    pair.sites[EAST].timeout = crate::TIMEOUT;
    let disk = pair.guest("bench", 0)?.disk.context("the guest has no disk")?;
    append_random(&disk, bytes)?;
    pair.sites[EAST].create_with("bench", &[disk]).await?;
    let cpu_s = || {
        let each = [EAST, WEST]
            .map(|site| process_time_s(pair.cluster(site).nodes()[0].controller_pid()?));
        each.into_iter().sum::<Option<f64>>().context("a leader has exited")
    };
    let (before, started) = (cpu_s()?, Instant::now());
    pair.enable("bench").await?;
    let times = [(cpu_s()? - before) / 2.0, started.elapsed().as_secs_f64()];
    pair.finish().map(|()| times.map(|it| it * f64::from(1 << 30) / bytes as f64))
}
