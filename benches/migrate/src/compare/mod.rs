//! Compares Bellwether's live migration with QEMU's. The two take turns, with the same guest and load.
//!
//! Each memory size has one guest in the cluster and one under QEMU. A guest is paused except during its own
//! migrations.

pub mod bellwether;
mod certificates;
pub mod qemu;
mod report;
pub mod serial;
mod silence;
pub mod streams;

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::Cluster;
use bellwether_cluster_tests::measure::busy_time_s;
use clap::ValueEnum;
use serde_json::Value;

use self::bellwether::BellwetherVm;
use self::qemu::{QemuVm, Settings};
use self::report::Cell;
use self::serial::Serial;
use self::silence::Silence;
use crate::workload::{Rewritten, Workload};

/// A guest runs for this many ticks of its timer before and after each migration, to show its steady state.
const STEADY_TICKS: usize = 150;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum)]
pub enum Contender {
    /// Bellwether, through the shared storage
    Storage,
    /// Bellwether, from host to host over mutual TLS
    Network,
    /// QEMU with its default settings
    QemuDefault,
    /// QEMU with a short downtime limit and no bandwidth limit
    QemuTuned,
    /// QEMU with the settings of qemu-tuned, over mutual TLS
    QemuTls,
    /// QEMU as in qemu-tls, with four multifd channels
    QemuMultifd,
}

impl Contender {
    /// The key of this migration method in the JSON output.
    fn key(self) -> &'static str {
        match self {
            Self::Storage => "storage",
            Self::Network => "network",
            Self::QemuDefault => "qemu_default",
            Self::QemuTuned => "qemu_tuned",
            Self::QemuTls => "qemu_tls",
            Self::QemuMultifd => "qemu_multifd",
        }
    }
}

#[derive(clap::Args)]
#[command(next_help_heading = "Comparison with QEMU")]
pub struct Plan {
    /// How many times each migration method is measured for each size and dirty rate; 0 skips the comparison
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub turns: usize,
    /// The most migrations of QEMU with its default settings, for each size and dirty rate; its bandwidth limit makes
    /// them slow
    #[arg(long, value_name = "N", default_value_t = 1)]
    qemu_default_turns: usize,
    /// Dirty rates in MiB/s
    #[arg(long, value_name = "RATE,..", value_delimiter = ',', default_value = "50")]
    dirty_mib_s: Vec<u64>,
    /// The migration methods (contenders) to compare
    #[arg(
        long,
        value_name = "NAME,..",
        value_delimiter = ',',
        default_value = "storage,network,qemu-default,qemu-tuned,qemu-tls,qemu-multifd"
    )]
    contenders: Vec<Contender>,
}

impl Plan {
    /// The order of the contenders in one turn. It is reversed in every other turn, so that no contender always runs
    /// after the same rival, or always migrates to the same node.
    fn order(&self, turn: usize) -> Vec<Contender> {
        let mut order = self.contenders.clone();
        order.retain(|it| *it != Contender::QemuDefault || turn <= self.qemu_default_turns);
        if turn.is_multiple_of(2) {
            order.reverse();
        }
        order
    }
}

/// A guest that can be migrated.
trait Vm {
    type Method;

    /// The serial port of the process that currently runs the guest.
    fn serial(&self) -> &Serial;
    async fn set_paused(&mut self, paused: bool) -> Result<()>;
    /// Migrates the guest. Returns once it has run for [`STEADY_TICKS`] on the destination and the source is gone.
    /// Returns `None` if the migration did not converge and was cancelled.
    async fn migrate(&mut self, method: Self::Method) -> Result<Option<Completed>>;
}

struct Completed {
    source: Serial,
    /// The number of lines that the source had printed when the migration was requested.
    mark: usize,
    requested_at: Instant,
    /// The moment at which the guest was running on the destination with all its memory.
    ended_at: Instant,
    /// The whole machine's CPU time until then, for each GiB of the guest's memory.
    cpu_s_per_gib: f64,
    /// The measurements that the contender itself reports.
    measures: BTreeMap<String, u64>,
}

struct Migration {
    silence: Silence,
    total_s: f64,
    cpu_s_per_gib: f64,
    /// The guest's actual dirty rate.
    dirtied_mib_s: f64,
    measures: BTreeMap<String, u64>,
}

/// Begins to measure [`Completed::cpu_s_per_gib`].
fn cpu_meter(memory_mib: u64) -> Result<impl Fn() -> Result<f64>> {
    let before = busy_time_s()?;
    Ok(move || Ok((busy_time_s()? - before) * 1024.0 / memory_mib as f64))
}

/// Runs the comparison for one workload, and returns one entry of the report for each dirty rate.
pub async fn run(cluster: &Cluster, plan: &Plan, workload: &Workload) -> Result<Vec<Value>> {
    let (mut ours, mut peer) = tokio::try_join!(
        paused(BellwetherVm::start(cluster, workload)),
        paused(QemuVm::start(cluster, workload))
    )?;
    let mut cells = Vec::new();
    for &rate in &plan.dirty_mib_s {
        let mut cell = Cell::new(workload.memory_mib, rate);
        for turn in 1..=plan.turns {
            for contender in plan.order(turn) {
                let outcome = match contender {
                    Contender::Storage => take_turn(&mut ours, "storage", rate).await,
                    Contender::Network => take_turn(&mut ours, "network", rate).await,
                    Contender::QemuDefault => take_turn(&mut peer, Settings::Default, rate).await,
                    Contender::QemuTuned => take_turn(&mut peer, Settings::Tuned, rate).await,
                    Contender::QemuTls => take_turn(&mut peer, Settings::Tls, rate).await,
                    Contender::QemuMultifd => take_turn(&mut peer, Settings::Multifd, rate).await,
                };
                cell.add(
                    contender,
                    outcome.with_context(|| format!("migrate {}", contender.key()))?,
                );
            }
        }
        cell.print();
        cells.push(cell.to_json());
    }
    tokio::try_join!(verify(&mut ours, workload), verify(&mut peer, workload))?;
    ours.remove().await?;
    Ok(cells)
}

async fn paused<V: Vm>(start: impl Future<Output = Result<V>>) -> Result<V> {
    let mut vm = start.await?;
    vm.set_paused(true).await?;
    Ok(vm)
}

async fn take_turn<V: Vm>(vm: &mut V, method: V::Method, rate: u64) -> Result<Option<Migration>> {
    vm.set_paused(false).await?;
    vm.serial().set_rate("dirty_mib_s", rate).await?;
    vm.serial().ticks(STEADY_TICKS).await?;
    let before = vm.serial().rewritten().await?;
    let migration = match vm.migrate(method).await? {
        Some(completed) => Some(measure(vm.serial(), completed, before).await?),
        None => None,
    };
    vm.set_paused(true).await?;
    Ok(migration)
}

async fn measure(destination: &Serial, done: Completed, before: Rewritten) -> Result<Migration> {
    let Completed { source, mark, requested_at, ended_at, cpu_s_per_gib, measures } = done;
    let samples = [source.samples(mark, requested_at), destination.samples(0, requested_at)];
    let attached_ms = destination.attached_at.duration_since(requested_at).as_secs_f64() * 1e3;
    ensure!(
        samples[0].last().is_some_and(|last| attached_ms < last.arrived_ms),
        "the guest was paused before the benchmark could watch the destination; use larger --sizes"
    );
    let silence = Silence::between(&samples[0], &samples[1]).context("the guest did not tick")?;
    let after = destination.rewritten().await?;
    Ok(Migration {
        silence,
        cpu_s_per_gib,
        total_s: ended_at.duration_since(requested_at).as_secs_f64(),
        dirtied_mib_s: after.mib_s_since(before),
        measures,
    })
}

async fn verify(vm: &mut impl Vm, workload: &Workload) -> Result<()> {
    vm.set_paused(false).await?;
    vm.serial().verify(workload).await
}
