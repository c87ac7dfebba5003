//! Turns the nodes' counters into totals for Prometheus and samples for the history.
//!
//! A VMM counts from zero, so a VM's counters restart with each migration. The totals here add up the differences
//! instead. They restart at zero when the leader changes, and Prometheus correctly treats that as a counter reset.

use std::collections::BTreeMap;

use bellwether_core::placement::balance::Usage;
use bellwether_proto::v1;
use bellwether_types::{NodeId, VmId};

use super::history::{Rates, Sample, Subject};

#[derive(Default)]
pub struct Counters {
    pub vms: BTreeMap<VmId, VmUsage>,
    pub nodes: BTreeMap<NodeId, NodeUsage>,
    /// When each VM was last started. After a migration, the age of its VMM no longer shows that.
    starts: BTreeMap<VmId, u64>,
}

/// A VM's cumulative resource usage.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Totals {
    pub cpu_us: u64,
    /// The device counters; `None` if the VMM's release is too old to report them.
    pub devices: Option<v1::DeviceCounters>,
}

pub struct VmUsage {
    pub totals: Totals,
    pub last: Reading,
    /// Its use up to the last reading, unless that is the first.
    pub sample: Option<Sample>,
}

/// A node's report on one VMM.
#[derive(Clone, Copy)]
pub struct Reading {
    /// The node, and the time at which the process started there.
    pub process: (NodeId, u64),
    /// Whether the process got a running guest, by a migration or a takeover.
    pub continues_guest: bool,
    /// The time of the reading by the leader's clock, and by the node's.
    pub at_ms: u64,
    pub host_us: u64,
    pub vcpus: u32,
    pub resident_bytes: u64,
    pub counters: Totals,
}

pub struct NodeUsage {
    pub at_ms: u64,
    /// The host's last counters, without those of its VMs.
    pub last: v1::HostCounters,
    pub sample: Option<Sample>,
}

impl Counters {
    pub fn new(starts: BTreeMap<VmId, u64>) -> Self {
        Self { starts, ..Self::default() }
    }

    /// Notes that a task has started a VM, which may migrate before it is polled.
    pub fn note_start(&mut self, vm: VmId, at_ms: u64) {
        self.starts.insert(vm, at_ms);
    }

    /// When the VM of a reading was started.
    fn start_of(&mut self, vm: VmId, reading: &Reading) -> u64 {
        let age_ms = reading.host_us.saturating_sub(reading.process.1) / 1_000;
        let of_process = reading.at_ms.saturating_sub(age_ms);
        let start = self.starts.entry(vm).or_insert(of_process);
        if !reading.continues_guest {
            *start = of_process;
        }
        of_process.min(*start)
    }

    /// Records a node's answer: the counters of the host, and the readings of the VMs that it runs. Returns what those
    /// VMs have used since their last readings.
    pub fn record(
        &mut self,
        node: NodeId,
        at_ms: u64,
        host: v1::HostCounters,
        vms: Vec<(VmId, Reading)>,
    ) -> Vec<(VmId, Usage)> {
        let mut used = Vec::new();
        let mut rates = Rates::default();
        for (id, reading) in vms {
            let started_ms = self.start_of(id, &reading);
            let Some(vm) = self.vms.get_mut(&id) else {
                let devices = reading.counters.devices.map(|_| v1::DeviceCounters::default());
                let totals = Totals { cpu_us: 0, devices };
                self.vms.insert(id, VmUsage { totals, last: reading, sample: None });
                continue;
            };
            let Some(sample) = vm.advance(reading, started_ms) else { continue };
            vm.sample = Some(sample);
            let cpu_us = (f64::from(sample.cpu_percent) * 1e4) as u64 * u64::from(reading.vcpus);
            used.push((id, Usage { cpu_us, memory_kib: reading.resident_bytes / 1024 }));
            rates.iter_mut().zip(sample.rates).for_each(|(sum, rate)| *sum += rate);
        }
        let mut sample = None;
        // The host's monotonic time and its CPU time both reset when it reboots, so skip the sample if either went
        // back.
        if let Some(NodeUsage { last, .. }) = self.nodes.get(&node)
            && last.at_us < host.at_us
            && let Some(busy_us) = host.cpu_busy_us.checked_sub(last.cpu_busy_us)
        {
            sample = Some(Sample {
                cpu_percent: percent(busy_us, host.at_us - last.at_us, host.cpus),
                used_bytes: host.memory_bytes.saturating_sub(host.memory_available_bytes) as f32,
                rates,
                started_ms: at_ms.saturating_sub(host.at_us / 1_000),
            });
        }
        self.nodes.insert(node, NodeUsage { at_ms, last: host, sample });
        used
    }

    /// The samples that were taken at or after a time.
    pub fn samples_since(&self, since_ms: u64) -> Vec<(Subject, Sample)> {
        let mut samples = Vec::new();
        for (id, vm) in self.vms.iter().filter(|(_, vm)| vm.last.at_ms >= since_ms) {
            samples.extend(vm.sample.map(|sample| (Subject::vm(*id), sample)));
        }
        for (id, node) in self.nodes.iter().filter(|(_, node)| node.at_ms >= since_ms) {
            samples.extend(node.sample.map(|sample| (Subject::node(*id), sample)));
        }
        samples
    }

    /// All VMs of which anything is known.
    pub fn known_vms(&self) -> Vec<VmId> {
        self.starts.keys().copied().collect()
    }

    /// Forgets deleted VMs and nodes.
    pub fn prune(&mut self, deleted_vms: &[VmId], deleted_nodes: &[NodeId]) {
        for id in deleted_vms {
            self.vms.remove(id);
            self.starts.remove(id);
        }
        self.nodes.retain(|id, _| !deleted_nodes.contains(id));
    }
}

impl VmUsage {
    /// Adds the VM's usage since the last reading to its totals, and returns a sample for that interval. Returns `None`
    /// if the reading is skipped.
    fn advance(&mut self, new: Reading, started_ms: u64) -> Option<Sample> {
        let (old, elapsed_us) = if self.last.process == new.process {
            (self.last.counters, new.host_us.saturating_sub(self.last.host_us))
        } else {
            let zero = Totals { cpu_us: 0, devices: Some(v1::DeviceCounters::default()) };
            (zero, new.at_ms.saturating_sub(self.last.at_ms) * 1_000)
        };
        // If a VMM reported device counters before and has none now, it only answered late. Skip this reading; the next
        // one covers both intervals.
        let is_late = self.last.process == new.process
            && old.devices.is_some()
            && new.counters.devices.is_none();
        if is_late || elapsed_us == 0 {
            return None;
        }
        let cpu_us = new.counters.cpu_us.saturating_sub(old.cpu_us);
        self.totals.cpu_us = self.totals.cpu_us.saturating_add(cpu_us);
        let mut used = v1::DeviceCounters::default();
        if let Some(now) = new.counters.devices {
            used = combine(now, old.devices.unwrap_or(now), u64::saturating_sub);
            let before = self.totals.devices.unwrap_or_default();
            self.totals.devices = Some(combine(before, used, u64::saturating_add));
        }
        self.last = new;
        let bytes = [
            used.disk_read_bytes,
            used.disk_written_bytes,
            used.network_received_bytes,
            used.network_sent_bytes,
        ];
        Some(Sample {
            cpu_percent: percent(cpu_us, elapsed_us, new.vcpus),
            used_bytes: new.resident_bytes as f32,
            rates: bytes.map(|bytes| (bytes as f64 * 1e6 / elapsed_us as f64) as f32),
            started_ms,
        })
    }
}

/// CPU usage as a percentage of `cpus`. It is capped at 100, because a VMM's other threads add to the time of its
/// vCPUs.
fn percent(busy_us: u64, elapsed_us: u64, cpus: u32) -> f32 {
    (busy_us as f64 * 100.0 / elapsed_us as f64 / f64::from(cpus.max(1))).min(100.0) as f32
}

fn combine(
    a: v1::DeviceCounters,
    b: v1::DeviceCounters,
    with: fn(u64, u64) -> u64,
) -> v1::DeviceCounters {
    v1::DeviceCounters {
        disk_read_bytes: with(a.disk_read_bytes, b.disk_read_bytes),
        disk_written_bytes: with(a.disk_written_bytes, b.disk_written_bytes),
        disk_reads: with(a.disk_reads, b.disk_reads),
        disk_writes: with(a.disk_writes, b.disk_writes),
        network_received_bytes: with(a.network_received_bytes, b.network_received_bytes),
        network_sent_bytes: with(a.network_sent_bytes, b.network_sent_bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vm(number: u128) -> VmId {
        VmId::from_uuid(uuid::Uuid::from_u128(number))
    }

    /// Records a node's counters at the time `at_s`, and returns the new samples. The node runs one VM with two vCPUs,
    /// which was started on node 1 at 10 s, or has migrated to another node at 116 s.
    fn report(
        counters: &mut Counters,
        node: u64,
        at_s: u64,
        cpu_s: u64,
        written: Option<u64>,
    ) -> BTreeMap<Subject, Sample> {
        let devices =
            written.map(|it| v1::DeviceCounters { disk_written_bytes: it, ..<_>::default() });
        let (at_ms, at_us) = (at_s * 1_000, at_s * 1_000_000);
        let reading = Reading {
            process: (NodeId(node), if node == 1 { 10_000_000 } else { 116_000_000 }),
            continues_guest: node != 1,
            at_ms,
            host_us: at_us,
            vcpus: 2,
            resident_bytes: 1 << 20,
            counters: Totals { cpu_us: cpu_s * 1_000_000, devices },
        };
        let host = v1::HostCounters { at_us, cpus: 4, ..<_>::default() };
        counters.record(NodeId(node), at_ms, host, vec![(vm(1), reading)]);
        counters.samples_since(at_ms).into_iter().collect()
    }

    #[test]
    fn totals_and_samples_continue_over_a_late_answer_and_a_migration() {
        let mut counters = Counters::default();
        let rounds = [
            report(&mut counters, 1, 100, 900, Some(70_000)),
            report(&mut counters, 1, 105, 905, Some(70_500)),
            report(&mut counters, 1, 110, 906, None),
            report(&mut counters, 1, 115, 907, Some(72_500)),
            report(&mut counters, 2, 120, 1, Some(50)),
        ];
        let totals = counters.vms[&vm(1)].totals;
        assert_eq!((totals.cpu_us, totals.devices.unwrap().disk_written_bytes), (8_000_000, 2_550));
        let samples = rounds.iter().filter_map(|round| round.get(&Subject::vm(vm(1))));
        let seen = samples.map(|it| (it.cpu_percent, it.rates[1], it.started_ms));
        assert_eq!(
            Vec::from_iter(seen),
            [(50.0, 100.0, 10_000), (10.0, 200.0, 10_000), (10.0, 10.0, 10_000)]
        );
        assert_eq!(rounds[1][&Subject::node(NodeId(1))].rates[1], 100.0);
    }

    #[test]
    fn a_vmm_without_device_counters_has_samples_of_cpu_and_memory() {
        let mut counters = Counters::default();
        report(&mut counters, 1, 100, 0, None);
        let sample = report(&mut counters, 1, 105, 20, None)[&Subject::vm(vm(1))].message(0);
        assert_eq!(
            (counters.vms[&vm(1)].totals.devices, sample.cpu_percent, sample.memory_bytes),
            (None, 100.0, 1 << 20)
        );
    }

    #[test]
    fn a_migrated_vm_keeps_the_start_that_the_history_or_a_task_shows() {
        let started_ms = |counters: &mut Counters| {
            report(counters, 2, 120, 0, None);
            report(counters, 2, 125, 0, None)[&Subject::vm(vm(1))].started_ms
        };
        assert_eq!(started_ms(&mut Counters::default()), 116_000);
        assert_eq!(started_ms(&mut Counters::new([(vm(1), 5_000)].into())), 5_000);
        let mut counters = Counters::new([(vm(1), 5_000)].into());
        counters.note_start(vm(1), 114_000);
        assert_eq!(started_ms(&mut counters), 114_000);
        counters.prune(&[vm(1)], &[NodeId(2)]);
        assert!(counters.known_vms().is_empty() && counters.samples_since(0).is_empty());
    }
}
