//! Measures the replication of a guest that writes to its disk.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bellwether_cluster_tests::backup::Subject;
use bellwether_cluster_tests::dr::{EAST, Pair, WEST};
use bellwether_cluster_tests::measure::{median, percentile};
use bellwether_cluster_tests::report::{Goal, Report};
use bellwether_cluster_tests::sites;
use bellwether_cluster_tests::wan::Cut;
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval};

use crate::{LINK, start_pair};

const VM: &str = "bench";
const WRITE_BYTES: u64 = 4096;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
const TIME_BEFORE_CRASH: Duration = Duration::from_secs(15);
const RATE_ROUNDS: usize = 15;

pub struct Replicated {
    vm: Subject,
    pair: Pair,
    data_bytes: u64,
}

/// The measurements taken while the guest wrote.
struct Load {
    ages_s: Vec<f64>,
    written_bytes: f64,
    bytes_per_s: f64,
}

impl Replicated {
    pub async fn start(data_bytes: u64) -> Result<Self> {
        let pair = start_pair(2).await?;
        let vm = pair.run(&pair.guest(VM, data_bytes)?).await?;
        let enable = format!("replication enable {VM} --to west --rpo 5s --wait");
        pair.sites[EAST].bell(&enable).await?;
        pair.caught_up(WEST, VM).await?;
        Ok(Self { vm, pair, data_bytes })
    }

    /// Makes the guest write at half the link's rate, and measures for `time`. The guest keeps writing afterwards.
    async fn load(&self, time: Duration) -> Result<Load> {
        let (east, iops) = (&self.pair.sites[EAST], LINK.bytes_per_s / 2 / WRITE_BYTES);
        let (from_s, before) = self.vm.load_writes(east).await?;
        self.vm.tell(east, &format!("rate load_iops={iops}"), "rate").await?;
        let (started, mut pace, mut ages_s) = (Instant::now(), interval(SAMPLE_INTERVAL), vec![]);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while started.elapsed() < time {
            pace.tick().await;
            ages_s.push(self.age_s().await?);
        }
        let (to_s, after) = self.vm.load_writes(east).await?;
        let written_bytes = (after - before) * WRITE_BYTES as f64;
        Ok(Load { ages_s, written_bytes, bytes_per_s: written_bytes / (to_s - from_s) })
    }

    /// The age of the newest recovery point, as the recovery site reports it.
    async fn age_s(&self) -> Result<f64> {
        let status = sites::replication(self.pair.cluster(WEST), VM).await?;
        Ok(status.achieved_rpo_ms.context("the replica has no point")? as f64 / 1e3)
    }

    pub async fn steady(&self, time: Duration, report: &mut Report) -> Result<()> {
        let sent = self.pair.wan.bytes();
        let Load { mut ages_s, written_bytes, bytes_per_s } = self.load(time).await?;
        self.vm.tell(&self.pair.sites[EAST], "rate load_iops=0", "rate").await?;
        self.pair.caught_up(WEST, VM).await?;
        let sent = self.pair.wan.bytes() - sent;
        self.pair.is_replicated(EAST, VM).await?;

        ages_s.sort_by(f64::total_cmp);
        let details = json!({
            "median_s": percentile(&ages_s, 0.5),
            "max_s": ages_s.last(),
            "guest_bytes_per_s": bytes_per_s,
        });
        report.add("achieved_rpo_p99_s", percentile(&ages_s, 0.99), Goal::AtMost(5.0), details);
        let details = json!({ "link_bytes": sent, "written_bytes": written_bytes });
        report.add("link_bytes_ratio", sent as f64 / written_bytes, Goal::AtMost(1.2), details);
        Ok(())
    }

    /// Measures how much extra data is sent after a host crash. Changes that were still unsent at the crash are
    /// subtracted. Their size is estimated from the write rate and the age of the newest recovery point.
    pub async fn crash(&mut self, report: &mut Report) -> Result<()> {
        let load = self.load(TIME_BEFORE_CRASH).await?;
        let unsent_bytes = self.age_s().await? * load.bytes_per_s;
        let sent = self.pair.wan.bytes();
        // After the crash, the guest boots without the write load.
        self.pair.crash_host(&self.vm).await?;
        self.pair.caught_up(WEST, VM).await?;
        let sent = self.pair.wan.bytes() - sent;
        self.pair.is_replicated(EAST, VM).await?;
        let percent = 100.0 * (sent as f64 - unsent_bytes).max(0.0) / self.data_bytes as f64;
        let details = json!({ "link_bytes": sent, "unsent_bytes": unsent_bytes });
        report.add("resent_after_crash_percent_of_disk", percent, Goal::AtMost(1.0), details);
        Ok(())
    }

    /// Compares the write rates of a replicated and a plain guest, alternately, while the link is cut.
    pub async fn cut(&self, report: &mut Report) -> Result<()> {
        let east = &self.pair.sites[EAST];
        let plain = self.pair.run(&self.pair.guest("plain", self.data_bytes)?).await?;
        self.pair.wan.cut(Cut::BlackHole);
        // Drop the disks from the page cache, where earlier checks have put them. Cached pages slow direct writes down,
        // because they must be invalidated first.
        for disk in [&plain.disk, &self.vm.disk] {
            let file = std::fs::File::open(disk)?;
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
        let (mut with, mut without) = (Vec::new(), Vec::new());
        for _ in 0..RATE_ROUNDS {
            without.push(plain.write_rate(east).await?);
            with.push(self.vm.write_rate(east).await?);
        }
        self.pair.wan.heal();
        let percent = median(with.iter().zip(&without).map(|(a, b)| 100.0 * a / b).collect());
        let details = json!({ "iops": median(with), "unreplicated_iops": median(without) });
        report.add("write_rate_with_link_cut_percent", percent, Goal::AtLeast(95.0), details);
        Ok(())
    }

    pub fn finish(self) -> Result<()> {
        self.vm.noticed_nothing()?;
        drop(self.vm);
        self.pair.finish()
    }
}
