//! `cargo xtask bench san`: compares a LUN as a storage with an external NFS server, in the lab.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::command::root;
use crate::lab;

const SCENARIOS: &str = "tests/lab/bench";

/// Measure a SAN LUN as a storage, beside an external NFS server
///
/// Runs a lab on NFS, and then one on a LUN. It measures the stalls and the failover when the LUN's server loses power
/// or is drained, a guest's disk speed, and the times of checkpoints and clones. No other lab may be running.
#[derive(clap::Args)]
pub struct Args {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// How often each figure is measured; the result is the median
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    turns: u32,
}

/// A row of the result. Its value and its baseline are keys of [`Samples`].
struct Comparison {
    name: &'static str,
    unit: &'static str,
    value: &'static str,
    baseline: &'static str,
    goal: &'static str,
}

const NFS_FAILOVER: &str = "nfs/failover/own/started";

#[rustfmt::skip]
const COMPARISONS: &[Comparison] = &[
    Comparison { name: "stall_at_power_loss", unit: "s", value: "lun/failover/web/stall", baseline: NFS_FAILOVER, goal: "<= 1.0" },
    Comparison { name: "failover_from_server", unit: "s", value: "lun/failover/own/started", baseline: NFS_FAILOVER, goal: "<= 1.5" },
    Comparison { name: "stall_at_drain", unit: "s", value: "lun/drain/web/stall", baseline: NFS_FAILOVER, goal: "<= 0.25" },
    Comparison { name: "write_on_server", unit: "kB/s", value: "lun/server/write", baseline: "nfs/external/write", goal: ">= 0.9" },
    Comparison { name: "read_on_server", unit: "kB/s", value: "lun/server/read", baseline: "nfs/external/read", goal: ">= 0.9" },
    Comparison { name: "random_write_on_server", unit: "kB/s", value: "lun/server/random-write", baseline: "nfs/external/random-write", goal: ">= 0.9" },
    Comparison { name: "random_read_on_server", unit: "kB/s", value: "lun/server/random-read", baseline: "nfs/external/random-read", goal: ">= 0.9" },
    Comparison { name: "write_on_other_host", unit: "kB/s", value: "lun/client/write", baseline: "nfs/external/write", goal: ">= 0.9" },
    Comparison { name: "read_on_other_host", unit: "kB/s", value: "lun/client/read", baseline: "nfs/external/read", goal: ">= 0.9" },
    Comparison { name: "random_write_on_other_host", unit: "kB/s", value: "lun/client/random-write", baseline: "nfs/external/random-write", goal: ">= 0.9" },
    Comparison { name: "random_read_on_other_host", unit: "kB/s", value: "lun/client/random-read", baseline: "nfs/external/random-read", goal: ">= 0.9" },
    Comparison { name: "checkpoint_of_tenfold_data", unit: "ms", value: "lun/large/checkpoint", baseline: "lun/small/checkpoint", goal: "about 1" },
    Comparison { name: "clone_of_tenfold_data", unit: "ms", value: "lun/large/clone", baseline: "lun/small/clone", goal: "about 1" },
];

pub fn bench(args: &Args) -> Result<()> {
    let nfs = run_lab("nfs", &["disk", "failover"], args.turns)?;
    let lun = run_lab("lun", &["disk", "drain", "failover"], args.turns)?;
    let mut samples = Samples::default();
    samples.add_reports("nfs", &nfs);
    samples.add_reports("lun", &lun);

    // Print what was measured even if a scenario has failed, because another run takes long.
    let mut rows = Vec::new();
    for comparison in COMPARISONS {
        rows.push(samples.row(comparison));
    }
    if args.json {
        println!("{:#}", json!({ "turns": args.turns, "figures": rows, "samples": samples.0 }));
    } else {
        print_table(&rows);
    }
    ensure!(nfs.iter().chain(&lun).all(has_passed), "a scenario has failed; see above");
    for row in &rows {
        ensure!(row["ratio"].is_number(), "{} was not measured", row["name"]);
    }
    Ok(())
}

/// Runs the scenarios in a new lab, and returns their reports.
fn run_lab(storage: &str, scenarios: &[&str], turns: u32) -> Result<Vec<Value>> {
    let mut paths = Vec::new();
    for name in scenarios {
        paths.push(root().join(SCENARIOS).join(format!("{name}.scenario")).display().to_string());
    }
    let turns = turns.to_string();
    let mut words = vec!["run", "--json", "--storage", storage, "--times", &turns];
    words.extend(paths.iter().map(String::as_str));
    let output = lab::output_of(&words)?;
    serde_json::from_slice(&output)
        .with_context(|| format!("read the reports of the lab with `--storage {storage}`"))
}

fn has_passed(report: &Value) -> bool {
    report["passed"] == true
}

/// The measurements of all turns. A key begins with the lab's storage. It continues with the name of a figure that a
/// step has printed, or with `SCENARIO/VM/stall` or `SCENARIO/VM/started`.
#[derive(Default)]
struct Samples(BTreeMap<String, Vec<f64>>);

impl Samples {
    fn add_reports(&mut self, storage: &str, reports: &[Value]) {
        for report in reports {
            if has_passed(report) {
                self.add_report(storage, report);
            }
        }
    }

    fn add_report(&mut self, storage: &str, report: &Value) {
        let scenario = text(&report["scenario"]);
        for vm in items(&report["vms"]) {
            let key = format!("{storage}/{scenario}/{}/stall", text(&vm["vm"]));
            self.add(key, vm["longest_stall_s"].as_f64());
        }
        for failover in items(&report["failovers"]) {
            let key = format!("{storage}/{scenario}/{}/started", text(&failover["vm"]));
            self.add(key, failover["started"].as_f64());
        }
        for step in items(&report["steps"]) {
            for line in text(&step["output"]).lines() {
                let words: Vec<&str> = line.split(' ').collect();
                if let ["figure", name, number] = words[..] {
                    self.add(format!("{storage}/{name}"), number.parse().ok());
                }
            }
        }
    }

    fn add(&mut self, key: String, sample: Option<f64>) {
        if let Some(sample) = sample {
            self.0.entry(key).or_default().push(sample);
        }
    }

    fn median(&self, key: &str) -> Option<f64> {
        let mut sorted = self.0.get(key)?.clone();
        sorted.sort_by(f64::total_cmp);
        Some(f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]))
    }

    fn row(&self, comparison: &Comparison) -> Value {
        let value = self.median(comparison.value);
        let baseline = self.median(comparison.baseline);
        let ratio = match (value, baseline) {
            (Some(value), Some(baseline)) => Some(value / baseline),
            _ => None,
        };
        json!({
            "name": comparison.name, "unit": comparison.unit, "value": value, "baseline": baseline,
            "ratio": ratio, "goal": comparison.goal,
        })
    }
}

fn print_table(rows: &[Value]) {
    println!(
        "{:<28} {:>10} {:>10} {:<5} {:>6}  goal",
        "figure", "LUN", "baseline", "unit", "ratio"
    );
    for row in rows {
        println!(
            "{:<28} {:>10} {:>10} {:<5} {:>6}  {}",
            text(&row["name"]),
            number(&row["value"], 1),
            number(&row["baseline"], 1),
            text(&row["unit"]),
            number(&row["ratio"], 2),
            text(&row["goal"]),
        );
    }
    println!(
        "\nThe baseline is a failover on external NFS, a guest's speed there, or a tenth of the data on the LUN."
    );
}

fn number(value: &Value, decimals: usize) -> String {
    match value.as_f64() {
        Some(number) => format!("{number:.decimals$}"),
        None => "-".to_owned(),
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map(Vec::as_slice).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(passed: bool, seconds: f64) -> Value {
        json!({
            "scenario": "failover", "passed": passed,
            "vms": [{ "vm": "web", "longest_stall_s": seconds }],
            "failovers": [{ "vm": "own", "started": seconds }],
            "steps": [{}, { "output": "VM load created\nfigure server/write 1200\n" }],
        })
    }

    #[test]
    fn a_row_compares_the_medians_of_the_runs_that_passed() {
        let mut samples = Samples::default();
        samples.add_reports("nfs", &[report(true, 18.0), report(true, 22.0)]);
        let lun = [report(true, 30.0), report(true, 9.0), report(false, 99.0), report(true, 10.0)];
        samples.add_reports("lun", &lun);

        let stall = samples.row(&COMPARISONS[0]);
        assert_eq!(stall["value"], 10.0);
        assert_eq!(stall["baseline"], 20.0);
        assert_eq!(stall["ratio"], 0.5);
        let write = samples.row(&COMPARISONS[3]);
        assert_eq!(write["value"], 1200.0);
        assert!(write["ratio"].is_null());
    }
}
