//! Turns the nodes' counters into totals for Prometheus and samples for charts.
//!
//! A VMM counts from zero, so a VM's counters restart with each migration. The totals here add up the differences
//! instead. They restart at zero when the leader changes, and Prometheus correctly treats that as a counter reset.

use std::collections::{BTreeMap, VecDeque};

use bellwether_core::placement::balance::Usage;
use bellwether_proto::v1;
use bellwether_types::{NodeId, VmId};

const HOUR_MS: u64 = 3_600_000;
/// The sample budget for all charts together. A sample is 32 bytes.
const SAMPLES_TOTAL: usize = 1_000_000;
/// An hour of samples at the shortest interval.
const SAMPLES_MAX: usize = 720;

#[derive(Default)]
pub struct History {
    pub vms: BTreeMap<VmId, VmUsage>,
    pub nodes: BTreeMap<NodeId, NodeUsage>,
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
    pub chart: Chart,
}

/// A node's report on one VMM.
#[derive(Clone, Copy)]
pub struct Reading {
    /// The node, and the time at which the process started there.
    pub process: (NodeId, u64),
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
    pub chart: Chart,
}

/// Bytes per second: disk read, disk written, network in, network out.
type Rates = [f32; 4];

#[derive(Clone, Copy)]
struct Sample {
    at_ms: u64,
    cpu_percent: f32,
    memory_kib: f32,
    rates: Rates,
}

#[derive(Default)]
pub struct Chart(VecDeque<Sample>);

impl Chart {
    fn push(&mut self, sample: Sample, len_max: usize) {
        let excess = (self.0.len() + 1).saturating_sub(len_max);
        self.0.drain(..excess);
        if self.0.len() == self.0.capacity() {
            // Grow by an exact amount, because the default doubling could use twice the budget.
            self.0.reserve_exact(self.0.len().clamp(1, len_max - self.0.len()));
        }
        self.0.push_back(sample);
    }

    fn limit(&mut self, len_max: usize) {
        self.0.drain(..self.0.len().saturating_sub(len_max));
        self.0.shrink_to(len_max);
    }

    pub fn samples(&self, now_ms: u64) -> v1::UsageHistory {
        let recent = self.0.iter().filter(|it| now_ms.saturating_sub(it.at_ms) <= HOUR_MS);
        let samples = recent.map(|sample| {
            let [read, written, received, sent] = sample.rates.map(|rate| rate as u64);
            v1::UsageSample {
                at_ms: sample.at_ms,
                cpu_percent: (f64::from(sample.cpu_percent) * 100.0).round() / 100.0,
                memory_bytes: sample.memory_kib as u64 * 1024,
                disk_read_bytes_per_s: read,
                disk_write_bytes_per_s: written,
                network_in_bytes_per_s: received,
                network_out_bytes_per_s: sent,
            }
        });
        v1::UsageHistory { samples: samples.collect() }
    }
}

impl History {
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
        let (len_max, mut rates) = (self.samples_per_chart(), Rates::default());
        for (id, reading) in vms {
            let Some(vm) = self.vms.get_mut(&id) else {
                let devices = reading.counters.devices.map(|_| v1::DeviceCounters::default());
                let totals = Totals { cpu_us: 0, devices };
                self.vms.insert(id, VmUsage { totals, last: reading, chart: Chart::default() });
                continue;
            };
            let Some(sample) = vm.advance(reading) else { continue };
            vm.chart.push(sample, len_max);
            let cpu_us = (f64::from(sample.cpu_percent) * 1e4) as u64 * u64::from(reading.vcpus);
            used.push((id, Usage { cpu_us, memory_kib: reading.resident_bytes / 1024 }));
            rates.iter_mut().zip(sample.rates).for_each(|(sum, rate)| *sum += rate);
        }
        let earlier = self.nodes.remove(&node);
        let (last, mut chart) = earlier.map(|it| (Some(it.last), it.chart)).unwrap_or_default();
        // The host's monotonic time and its CPU time both reset when it reboots, so skip the sample if either went
        // back.
        if let Some(last) = last.filter(|it| it.at_us < host.at_us)
            && let Some(busy_us) = host.cpu_busy_us.checked_sub(last.cpu_busy_us)
        {
            let cpu_percent = percent(busy_us, host.at_us - last.at_us, host.cpus);
            let used_bytes = host.memory_bytes.saturating_sub(host.memory_available_bytes);
            let memory_kib = (used_bytes / 1024) as f32;
            chart.push(Sample { at_ms, cpu_percent, memory_kib, rates }, len_max);
        }
        self.nodes.insert(node, NodeUsage { at_ms, last: host, chart });
        used
    }

    /// Drops the history of deleted VMs and nodes. All charts share one budget of samples, so this also shortens them
    /// if the cluster has grown.
    pub fn prune(&mut self, deleted_vms: &[VmId], deleted_nodes: &[NodeId]) {
        for id in deleted_vms {
            self.vms.remove(id);
        }
        self.nodes.retain(|id, _| !deleted_nodes.contains(id));
        let len_max = self.samples_per_chart();
        self.vms.values_mut().for_each(|vm| vm.chart.limit(len_max));
        self.nodes.values_mut().for_each(|node| node.chart.limit(len_max));
    }

    fn samples_per_chart(&self) -> usize {
        (SAMPLES_TOTAL / (self.vms.len() + self.nodes.len()).max(1)).clamp(1, SAMPLES_MAX)
    }
}

impl VmUsage {
    /// Adds the VM's usage since the last reading to its totals, and returns a sample for that interval. Returns `None`
    /// if the reading is skipped.
    fn advance(&mut self, new: Reading) -> Option<Sample> {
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
            at_ms: new.at_ms,
            cpu_percent: percent(cpu_us, elapsed_us, new.vcpus),
            memory_kib: (new.resident_bytes / 1024) as f32,
            rates: bytes.map(|bytes| (bytes as f64 * 1e6 / elapsed_us as f64) as f32),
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

    /// Records a node's counters at the time `at_s`. The node runs one VM with two vCPUs.
    fn report(history: &mut History, node: u64, at_s: u64, cpu_s: u64, written: Option<u64>) {
        let devices =
            written.map(|it| v1::DeviceCounters { disk_written_bytes: it, ..<_>::default() });
        let (at_ms, at_us) = (at_s * 1_000, at_s * 1_000_000);
        let reading = Reading {
            process: (NodeId(node), 1),
            at_ms,
            host_us: at_us,
            vcpus: 2,
            resident_bytes: 1 << 20,
            counters: Totals { cpu_us: cpu_s * 1_000_000, devices },
        };
        let host = v1::HostCounters { at_us, cpus: 4, ..<_>::default() };
        history.record(NodeId(node), at_ms, host, vec![(vm(1), reading)]);
    }

    #[test]
    fn totals_and_charts_continue_over_a_late_answer_and_a_migration() {
        let mut history = History::default();
        report(&mut history, 1, 100, 900, Some(70_000));
        report(&mut history, 1, 105, 905, Some(70_500));
        report(&mut history, 1, 110, 906, None);
        report(&mut history, 1, 115, 907, Some(72_500));
        report(&mut history, 2, 120, 1, Some(50));
        let VmUsage { totals, chart, .. } = &history.vms[&vm(1)];
        assert_eq!((totals.cpu_us, totals.devices.unwrap().disk_written_bytes), (8_000_000, 2_550));
        let samples = chart.samples(120_000).samples;
        let seen = samples.iter().map(|it| (it.cpu_percent, it.disk_write_bytes_per_s));
        assert_eq!(Vec::from_iter(seen), [(50.0, 100), (10.0, 200), (10.0, 10)]);
        let of_node = history.nodes[&NodeId(1)].chart.samples(120_000).samples;
        assert_eq!(of_node[0].disk_write_bytes_per_s, 100);
        assert!(chart.samples(121_000 + HOUR_MS).samples.is_empty());
    }

    #[test]
    fn a_vmm_without_device_counters_has_a_chart_of_cpu_and_memory() {
        let mut history = History::default();
        report(&mut history, 1, 100, 0, None);
        report(&mut history, 1, 105, 20, None);
        let VmUsage { totals, chart, .. } = &history.vms[&vm(1)];
        let sample = chart.samples(105_000).samples[0];
        assert_eq!(
            (totals.devices, sample.cpu_percent, sample.memory_bytes),
            (None, 100.0, 1 << 20)
        );
    }

    #[test]
    fn charts_shrink_when_the_cluster_grows() {
        let mut history = History::default();
        (1..1_000).for_each(|round| report(&mut history, 1, round * 5, round, Some(round)));
        assert_eq!(history.vms[&vm(1)].chart.0.len(), SAMPLES_MAX);
        let last = history.vms[&vm(1)].last;
        let others = (2..100_001).map(|number| (vm(number), last)).collect();
        history.record(NodeId(2), 0, v1::HostCounters::default(), others);
        history.prune(&[vm(2)], &[NodeId(2)]);
        assert_eq!((history.vms.len(), history.nodes.len()), (99_999, 1));
        let chart = &history.vms[&vm(1)].chart.0;
        assert!(chart.len() == 10 && chart.capacity() < 20, "{}", chart.capacity());
    }
}
