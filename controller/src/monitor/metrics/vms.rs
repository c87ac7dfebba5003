//! Metrics of VMs. Only `vm_info` has a label for the node, so that a migration does not start new series of the other
//! metrics.

use std::sync::Arc;

use bellwether_core::readiness::Protection;
use bellwether_core::standby::Condition;
use bellwether_proto::v1::DeviceCounters;
use bellwether_types::{StandbyReport, VmState};

use super::MIB;
use super::page::Page;
use crate::backup::Activity;
use crate::base::clock::wall_ms;
use crate::base::controller::Controller;
use crate::monitor::protection::Protections;
use crate::monitor::{Usage, scan};

struct Row {
    name: String,
    node: String,
    pool: String,
    state: VmState,
    is_wanted: bool,
    is_down: bool,
    /// Whether each protection would work; `None` if it is off.
    is_failover_ready: Option<bool>,
    is_backup_ready: Option<bool>,
    is_replica_ready: Option<bool>,
    is_standby_ready: Option<bool>,
    standby: Option<StandbyReport>,
    vcpus: u64,
    memory_bytes: u64,
    resident_bytes: Option<u64>,
    cpu_s: Option<f64>,
    devices: Option<DeviceCounters>,
    backup_age_s: Option<u64>,
    has_backup_failed: bool,
}

fn rows(controller: &Arc<Controller>, fresh_since_ms: u64) -> Vec<Row> {
    let protections = Protections::new(controller);
    let now_ms = wall_ms();
    let mut rows = Vec::new();
    scan::each_vm(controller, |state, vm, seen, _| {
        let usage = controller
            .part::<Usage>()
            .counters
            .lock()
            .vms
            .get(&vm.id)
            .map(|it| (it.totals, it.last));
        let runner = vm.place.runner();
        let fresh = usage.filter(|(_, last)| runner.is_some() && last.at_ms >= fresh_since_ms);
        let is_ready = |it| protections.status(state, vm, it).is_ready_if_configured();
        let is_on = vm.profile.fault_tolerance.is_on();
        let condition =
            if is_on { Some(state.standby_condition(&controller.observed(), vm)) } else { None };
        let backup_age_ms = controller.part::<Activity>().probes.backup_age_ms(state, vm, now_ms);
        rows.push(Row {
            name: vm.spec.name.clone(),
            node: runner.map(|it| state.node_name(it.node)).unwrap_or_default(),
            pool: vm.profile.pool.clone(),
            state: seen,
            is_wanted: scan::is_wanted(vm),
            is_down: scan::is_down(state, vm, seen),
            is_failover_ready: if runner.is_some() { is_ready(Protection::Failover) } else { None },
            is_backup_ready: is_ready(Protection::Backup),
            is_replica_ready: is_ready(Protection::Replication),
            is_standby_ready: is_ready(Protection::Standby),
            standby: match condition {
                Some(Condition::Ready(_, report)) if report.latency_us > 0 => Some(report),
                _ => None,
            },
            vcpus: vm.spec.vcpus.into(),
            memory_bytes: vm.spec.memory_mib.saturating_mul(MIB),
            resident_bytes: fresh.map(|(_, last)| last.resident_bytes),
            cpu_s: usage.map(|(totals, _)| totals.cpu_us as f64 / 1e6),
            devices: usage.and_then(|(totals, _)| totals.devices),
            backup_age_s: backup_age_ms.map(|it| it / 1_000),
            has_backup_failed: vm.profile.backup_error.is_some(),
        });
    });
    rows
}

pub fn vms(page: &mut Page, controller: &Arc<Controller>, fresh_since_ms: u64) {
    let rows = rows(controller, fresh_since_ms);
    page.table(&rows, |it| {
        vec![("vm", it.name.clone()), ("node", it.node.clone()), ("pool", it.pool.clone())]
    })
    .gauge("vm_info", "Always 1.", |_| true);
    page.table(&rows, |it| vec![("vm", it.name.clone()), ("state", it.state.to_string())]).gauge(
        "vm_state",
        "1 for the VM's current state.",
        |_| true,
    );
    page.table(&rows, |it| vec![("vm", it.name.clone())])
        .gauge("vm_wanted", "1 if it should be running.", |it| it.is_wanted)
        .gauge("vm_down", "1 if it should be running, is not, and is not being started.", |it| {
            it.is_down
        })
        .gauge("vm_failover_ready", "1 if another node would restart it.", |it| {
            it.is_failover_ready
        })
        .gauge("vm_backup_ready", "1 if it could be restored from a backup.", |it| {
            it.is_backup_ready
        })
        .gauge("vm_replica_ready", "1 if it would start at the recovery site.", |it| {
            it.is_replica_ready
        })
        .gauge("vm_standby_ready", "1 if a standby would continue it.", |it| it.is_standby_ready)
        .gauge("vm_standby_latency_seconds", "How long its output waits for the standby.", |it| {
            Some(it.standby.as_ref()?.latency_us as f64 / 1e6)
        })
        .gauge("vm_standby_bytes_per_second", "The rate on the link to its standby.", |it| {
            Some(it.standby.as_ref()?.bytes_per_s)
        })
        .gauge("vm_standby_paused_ratio", "The part of the time for which syncs stop it.", |it| {
            Some(f64::from(it.standby.as_ref()?.paused_percent) / 100.0)
        })
        .gauge("vm_vcpus", "Its vCPUs.", |it| it.vcpus)
        .gauge("vm_memory_bytes", "Its configured memory.", |it| it.memory_bytes)
        .gauge("vm_resident_memory_bytes", "Host memory that its VMM uses.", |it| it.resident_bytes)
        .counter("vm_cpu_seconds", "CPU time of its guest and its VMM.", |it| it.cpu_s)
        .counter("vm_disk_read_bytes", "Data read from its disks.", |it| {
            Some(it.devices?.disk_read_bytes)
        })
        .counter("vm_disk_written_bytes", "Data written to its disks.", |it| {
            Some(it.devices?.disk_written_bytes)
        })
        .counter("vm_disk_reads", "Completed read requests.", |it| Some(it.devices?.disk_reads))
        .counter("vm_disk_writes", "Completed write requests.", |it| Some(it.devices?.disk_writes))
        .counter("vm_network_received_bytes", "Data that its NICs received.", |it| {
            Some(it.devices?.network_received_bytes)
        })
        .counter("vm_network_sent_bytes", "Data that its NICs sent.", |it| {
            Some(it.devices?.network_sent_bytes)
        })
        .gauge("vm_backup_age_seconds", "The age of its newest good backup.", |it| it.backup_age_s)
        .gauge("vm_backup_failed", "1 if its last backup failed.", |it| it.has_backup_failed);
}
