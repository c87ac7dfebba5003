//! Asks the nodes for their counters, and adds the samples to the history.

use std::sync::Arc;
use std::time::Duration;

use bellwether_core::{State, TaskKind, Vm};
use bellwether_proto::v1;
use bellwether_proto::v1::host_usage_client::HostUsageClient;
use bellwether_types::{NodeId, VmId};
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep_until};

use super::counters::{Reading, Totals};
use super::history::{self, Range, Sample, Subject};
use crate::base::agents::within;
use crate::base::controller::Controller;
use crate::base::error::{Error, ErrorKind};
use crate::base::links::Use;
use crate::monitor::Usage;

const INTERVAL_MS_MIN: u64 = Range::Hour.step_ms() as u64;
/// A large cluster is polled less often, so that at most 2,000 VMs and 50 nodes are polled per second.
const VMS_PER_MS: u64 = 2;
const MS_PER_NODE: u64 = 20;
/// A reading is omitted once this many polls have passed without a newer one.
const MISSED_POLLS_MAX: u64 = 3;
const CALLS_AT_ONCE: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(3);
/// The counters of deleted VMs and nodes are dropped once in this many polling rounds.
const ROUNDS_PER_PRUNE: u64 = 12;
/// How many VMs are looked up in the state at a time, which limits how long the state is held.
const LOOKUPS_AT_ONCE: usize = 1_000;

/// The time between two polls of the nodes' counters.
pub fn interval_ms(state: &State) -> u64 {
    let (vms, nodes) = (state.vms.len() as u64, state.nodes.len() as u64);
    INTERVAL_MS_MIN.max(vms / VMS_PER_MS).max(nodes * MS_PER_NODE)
}

/// The time of the oldest reading that still counts as current.
pub fn fresh_since_ms(controller: &Controller) -> u64 {
    controller.clock.now_ms().saturating_sub(MISSED_POLLS_MAX * interval_ms(&controller.state()))
}

pub async fn poll_nodes(controller: &Arc<Controller>) {
    for round in 1..=u64::MAX {
        let (nodes, interval_ms) = {
            let state = controller.state();
            let online = state.nodes.values().filter(|node| node.is_online());
            (Vec::from_iter(online.map(|node| node.id)), interval_ms(&state))
        };
        let (at_ms, next) =
            (controller.clock.now_ms(), Instant::now() + Duration::from_millis(interval_ms));
        stream::iter(nodes).for_each_concurrent(CALLS_AT_ONCE, |node| poll(controller, node)).await;
        history::record(controller, at_ms, interval_ms, samples_since(controller, at_ms)).await;
        if round.is_multiple_of(ROUNDS_PER_PRUNE) {
            prune(controller).await;
        }
        sleep_until(next).await;
    }
}

/// The samples of the round that began at `at_ms`, and the used space of each storage.
fn samples_since(controller: &Controller, at_ms: u64) -> Vec<(Subject, Sample)> {
    let usage = controller.part::<Usage>();
    let mut samples = usage.counters.lock().samples_since(at_ms);
    for (name, storage) in controller.state().storages() {
        let Some(space) = usage.space(&name, at_ms) else { continue };
        let used_bytes = space.total_bytes.saturating_sub(space.free_bytes) as f32;
        samples.push((Subject::storage(&storage.path), Sample { used_bytes, ..Sample::default() }));
    }
    samples
}

async fn poll(controller: &Controller, node: NodeId) {
    match ask(controller, node).await {
        Ok(host) => record(controller, node, host),
        // An agent of an earlier release does not implement this RPC.
        Err(error) if error.kind() == ErrorKind::Unsupported => {}
        Err(error) => {
            tracing::debug!(node_id = node.0, error = error.message(), "cannot read the counters");
        }
    }
}

async fn ask(controller: &Controller, id: NodeId) -> Result<v1::HostCounters, Error> {
    let channel = controller.state().nodes.get(&id).map(|it| controller.links.host(it, Use::Bulk));
    let channel = channel.ok_or_else(|| Error::not_found("the node was removed"))?;
    let mut client = HostUsageClient::new(channel.map_err(Error::unavailable)?);
    let reply = client.get_host_counters(within(TIMEOUT, v1::HostCountersRequest {})).await?;
    Ok(reply.into_inner())
}

/// Records a node's counters. Only the VMM that is a VM's runner counts, because during a migration the destination has
/// a VMM for the VM too.
fn record(controller: &Controller, node: NodeId, mut host: v1::HostCounters) {
    let (state, at_ms) = (controller.state(), controller.clock.now_ms());
    let (vmms, host_us) = (std::mem::take(&mut host.vms), host.at_us);
    let reading = |vmm: v1::VmCounters| {
        let vm = state.vms.get(&vmm.vm_id.parse::<VmId>().ok()?)?;
        vm.place.runner().filter(|runner| runner.node == node && runner.epoch.0 == vmm.epoch)?;
        let reading = Reading {
            process: (node, vmm.started_us),
            continues_guest: continues_guest(&state, vm, node),
            at_ms,
            host_us,
            vcpus: vm.spec.vcpus,
            resident_bytes: vmm.resident_bytes,
            counters: Totals { cpu_us: vmm.cpu_us, devices: vmm.devices },
        };
        Some((vm.id, reading))
    };
    let readings = vmms.into_iter().filter_map(reading).collect();
    let (cpus, valid_ms) = (host.cpus, MISSED_POLLS_MAX * interval_ms(&state));
    drop(state);
    let used = controller.part::<Usage>().counters.lock().record(node, at_ms, host, readings);
    controller.observed().loads.record_report(node, cpus, used, at_ms, valid_ms);
}

/// Whether a VM came to its node with its guest running. The task that brought it may not have ended yet.
fn continues_guest(state: &State, vm: &Vm, node: NodeId) -> bool {
    let Some(placed) = vm.to_place.iter().chain(&vm.placed).find(|it| it.node == node) else {
        return false;
    };
    match placed.kind {
        TaskKind::Migrate => true,
        // If the task has been trimmed, the history has long had the guest's start.
        TaskKind::Failover => state.tasks.get(&placed.task).is_none_or(|it| it.continues_guest),
        _ => false,
    }
}

async fn prune(controller: &Controller) {
    let (vms, mut deleted_nodes): (Vec<VmId>, Vec<NodeId>) = {
        let counters = controller.part::<Usage>().counters.lock();
        (counters.known_vms(), counters.nodes.keys().copied().collect())
    };
    deleted_nodes.retain(|id| !controller.state().nodes.contains_key(id));
    let mut deleted_vms = Vec::new();
    for ids in vms.chunks(LOOKUPS_AT_ONCE) {
        deleted_vms.extend(deleted(&controller.state(), ids));
        tokio::task::yield_now().await;
    }
    controller.part::<Usage>().counters.lock().prune(&deleted_vms, &deleted_nodes);
}

fn deleted(state: &State, ids: &[VmId]) -> Vec<VmId> {
    ids.iter().copied().filter(|id| !state.vms.contains_key(id)).collect()
}
