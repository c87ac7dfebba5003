//! Waits for a drain to finish by polling the node until it is in maintenance.
//!
//! A drain is not a task. The cluster starts one migration task for each VM, a few at a time, and starts another
//! when one fails. This module therefore watches the node rather than its tasks.

use std::collections::BTreeSet;
use std::time::Duration;

use bellwether_proto::v1;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{Session, query_node};
use crate::client::Cluster;
use crate::commands::{task, vm};
use crate::exit::{Exit, Failure};
use crate::output::{Progress, ToJson};
use crate::watch::{across_outage, before};

/// The interval between polls of the node.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Shows the drain's progress until the node is empty.
pub async fn wait(
    session: &Session<'_>,
    cluster: &Cluster,
    reply: v1::NodeReply,
) -> Result<(), Failure> {
    let name = reply.node.as_ref().map(|node| node.name.clone()).unwrap_or_default();
    let mut progress = Progress::new(session.output);
    let mut drain = DrainProgress::new(reply.node.as_ref());
    let mut tasks = BTreeSet::new();
    let emptied =
        before(cluster.deadline(), watch(cluster, reply, &mut drain, &mut progress, &mut tasks));
    let node = tokio::select! {
        node = emptied => node.unwrap_or_else(|| Err(stopped_waiting("timed out", &name))),
        _ = tokio::signal::ctrl_c() => Err(stopped_waiting("stopped waiting", &name)),
    };
    progress.finish();
    let node = node?;
    let json = json!({ "node": node.to_json(), "task_ids": tasks, "tasks": null });
    session.output.result(&json, || format!("node {} is in maintenance", node.name))
}

/// Returns the node once it is in maintenance. `tasks` collects the tasks seen in the meantime.
async fn watch(
    cluster: &Cluster,
    mut reply: v1::NodeReply,
    drain: &mut DrainProgress,
    progress: &mut Progress,
    tasks: &mut BTreeSet<u64>,
) -> Result<v1::Node, Failure> {
    loop {
        tasks.extend(&reply.tasks);
        let node = reply.node.unwrap_or_default();
        match node.phase.as_str() {
            "maintenance" => return Ok(node),
            "online" => return Err(cancelled(&node.name)),
            _ => {}
        }
        let under_way_mib = under_way_mib(cluster, &node, &reply.tasks).await;
        let so_far = drain.so_far(&node, under_way_mib, drain.begun.elapsed());
        progress.show_text(&line(&node, &so_far));
        sleep(POLL_INTERVAL).await;
        reply = poll_node(cluster, &node.name, stopped_waiting).await?;
    }
}

/// Gets the node from the first controller that replies. Fails if none replies for a while.
pub(super) async fn poll_node(
    cluster: &Cluster,
    name: &str,
    stopped_waiting: fn(&str, &str) -> Failure,
) -> Result<v1::NodeReply, Failure> {
    across_outage(|| query_node(cluster, name), |why| stopped_waiting(why, name)).await
}

/// How many MiB of memory the running migrations have already copied, counting only VMs that are still on the node. A
/// migration whose task cannot be read counts as not started.
async fn under_way_mib(cluster: &Cluster, node: &v1::Node, tasks: &[u64]) -> u64 {
    let mut all = 0;
    for id in tasks {
        let Ok(task) = task::get(cluster, *id).await else { continue };
        if node.vms.contains(&task.vm_name)
            && let Ok(vm) = vm::get(cluster, &task.vm_name).await
        {
            all += written_mib(&task, vm.spec.map_or(0, |spec| spec.memory_mib));
        }
    }
    all
}

/// How many MiB a migration has copied. After the first pre-copy round, all memory counts as copied. Counting bytes
/// would mislead: later rounds rewrite pages, and unused memory is never written.
fn written_mib(task: &v1::Task, memory_mib: u64) -> u64 {
    let part = |name: &str| task.measures.get(name).copied().unwrap_or(0);
    match part("precopy_rounds") {
        ..=1 => (part("precopy_bytes") >> 20).min(memory_mib),
        _ => memory_mib,
    }
}

/// The node's load when the wait began, as the baseline for progress.
struct DrainProgress {
    begun: Instant,
    vms: usize,
    memory_mib: u64,
    /// The last reported percentage, and the seconds left at that time. The estimate is updated only when the
    /// percentage changes, because without a terminal every change prints a new line.
    reported: (u64, u64),
}

impl DrainProgress {
    fn new(node: Option<&v1::Node>) -> Self {
        let (vms, memory_mib) = node.map_or((0, 0), |node| (node.vms.len(), node.memory_used_mib));
        Self { begun: Instant::now(), vms, memory_mib, reported: (0, 0) }
    }

    /// Describes how much has migrated, and estimates the remaining time from the memory that is still to be copied.
    fn so_far(&mut self, node: &v1::Node, under_way_mib: u64, elapsed: Duration) -> String {
        let to_come_mib = node.memory_used_mib.saturating_sub(under_way_mib);
        let done_mib = self.memory_mib.saturating_sub(to_come_mib);
        let percent = done_mib * 100 / self.memory_mib.max(1);
        if percent == 0 {
            return String::new();
        }
        if percent != self.reported.0 {
            let rest = elapsed.as_secs_f64() * to_come_mib as f64 / done_mib as f64;
            self.reported = (percent, rest.ceil() as u64);
        }
        let left = self.vms.saturating_sub(node.vms.len());
        let text = format!(": {percent} % of memory copied, {left} of {} VMs migrated", self.vms);
        match self.reported.1 {
            0 => text,
            rest_s => format!("{text}, about {rest_s} s left"),
        }
    }
}

/// Describes the node's phase, its remaining VMs, and the reason that the cluster gives.
fn line(node: &v1::Node, so_far: &str) -> String {
    let mut text = format!("node {} is {}{so_far}", node.name, node.phase);
    if !node.vms.is_empty() {
        text.push_str(&format!(", remaining VMs: {}", node.vms.join(", ")));
    }
    if !node.reason.is_empty() {
        text.push_str(&format!("; {}", node.reason));
    }
    text
}

fn stopped_waiting(why: &str, name: &str) -> Failure {
    Failure::new(Exit::Unknown, format!("{why}; the drain of node {name} continues in the background"))
        .remedy(format!(
            "check its progress with `bell node show {name}`, or cancel it with `bell node resume {name}`"
        ))
}

fn cancelled(name: &str) -> Failure {
    Failure::new(Exit::Conflict, format!("node {name} was resumed before it was empty")).remedy(
        format!(
            "see `bell event list` for details; restart the drain with `bell node drain {name}`"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(vms: usize, memory_used_mib: u64) -> v1::Node {
        let vms = vec!["vm".to_owned(); vms];
        v1::Node {
            name: "n1".into(),
            phase: "draining".into(),
            vms,
            memory_used_mib,
            ..v1::Node::default()
        }
    }

    #[test]
    fn remaining_time_is_estimated_from_migrated_memory() {
        let mut drain = DrainProgress::new(Some(&node(8, 9000)));
        let seconds = Duration::from_secs;
        assert_eq!(drain.so_far(&node(8, 9000), 0, seconds(5)), "");
        let text = drain.so_far(&node(6, 6000), 0, seconds(10));
        assert_eq!(text, ": 33 % of memory copied, 2 of 8 VMs migrated, about 20 s left");
        assert_eq!(drain.so_far(&node(6, 6000), 10, seconds(11)), text, "a line for nothing");
        assert!(line(&node(6, 6000), &text).starts_with("node n1 is draining: 33 %"));
        let text = drain.so_far(&node(0, 0), 0, seconds(30));
        assert_eq!(text, ": 100 % of memory copied, 8 of 8 VMs migrated");
        assert_eq!(DrainProgress::new(None).so_far(&node(0, 0), 0, seconds(1)), "");
    }

    #[test]
    fn migration_progress_counts_first_round_bytes() {
        let written = |rounds, mib: u64| {
            let measures = [("precopy_rounds".into(), rounds), ("precopy_bytes".into(), mib << 20)];
            written_mib(&v1::Task { measures: measures.into(), ..v1::Task::default() }, 1000)
        };
        assert_eq!([written(1, 300), written(2, 300), written(5, 1800)], [300, 1000, 1000]);
        assert_eq!(written_mib(&v1::Task::default(), 1000), 0);
    }

    #[test]
    fn single_vm_drain_has_an_estimate_before_it_finishes() {
        let mut drain = DrainProgress::new(Some(&node(1, 64_000)));
        let text = drain.so_far(&node(1, 64_000), 16_000, Duration::from_secs(20));
        assert_eq!(text, ": 25 % of memory copied, 0 of 1 VMs migrated, about 60 s left");
    }
}
