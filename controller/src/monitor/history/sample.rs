//! The records of the history: samples of use, and marks of migrations and failovers.

use bellwether_core::{Task, TaskKind};
use bellwether_proto::v1;
use bellwether_types::{NodeId, TaskId, VmId};

/// Bytes per second: disk read, disk written, network in, network out.
pub type Rates = [f32; 4];

/// The mean use of resources over a time.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Sample {
    pub cpu_percent: f32,
    /// Memory, or the space of a storage.
    pub used_bytes: f32,
    pub rates: Rates,
    /// When the VM or the host was started.
    pub started_ms: u64,
}

impl Sample {
    pub fn message(&self, at_ms: u64) -> v1::UsageSample {
        let [read, written, received, sent] = self.rates.map(|rate| rate.round() as u64);
        v1::UsageSample {
            at_ms,
            cpu_percent: (f64::from(self.cpu_percent) * 100.0).round() / 100.0,
            memory_bytes: self.used_bytes as u64,
            disk_read_bytes_per_s: read,
            disk_write_bytes_per_s: written,
            network_in_bytes_per_s: received,
            network_out_bytes_per_s: sent,
        }
    }
}

/// The mean of samples, each weighted by the time that it stands for.
#[derive(Default)]
pub struct Mean {
    pub sample: Sample,
    span_ms: u64,
}

impl Mean {
    pub fn add(&mut self, new: Sample, span_ms: u32) {
        self.span_ms += u64::from(span_ms);
        let share = span_ms as f32 / self.span_ms.max(1) as f32;
        let mix = |mean: &mut f32, value: f32| *mean += (value - *mean) * share;
        mix(&mut self.sample.cpu_percent, new.cpu_percent);
        mix(&mut self.sample.used_bytes, new.used_bytes);
        for (mean, rate) in self.sample.rates.iter_mut().zip(new.rates) {
            mix(mean, rate);
        }
        self.sample.started_ms = new.started_ms;
    }
}

/// The numbers are stored. Where marks must be left out, the higher kind stays.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum MarkKind {
    Migration = 1,
    Failover = 2,
}

impl MarkKind {
    pub const ALL: [Self; 2] = [Self::Migration, Self::Failover];

    pub const fn task_kind(self) -> TaskKind {
        match self {
            Self::Migration => TaskKind::Migrate,
            Self::Failover => TaskKind::Failover,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Mark {
    pub at_ms: u64,
    pub task: TaskId,
    pub vm: VmId,
    pub kind: MarkKind,
    pub source: NodeId,
    pub destination: NodeId,
}

impl Mark {
    /// The mark of a migration or failover that has succeeded. A false alarm has no destination, and so no mark.
    pub fn of(task: &Task) -> Option<Self> {
        let kind = MarkKind::ALL.into_iter().find(|kind| kind.task_kind() == task.kind)?;
        if task.outcome != Some(Ok(())) || !task.warning.is_empty() {
            return None;
        }
        let (source, destination) = (task.source?, task.destination?);
        Some(Self { at_ms: task.ended_at, task: task.id, vm: task.vm, kind, source, destination })
    }
}
