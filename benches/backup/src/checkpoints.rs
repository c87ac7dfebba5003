//! Measures how the time of a checkpoint depends on the size of the disk.

use std::time::Instant;

use anyhow::Result;
use bellwether_cluster_tests::backup::{Site, Subject};
use bellwether_cluster_tests::measure::median;
use bellwether_cluster_tests::report::{Goal, Report};
use serde_json::json;

use crate::disk;

const TURNS: usize = 9;

pub async fn measure(site: Site, mib: u64) -> Result<(Site, Report, Vec<String>)> {
    for (name, mib) in [("small", mib), ("large", 10 * mib)] {
        Subject::run_with(&site, name, |path| disk::fill(path, mib)).await?;
    }
    let time = async |vm: &str, kind: &str| {
        let started = Instant::now();
        site.bell(&format!("vm checkpoint create {vm} --name timed {kind}")).await?;
        let seconds = started.elapsed().as_secs_f64();
        site.bell(&format!("vm checkpoint delete {vm} timed --yes")).await.map(|_| seconds)
    };
    let (mut small, mut large, mut report) = (Vec::new(), Vec::new(), Report::default());
    for _ in 0..TURNS {
        small.push(time("small", "--thin").await?);
        large.push(time("large", "--thin").await?);
    }
    let (small, large) = (median(small), median(large));
    let details = json!({ "small_s": small, "large_s": large, "small_full_s": time("small", "--full").await? });
    report.add("thin_checkpoint_ten_times_ratio", large / small, Goal::AtMost(1.2), details);
    Ok((site, report, Vec::new()))
}
