//! Measures one cluster size, in a separate process so that its memory use can be measured alone.

use anyhow::{Context, Result, ensure};
use bellwether_core::TaskKind;
use bellwether_core::command::Change;
use bellwether_core::readiness::{Host, NodeLossPlan, ProbeResult, Survey};
use bellwether_encoding::{decode_state, encode_state};
use bellwether_types::NodeId;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};

use crate::cluster::Cluster;

/// The metrics that grow with the cluster.
pub const MEASURES: [&str; 12] = [
    "state_bytes",
    "commands_per_s",
    "snapshot_bytes",
    "encode_ms",
    "read_ms",
    "recover_ms",
    "idle_plan_ms",
    "readiness_plan_ms",
    "readiness_answer_ms",
    "drain_plan_ms",
    "failover_plan_ms",
    "failover_apply_ms",
];

/// One node in ten fails, or is drained.
const SHARE: u64 = 10;

/// The most commands in the log after a snapshot.
const LOG_MAX: u64 = 5_000;

/// Measures an in-memory cluster with these numbers of nodes and VMs. Times are the CPU time of a single thread, so
/// that other load on the machine does not count.
pub fn measure(nodes: u64, vms: u64) -> Result<Value> {
    let empty = resident_bytes()?;
    let mut cluster = Cluster::of(nodes, 7);
    let (_, fill_ms) = timed(|| cluster.fill(vms));
    ensure!(cluster.running() as u64 == vms, "only {} of {vms} VMs are running", cluster.running());
    cluster.report_but(|_| false);
    let state_bytes = resident_bytes()?.saturating_sub(empty);
    let commands = cluster.commands;

    cluster.state.version = bellwether_core::version::LATEST;
    let ((encoding, image), encode_ms) = timed(|| encode_state(&cluster.state));
    let (read, read_ms) = timed(|| decode_state(encoding, &image));
    let read = read.context("decode the state")?;
    ensure!(read == cluster.state, "the decoded state differs from the original");
    drop(read);

    // Estimate the time of a controller's restart: it reads the snapshot, and replays up to `LOG_MAX` commands.
    let replay_ms = fill_ms * LOG_MAX as f64 / commands as f64;
    let recover_ms = read_ms + replay_ms;
    let (idle, idle_plan_ms) = timed(|| cluster.plan());
    ensure!(
        idle.is_empty(),
        "the planner proposed a change for a healthy cluster: {:?}",
        idle.first()
    );
    let (readiness_plan_ms, readiness_answer_ms) = readiness(&cluster)?;
    let drain = drain(&mut cluster, nodes)?;
    let failover = failover(&mut cluster, nodes)?;
    Ok(json!({
        "nodes": nodes, "vms": vms, "state_bytes": state_bytes,
        "commands_per_s": commands as f64 / (fill_ms / 1_000.0),
        "snapshot_bytes": image.len(), "encode_ms": encode_ms,
        "read_ms": read_ms, "recover_ms": recover_ms,
        "idle_plan_ms": idle_plan_ms, "drain_plan_ms": drain,
        "readiness_plan_ms": readiness_plan_ms, "readiness_answer_ms": readiness_answer_ms,
        "failover_vms": failover.vms, "failover_plan_ms": failover.plan_ms,
        "failover_apply_ms": failover.apply_ms,
    }))
}

/// Times the two parts of the readiness survey. The first part plans for the loss of each node, assuming that every VM
/// passes its test on the chosen node. The second computes the readiness of every VM.
fn readiness(cluster: &Cluster) -> Result<(f64, f64)> {
    let Cluster { state, observed, now, .. } = cluster;
    let (mut survey, host) = (Survey::default(), Host::default());
    let ((), plan_ms) = timed(|| {
        for node in state.nodes.keys() {
            let mut visit = NodeLossPlan::plan(state, observed, *node, host);
            survey.add_probes(state, &mut visit, *now, *now);
            let passed = visit.probes.iter().map(|probe| (*probe, ProbeResult::Passed)).collect();
            survey.record(state, visit, &passed);
        }
    });
    let mut answers = state.vms.values().map(|vm| survey.status(state, vm, host, *now));
    let (problem, answer_ms) = timed(|| answers.find(|status| !status.is_ready()));
    ensure!(problem.is_none(), "a VM of a healthy cluster is not ready: {problem:?}");
    Ok((plan_ms, answer_ms))
}

/// Times the first planning round when a tenth of the nodes is drained.
fn drain(cluster: &mut Cluster, nodes: u64) -> Result<f64> {
    let chosen: Vec<NodeId> = every_tenth(cluster, nodes);
    for node in &chosen {
        cluster.apply(Change::Cordon { node: *node, cordoned: true });
    }
    let (changes, plan_ms) = timed(|| cluster.plan());
    ensure!(
        changes.len() == chosen.len() * 2,
        "expected two migrations from each node, got {} in total",
        changes.len()
    );
    for node in chosen {
        cluster.apply(Change::Cordon { node, cordoned: false });
    }
    Ok(plan_ms)
}

struct Failover {
    vms: usize,
    plan_ms: f64,
    apply_ms: f64,
}

/// Times the failover when a tenth of the nodes falls silent at once. That covers all planning rounds until each
/// affected VM has a new node, and applying the resulting commands.
fn failover(cluster: &mut Cluster, nodes: u64) -> Result<Failover> {
    let lost = every_tenth(cluster, nodes);
    let vms = lost.iter().map(|node| cluster.state.vms_of(*node).count()).sum();
    cluster.now += 10_000;
    cluster.report_but(|node| lost.contains(&node));
    let (mut plan_ms, mut apply_ms) = (0.0, 0.0);
    loop {
        let (changes, planned_ms) = timed(|| cluster.plan());
        plan_ms += planned_ms;
        if changes.is_empty() {
            break;
        }
        let (_, applied_ms) = timed(|| cluster.apply_all(changes));
        apply_ms += applied_ms;
    }
    let placed = cluster.state.active_tasks().filter(|task| {
        task.kind == TaskKind::Failover
            && task.step.attempt().is_some_and(|a| !lost.contains(&a.node))
    });
    ensure!(placed.count() == vms, "not all of the {vms} VMs were placed on a new node");
    Ok(Failover { vms, plan_ms, apply_ms })
}

fn every_tenth(cluster: &Cluster, nodes: u64) -> Vec<NodeId> {
    let step = usize::try_from(SHARE).unwrap_or(1);
    let count = usize::try_from((nodes / SHARE).max(1)).unwrap_or(1);
    cluster.state.nodes.keys().copied().step_by(step).take(count).collect()
}

/// The result, and the CPU time that it took in milliseconds.
fn timed<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let now = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        time.tv_sec as f64 * 1_000.0 + time.tv_nsec as f64 / 1e6
    };
    let before = now();
    let result = work();
    (result, now() - before)
}

fn resident_bytes() -> Result<u64> {
    let text = std::fs::read_to_string("/proc/self/statm").context("read /proc/self/statm")?;
    let pages: u64 = text.split(' ').nth(1).context("statm has no second field")?.parse()?;
    Ok(pages * rustix::param::page_size() as u64)
}
