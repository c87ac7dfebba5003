//! Measures fault tolerance, beside QEMU's COLO and the same VM without a standby.

mod colo;
mod load;
mod silence;

use std::num::NonZero;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::measure::median;
use bellwether_cluster_tests::report::Goal::{AtLeast, AtMost};
use bellwether_cluster_tests::report::Report;
use bellwether_cluster_tests::torture::standby::protect;
use bellwether_cluster_tests::{Cluster, Guest, Options, echo, own_network, vmm, wait_for};
use serde_json::json;

use self::load::{DIRTY_MIB_S, Load};
use crate::compare::bellwether::{boot, socket_on};
use crate::compare::serial::Serial;
use crate::workload::{ANSWER_TIME, Workload};

const VM: &str = "protected";
const MEMORY_MIB: u64 = 1024;
/// The dirty rates at which the pause of a sync is measured.
const PAUSE_RATES_MIB_S: [u64; 2] = [8, 50];

#[derive(clap::Args)]
pub struct Args {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// The guest uses only this many MiB of its 1 GiB
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(16..=512))]
    in_use: Option<u64>,
    /// How often the guest's speed and each failure are measured
    #[arg(long, value_name = "N", default_value = "3")]
    turns: NonZero<usize>,
    /// Measure only these rows
    #[arg(
        long,
        value_name = "ROW,..",
        value_delimiter = ',',
        default_value = "pause,cost,silence"
    )]
    only: Vec<Rows>,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Rows {
    Pause,
    Cost,
    Silence,
}

pub async fn run(args: &Args) -> Result<()> {
    ensure!(own_network::enter(None)?, "cannot make a network namespace; run this as root");
    let workload = Workload { memory_mib: MEMORY_MIB, in_use_mib: args.in_use };
    let mut cluster = Cluster::start(Options { manage_networks: false, ..<_>::default() }).await?;
    cluster.bell().text(&["cluster", "set", "--quarantine-after", "0"]).await?;
    let cmdline = format!("{} tick_ms=10 journal_ms=0", workload.cmdline(1000));
    let guest = cluster.guest(VM)?.memory_mib(MEMORY_MIB).cmdline(cmdline);
    let mut report = Report::default();
    let mut colo = Vec::new();
    if args.only.contains(&Rows::Pause) {
        eprintln!("measuring COLO");
        let diskless = Guest { disk: None, ..guest.clone() };
        colo = colo::pauses_ms(&diskless, &workload, cluster.root()).await?;
    }
    eprintln!("measuring Bellwether");
    let (id, serial) = boot(&cluster, &echo::answering(guest), &workload).await?;
    let socket = socket_on(&cluster, &id, cluster.home_of(VM).await?, &[]).await?;
    serial.set_rate("verify_mib_s", 0).await?;
    serial.set_rate("dirty_mib_s", DIRTY_MIB_S).await?;
    if args.only.contains(&Rows::Cost) {
        speed(&cluster, &serial, &socket, args.turns.get(), &mut report).await?;
        cost(&cluster, &serial, &socket, &mut report).await?;
    }
    for (mib_s, colo_ms) in PAUSE_RATES_MIB_S.into_iter().zip(colo) {
        protect(&cluster, VM).await?;
        let (ours_ms, dirtied) = load::pause_ms(&serial, &socket, mib_s).await?;
        let details = json!({ "ours_ms": ours_ms, "colo_ms": colo_ms, "dirty_mib_s": dirtied });
        let name = format!("pause_at_{mib_s}_mib_s_against_colo");
        report.add(&name, ours_ms / colo_ms, AtMost(0.5), details);
    }
    if args.only.contains(&Rows::Silence) {
        silence::measure(&mut cluster, &id, &workload, args.turns.get(), &mut report).await?;
    }
    cluster.finish()?;
    if args.json {
        let (qemu, in_use) = (bellwether_test_support::qemu::version()?, args.in_use);
        let figures = report.figures;
        println!("{}", json!({ "qemu_version": qemu, "in_use_mib": in_use, "figures": figures }));
    }
    Ok(())
}

/// Measures the guest's latency and flushes before and during its protection.
async fn cost(
    cluster: &Cluster,
    serial: &Serial,
    socket: &Path,
    report: &mut Report,
) -> Result<()> {
    let plain = Load::measure(serial).await?;
    let ours = protected(cluster, socket, Load::measure(serial)).await?;
    for (name, goal, at) in [("median", 5.0, 0), ("p99", 30.0, 1)] {
        let (with, without) = (ours.round_trips_ms[at], plain.round_trips_ms[at]);
        let details = json!({ "protected_ms": with, "unprotected_ms": without });
        report.add(&format!("added_latency_{name}_ms"), with - without, AtMost(goal), details);
    }
    let details = json!({ "unprotected": plain.flushed_per_s });
    report.add("flushed_writes_per_s", ours.flushed_per_s, AtLeast(200.0), details);
    Ok(())
}

/// Measures the guest's speed with a standby. The machine's own speed drifts, so each turn is compared with the mean of
/// the speeds before and after it. The VM must not have had a standby yet, or a lasting loss would not show.
async fn speed(
    cluster: &Cluster,
    serial: &Serial,
    socket: &Path,
    turns: usize,
    report: &mut Report,
) -> Result<()> {
    let (mut during, mut after, mut predicted) = (Vec::new(), Vec::new(), Vec::new());
    let first_mib_s = load::speed_mib_s(serial).await?;
    let (mut before_mib_s, mut estimate) = (first_mib_s, json!(null));
    for _ in 0..turns {
        estimate = cluster.bell().json(&["vm", "protect", VM, "--dry-run"]).await?["cost"].take();
        let slowdown = estimate["slowdown_percent"].as_f64().context("no estimate")?;
        predicted.push(100.0 - slowdown);
        let during_mib_s = protected(cluster, socket, load::speed_mib_s(serial)).await?;
        let after_mib_s = load::speed_mib_s(serial).await?;
        during.push(100.0 * during_mib_s / before_mib_s.midpoint(after_mib_s));
        after.push(100.0 * after_mib_s / first_mib_s);
        before_mib_s = after_mib_s;
    }
    let details =
        json!({ "turns": during, "unprotected_mib_s": before_mib_s, "dry_run": estimate });
    let (during, predicted) = (median(during), median(predicted));
    report.add("guest_speed_percent", during, AtLeast(90.0), details);
    let details = json!({ "predicted_percent": predicted });
    report.add("dry_run_error_points", (predicted - during).abs(), AtMost(10.0), details);
    report.add("guest_speed_after_unprotect_percent", median(after), AtLeast(98.0), json!({}));
    Ok(())
}

/// Runs `measure` while the VM has a standby, and then removes the standby.
async fn protected<T>(
    cluster: &Cluster,
    socket: &Path,
    measure: impl Future<Output = Result<T>>,
) -> Result<T> {
    let vm_id = protect(cluster, VM).await?.vm_id;
    let generation = load::ready_standby(socket).await?.generation;
    let measured = measure.await?;
    ensure!(load::ready_standby(socket).await?.generation == generation, "the standby was lost");
    cluster.bell().text(&["vm", "unprotect", VM]).await?;
    wait_for("the protection to end", ANSWER_TIME, async || {
        let has_ended = vmm::status(socket)
            .await?
            .standby
            .is_some_and(|it| matches!(&*it.state, "ended" | "suspended"));
        Ok((has_ended && cluster.incarnations(&vm_id).len() == 1).then_some(()))
    })
    .await?;
    Ok(measured)
}
