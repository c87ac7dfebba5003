//! Compares migrations over the default number of streams with those over one.
//!
//! The destination decides on the number. So one of two nodes is limited to a single stream, and a guest migrates back
//! and forth.

use anyhow::{Context, Result};
use bellwether_cluster_tests::Cluster;
use bellwether_cluster_tests::measure::median;
use bellwether_cluster_tests::report::{Goal, Report};
use serde_json::json;

use super::bellwether::{BellwetherVm, NAME};
use super::{Migration, paused, take_turn, verify};
use crate::workload::Workload;

const DIRTY_MIB_S: u64 = 50;

#[derive(Default)]
pub struct Series {
    default: Vec<Migration>,
    single: Vec<Migration>,
}

impl Series {
    /// Limits `single_node` to one stream, and migrates a guest `turns` times to each node.
    pub async fn measure(
        &mut self,
        cluster: &mut Cluster,
        single_node: usize,
        memory_mib: u64,
        turns: usize,
    ) -> Result<()> {
        cluster.node(single_node).add_agent_settings("migration_streams = 1")?;
        let workload = Workload { memory_mib, in_use_mib: None };
        let mut vm = paused(BellwetherVm::start(cluster, &workload)).await?;
        for _ in 0..2 * turns {
            let migration = take_turn(&mut vm, "network", DIRTY_MIB_S).await?;
            let migration = migration.context("the migration did not converge")?;
            if cluster.home_of(NAME).await? == single_node {
                self.single.push(migration);
            } else {
                self.default.push(migration);
            }
        }
        verify(&mut vm, &workload).await?;
        vm.remove().await
    }

    pub fn add_to(&self, report: &mut Report) {
        self.add_ratio(report, "downtime", |it| it.silence.downtime_ms);
        self.add_ratio(report, "longest_silence", |it| it.silence.longest_ms);
        self.add_ratio(report, "total", |it| it.total_s * 1e3);
    }

    fn add_ratio(&self, report: &mut Report, name: &str, ms_of: fn(&Migration) -> f64) {
        let default_ms = median(self.default.iter().map(ms_of).collect());
        let single_ms = median(self.single.iter().map(ms_of).collect());
        let details = json!({ "default_ms": default_ms, "one_stream_ms": single_ms });
        let name = format!("{name}_against_one_stream");
        report.add(&name, default_ms / single_ms, Goal::AtMost(1.0), details);
    }
}
