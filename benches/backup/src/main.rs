//! Measures backups and restores, and compares them with restic and borg.
#![forbid(unsafe_code)]
// The output is for operators and scripts.
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod checkpoints;
mod disk;
mod first_writes;
mod imports;
mod peer;
mod recovery;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bellwether_cluster_tests::backup::{SOON, Site, Subject, movers_of};
use bellwether_cluster_tests::lines::Line;
use bellwether_cluster_tests::measure::{load_average, median, percentile};
use bellwether_cluster_tests::report::{Goal, Report};
use bellwether_cluster_tests::{Options, wait_for};
use clap::Parser;
use serde_json::json;
use tokio::time::sleep;

use crate::peer::{Peer, Program};

/// Measure backups and restores, beside restic and borg.
///
/// A VM of a three-node cluster on this machine has a disk that is half random and half as compressible as text.
/// All three programs back up that same file into repositories beside it, from a cold page cache. Times are those of
/// whole commands. A change rewrites 1 % of the disk in evenly spread extents of 256 KiB that are aligned to 4 KiB.
/// Write rates are those of random 4 KiB writes, one at a time, compared with a VM that was never backed up.
#[derive(Parser)]
struct Cli {
    /// Print the result as one JSON object on standard output
    #[arg(long)]
    json: bool,
    /// The disk's size; /tmp needs twelve times as much free space
    #[arg(long, value_name = "MIB", default_value_t = 4096, value_parser = clap::value_parser!(u64).range(64..=1 << 20))]
    size: u64,
    /// Measure copies beside `restic copy`, and single files, instead. This needs guestfish, and runs no guest
    #[arg(long)]
    recovery: bool,
    /// Measure thin checkpoints of that disk, and of one ten times as large, instead
    #[arg(long, conflicts_with = "recovery")]
    checkpoints: bool,
    /// Measure imports of other products' VMs instead
    #[arg(long, conflicts_with_all = ["recovery", "checkpoints"])]
    imports: bool,
    /// Measure only the guest's write rates: with tracking, during a backup, and under a thin checkpoint
    #[arg(long, conflicts_with_all = ["recovery", "checkpoints", "imports"])]
    writes: bool,
}

const VM: &str = "bench";
/// The name of a VM that is never backed up, so its changes are not tracked.
const UNTRACKED: &str = "untracked";
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3600);
/// The time between the guest's last change and the power cut. It lets the VMM save its changed-block bitmaps, and
/// clear its marks on the disk regions that may have unsaved changes.
const QUIET_TIME: Duration = Duration::from_secs(20);
const RATE_ROUNDS: usize = 15;
const POINTS: usize = 10;
const MEMORY_SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

#[tokio::main]
async fn main() -> Result<()> {
    let (cli, load) = (Cli::parse(), load_average()?);
    let mut site = Site::start(Options::patient(3)).await?;
    site.timeout = COMMAND_TIMEOUT;
    let (site, report, versions) = if cli.recovery {
        recovery::measure(site, cli.size).await?
    } else if cli.checkpoints {
        checkpoints::measure(site, cli.size).await?
    } else if cli.imports {
        imports::measure(site, cli.size).await?
    } else if cli.writes {
        measure_writes(site, cli.size).await?
    } else {
        measure(site, cli.size).await?
    };
    site.finish().await?;
    if cli.json {
        let cpus = std::thread::available_parallelism()?.get();
        let result = json!({
            "size_mib": cli.size,
            "cpus": cpus,
            "load_average": load,
            "debug_assertions": cfg!(debug_assertions),
            "peers": versions,
            "figures": report.figures,
        });
        println!("{result}");
    }
    Ok(())
}

/// Returns the figures, and the versions of the peers.
async fn measure(site: Site, mib: u64) -> Result<(Site, Report, Vec<String>)> {
    let mover_kib = Arc::new(AtomicU64::new(0));
    let sampler = tokio::spawn(sample_movers(site.cluster.root().to_owned(), mover_kib.clone()));
    let vm = Subject::run_with(&site, VM, |path| disk::fill(path, mib)).await?;
    let mut run = Run { site, vm, mover_kib, report: Report::default() };

    let root = run.site.cluster.root();
    let mut peers =
        [Peer::init(Program::Restic, root).await?, Peer::init(Program::Borg, root).await?];
    let versions = peers.each_ref().map(|peer| peer.version.clone());
    run.full(&mut peers).await?;
    let peers_s = run.incremental(&mut peers).await?;
    peers.into_iter().try_for_each(Peer::remove)?;
    run.after_failover("incremental_after_failover_speedup", QUIET_TIME, peers_s).await?;
    run.after_failover("incremental_after_failover_while_writing_speedup", Duration::ZERO, peers_s)
        .await?;
    run.instant_restore("instant_restore_s", VM).await?;
    run.pauses().await?;
    run.mover_memory("mover_memory_mib")?;
    run.write_rates(mib).await?;
    run.ten_times(10 * mib).await?;

    sampler.abort();
    let Run { site, vm, report, .. } = run;
    vm.noticed_nothing()?;
    drop(vm);
    Ok((site, report, versions.into()))
}

async fn measure_writes(site: Site, mib: u64) -> Result<(Site, Report, Vec<String>)> {
    let mut report = Report::default();
    first_writes::measure(&site, &mut report).await?;
    let vm = Subject::run_with(&site, VM, |path| disk::fill(path, mib)).await?;
    let mut run = Run { site, vm, mover_kib: Arc::default(), report };
    run.back_up("full").await?;
    run.write_rates(mib).await?;
    run.vm.noticed_nothing()?;
    Ok((run.site, run.report, Vec::new()))
}

struct Run {
    site: Site,
    vm: Subject,
    /// The highest peak resident memory of any data mover.
    mover_kib: Arc<AtomicU64>,
    report: Report,
}

impl Run {
    async fn full(&mut self, peers: &mut [Peer; 2]) -> Result<()> {
        // Stop the guest's journal writes, so that restic and borg back up the same contents as Bellwether.
        set(&self.site, &self.vm, "journal_ms=0").await?;
        let (ours_s, disk) = (self.back_up("full").await?, &self.vm.disk);
        let peers_s = [peers[0].back_up(disk).await?, peers[1].back_up(disk).await?];
        self.report.add_speedup("full_backup_speedup", ours_s, peers_s, 1.5);

        disk::evict(&self.site.repository())?;
        let started = Instant::now();
        self.site.bell(&format!("backup restore {VM} --latest --as restored")).await?;
        let ours_s = started.elapsed().as_secs_f64();
        disk::ensure_same(&Subject::restored(&self.site, "restored").await?.disk, disk)?;
        self.site.bell("vm delete restored --delete-disks --yes").await?;
        let peers_s = [peers[0].restore(disk).await?, peers[1].restore(disk).await?];
        self.report.add_speedup("full_restore_speedup", ours_s, peers_s, 1.5);
        self.sizes("repository_size_ratio", peers);
        Ok(())
    }

    /// Measures an incremental backup. Returns the seconds that restic and borg took for the same backup.
    async fn incremental(&mut self, peers: &mut [Peer; 2]) -> Result<[f64; 2]> {
        self.vm.change(&self.site, 1).await?;
        let (ours_s, disk) = (self.back_up("tracked").await?, &self.vm.disk);
        let peers_s = [peers[0].back_up(disk).await?, peers[1].back_up(disk).await?];
        self.report.add_speedup("incremental_speedup", ours_s, peers_s, 10.0);
        self.sizes("repository_size_after_incremental_ratio", peers);
        Ok(peers_s)
    }

    fn sizes(&mut self, name: &str, peers: &[Peer; 2]) {
        let ours = disk::bytes_below(&self.site.repository());
        let [restic, borg] = peers.each_ref().map(|peer| disk::bytes_below(&peer.repository()));
        let details =
            json!({ "bellwether_bytes": ours, "restic_bytes": restic, "borg_bytes": borg });
        self.report.add(name, ours as f64 / restic.min(borg) as f64, Goal::AtMost(1.1), details);
    }

    /// Measures a backup after a failover. The VM's host loses power `delay` after the disk was changed. A failover
    /// makes no difference to restic and borg, so their earlier times, `peers_s`, are reused.
    async fn after_failover(
        &mut self,
        name: &str,
        delay: Duration,
        peers_s: [f64; 2],
    ) -> Result<()> {
        let home = self.site.cluster.home_of(VM).await?;
        self.vm.change(&self.site, 1).await?;
        sleep(delay).await;
        let mark = self.vm.watch.mark();
        self.site.cluster.node(home).power_off();
        self.vm.boots(mark).await?;
        self.site.cluster.node(home).power_on()?;
        self.site.cluster.wait_whole().await?;
        self.site.cluster.admin().settled(VM, &["running"], SOON).await?;
        let ours_s = self.back_up("tracked").await?;
        self.report.add_speedup(name, ours_s, peers_s, 10.0);
        Ok(())
    }

    /// Backs up the VM, and returns the duration in seconds.
    async fn back_up(&self, method: &str) -> Result<f64> {
        disk::evict(&self.vm.disk)?;
        let started = Instant::now();
        let backup = self.site.back_up(VM).await?;
        let seconds = started.elapsed().as_secs_f64();
        backup.expect("file-system", method)?;
        eprintln!("{method}: read {} MiB", backup.number("read_bytes")? >> 20);
        Ok(seconds)
    }

    /// Measures the time from the start of the command until the guest's first line arrives.
    async fn instant_restore(&mut self, name: &str, vm: &str) -> Result<()> {
        disk::evict(&self.site.repository())?;
        let started = Instant::now();
        let line = format!("backup restore {vm} --latest --as instant --start --no-wait");
        let boots = async {
            let restored = Subject::restored(&self.site, "instant").await?;
            restored.watch.await_line_since(0, "the boot", SOON, |line| *line == Line::Boot).await
        };
        let (_, boot) = tokio::try_join!(self.site.bell(&line), boots)?;
        self.report.add(name, (boot.at - started).as_secs_f64(), Goal::AtMost(2.0), json!({}));
        self.site.bell("vm stop instant --yes").await?;
        self.site.bell("vm delete instant --delete-disks --yes").await.map(drop)
    }

    /// Measures the longest pause of a writing guest during backups with `--no-freeze`.
    async fn pauses(&mut self) -> Result<()> {
        set(&self.site, &self.vm, "load_iops=100").await?;
        let mut pauses_ms = Vec::new();
        for _ in 0..POINTS {
            let backup = self.site.back_up(&format!("{VM} --no-freeze")).await?;
            pauses_ms.push(backup.number("pause_us")? as f64 / 1e3);
        }
        pauses_ms.sort_by(f64::total_cmp);
        let details = json!({ "median_ms": percentile(&pauses_ms, 0.5), "points": POINTS });
        self.report.add("pause_ms", percentile(&pauses_ms, 1.0), Goal::AtMost(10.0), details);
        set(&self.site, &self.vm, "load_iops=0").await
    }

    /// Compares the guest's write rates. The storage's speed drifts, so the cases alternate in short rounds and are
    /// compared within each round.
    async fn write_rates(&mut self, mib: u64) -> Result<()> {
        // Both disks are filled in the same way, because a file's layout affects the rate.
        let untracked =
            Subject::run_with(&self.site, UNTRACKED, |path| disk::fill(path, mib)).await?;
        [&untracked, &self.vm].iter().try_for_each(|it| disk::evict(&it.disk))?;
        let mut rates: [Vec<f64>; 3] = Default::default();
        for round in 0..RATE_ROUNDS {
            for case in [round % 2, 1 - round % 2] {
                rates[case].push([&untracked, &self.vm][case].write_rate(&self.site).await?);
            }
            rates[2].push(self.stalled_write_rate().await?);
        }
        let [without, tracked, stalled] = rates;
        let rows = [
            ("write_rate_tracked_percent", tracked, 95.0),
            ("write_rate_stalled_percent", stalled, 85.0),
        ];
        for (name, iops, goal) in rows {
            let percent = iops.iter().zip(&without).map(|(iops, without)| 100.0 * iops / without);
            let percent = median(percent.collect());
            let details =
                json!({ "iops": median(iops), "untracked_iops": median(without.clone()) });
            self.report.add(name, percent, Goal::AtLeast(goal), details);
        }
        self.site.bell(&format!("vm stop {UNTRACKED} {VM} --yes")).await?;
        self.site.bell(&format!("vm delete {UNTRACKED} --yes")).await?;
        Ok(std::fs::remove_file(&untracked.disk)?)
    }

    /// Measures the guest's write rate during a backup that is nearly stalled: it is limited to 1 KiB/s, and has the
    /// guest's earlier writes to copy.
    async fn stalled_write_rate(&self) -> Result<f64> {
        let mark = self.vm.watch.mark();
        let running = self.site.spawn(&format!("backup create {VM} --bandwidth 1K"));
        self.vm.thaws(mark).await?;
        let rate = self.vm.write_rate(&self.site).await?;
        if self.site.bell(&format!("backup cancel {VM}")).await.is_err() {
            eprintln!("the stalled backup was abandoned: {}", running.answer().await?.err.trim());
        }
        self.site.idle(VM).await?;
        // A mover that waits for its bandwidth outlives its task by a moment, and so does its point. The next
        // measurement must not pay for that point.
        wait_for("the mover to exit", SOON, async || {
            Ok(movers_of(self.site.cluster.root()).is_empty().then_some(()))
        })
        .await?;
        Ok(rate)
    }

    async fn ten_times(&mut self, mib: u64) -> Result<()> {
        let large =
            Subject::run_with(&self.site, "large", |path| disk::fill_thinly(path, mib)).await?;
        self.mover_kib.store(0, Ordering::Relaxed);
        self.site.back_up("large").await?.expect("file-system", "full")?;
        self.site.back_up("large").await?.expect("file-system", "tracked")?;
        self.instant_restore("instant_restore_at_ten_times_s", "large").await?;
        self.mover_memory("mover_memory_at_ten_times_mib")?;
        large.noticed_nothing()
    }

    fn mover_memory(&mut self, name: &str) -> Result<()> {
        let kib = self.mover_kib.load(Ordering::Relaxed);
        ensure!(kib > 0, "no mover was seen");
        self.report.add(name, kib as f64 / 1024.0, Goal::AtMost(256.0), json!({}));
        Ok(())
    }
}

async fn set(site: &Site, vm: &Subject, rate: &str) -> Result<()> {
    vm.tell(site, &format!("rate {rate}"), "rate").await
}

async fn sample_movers(root: PathBuf, largest_kib: Arc<AtomicU64>) {
    loop {
        for mover in movers_of(&root) {
            // The mover may have exited since it was listed.
            largest_kib.fetch_max(peak_kib(mover.pid).unwrap_or(0), Ordering::Relaxed);
        }
        sleep(MEMORY_SAMPLE_INTERVAL).await;
    }
}

fn peak_kib(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(Path::new("/proc").join(pid.to_string()).join("status"))?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    Ok(peak.context("no VmHWM")?.trim().parse()?)
}
