//! Measurements: percentiles, CPU time, and the storage's sequential throughput with direct I/O.

use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result};
use bellwether_statefile::AlignedBuf;
use rustix::fs::OFlags;

use crate::process::{pids, processes_of};

/// The size of one write, as an efficient writer of large files would choose it.
const BLOCK: usize = 4 << 20;
/// The most attempts to sum the processes' CPU time. The sum is taken again if a process starts or exits meanwhile.
const COUNTS_MAX: usize = 10;

/// The nearest-rank percentile of sorted values, with `part` between 0 and 1.
pub fn percentile(sorted: &[f64], part: f64) -> f64 {
    let rank = (part * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or(f64::NAN)
}

pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    percentile(&values, 0.5)
}

/// The one-minute load average. Other work on the machine inflates every measured time.
pub fn load_average() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/loadavg").context("read /proc/loadavg")?;
    let first = text.split(' ').next().unwrap_or_default();
    first.parse().with_context(|| format!("/proc/loadavg says `{text}`"))
}

/// The memory that programs can have without swapping, MiB.
pub fn available_mib() -> Result<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").context("read /proc/meminfo")?;
    let kib = text.lines().find_map(|line| line.strip_prefix("MemAvailable:")?.strip_suffix("kB"));
    Ok(kib.context("/proc/meminfo has no MemAvailable")?.trim().parse::<u64>()? >> 10)
}

/// The CPU seconds used by a cluster's programs and their children, including children that have exited. It covers user
/// mode, the kernel **and guests**, but not kernel threads. The count never decreases while the controllers and agents
/// are alive.
///
/// Guest time cannot be subtracted. The scheduler measures the total precisely, but most kernels sample guest time at
/// each tick, so a guest that wakes in step with the ticks is charged more than its whole process has run.
pub fn cpu_time_s(root: &Path) -> f64 {
    let programs: Vec<u32> = processes_of(root).iter().map(|found| found.pid).collect();
    // An exiting VMM has no command line while its memory is being freed, so `processes_of` misses it. Recognise it by
    // its parent instead.
    let is_ours = |stat: &Stat| programs.contains(&stat.pid) || programs.contains(&stat.parent);
    let family = || -> Vec<u32> {
        pids().filter_map(Stat::read).filter(is_ours).map(|stat| stat.pid).collect()
    };
    let mut ticks: u64 = 0;
    for _ in 0..COUNTS_MAX {
        let counted = family();
        ticks = counted.iter().copied().filter_map(Stat::read).map(|stat| stat.ticks).sum();
        // If a child was reaped during the count, its time moved to its parent and was counted twice or not at all. So
        // accept the count only if the set of processes is unchanged.
        if family() == counted {
            break;
        }
    }
    ticks as f64 / rustix::param::clock_ticks_per_second() as f64
}

/// The CPU time of one process.
pub fn process_time_s(pid: u32) -> Option<f64> {
    Some(Stat::read(pid)?.ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// The CPU time of one process, without that of its children.
pub fn time_without_children_s(pid: u32) -> Option<f64> {
    Some(Stat::read(pid)?.own_ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// The time that this machine's CPUs have worked.
pub fn busy_time_s() -> Result<f64> {
    let stat = std::fs::read_to_string("/proc/stat")?;
    // User, nice, system, interrupts and soft interrupts.
    let ticks = [1, 2, 3, 6, 7]
        .into_iter()
        .filter_map(|at| stat.split_whitespace().nth(at)?.parse::<f64>().ok());
    Ok(ticks.sum::<f64>() / rustix::param::clock_ticks_per_second() as f64)
}

/// The fields of `/proc/PID/stat` that are needed here (proc(5)).
#[derive(PartialEq, Eq, Debug)]
struct Stat {
    pid: u32,
    parent: u32,
    /// The user and kernel time of the process and of the children that it has reaped.
    ticks: u64,
    /// The same without the children.
    own_ticks: u64,
}

impl Stat {
    fn read(pid: u32) -> Option<Self> {
        Self::parse(pid, &std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
    }

    fn parse(pid: u32, text: &str) -> Option<Self> {
        // The program's name is in parentheses and may itself contain spaces and parentheses, so split at the last `)`.
        let (_, behind) = text.rsplit_once(')')?;
        let field = |number: usize| behind.split_whitespace().nth(number - 3)?.parse::<u64>().ok();
        let parent = u32::try_from(field(4)?).ok()?;
        let own_ticks = field(14)? + field(15)?;
        Some(Self { pid, parent, ticks: own_ticks + field(16)? + field(17)?, own_ticks })
    }
}

/// The storage's single-threaded sequential throughput with O_DIRECT, in MiB per second.
#[derive(Clone, Copy, Debug)]
pub struct Plain {
    /// The write throughput, including the final sync.
    pub writer_mib_s: f64,
    pub reader_mib_s: f64,
}

impl Plain {
    /// Writes `mib` MiB, syncs them, and reads them back.
    pub fn measure(dir: &Path, mib: usize) -> Result<Self> {
        let path = dir.join("plain.tmp");
        let found = write_and_read(&path, mib);
        // Remove the file whatever the result.
        let _ = std::fs::remove_file(&path);
        found.with_context(|| format!("write and read {} directly", path.display()))
    }
}

fn write_and_read(path: &Path, mib: usize) -> Result<Plain> {
    let flags = i32::try_from(OFlags::DIRECT.bits())?;
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(true)
        .custom_flags(flags)
        .open(path)?;
    // `for_bulk` asks for huge pages. With small pages, throughput varies by a factor of two, depending on where the
    // pages are in physical memory.
    let mut buffer = AlignedBuf::for_bulk(BLOCK);
    let block = buffer.as_mut_slice();
    block.fill(0x5a);
    let blocks = ((mib << 20) / BLOCK) as u64;
    let mut places = (0..blocks).map(|index| index * BLOCK as u64);
    let rate = |begun: Instant| {
        (blocks * BLOCK as u64) as f64 / f64::from(1 << 20) / begun.elapsed().as_secs_f64()
    };
    let begun = Instant::now();
    places.clone().try_for_each(|at| file.write_all_at(block, at))?;
    file.sync_data()?;
    let writer_mib_s = rate(begun);
    let begun = Instant::now();
    places.try_for_each(|at| file.read_exact_at(block, at))?;
    Ok(Plain { writer_mib_s, reader_mib_s: rate(begun) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_includes_children_and_guests() {
        let numbers: Vec<String> =
            (4..=52).map(|field| (1_i64 << field.min(50)).to_string()).collect();
        let stat = format!("7 (a) b) S {}", numbers.join(" "));
        let own_ticks = (1 << 14) + (1 << 15);
        let ticks = own_ticks + (1 << 16) + (1 << 17);
        assert_eq!(Stat::parse(7, &stat), Some(Stat { pid: 7, parent: 1 << 4, ticks, own_ticks }));
        assert_eq!(Stat::parse(7, "7 (a) S 1"), None);
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let values: Vec<f64> = (1..=20).map(f64::from).collect();
        assert_eq!(percentile(&values, 0.5), 10.0);
        assert_eq!(percentile(&values, 0.99), 20.0);
        assert_eq!(percentile(&values, 1.0), 20.0);
        assert!(percentile(&[], 0.5).is_nan());
    }
}
