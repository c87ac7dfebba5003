//! Metrics of the controllers as the leader sees them, of the nodes, and of the storages.

use bellwether_core::Node;
use bellwether_proto::v1::HostCounters;

use super::MIB;
use super::page::Page;
use crate::base::controller::Controller;
use crate::certificates::supplied;
use crate::monitor::Usage;
use crate::tasks::Loops;

pub fn controllers(page: &mut Page, controller: &Controller) {
    let (state, voters) = (controller.state(), controller.observed().voters.clone());
    let members = Vec::from_iter(state.controllers.values());
    page.gauge("cluster_has_quorum", "1, and absent while no leader has a quorum.", true);
    let is_suspended = state.ha.cluster.is_some();
    page.gauge("cluster_failover_suspended", "1 while `bell cluster ha off` lasts.", is_suspended);
    let suspended_vms = state.ha.vms.len() as u64;
    page.gauge("vms_failover_suspended", "VMs with a suspension of their own.", suspended_vms);
    page.table(&members, |it| vec![("controller", it.name.clone())]).gauge(
        "controller_reachable",
        "1 if this voter answers the leader.",
        |it| voters.0.get(&it.id).copied(),
    );
    let loops = controller.part::<Loops>().health();
    page.table(&loops, |(name, _)| vec![("loop", (*name).to_owned())])
        .gauge(
            "leader_loop_up",
            "1 if this background loop of the leader is running.",
            |(_, it)| it.is_running,
        )
        .counter(
            "leader_loop_failures",
            "How often it has ended and had to be restarted.",
            |(_, it)| it.failures,
        );
    let expiring = controller.part::<Usage>().expiring.lock().len() as u64;
    page.gauge(
        "certificates_expiring",
        "Members whose certificates expire within 90 days.",
        expiring,
    );
    let (supplied, now_ms) = (supplied::all(&state), controller.clock.now_ms());
    page.table(&supplied, |it| {
        vec![("kind", it.kind.as_str().to_owned()), ("name", it.name.clone())]
    })
    .gauge(
        "supplied_certificate_expiry_timestamp_seconds",
        "When this web certificate or CA file expires.",
        |it| it.not_after_ms / 1000,
    )
    .gauge("supplied_certificate_expiring", "1 if that is soon, or past.", |it| {
        it.warning(now_ms).is_some()
    });
}

pub fn nodes(page: &mut Page, controller: &Controller, fresh_since_ms: u64) {
    let hosts: Vec<_> = {
        let counters = controller.part::<Usage>().counters.lock();
        let fresh = counters.nodes.iter().filter(|(_, node)| node.at_ms >= fresh_since_ms);
        fresh.map(|(id, node)| (*id, node.last.clone())).collect()
    };
    let state = controller.state();
    let nodes: Vec<&Node> = state.nodes.values().collect();
    let phase = |node: &Node| state.phase_of(node).to_string();
    page.table(&nodes, |it| vec![("node", it.name.clone()), ("phase", phase(it))]).gauge(
        "node_phase",
        "1 for the node's current phase.",
        |_| true,
    );
    let used = |node: &Node| state.used_on(node.id);
    page.table(&nodes, |it| vec![("node", it.name.clone())])
        .gauge("node_up", "1 if its agent renews its lease.", |it| it.is_online())
        .gauge("node_cordoned", "1 if an operator has drained it.", |it| it.cordoned)
        .gauge("node_quarantined", "1 if it gets no VMs because it was lost too often.", |it| {
            it.quarantined_until.is_some()
        })
        .gauge("node_vms", "VMs that are on it or on their way to it.", |it| used(it).vms as u64)
        .gauge("node_capacity_memory_bytes", "Memory that it offers to VMs.", |it| {
            it.memory_mib.saturating_mul(MIB)
        })
        .gauge("node_allocated_memory_bytes", "Memory of its VMs.", |it| {
            used(it).memory_mib.saturating_mul(MIB)
        })
        .gauge("node_capacity_vcpus", "vCPUs that it offers to VMs.", |it| u64::from(it.vcpus))
        .gauge("node_allocated_vcpus", "vCPUs of its VMs.", |it| u64::from(used(it).vcpus));
    let hosts: Vec<(&Node, HostCounters)> =
        hosts.into_iter().filter_map(|(id, host)| Some((state.nodes.get(&id)?, host))).collect();
    page.table(&hosts, |it| vec![("node", it.0.name.clone())])
        .gauge("node_cpus", "The host's CPUs.", |it| u64::from(it.1.cpus))
        .counter("node_cpu_seconds", "Busy time of all the host's CPUs.", |it| {
            it.1.cpu_busy_us as f64 / 1e6
        })
        .gauge("node_memory_bytes", "The host's memory.", |it| it.1.memory_bytes)
        .gauge("node_memory_available_bytes", "The host's available memory.", |it| {
            it.1.memory_available_bytes
        });
}

pub fn storages(page: &mut Page, controller: &Controller) {
    let (state, now_ms) = (controller.state(), controller.clock.now_ms());
    let names = Vec::from_iter(state.storages().into_keys());
    let space = |name: &str| controller.part::<Usage>().space(name, now_ms);
    page.table(&names, |name| vec![("storage", name.clone())])
        .gauge("storage_size_bytes", "The size of its file system.", |name| {
            space(name).map(|it| it.total_bytes)
        })
        .gauge("storage_free_bytes", "The free space of its file system.", |name| {
            space(name).map(|it| it.free_bytes)
        })
        .gauge("storage_low", "1 if it is nearly full.", |name| {
            state.catalog.low_on_space.contains(name)
        });
}
