//! The measured use of CPU and memory, smoothed. It is kept only in the leader's memory.

use std::collections::BTreeMap;

use bellwether_types::{NodeId, VmId};

/// The time constant of the moving average.
pub const SMOOTHING_MS: u64 = 300_000;

/// One VM's use of CPU and memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Usage {
    /// CPU time per second.
    pub cpu_us: u64,
    pub memory_kib: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Average {
    usage: Usage,
    since: u64,
    at: u64,
}

/// The average loads of all VMs. An average follows its VM to a new node, so a migration affects the nodes' loads at
/// once and is not planned twice.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Loads {
    /// Each host's number of CPUs, and when its last measurement expires.
    hosts: BTreeMap<NodeId, (u32, u64)>,
    vms: BTreeMap<VmId, Average>,
}

impl Loads {
    /// Records the usage of a node's VMs since its last measurement. The measurement is valid for `valid_ms`.
    pub fn record_report(
        &mut self,
        node: NodeId,
        cpus: u32,
        vms: impl IntoIterator<Item = (VmId, Usage)>,
        now: u64,
        valid_ms: u64,
    ) {
        self.hosts.insert(node, (cpus, now.saturating_add(valid_ms)));
        for (vm, usage) in vms {
            let first = Average { usage, since: now, at: now };
            let average = self.vms.entry(vm).or_insert(first);
            match now.checked_sub(average.at).filter(|gap_ms| *gap_ms < SMOOTHING_MS) {
                Some(gap_ms) => average.add(usage, gap_ms),
                None => *average = first,
            }
        }
    }

    /// Forgets the VMs and nodes that are no longer measured.
    pub fn prune(&mut self, now: u64) {
        self.vms.retain(|_, it| now.saturating_sub(it.at) < SMOOTHING_MS);
        self.hosts.retain(|_, (_, until)| now <= *until);
    }

    /// The number of CPUs of a host, if its last measurement is still valid.
    pub(super) fn cpus(&self, node: NodeId, now: u64) -> Option<u32> {
        self.hosts.get(&node).filter(|(_, until)| now <= *until).map(|(cpus, _)| *cpus)
    }

    /// A VM's average usage, and for how long the VM has been measured.
    pub(super) fn of_vm(&self, vm: VmId, now: u64) -> Option<(Usage, u64)> {
        let average = self.vms.get(&vm).filter(|it| now.saturating_sub(it.at) < SMOOTHING_MS)?;
        Some((average.usage, average.at - average.since))
    }
}

impl Average {
    /// Adds a sample. Until the samples span `SMOOTHING_MS`, the average is a plain mean, so that the first sample
    /// weighs no more than the others. After that it is an exponential moving average.
    fn add(&mut self, new: Usage, gap_ms: u64) {
        self.at += gap_ms;
        let span_ms = u128::from((self.at - self.since + gap_ms).clamp(1, SMOOTHING_MS));
        let mix = |old: u64, new: u64| {
            let gap_ms = u128::from(gap_ms);
            let sum = u128::from(old) * (span_ms - gap_ms) + u128::from(new) * gap_ms;
            u64::try_from(sum / span_ms).unwrap_or(u64::MAX)
        };
        self.usage = Usage {
            cpu_us: mix(self.usage.cpu_us, new.cpu_us),
            memory_kib: mix(self.usage.memory_kib, new.memory_kib),
        };
    }
}
