//! CPU weight and limit. Neither applies to real-time threads.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

use super::{Directories, about, create_locked, write};

/// The period of the CPU quota, which is the kernel's default.
const PERIOD_US: u64 = 100_000;
const DEFAULT: Cpu = Cpu { weight: 100, limit_percent: None };

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Cpu {
    /// The process's relative share of the CPUs of a busy host, from 1 to 10,000. The default is 100.
    pub weight: u32,
    /// The CPU limit, in percent of one CPU; at least 1.
    pub limit_percent: Option<u32>,
}

impl Default for Cpu {
    fn default() -> Self {
        DEFAULT
    }
}

/// Applies the CPU weight and limit. Under cgroup v1, the `cpu` group is a separate directory: if the process gets such
/// a group, the lock on that directory is returned.
///
/// On a kernel with CONFIG_RT_GROUP_SCHED, a v1 group admits real-time threads only if it is given a fixed part of the
/// host's real-time budget, and those threads stall when that part is used up. On such a kernel, a process therefore
/// gets a cpu group only if it has non-default settings. The process's existing real-time threads stay outside the
/// group. Threads inside the group cannot become real-time, so `bellwether_schedule::be_prompt` gives them short time
/// slices instead.
pub fn set(group: &Directories, cpu: Cpu) -> io::Result<Option<File>> {
    if !(1..=10_000).contains(&cpu.weight) || cpu.limit_percent == Some(0) {
        let text = "the CPU weight must be from 1 to 10000, and the limit at least 1 percent";
        return Err(io::Error::new(ErrorKind::InvalidInput, text));
    }
    let quota_us = cpu.limit_percent.map(|percent| u64::from(percent) * PERIOD_US / 100);
    let Some(directory) = &group.cpu else {
        let text = "this host's cgroups have no cpu controller; enable it, or use the default weight \
                    and no limit";
        return if cpu == DEFAULT {
            Ok(None)
        } else {
            Err(io::Error::new(ErrorKind::Unsupported, text))
        };
    };
    if group.is_v2 {
        write(directory, "cpu.weight", cpu.weight)?;
        write_quota(directory, "cpu.max", quota_us, "max")?;
        return Ok(None);
    }
    let budgets_real_time = directory.with_file_name("cpu.rt_runtime_us").exists();
    if budgets_real_time && cpu == DEFAULT && !directory.exists() {
        return Ok(None);
    }
    let tasks = group.pids.join("tasks");
    let threads = fs::read_to_string(&tasks).map_err(|error| about("read", &tasks, &error))?;
    let lock = create_locked(directory)?;
    write(directory, "cpu.shares", cpu.weight * 1024 / 100)?;
    write_quota(directory, "cpu.cfs_quota_us", quota_us, "-1")?;
    for thread in threads.lines() {
        let _is_real_time_or_gone = write(directory, "tasks", thread);
    }
    Ok(Some(lock))
}

/// Writes the CPU quota. A kernel without CONFIG_CFS_BANDWIDTH lacks the file. That is an error only if a limit was
/// requested.
fn write_quota(directory: &Path, file: &str, quota_us: Option<u64>, none: &str) -> io::Result<()> {
    match quota_us {
        Some(quota_us) => write(directory, file, quota_us),
        None if directory.join(file).exists() => write(directory, file, none),
        None => Ok(()),
    }
}
