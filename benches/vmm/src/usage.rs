//! The CPU time and the memory of a VM's processes, from `/proc`.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, Result, ensure};

use crate::vm::{MEMORY_MIB, Processes};

/// The parent of all kernel threads.
const KTHREADD: &str = "2";

/// The CPU time of each thread of a VMM, of its jailer and of the kernel. The workers of io_uring are threads of the
/// VMM. Kernel threads are included because they complete the VMM's direct I/O, although on a busy host they also work
/// for other processes.
pub struct CpuTimes(BTreeMap<String, Thread>);

struct Thread {
    is_vcpu: bool,
    ns: u64,
}

pub struct CpuSeconds {
    pub total: f64,
    /// The CPU time of the vCPU's thread. It includes the guest's own time, and KVM's polling before a halt.
    pub vcpu: f64,
}

impl CpuTimes {
    pub fn read(processes: &Processes) -> Result<Self> {
        let mut directories = Vec::new();
        for pid in processes.jailer_pid().into_iter().chain([processes.vmm_pid]) {
            let tasks =
                fs::read_dir(format!("/proc/{pid}/task")).context("list the VMM's threads")?;
            directories.extend(tasks.flatten().map(|task| task.path().display().to_string()));
        }
        for entry in fs::read_dir("/proc")?.flatten() {
            let stat = fs::read_to_string(entry.path().join("stat")).unwrap_or_default();
            let parent = stat.rsplit_once(") ").and_then(|(_, fields)| fields.split(' ').nth(1));
            if parent == Some(KTHREADD) {
                directories.push(entry.path().display().to_string());
            }
        }
        // A thread may have exited since it was listed.
        let threads = directories.into_iter().filter_map(|it| Some((it.clone(), thread(&it)?)));
        let threads: BTreeMap<_, _> = threads.collect();
        ensure!(
            threads.values().any(|it| it.is_vcpu),
            "/proc has no run time of the vCPU's thread"
        );
        Ok(Self(threads))
    }

    pub fn since(&self, earlier: &Self) -> CpuSeconds {
        let mut spent = CpuSeconds { total: 0.0, vcpu: 0.0 };
        for (name, thread) in &self.0 {
            let before = earlier.0.get(name).map_or(0, |it| it.ns);
            let seconds = thread.ns.saturating_sub(before) as f64 / 1e9;
            spent.total += seconds;
            spent.vcpu += if thread.is_vcpu { seconds } else { 0.0 };
        }
        spent
    }
}

fn thread(directory: &str) -> Option<Thread> {
    let name = fs::read_to_string(format!("{directory}/comm")).ok()?;
    let times = fs::read_to_string(format!("{directory}/schedstat")).ok()?;
    let is_vcpu = name.starts_with("vcpu") || name.starts_with("CPU ");
    Some(Thread { is_vcpu, ns: times.split(' ').next()?.parse().ok()? })
}

/// Resident memory without the guest's RAM, in MiB.
#[derive(Clone, Copy, Default, PartialEq, Debug)]
pub struct Resident {
    pub anonymous: f64,
    /// Code and constants, mostly. All VMs of a host share these pages.
    pub file_backed: f64,
}

impl Resident {
    /// Reads the resident memory of the VMM and of its jailer.
    pub fn read(processes: &Processes) -> Result<[Self; 2]> {
        let read = |pid: u32| fs::read_to_string(format!("/proc/{pid}/smaps"));
        let (vmm, has_guest) = Self::parse(&read(processes.vmm_pid)?);
        ensure!(has_guest, "the VMM has no mapping of the size of the guest's RAM");
        let jailer = processes.jailer_pid().map(read).transpose()?;
        Ok([vmm, jailer.map(|smaps| Self::parse(&smaps).0).unwrap_or_default()])
    }

    pub fn total(self) -> f64 {
        self.anonymous + self.file_backed
    }

    /// Parses `/proc/PID/smaps`. Also returns whether it found the guest's RAM: a mapping of at least `MEMORY_MIB` that
    /// has resident pages.
    fn parse(smaps: &str) -> (Self, bool) {
        let (mut sum, mut has_guest) = (Self::default(), false);
        let (mut size, mut resident) = (0.0, 0.0);
        for line in smaps.lines() {
            let mut words = line.split_whitespace();
            let (key, kib) = (words.next(), words.next().and_then(|it| it.parse::<f64>().ok()));
            let Some(mib) = kib.map(|kib| kib / 1024.0) else { continue };
            match key {
                Some("Size:") => size = mib,
                Some("Rss:") => resident = mib,
                Some("Anonymous:") if size >= MEMORY_MIB as f64 => has_guest |= resident > 0.0,
                Some("Anonymous:") => {
                    sum.anonymous += mib;
                    sum.file_backed += resident - mib;
                }
                _ => {}
            }
        }
        (sum, has_guest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_leaves_out_the_guest() {
        let program =
            "1000-2000 rw-p 0 0:0 1 /vmm\nSize: 4096 kB\nRss: 3072 kB\nAnonymous: 1024 kB\n";
        let guest = "3000-4000 rw-p 0 0:0 0\nSize: 262144 kB\nRss: 8192 kB\nAnonymous: 8192 kB\n";
        let expected = Resident { anonymous: 1.0, file_backed: 2.0 };
        assert_eq!(Resident::parse(program), (expected, false));
        assert_eq!(Resident::parse(&format!("{guest}{program}")), (expected, true));
    }
}
