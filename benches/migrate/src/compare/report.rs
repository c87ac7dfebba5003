//! The results of the comparison, as text and as JSON.

use std::collections::{BTreeMap, BTreeSet};

use bellwether_cluster_tests::measure::median;
use serde_json::{Map, Value, json};

use super::{Contender, Migration};
use crate::statistics::distribution;

type Metric = fn(&Migration) -> f64;

const DOWNTIME: Metric = |it| it.silence.downtime_ms;
const TOTAL: Metric = |it| it.total_s;
const METRICS: [(&str, Metric); 9] = [
    ("downtime_ms", DOWNTIME),
    ("switchover_ms", |it| it.silence.switchover_ms),
    ("arrival_gap_ms", |it| it.silence.arrival_gap_ms),
    ("longest_silence_ms", |it| it.silence.longest_ms),
    ("guest_clock_gap_ms", |it| it.silence.guest_clock_gap_ms),
    ("guest_clock_lag_ms", |it| it.silence.guest_clock_lag_ms),
    ("total_s", TOTAL),
    ("cpu_s_per_gib", |it| it.cpu_s_per_gib),
    ("dirtied_mib_s", |it| it.dirtied_mib_s),
];

/// A performance goal: the highest acceptable ratio of our median to the peer's median, for one metric.
struct Goal {
    key: &'static str,
    metric: Metric,
    ours: Contender,
    peer: Contender,
    ratio_max: f64,
}

const GOALS: [Goal; 5] = [
    Goal {
        key: "network_total_plain",
        metric: TOTAL,
        ours: Contender::Network,
        peer: Contender::QemuTuned,
        ratio_max: 1.2,
    },
    Goal {
        key: "network_total_multifd",
        metric: TOTAL,
        ours: Contender::Network,
        peer: Contender::QemuMultifd,
        ratio_max: 0.7,
    },
    Goal {
        key: "network_downtime",
        metric: DOWNTIME,
        ours: Contender::Network,
        peer: Contender::QemuTuned,
        ratio_max: 0.8,
    },
    Goal {
        key: "storage_downtime",
        metric: DOWNTIME,
        ours: Contender::Storage,
        peer: Contender::QemuTuned,
        ratio_max: 1.0,
    },
    Goal {
        key: "network_total",
        metric: TOTAL,
        ours: Contender::Network,
        peer: Contender::QemuTls,
        ratio_max: 0.8,
    },
];

/// All migrations of one memory size and dirty rate.
pub struct Cell {
    memory_mib: u64,
    dirty_mib_s: u64,
    results: BTreeMap<Contender, Results>,
}

#[derive(Default)]
struct Results {
    migrations: Vec<Migration>,
    cancelled: usize,
}

impl Cell {
    pub fn new(memory_mib: u64, dirty_mib_s: u64) -> Self {
        Self { memory_mib, dirty_mib_s, results: BTreeMap::new() }
    }

    /// Records and prints a result. `None` is a migration that did not converge.
    pub fn add(&mut self, contender: Contender, migration: Option<Migration>) {
        let (size, rate, name) = (self.memory_mib, self.dirty_mib_s, contender.key());
        let results = self.results.entry(contender).or_default();
        let Some(migration) = migration else {
            eprintln!("{size:5} MiB, {rate} MiB/s, {name:12}: did not converge, cancelled");
            results.cancelled += 1;
            return;
        };
        let Migration { silence, total_s, .. } = &migration;
        eprintln!(
            "{size:5} MiB, {rate} MiB/s, {name:12}: downtime {:5.1} ms, switchover {:5.1} ms, in {total_s:.2} s",
            silence.downtime_ms, silence.switchover_ms
        );
        results.migrations.push(migration);
    }

    pub fn print(&self) {
        eprintln!("medians for {} MiB at {} MiB/s:", self.memory_mib, self.dirty_mib_s);
        let names: String = self.results.keys().map(|it| format!("{:>14}", it.key())).collect();
        eprintln!("  {:20}{names}", "");
        for (key, metric) in METRICS {
            let column = |results: &Results| format!("{:14.2}", median(results.values(metric)));
            eprintln!("  {key:20}{}", self.results.values().map(column).collect::<String>());
        }
        for (contender, results) in &self.results {
            let pair = |(key, value)| format!(" {key}={value}");
            let measures: String = results.measures().into_iter().map(pair).collect();
            eprintln!("  {} reports{measures}", contender.key());
        }
        for (Goal { key, peer, ratio_max, .. }, ratio) in self.ratios() {
            let (peer, verdict) = (peer.key(), if ratio <= *ratio_max { "met" } else { "missed" });
            eprintln!("  {key} against {peer}: {ratio:.2}; goal at most {ratio_max:.1}, {verdict}");
        }
    }

    pub fn to_json(&self) -> Value {
        let contenders: BTreeMap<&str, Value> =
            self.results.iter().map(|(it, results)| (it.key(), results.to_json())).collect();
        let entry = |(goal, ratio): (&Goal, f64)| {
            let (against, met) = (goal.peer.key(), ratio <= goal.ratio_max);
            (
                goal.key,
                json!({ "against": against, "ratio": ratio, "goal": goal.ratio_max, "met": met }),
            )
        };
        json!({
            "memory_mib": self.memory_mib,
            "dirty_mib_s": self.dirty_mib_s,
            "contenders": contenders,
            "ratios": self.ratios().map(entry).collect::<BTreeMap<_, _>>(),
        })
    }

    /// For each of the `GOALS`, the median of its metric for Bellwether divided by the median for QEMU. A goal is
    /// skipped unless both of the setups that it compares have completed a migration.
    fn ratios(&self) -> impl Iterator<Item = (&'static Goal, f64)> {
        GOALS.iter().filter_map(|goal| {
            let of = |contender| Some(median(self.results.get(&contender)?.values(goal.metric)));
            let ratio = of(goal.ours)? / of(goal.peer)?;
            ratio.is_finite().then_some((goal, ratio))
        })
    }
}

impl Results {
    fn values(&self, metric: Metric) -> Vec<f64> {
        self.migrations.iter().map(metric).collect()
    }

    /// The median of each measurement that the benchmarked hypervisor reports about its own migrations.
    fn measures(&self) -> BTreeMap<&str, f64> {
        let all = || self.migrations.iter().map(|it| &it.measures);
        let keys: BTreeSet<&str> = all().flat_map(BTreeMap::keys).map(String::as_str).collect();
        let values = |key: &str| all().filter_map(|it| Some(*it.get(key)? as f64)).collect();
        keys.into_iter().map(|key| (key, median(values(key)))).collect()
    }

    fn to_json(&self) -> Value {
        let mut object = Map::new();
        object.insert("migrations".into(), self.migrations.len().into());
        object.insert("cancelled".into(), self.cancelled.into());
        object.insert("reported_p50".into(), json!(self.measures()));
        object.extend(METRICS.map(|(key, metric)| (key.into(), distribution(self.values(metric)))));
        object.into()
    }
}
